//! Records when each access key was last used, so that an administrator can tell the keys of a user apart.
//!
//! The gateway of every node reports uses through [`KeyUses`], and a background task proposes them.
//!
//! Invariant: no request waits for this, and a key that is in constant use costs one Raft entry in ten minutes.

use std::time::{Duration, Instant};

use actix::Recipient;
use minfs_raft::clock::Clock;
use minfs_state::domain::command::{Caller, UpkeepOp};
use minfs_state::domain::state::Key;
use minfs_state::domain::tables::ReadTables;
use minfs_state::storage::StateReader;
use tokio::sync::mpsc;

use crate::raft_node::messages::Propose;

/// A use is recorded only if the recorded one differs from it by more than this many milliseconds.
const PRECISION_MS: u64 = 10 * 60_000;

/// The maximum number of uses that wait. Further ones are dropped, and the next use of the key is recorded instead.
const MAX_WAITING: usize = 1024;

/// The maximum number of keys in one command.
const MAX_KEYS: usize = 64;

/// The pause after a command, which limits their rate even if this node's clock is wrong.
const PAUSE: Duration = Duration::from_millis(200);

const TIMEOUT: Duration = Duration::from_secs(5);

/// The gateway's handle to the task. The default handle records nothing.
#[derive(Clone, Debug, Default)]
pub struct KeyUses(Option<mpsc::Sender<(String, String)>>);

fn is_due(key: &Key, now_ms: i64) -> bool {
    now_ms.abs_diff(key.used_ms) > PRECISION_MS
}

impl KeyUses {
    /// Starts the task, which ends with the last handle.
    pub fn start(state: StateReader, clock: Clock, raft_node: Recipient<Propose>) -> Self {
        let (sender, uses) = mpsc::channel(MAX_WAITING);
        actix::spawn(record(state, clock, raft_node, uses));
        KeyUses(Some(sender))
    }

    /// Reports that a request has used the `key` of `user` at the cluster's time `now_ms`.
    pub(crate) fn note(&self, user: &str, key: &Key, now_ms: i64) {
        if let Some(sender) = self.0.as_ref().filter(|_| is_due(key, now_ms)) {
            let _ = sender.try_send((user.to_owned(), key.id.clone()));
        }
    }
}

async fn record(
    state: StateReader,
    clock: Clock,
    raft_node: Recipient<Propose>,
    mut uses: mpsc::Receiver<(String, String)>,
) {
    let mut keys = Vec::new();
    while uses.recv_many(&mut keys, MAX_WAITING).await > 0 {
        keys.sort_unstable();
        keys.dedup();
        // Most uses that have waited were recorded by the previous command.
        keys.retain(|(name, id)| {
            let Ok(Some(user)) = state.read(|view| view.user(name)) else {
                return false;
            };
            user.keys
                .iter()
                .any(|key| key.id == *id && is_due(key, clock.unix_ms()))
        });
        for keys in std::mem::take(&mut keys).chunks(MAX_KEYS) {
            let proposal = Propose {
                op: UpkeepOp::NoteKeyUses { keys: keys.to_vec() }.into(),
                request_id: None,
                caller: Caller::default(),
                deadline: Instant::now() + TIMEOUT,
                forwarded: false,
            };
            // After a failure, the next use of the key is reported again.
            let _ = tokio::time::timeout(TIMEOUT, raft_node.clone().send(proposal)).await;
        }
        tokio::time::sleep(PAUSE).await;
    }
}
