//! The lease that a follower grants: for some time after each request of its leader, it helps to elect no other node.
//!
//! openraft keeps this promise only in memory, and assumes that all nodes have the same timeout. So `<dir>/raft/lease` has the
//! length of the lease, and each stream of append responses names it to the leader ([`super::read_index`]).
//!
//! Invariant: until the last lease of the previous process has ended, this node neither votes nor stands for election. A transfer
//! of leadership is exempt: a leader gives up its lease when it begins one.

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use minfs_daemon::durable;
use tokio::time::{Instant, sleep_until};

use super::server::Raft;
use super::types::{NodeId, Vote};

/// A longer wait is logged.
const NOTICEABLE: Duration = Duration::from_secs(2);

/// The lease that this node may have granted before it started.
#[derive(Clone, Debug)]
pub struct GrantedLease {
    /// When it has ended.
    pub ends: Instant,
    path: PathBuf,
    /// The length of new leases, if the file has a greater one.
    shortened: Option<Duration>,
}

impl GrantedLease {
    /// For the node `me` with the stored `vote`. From now on it grants leases of `length`.
    ///
    /// # Errors
    /// A greater length cannot be stored.
    pub fn open(data_dir: &Path, me: NodeId, vote: Option<Vote>, length: Duration) -> io::Result<Self> {
        let path = data_dir.join("raft/lease");
        let stored = fs::read_to_string(&path).ok();
        let stored = stored
            .and_then(|ms| ms.trim().parse().ok())
            .map(Duration::from_millis);
        if stored < Some(length) {
            store(&path, length)?;
        }
        let wait = match vote.is_some_and(|vote| vote.committed && vote.leader_id.node_id != me) {
            true => stored.unwrap_or(length),
            false => Duration::ZERO,
        };
        if wait > NOTICEABLE {
            log::info!("this node takes part in no election for {wait:?}: its last leader may have a lease");
        }
        Ok(GrantedLease {
            ends: Instant::now() + wait,
            path,
            shortened: (stored > Some(length)).then_some(length),
        })
    }

    /// Lets `raft` stand for election when the lease has ended.
    pub async fn allow_elections(self, raft: Raft) {
        sleep_until(self.ends).await;
        raft.runtime_config().elect(true);
        if let Some(Err(error)) = self.shortened.map(|length| store(&self.path, length)) {
            log::warn!("the next start waits for the former election timeout again: {error}");
        }
    }
}

fn store(path: &Path, length: Duration) -> io::Result<()> {
    durable::replace_file(path, format!("{}\n", length.as_millis()).as_bytes())
}
