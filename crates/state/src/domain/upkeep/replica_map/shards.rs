//! Chooses the target DataServers when a block is converted to erasure-coded shards, or back to replicas.
//!
//! The choice depends only on the DataServers and on a block number that serves as the seed. So it need not be stored:
//! every pass and every leader compute the same targets.

use minfs_proto::data::shards::Scheme;
use minfs_proto::ids::{BlockId, ServerId};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{ReplicaMap, ReportedServer};
use crate::domain::blocks::failure_domains::{counts_of, spreads_shards, take_spread};
use crate::domain::state::ServerStatus;

impl ReplicaMap {
    /// Returns whether shards on `servers` are safe enough to replace the replicas. Each shard must be on a different
    /// DataServer. If the cluster has several hosts or zones, the block must also survive the loss of any one of them.
    pub fn is_spread(&self, scheme: Scheme, servers: &[ServerId]) -> bool {
        let places = || self.places(servers.iter().copied());
        places().count() == scheme.width()
            && counts_of(servers.iter().map(|server| server.0)).len() == scheme.width()
            && spreads_shards(scheme, places(), self.domains)
    }

    /// Whether there are enough hosts and zones for [`Self::is_spread`] to hold.
    pub fn can_spread(&self, scheme: Scheme) -> bool {
        let at = scheme.parity().min(self.room_for_shards.len()) - 1;
        self.room_for_shards[at] >= scheme.width()
    }

    /// Returns, for 1 to 4 parity shards, how many shards of one block `servers` can hold without any host or zone
    /// getting more shards than the parity count.
    pub(super) fn room_for_shards<'s>(
        servers: impl Iterator<Item = &'s ReportedServer> + Clone,
    ) -> [usize; 4] {
        let levels: [fn(&ReportedServer) -> u32; 2] = [|it| it.place.zone, |it| it.place.host];
        let counts = levels.map(|key| counts_of(servers.clone().map(key)));
        [1, 2, 3, 4].map(|parity| {
            let several = counts.iter().filter(|counts| counts.len() > 1);
            let rooms = several.map(|counts| counts.values().map(|count| parity.min(*count)).sum());
            rooms.min().unwrap_or(usize::MAX)
        })
    }

    /// Returns how many replicas must exist before the shards of a block that is converted back may be removed.
    pub fn replicas_needed(&self, replication: u32) -> usize {
        let stays = |it: &&ReportedServer| it.takes_shards && !it.draining && it.status != ServerStatus::Down;
        self.servers
            .iter()
            .filter(stays)
            .count()
            .clamp(1, replication.max(1) as usize)
    }

    /// Chooses DataServers for the group of blocks that starts at `first`: one per shard of `scheme`, or up to
    /// `replication` for replicas. Returns `None` if too few DataServers are available.
    pub fn choose(&self, scheme: Option<Scheme>, replication: u32, first: BlockId) -> Option<Vec<ServerId>> {
        let among = |has_room| self.choose_among(has_room, scheme, replication, first);
        match scheme {
            None => among(|it| it.takes_blocks && !it.is_nearly_full),
            // Fall back to full DataServers, because converting to shards frees more space than it uses.
            Some(_) => among(|it| it.takes_blocks).or_else(|| among(|it| it.takes_blocks || it.is_full)),
        }
    }

    fn choose_among(
        &self,
        has_room: fn(&ReportedServer) -> bool,
        scheme: Option<Scheme>,
        replication: u32,
        first: BlockId,
    ) -> Option<Vec<ServerId>> {
        let takes = |it: &&ReportedServer| it.runs() && it.takes_shards && it.may_hold(first) && has_room(it);
        let mut rest = Vec::from_iter(self.servers.iter().filter(takes));
        // Rendezvous hashing: a DataServer that comes or goes changes few choices.
        rest.sort_by_cached_key(|it| xxh3_64_with_seed(&first.0.to_le_bytes(), it.server.0.into()));
        let mut rest = Vec::from_iter(rest.iter().map(|it| (it.server, it.place)));
        let count = scheme.map_or_else(|| self.replicas_needed(replication), Scheme::width);
        let servers = take_spread(&mut rest, scheme, count)?;
        scheme
            .is_none_or(|scheme| self.is_spread(scheme, &servers))
            .then_some(servers)
    }
}
