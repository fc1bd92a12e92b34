//! The sessions that have been signed out before their cookies expire.
//!
//! Each is an empty file in [`DIRECTORY`], so that every console of the cluster knows it, also after a restart.
//!
//! Invariant: a cookie is accepted without asking the cluster only if the cluster has accepted it before.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use minfs_client::proto::admin::{Grant, Right};
use minfs_client::proto::transport::metadata::ANONYMOUS;
use minfs_client::{Client, Error, Kind};
use tokio::time::timeout;

use crate::signature::SessionCookie;
use crate::text::Time;

const DIRECTORY: &str = "/.minfs-sign-outs";

/// The maximum number of sessions whose state is kept in memory.
const MAX_KNOWN: usize = 10_000;

/// How long a page that works without a Raft leader waits for the cluster.
const OUTAGE_AFTER: Duration = Duration::from_secs(1);

/// How long a sign-out waits for the cluster.
const STORE_WITHIN: Duration = Duration::from_secs(10);

/// The maximum number of expired files that one sign-out deletes.
const MAX_SWEPT: usize = 16;

pub(crate) struct SignOuts {
    /// A client that may write in [`DIRECTORY`] and nowhere else, whatever rights the signed-in user has.
    client: Client,
    /// Whether each recently seen session has ended, by the path of its file. This serves during an outage, and while
    /// the cluster cannot store a sign-out.
    known: Mutex<HashMap<String, bool>>,
}

/// The name begins with the time of expiry, so that a listing begins with the files that can be deleted.
fn path_of(session: &SessionCookie) -> String {
    format!("{DIRECTORY}/{}.{}", session.until_ms, session.id)
}

fn has_expired(name: &str) -> bool {
    let until_ms = name
        .split_once('.')
        .and_then(|(time, _)| time.parse::<i64>().ok());
    until_ms.is_some_and(|until_ms| until_ms < Time::now().0)
}

impl SignOuts {
    pub(crate) fn new(client: &Client) -> Self {
        let grant = Grant {
            path: DIRECTORY.to_owned(),
            right: Right::Write.into(),
        };
        SignOuts {
            client: client
                .acting_for(ANONYMOUS)
                .with_rights_by_policy(&[grant])
                .linearizable()
                .failing_when_full(true),
            known: Mutex::default(),
        }
    }

    fn known(&self) -> MutexGuard<'_, HashMap<String, bool>> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn remember(&self, path: String, has_ended: bool) {
        let mut known = self.known();
        if known.len() >= MAX_KNOWN {
            known.clear();
        }
        // An answer that was on its way during the sign-out must not undo it.
        *known.entry(path).or_default() |= has_ended;
    }

    /// Returns whether `session` has been signed out. Its cookie must have been verified.
    pub(crate) async fn contains(&self, session: &SessionCookie) -> Result<bool, Error> {
        let path = path_of(session);
        if self.known().get(&path) == Some(&true) {
            return Ok(true);
        }
        let has_ended = match self.client.stat_link(path.as_str()).await {
            Ok(_) => true,
            Err(Error::NotFound(_)) => false,
            Err(error) => return Err(error),
        };
        self.remember(path, has_ended);
        Ok(has_ended)
    }

    /// Like `contains`, but falls back to the last known answer if the cluster fails or does not answer in time.
    pub(crate) async fn contains_in_outage(&self, session: &SessionCookie) -> Result<bool, Error> {
        let known = self.known().get(&path_of(session)).copied();
        let Some(known) = known else {
            return self.contains(session).await;
        };
        match timeout(OUTAGE_AFTER, self.contains(session)).await {
            Ok(Ok(has_ended)) => Ok(has_ended),
            Ok(Err(_)) | Err(_) => Ok(known),
        }
    }

    /// Ends `session`. After an error, it has ended only at this console.
    pub(crate) async fn add(&self, session: &SessionCookie) -> Result<(), String> {
        let path = path_of(session);
        self.remember(path.clone(), true);
        match timeout(STORE_WITHIN, self.store(&path)).await {
            Ok(stored) => stored.map_err(|error| error.to_string())?,
            Err(_) => return Err(format!("it did not answer within {STORE_WITHIN:?}")),
        }
        if let Err(error) = self.sweep().await {
            log::warn!("expired files stay in {DIRECTORY} until the next sign-out: {error}");
        }
        Ok(())
    }

    async fn store(&self, path: &str) -> Result<(), Error> {
        for (path, kind) in [(DIRECTORY, Kind::Directory), (path, Kind::File)] {
            match self.client.create(path, kind).await {
                Ok(()) | Err(Error::AlreadyExists(_)) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Deletes the files of sessions that have expired anyway.
    async fn sweep(&self) -> Result<(), Error> {
        let oldest = self
            .client
            .pages(DIRECTORY, "")?
            .next()
            .await?
            .unwrap_or_default();
        for node in oldest.iter().filter(|it| has_expired(&it.name)).take(MAX_SWEPT) {
            let path = format!("{DIRECTORY}/{}", node.name);
            match self.client.delete(path.as_str(), false).await {
                Ok(()) | Err(Error::NotFound(_)) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}
