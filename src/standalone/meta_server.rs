//! Runs the MetaServer of `minfs server` on a dedicated thread, which its actors need.

use std::thread;
use std::time::Duration;

use minfs_client::LocalMetaServer;
use tokio::sync::oneshot;

use super::Result;
use crate::actors::proposer::Proposer;
use crate::config::NodeSettings;
use crate::node::Node;
use crate::storage::StateReader;

/// The reason why a MetaServer has stopped by itself.
#[derive(Debug, thiserror::Error)]
pub(super) enum Ended {
    /// The MetaServer was removed from the cluster, so its data is obsolete.
    #[error("this MetaServer was removed from its cluster")]
    Removed,
    #[error("{0}")]
    Failed(String),
}

/// A running MetaServer.
pub(super) struct MetaServer {
    pub state: StateReader,
    pub proposer: Proposer,
    pub local: LocalMetaServer,
    stop: oneshot::Sender<()>,
    /// Receives the reason if the MetaServer fails. The channel closes when the thread ends.
    ended: oneshot::Receiver<Ended>,
}

impl MetaServer {
    pub async fn start(mut settings: NodeSettings, bootstrap: bool) -> Result<MetaServer> {
        // Do not wait to be contacted by an existing cluster: a new `minfs server` cannot be a member of one.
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
            // The send fails only if the process is already exiting.
            let _ = started.send(Ok((node.state(), node.proposer(), node.local_server().await)));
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
        let (state, proposer, local) = starting
            .await
            .map_err(|_| "the MetaServer ended during its start")??;
        Ok(MetaServer {
            state,
            proposer,
            local: local.ok_or("the MetaServer does not serve")?,
            stop,
            ended,
        })
    }

    /// Waits until the MetaServer fails or is removed, and returns the reason.
    pub async fn failed(&mut self) -> Ended {
        let ended = |_| Ended::Failed("the MetaServer ended".to_owned());
        (&mut self.ended).await.unwrap_or_else(ended)
    }

    pub async fn stop(self) {
        let _ = self.stop.send(());
        let _ = self.ended.await;
    }
}
