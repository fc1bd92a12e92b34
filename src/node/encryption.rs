//! Stops an unencrypted MetaServer when the cluster requires encryption at rest. The MetaServer receives all metadata,
//! and would otherwise keep writing it to disk as plaintext.

use std::time::{Duration, Instant};

use actix::Recipient;
use futures::future::join_all;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::sync::mpsc;

use super::core::Core;
use crate::actors::raft_node::messages::AwaitRead;
use crate::domain::tables::ReadTables;
use crate::storage::StateReader;

const INTERVAL: Duration = Duration::from_secs(1);

fn is_required(state: &StateReader) -> bool {
    state
        .read(|view| view.counters())
        .is_ok_and(|it| it.encryption_required)
}

pub(super) fn broken(why: &str) -> String {
    format!("this cluster requires encryption at rest, but {why}")
}

/// Refuses to start an unencrypted node whose state requires encryption, unless another member reports that the
/// requirement was lifted. The check runs before the node accepts any log entry. If the node's state predates the
/// requirement, the leader's first request stops the node instead.
pub(super) async fn check_before_start(core: &Core) -> Result<(), String> {
    let lacks = core.settings.lacks_encryption();
    let Some(why) = lacks.filter(|_| is_required(&core.reader)) else {
        return Ok(());
    };
    let metrics = core.raft.metrics().borrow_watched().clone();
    let others = metrics
        .membership_config
        .nodes()
        .filter(|(id, _)| **id != metrics.id);
    let answers = others.map(|(_, node)| core.peers.identify(&node.name, true, 5 * INTERVAL));
    let answers = Vec::from_iter(
        join_all(answers)
            .await
            .into_iter()
            .flatten()
            .filter(|it| !it.blank),
    );
    if answers.iter().all(|it| it.encryption_required) {
        return Err(broken(&why));
    }
    Ok(())
}

/// Returns a task that stops this node once the cluster requires encryption, for the cases that [`check_before_start`]
/// cannot decide. Returns `None` if this node meets the requirement anyway.
pub(super) fn stop_if_required(
    core: &Core,
    raft_node: Recipient<AwaitRead>,
    failed: mpsc::Sender<String>,
) -> Option<impl Future<Output = ()> + use<>> {
    let why = core.settings.lacks_encryption()?;
    let state = core.reader.clone();
    Some(async move {
        loop {
            // Catch up with the leader and check again before stopping: a log entry that this node has not applied yet
            // may lift the requirement.
            let read = AwaitRead {
                is_linearizable: true,
                deadline: Instant::now() + 5 * INTERVAL,
            };
            if is_required(&state) && matches!(raft_node.send(read).await, Ok(Ok(()))) && is_required(&state)
            {
                let _ = failed.send(broken(&why)).await;
                return;
            }
            tokio::time::sleep(INTERVAL).await;
        }
    })
}
