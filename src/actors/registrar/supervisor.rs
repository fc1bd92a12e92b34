//! Runs the sessions of a task with etcd, one after the other, until the registrar stops or unregisters this node. It tries
//! one endpoint after the other, with growing pauses.

use std::convert::Infallible;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use actix::WeakAddr;
use minfs_etcd::{EtcdError, Link};
use minfs_net::{Backoff, with_jitter};
use tokio::sync::watch;

use super::messages::{EtcdLost, EtcdReached, EtcdTask};
use super::{Desired, Registrar, RegistrarSettings};

/// The pauses between two rounds over all endpoints. They stay short because a few nodes cannot overload etcd, and
/// because clients cannot discover this node until it is registered.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));
/// If a connection to etcd has lasted this long, the pause between attempts to reconnect starts over.
const GOOD_SESSION: Duration = Duration::from_secs(10);

/// Why a session with etcd ended. None of these errors stops the server: the next session begins with a new list and a new
/// lease.
#[derive(Debug, thiserror::Error)]
pub(super) enum SessionError {
    #[error(transparent)]
    Etcd(#[from] EtcdError),
    #[error("the lease of {0} was lost")]
    LeaseLost(String),
    #[error("{0} was written by another process: do two nodes have this node id?")]
    KeyTaken(String),
    #[error("the registrar has stopped")]
    RegistrarStopped,
}

/// Runs one of the registrar's tasks.
pub(super) struct Supervisor {
    task: EtcdTask,
    endpoints: Vec<String>,
    timeout: Duration,
    security_dir: Option<PathBuf>,
    desired: watch::Receiver<Desired>,
    registrar: WeakAddr<Registrar>,
}

impl Supervisor {
    /// Creates a supervisor for `task`. `settings` must contain at least one endpoint.
    pub fn new(
        task: EtcdTask,
        settings: &RegistrarSettings,
        desired: watch::Receiver<Desired>,
        registrar: WeakAddr<Registrar>,
    ) -> Supervisor {
        let RegistrarSettings {
            endpoints,
            security_dir,
            timeout,
            ..
        } = settings.clone();
        Supervisor {
            task,
            endpoints,
            security_dir,
            timeout,
            desired,
            registrar,
        }
    }

    /// Returns the handle through which a session reports to the registrar.
    pub fn registrar(&self) -> RegistrarHandle {
        RegistrarHandle {
            task: self.task,
            registrar: self.registrar.clone(),
        }
    }

    /// Runs one session after the other; each ends with an error. Returns `true` when this node must be unregistered, and
    /// `false` when the registrar has stopped.
    pub async fn run(&mut self, session: impl AsyncFnMut(&Link) -> Result<Infallible, SessionError>) -> bool {
        let mut desired = self.desired.clone();
        tokio::select! {
            asked = desired.wait_for(|desired| *desired == Desired::Unregistered) => asked.is_ok(),
            never = self.run_for_ever(session) => match never {},
        }
    }

    async fn run_for_ever(
        &mut self,
        mut session: impl AsyncFnMut(&Link) -> Result<Infallible, SessionError>,
    ) -> Infallible {
        let mut backoff = BACKOFF;
        let mut attempts = 0;
        loop {
            let begun = Instant::now();
            let Err(reason) = self.attempt(&mut session).await;
            self.registrar().lost(&reason).await;
            self.endpoints.rotate_left(1);
            attempts += 1;
            if begun.elapsed() >= GOOD_SESSION {
                backoff = BACKOFF;
                attempts = 0;
            }
            if attempts % self.endpoints.len() == 0 {
                tokio::time::sleep(with_jitter(backoff.pause())).await;
            }
        }
    }

    async fn attempt(
        &self,
        session: &mut impl AsyncFnMut(&Link) -> Result<Infallible, SessionError>,
    ) -> Result<Infallible, SessionError> {
        let link = Link::connect(&self.endpoints[0], self.security_dir.as_deref(), self.timeout).await?;
        session(&link).await
    }

    /// Runs `job` once, on the first endpoint that accepts it. Begins with the endpoint that was used last.
    pub async fn once(&self, mut job: impl AsyncFnMut(&Link) -> Result<(), SessionError>) -> bool {
        for endpoint in &self.endpoints {
            let Ok(link) = Link::connect(endpoint, self.security_dir.as_deref(), self.timeout).await else {
                continue;
            };
            match job(&link).await {
                Ok(()) => return true,
                Err(e) => log::debug!("etcd {endpoint}: {e}"),
            }
        }
        false
    }
}

/// Sends the reports of a task to the registrar. Does not keep the actor alive.
pub(super) struct RegistrarHandle {
    task: EtcdTask,
    registrar: WeakAddr<Registrar>,
}

impl RegistrarHandle {
    /// Sends a message and waits until the registrar has handled it.
    pub async fn send<M>(&self, message: M) -> Result<(), SessionError>
    where
        M: actix::Message<Result = ()> + Send + 'static,
        Registrar: actix::Handler<M>,
    {
        let registrar = self.registrar.upgrade().ok_or(SessionError::RegistrarStopped)?;
        registrar
            .send(message)
            .await
            .map_err(|_| SessionError::RegistrarStopped)
    }

    /// Tells the registrar that this task has reached etcd.
    pub async fn reached(&self) -> Result<(), SessionError> {
        self.send(EtcdReached { task: self.task }).await
    }

    /// Tells the registrar that the session has failed. An error is ignored: it means that the registrar has stopped,
    /// and the supervisor then stops too.
    async fn lost(&self, reason: &SessionError) {
        let _ = self
            .send(EtcdLost {
                task: self.task,
                reason: reason.to_string(),
            })
            .await;
    }
}
