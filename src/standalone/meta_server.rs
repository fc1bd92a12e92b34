//! The MetaServer in a thread of its own, for its actors.

use std::thread;
use std::time::Duration;

use tokio::sync::oneshot;

use super::Result;
use crate::actors::proposer::Proposer;
use crate::config::NodeSettings;
use crate::node::Node;
use crate::storage::StateReader;

/// Why a MetaServer cannot go on.
#[derive(Debug, thiserror::Error)]
pub(super) enum Ended {
    /// Its data are not used any more.
    #[error("this MetaServer was removed from its cluster")]
    Removed,
    #[error("{0}")]
    Failed(String),
}

/// A running MetaServer.
pub(super) struct MetaServer {
    pub state: StateReader,
    pub proposer: Proposer,
    stop: oneshot::Sender<()>,
    /// Gets the reason of a failure. Closes when the thread ends.
    ended: oneshot::Receiver<Ended>,
}

impl MetaServer {
    pub async fn start(mut settings: NodeSettings, bootstrap: bool) -> Result<MetaServer> {
        // It is a member of no other cluster.
        settings.config.raft.bootstrap_wait = Duration::ZERO;
        let (started, starting) = oneshot::channel();
        let (stop, stopped) = oneshot::channel();
        let (fail, ended) = oneshot::channel();
        let serve = async move {
            let mut node = match Node::start_standalone(settings, bootstrap).await {
                Ok(node) => node,
                Err(error) => return drop(started.send(Err(error))),
            };
            let removed = node.removed();
            // If nobody waits any more, the process ends.
            let _ = started.send(Ok((node.state(), node.proposer())));
            let why = tokio::select! {
                Ok(()) = stopped => None,
                () = removed => Some(Ended::Removed),
                error = node.failed() => Some(Ended::Failed(error.to_string())),
            };
            match why {
                Some(why) => drop(fail.send(why)),
                None => node.stop().await,
            }
        };
        let thread = thread::Builder::new().name("metaserver".to_owned());
        thread.spawn(move || actix_rt::System::new().block_on(serve))?;
        let (state, proposer) = starting
            .await
            .map_err(|_| "the MetaServer ended during its start")??;
        Ok(MetaServer {
            state,
            proposer,
            stop,
            ended,
        })
    }

    /// Waits until it cannot go on, and says why.
    pub async fn failed(&mut self) -> Ended {
        let ended = |_| Ended::Failed("the MetaServer ended".to_owned());
        (&mut self.ended).await.unwrap_or_else(ended)
    }

    pub async fn stop(self) {
        let _ = self.stop.send(());
        let _ = self.ended.await;
    }
}
