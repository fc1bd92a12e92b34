//! Waits at startup until the servers of a single-disk `minfs server` are fully usable. Afterwards, reports when the
//! disk is full or has failed.
//!
//! Invariant: the start never hangs silently. If there is no progress, it prints what it is waiting for, and eventually
//! fails with that message.

use std::cell::OnceCell;
use std::error::Error;
use std::time::{Duration, Instant};

use minfs_client::Client;
use minfs_dataserver::block_store::BlockStore;
use minfs_proto::admin::GetNodeStatusResponse;
use minfs_security::Secrets;
use tokio::time::sleep;

use super::directory::Directory;
use super::{Result, say};
use crate::actors::gateway::{lacks_position, owner_of};
use crate::actors::proposer::Proposer;
use crate::config::NodeSettings;
use crate::domain::blocks::epoch;
use crate::domain::command::UpkeepOp;
use crate::domain::state::{Key, User};
use crate::domain::tables::ReadTables;
use crate::encoding::FORMAT;
use crate::space::mebibytes;
use crate::storage::StateReader;

/// How long the start waits without progress before it fails.
const PATIENCE: Duration = Duration::from_secs(20);
/// How long the start waits before it prints what it is waiting for.
const SILENCE: Duration = Duration::from_secs(3);

/// How long the start waits for a leader if the data directory belongs to a cluster of several MetaServers.
const ELECTION: Duration = Duration::from_secs(3);

const NO_MAJORITY: &str = "this directory belongs to a cluster of several MetaServers, and no majority of them answers: \
                           start it with metaserver and dataserver";

/// The polling interval during the start, and the interval between later checks of the free space.
const PAUSE: (Duration, Duration) = (Duration::from_millis(10), Duration::from_secs(1));

/// The handles through which the startup checks query this process's MetaServer.
pub(super) struct Servers<'s> {
    pub client: &'s Client,
    pub settings: &'s NodeSettings,
    pub state: StateReader,
    pub proposer: Proposer,
}

impl Servers<'_> {
    async fn status(&self) -> Result<GetNodeStatusResponse> {
        Ok(self
            .client
            .node_status(&self.settings.peer.grpc_addr, PATIENCE)
            .await?)
    }

    /// Polls `lacks`, which describes what is not ready yet, until it returns `None`. The timeout restarts whenever the
    /// MetaServer applies a log entry.
    async fn wait(&self, lacks: impl AsyncFn(GetNodeStatusResponse) -> Result<Option<String>>) -> Result<()> {
        let began = Instant::now();
        let mut changed = began;
        let mut applied = None;
        let mut said = false;
        loop {
            let status = self.status().await?;
            if std::mem::replace(&mut applied, status.applied_index) != applied {
                changed = Instant::now();
            }
            let Some(what) = lacks(status).await? else {
                return Ok(());
            };
            if changed.elapsed() > PATIENCE {
                return Err(format!("not ready after {PATIENCE:?}: {what}").into());
            }
            if began.elapsed() > SILENCE && !std::mem::replace(&mut said, true) {
                say(&format!("not ready yet: {what}"));
            }
            sleep(PAUSE.0).await;
        }
    }

    /// Waits until the MetaServer has applied its log, and accepts every kind of command.
    pub async fn wait_for_meta_server(&self) -> Result<()> {
        let began = Instant::now();
        // Wait only for the Raft log entries that existed when a leader was first seen, because clients may keep adding
        // more.
        let end_of_log = OnceCell::new();
        let lacks = async |status: GetNodeStatusResponse| {
            let alone = status.members.len().max(self.settings.config.raft.peers.len()) <= 1;
            if status.leader.is_none() {
                return if !alone && began.elapsed() > ELECTION {
                    Err(NO_MAJORITY.into())
                } else {
                    Ok(Some("the MetaServer has no leader".to_owned()))
                };
            }
            let own = &self.settings.peer.grpc_addr;
            let counters = self.state.read(|view| view.counters())?;
            let lacks = if status.applied_index < *end_of_log.get_or_init(|| status.last_log_index) {
                "the MetaServer has not applied its log"
            } else if alone && status.members.iter().any(|member| member.grpc_addr != *own) {
                // If this data directory is a copy with new ports, its Raft membership still lists the address of the
                // server that it was copied from. Clients would be sent to that server.
                "the MetaServer has not recorded its new address"
            } else if alone && (counters.format < FORMAT || counters.adoption.is_pending()) {
                "the state is being converted to the format of this release"
            } else {
                return Ok(None);
            };
            Ok(Some(lacks.to_owned()))
        };
        self.wait(lacks).await
    }

    /// Lets the DataServer accept metadata that is older than its blocks, provided that this is the cluster's only
    /// MetaServer. First begins a new epoch, which skips block numbers, so that the newer blocks are neither
    /// overwritten nor deleted.
    pub async fn accept_older_state(&self, dir: &Directory) -> Result<()> {
        let status = self.status().await?;
        let served = dir.served()?;
        let is_older = self
            .state
            .read(|view| lacks_position(view, &status.cluster_id, &served))?;
        if !is_older || status.members.len() > 1 {
            return Ok(());
        }
        let counters = || self.state.read(|view| view.counters());
        let before = counters()?;
        let skip = epoch::skip(&before, rand::random()).ok_or("no block and inode numbers are left")?;
        // Ignore the result, because the counters below show whether the command was applied.
        let _ = self.proposer.propose(UpkeepOp::BeginEpoch { skip }).await;
        let path = dir.path.display();
        if counters()?.next_block < before.next_block + skip {
            return Err(format!(
                "meta in {path} is older than blocks: run `metaserver recover --data-dir {path}/meta`"
            )
            .into());
        }
        say(&format!(
            "warning: meta in {path} is older than blocks, so the last changes are missing. Run `minfs fsck`"
        ));
        Ok(dir.forget_served()?)
    }

    /// Warns if `secrets.key` cannot decrypt some users' access keys. This is not fatal, because the operator may have
    /// replaced a lost `secrets.key` on purpose.
    pub fn check_keys(&self) -> Result<()> {
        let dir = self.settings.security().dir;
        let secrets = Secrets::open(&dir)?;
        let users = self.state.read(|view| view.users())?;
        let is_lost = |user: &&User| {
            let works = |key: &Key| {
                let owner = owner_of(&user.name, &key.id);
                secrets
                    .as_ref()
                    .is_some_and(|secrets| secrets.unseal(&owner, &key.sealed).is_ok())
            };
            !user.keys.iter().all(works)
        };
        let names: Vec<_> = users.iter().filter(is_lost).map(|user| &*user.name).collect();
        if !names.is_empty() {
            let file = dir.join(Secrets::FILE);
            let names = names.join(", ");
            say(&format!(
                "warning: {} does not decrypt keys of these users: {names}",
                file.display()
            ));
        }
        Ok(())
    }

    /// Updates the recorded address of the DataServer `id` if it has changed. Otherwise the leader would mistake the
    /// DataServer for a duplicate with the same id.
    pub async fn record_address(&self, id: &str, addr: String) -> Result<()> {
        let servers = self.state.read(|view| view.servers())?;
        if let Some(moved) = servers
            .into_iter()
            .find(|server| server.id == id && server.addr != addr)
        {
            let id = moved.id;
            let own_from = moved.own_from;
            // The proposal may fail if this node is not the leader. The leader then accepts the new address once the
            // old address has gone silent.
            let _ = self
                .proposer
                .propose(UpkeepOp::RegisterDataServer { id, addr, own_from })
                .await;
        }
        Ok(())
    }

    /// Waits until the MetaServer has received a heartbeat from the DataServer `id`, and can place blocks on it.
    pub async fn wait_for_data_server(&self, id: &str, dir: &Directory) -> Result<()> {
        self.wait(async |status| {
            let upkeep = self.client.upkeep().await?;
            let own = upkeep.data_servers.iter().find(|server| server.id == id);
            match own {
                // Admit the empty DataServer automatically, because the startup checks have shown that its directory is
                // the right one.
                Some(own) if own.blank => self.client.admit_data_server(id).await?,
                Some(own) if !own.disk_failure.is_empty() => return Err(own.disk_failure.clone().into()),
                Some(_) | None => (),
            }
            let Some(own) = own.filter(|own| own.alive && own.silent_ms.is_some() && own.status == "healthy") else {
                let silent = || "the MetaServer has no report of the DataServer".to_owned();
                return Ok(Some(upkeep.conflicts.first().map_or_else(silent, Clone::clone)));
            };
            let needed = self.settings.config.cluster.min_write_replicas;
            let known = upkeep.data_servers.len();
            if known < needed as usize {
                return Err(format!(
                    "a write needs {needed} DataServers, and there is only {known}: set cluster.default_replication to 1 in \
                     config.yaml"
                )
                .into());
            }
            if own.not_admitted {
                return Err(format!("{}/blocks has blocks of another cluster", dir.path.display()).into());
            }
            let blocks = dir.cluster_of_blocks()?;
            Ok((blocks != status.cluster_id).then(|| dir.other_cluster(&status.cluster_id, &blocks)))
        })
        .await
    }

    /// Returns whether the disk is full, and tells the operator if that differs from `was_full`.
    ///
    /// # Errors
    /// Fails if the disk with the blocks has failed. That is fatal, because no other DataServer can take over.
    pub async fn check_disk(&self, store: &BlockStore, was_full: bool) -> Result<bool> {
        if let Some(why) = store.failure() {
            return Err(format!("the disk of {} has failed: {why}", store.dir().display()).into());
        }
        let Ok(status) = self.status().await else {
            return Ok(was_full);
        };
        let is_full = store
            .space()
            .is_ok_and(|space| space.free < self.settings.config.scheduler.block_size);
        let full = if status.free_space < status.wanted_space {
            Some((
                &*self.settings.data_dir,
                format!(" ({} free)", mebibytes(status.free_space)),
            ))
        } else {
            is_full.then(|| (store.dir(), String::new()))
        };
        match (&full, was_full) {
            (Some((dir, free)), false) => say(&format!(
                "the disk of {} is full{free}: reads and deletes work, new files are refused",
                dir.display()
            )),
            (None, true) => say("the disk has space again"),
            (Some(_), true) | (None, false) => {}
        }
        Ok(full.is_some())
    }

    /// Checks the disk every second, and tells the operator when it becomes full or has space again. Returns only when
    /// the disk has failed.
    pub async fn watch_disk(&self, store: &BlockStore, mut is_full: bool) -> Box<dyn Error + Send + Sync> {
        loop {
            sleep(PAUSE.1).await;
            match self.check_disk(store, is_full).await {
                Ok(now) => is_full = now,
                Err(error) => return error,
            }
        }
    }
}
