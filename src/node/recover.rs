//! `metaserver recover`: rebuilds a cluster from one surviving MetaServer, after the majority is permanently lost.
//!
//! Raft needs a majority for every change, including a change of the membership. So a lone survivor can neither serve
//! nor remove the lost members. Recovery therefore edits the survivor's data while it is stopped, and makes it the only
//! voter. That creates two dangers. The lost members may have allocated block numbers that the survivor never heard of,
//! and reusing such a number would destroy data. And a member that was believed lost may return with a conflicting log.
//!
//! Recovery prevents both by beginning a new *epoch* (see [`crate::raft::epoch`]). The counters for block and inode
//! numbers jump ahead by at least 2^40, and the cluster id gets a new epoch number, so members with data of the old
//! epoch are refused. For example:
//!
//! ```text
//! A and B (lost)   log up to entry 120, which allocated block 500
//! C (survivor)     log up to entry 100; its next block would be 480
//!
//! after recovery   C is the only voter, and keeps entries 1 to 100
//!                  the changes of entries 101 to 120 are lost
//!                  new blocks start above 2^40, so blocks 480 to 500 are never reused
//!                  A and B rejoin with empty directories, and receive C's state
//! ```
//!
//! [`Remains::open`] reads the survivor's data, and contacts the other voters. It refuses to continue if they still
//! form a majority with the survivor, because a normal start would then lose nothing. `metaserver recover` shows the
//! findings to the operator, and calls [`Remains::recover`] after confirmation. A `minfs server` with two disks makes
//! the same calls automatically when one disk fails.
//!
//! Invariant: the survivor keeps its whole log. That includes entries that it does not know to be committed, because
//! clients may have been told that they succeeded.
//!
//! Trade-off: changes that only the lost members stored are gone, and nobody can tell how many there were. Their blocks
//! stay on the DataServers as orphans, which garbage collection holds back.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;
use std::{fmt, io};

use actix::prelude::*;
use minfs_security::Tls;
use openraft::storage::{LogState, RaftLogReader, RaftLogStorage};

use crate::actors::raft_node::peers::find_at;
use crate::actors::store::state_port;
use crate::actors::store::{CloseStore, StoreActor};
use crate::config::Database;
use crate::domain::state::Counters;
use crate::domain::tables::ReadTables;
use crate::encoding::decode_batch;
use crate::raft::clock::own_ms;
use crate::raft::epoch::{begin_epoch, name_epoch};
use crate::raft::identity::{ClusterId, Identity};
use crate::raft::log_dir;
use crate::raft::log_store::{LogLimits, LogStore};
use crate::raft::ports::{AppliedState, GetAppliedState};
use crate::raft::recovery::snapshot_if_ahead_of_log;
use crate::raft::types::{EntryPayload, LogId, Membership, Node, NodeId};
use crate::storage::{Storage, StorageOptions};

/// How long another member may take to answer.
const PEER_TIMEOUT: Duration = Duration::from_secs(2);

/// How many log entries are read at once.
const ENTRIES: u64 = 256;

/// The opened data directory of the surviving MetaServer, which must be stopped.
pub struct Remains {
    identity: Identity,
    cluster: ClusterId,
    log: LogStore,
    store: Addr<StoreActor>,
    applied: Option<LogId>,
    counters: Counters,
    last: LogId,
    committed: Option<LogId>,
    members: BTreeMap<NodeId, Node>,
    voters: BTreeSet<NodeId>,
    /// The time of the last command in the Raft log, in Unix milliseconds.
    last_change_ms: Option<i64>,
}

impl Remains {
    /// Opens the data in `dir`, and checks that a recovery is necessary. `tls` is used to contact the other members.
    /// Call this function inside an actix system.
    ///
    /// # Errors
    /// Fails if a MetaServer is using the directory, if the directory has no cluster data or damaged data, or if a
    /// majority of the members still has its data.
    pub async fn open(dir: &Path, tls: &Tls) -> io::Result<Remains> {
        let no_data =
            |why: &str| io::Error::new(io::ErrorKind::InvalidInput, format!("{}: {why}", dir.display()));
        let identity = Identity::open_existing(dir)?;
        let cluster = identity
            .cluster()
            .ok_or_else(|| no_data("this node was in no cluster"))?;
        let Database {
            map_size,
            verify_at_start: verify,
            ..
        } = Database::default();
        let storage = Storage::open(&StorageOptions {
            dir: dir.to_owned(),
            map_size,
            verify,
        })?;
        let counters = storage.reader().read(|view| view.counters())?;
        let store = StoreActor::new(storage)?.0.start();
        let mut log = LogStore::open(&log_dir(dir), LogLimits::default())?;
        snapshot_if_ahead_of_log(&mut log, &state_port(&store)).await?;
        let AppliedState {
            last_applied: applied,
            membership,
        } = store.send(GetAppliedState).await.map_err(io::Error::other)??;
        let LogState { last_log_id, .. } = log.get_log_state().await?;
        let last = last_log_id
            .max(applied)
            .ok_or_else(|| no_data("this node has no data"))?;
        let mut remains = Remains {
            committed: log.read_committed().await?.max(applied),
            identity,
            cluster,
            log,
            store,
            applied,
            counters,
            last,
            members: BTreeMap::new(),
            voters: BTreeSet::new(),
            last_change_ms: None,
        };
        remains.take_membership(membership.membership());
        remains.read_log().await?;
        if !remains.members.contains_key(&remains.identity.incarnation()) {
            return Err(no_data(
                "this node is no member of its cluster: it was removed, or never filled",
            ));
        }
        remains.check_majority(tls).await?;
        Ok(remains)
    }

    /// Refuses an unnecessary recovery: fails if this node and the reachable voters that still have their data form a
    /// majority.
    async fn check_majority(&self, tls: &Tls) -> io::Result<()> {
        let me = self.identity.incarnation();
        let mut alive = Vec::new();
        for (id, node) in self.members.iter().filter(|(id, _)| self.voters.contains(id)) {
            let answer = find_at(tls, &node.raft_addr, PEER_TIMEOUT).await;
            let answer = answer.map_err(|error| io::Error::other(error.0))?;
            if answer.is_some_and(|answer| answer.incarnation == *id) {
                if *id == me {
                    let why = format!("{node} runs, so this directory is a copy: see docs/guides/copies.md");
                    return Err(io::Error::new(io::ErrorKind::InvalidInput, why));
                }
                alive.push(node.to_string());
            }
        }
        // Allow the recovery even for a cluster with a single voter. That node needs a new epoch if its directory is
        // older than the state that the DataServers have seen.
        if alive.is_empty() || (alive.len() + 1) * 2 <= self.voters.len() {
            return Ok(());
        }
        let why = format!(
            "{} answers and has its data. With this node that is a majority: start this node, and nothing is lost",
            alive.join(" and ")
        );
        Err(io::Error::new(io::ErrorKind::InvalidInput, why))
    }

    fn take_membership(&mut self, membership: &Membership) {
        self.voters = membership.voter_ids().collect();
        let nodes = membership.nodes();
        self.members = nodes.map(|(id, node)| (*id, node.clone())).collect();
    }

    /// Reads the end of the Raft log to find the latest cluster membership and the time of the last change.
    async fn read_log(&mut self) -> io::Result<()> {
        let purged = self.log.get_log_state().await?.last_purged_log_id;
        let first = purged.map_or(0, |purged| purged.index + 1);
        let applied = self.applied.map_or(0, |applied| applied.index + 1);
        // Start a little before the first unapplied entry, because the time of the last change must come from the log
        // and not from the state.
        let mut next = applied.saturating_sub(ENTRIES).max(first);
        while next <= self.last.index {
            let entries = self.log.limited_get_log_entries(next, next + ENTRIES).await?;
            let Some(last) = entries.last() else { break };
            next = last.log_id.index + 1;
            for entry in &entries {
                match &entry.payload {
                    EntryPayload::Membership(membership) => self.take_membership(membership),
                    EntryPayload::Normal(batch) => {
                        let commands = decode_batch(&batch.0).map_err(io::Error::other)?;
                        self.last_change_ms = commands.last().map(|command| command.time_ms);
                    }
                    EntryPayload::Blank => {}
                }
            }
        }
        Ok(())
    }

    /// Makes this node the only voter of its cluster, in a new epoch. Returns the cluster's new id.
    ///
    /// # Errors
    /// Fails on a disk error. To try again, call [`Remains::open`] first.
    pub async fn recover(mut self) -> io::Result<ClusterId> {
        let members = std::mem::take(&mut self.members);
        let cluster = name_epoch(&self.identity, own_ms())?;
        begin_epoch(
            &self.identity,
            &mut self.log,
            self.applied,
            &self.counters,
            members,
            own_ms(),
        )
        .await?;
        self.store.send(CloseStore).await.map_err(io::Error::other)??;
        Ok(cluster)
    }
}

impl fmt::Display for Remains {
    /// Describes the surviving data and the possible losses to the operator, who must confirm the recovery.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = self.identity.name();
        let last = self.last.index;
        let voters = self.voters.len();
        let others = self
            .members
            .iter()
            .filter(|(id, _)| **id != self.identity.incarnation());
        let mut others: Vec<_> = others.map(|(_, node)| node.to_string()).collect();
        others.sort();
        let others = others.join(" and ");
        writeln!(f, "{name}, one of {voters} voters of cluster {}", self.cluster)?;
        write!(f, "Its log ends with entry {last}")?;
        if let Some(time) = self
            .last_change_ms
            .and_then(chrono::DateTime::from_timestamp_millis)
        {
            write!(
                f,
                "; the last change is of {}",
                minfs_daemon::settings::times::in_message(time)
            )?;
        }
        let committed = self.committed.map_or(0, |committed| committed.index);
        if committed < last {
            write!(
                f,
                ". The entries after {committed} may never have been acknowledged; they are kept"
            )?;
        }
        writeln!(f, ".\n")?;
        if others.is_empty() {
            return write!(
                f,
                "{name} is the only MetaServer. It needs a recovery only if this directory is an old copy, and no newer one is \
                 left. Every later change is missing. The blocks of such files stay on the DataServers."
            );
        }
        writeln!(
            f,
            "May be missing: everything that {others} acknowledged after that without {name}. Nobody can tell how much it is. \
             The blocks of such files stay on the DataServers."
        )?;
        write!(
            f,
            "{name} becomes a cluster of its own. The data of {others} are never used again: they come back with empty data \
             directories and are refilled. If one of them still has its data, and a majority can be started, do that instead."
        )
    }
}
