//! Stops a member that breaks the rule of encryption: it has all names, and would go on to write them as plaintext.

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

/// Fails before the node takes any entry if its state has the rule, unless another member says that the rule has ended. If the
/// state is older than the rule, the leader's first call stops the node.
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
    match answers.iter().all(|it| it.encryption_required) {
        true => Err(broken(&why)),
        false => Ok(()),
    }
}

/// The task that does it where [`check_before_start`] could not tell; `None` if this node keeps the rule.
pub(super) fn stop_if_required(
    core: &Core,
    raft_node: Recipient<AwaitRead>,
    failed: mpsc::Sender<String>,
) -> Option<impl Future<Output = ()> + use<>> {
    let (why, state) = (core.settings.lacks_encryption()?, core.reader.clone());
    Some(async move {
        loop {
            // The rule may have ended in a part of the log that this node lacks.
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
