//! Implements `statfs`. It reports the nearest quota, with the free space capped by what the DataServers can still
//! store.

use std::sync::Arc;

use minfs_client::proto::path::MAX_NAME_BYTES;
use minfs_client::{Moment, Node};

use crate::errno::{Result, patiently};
use crate::fs::Fs;
use crate::inodes::ROOT;

const UNIT: u64 = 4096;

/// The unit in which `GetClusterInfo` reports capacities, in bytes.
const MB: u64 = 1 << 20;

/// The number of free inodes to report if no quota limits the file count. Programs would take 0 to mean that the disk
/// is full.
const FILES: u64 = 1 << 32;

/// The replication factor to assume while there is no session, which is the only source of the real value.
const DEFAULT_REPLICAS: u32 = 3;

/// The result of `statfs`. Each pair contains the total and the free amount.
#[derive(Clone, Copy, Default)]
pub(crate) struct Space {
    bytes: (u64, u64),
    files: (u64, u64),
}

impl Space {
    pub(crate) fn answer(self, reply: fuser::ReplyStatfs) {
        let all = self.bytes.0 / UNIT;
        let free = self.bytes.1 / UNIT;
        let unit = UNIT as u32;
        let name = MAX_NAME_BYTES as u32;
        reply.statfs(all, free, free, self.files.0, self.files.1, unit, name, unit);
    }
}

impl Fs {
    pub(crate) async fn space(self: &Arc<Self>, number: u64) -> Result<Space> {
        if number == ROOT {
            self.store_closed().await;
        }
        let _ = self.leases.drained().await;
        let client = self.client(Moment::PRESENT);
        let servers = patiently(|| client.cluster_info()).await?.data_server;
        let replicas = self
            .sessions
            .current()
            .map(|session| session.settings().replication);
        let replicas = u64::from(replicas.unwrap_or(DEFAULT_REPLICAS)).clamp(1, servers.len().max(1) as u64);
        let bytes = |megabytes: i32| u64::try_from(megabytes).unwrap_or(0) * MB / replicas;
        let all: u64 = servers.iter().map(|server| bytes(server.capacity)).sum();
        let free = all.saturating_sub(servers.iter().map(|server| bytes(server.use_capacity)).sum());

        let above = self.directories_up_from(number).await;
        let with = |limit: u64, used: u64| (limit, limit.saturating_sub(used));
        let bytes = above
            .iter()
            .filter_map(|it| Some(with(it.quota?.bytes?, it.size + it.version_bytes)));
        let files = above
            .iter()
            .filter_map(|it| Some(with(it.quota?.files?, it.files + it.version_files)));
        let used_files = above.last().map_or(0, |top| top.files);
        // Report the total of the nearest quota, but the smallest free amount, because an outer quota may have less
        // left.
        let nearest = |(all, free): (u64, u64), (_, further): (u64, u64)| (all, free.min(further));
        Ok(Space {
            bytes: bytes.chain([(all, free)]).reduce(nearest).unwrap_or_default(),
            files: files.reduce(nearest).unwrap_or((FILES + used_files, FILES)),
        })
    }

    /// Returns the attributes of the inode `number` and its ancestors, skipping those that the user may not read.
    async fn directories_up_from(&self, number: u64) -> Vec<Node> {
        let parents = self.places_up_from(number).into_iter().map(|place| place.parent);
        let mut nodes = Vec::new();
        for number in [number]
            .into_iter()
            .chain(parents)
            .filter(|number| *number != ROOT)
        {
            if let Ok(address) = self.present(number) {
                nodes.extend(self.fetch(&address).await);
            }
        }
        let client = self.client(Moment::PRESENT);
        for path in std::path::Path::new(&self.path)
            .ancestors()
            .filter_map(|path| path.to_str())
        {
            nodes.extend(patiently(|| client.stat(path)).await);
        }
        nodes
    }
}
