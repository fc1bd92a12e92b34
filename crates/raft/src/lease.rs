//! Preserves a follower's lease across a restart. The lease is a promise to the leader: for some time after each
//! request from the leader, the follower helps to elect no other node.
//!
//! openraft keeps this promise only in memory, and assumes that all nodes have the same timeout. So the length of the
//! lease is stored in `<dir>/raft/lease`, and each stream of append responses reports it to the leader
//! ([`super::read_index`]).
//!
//! Invariant: after a restart, this node neither votes nor stands for election until the last lease that it may have
//! granted has expired. A transfer of leadership is exempt, because the leader gives up its lease when it starts the
//! transfer.

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use minfs_daemon::disk::durable;
use tokio::time::{Instant, sleep_until};

use super::server::Raft;
use super::types::{NodeId, Vote};

/// If the node must wait longer than this before it may vote, it logs a message.
const NOTICEABLE: Duration = Duration::from_secs(2);

/// The lease that this node may have granted before it started.
#[derive(Clone, Debug)]
pub struct GrantedLease {
    /// The time by which the lease has certainly expired.
    pub ends: Instant,
    path: PathBuf,
    /// The new lease length, if it is shorter than the stored one. It is written to the file only after the old lease
    /// has expired.
    shortened: Option<Duration>,
}

impl GrantedLease {
    /// Determines how long the node `me` must stay out of elections, given its stored `vote`. `length` is the length of
    /// the leases that it will grant from here on.
    ///
    /// # Errors
    /// Fails if `length` exceeds the stored length, and the file cannot be updated.
    pub fn open(data_dir: &Path, me: NodeId, vote: Option<Vote>, length: Duration) -> io::Result<Self> {
        let path = data_dir.join("raft/lease");
        let stored = fs::read_to_string(&path).ok();
        let stored = stored
            .and_then(|ms| ms.trim().parse().ok())
            .map(Duration::from_millis);
        if stored < Some(length) {
            store(&path, length)?;
        }
        let wait = if vote.is_some_and(|vote| vote.committed && vote.leader_id.node_id != me) {
            stored.unwrap_or(length)
        } else {
            Duration::ZERO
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
