//! Asks the cluster whether a session was signed out, and remembers the answers for an outage.
//!
//! Invariant: a cookie is accepted without asking the cluster only if the cluster has accepted it before.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use minfs_client::proto::admin::ConsoleSession;
use minfs_client::{Client, Error};
use tokio::time::timeout;

use crate::signature::{self, SessionCookie};

/// The maximum number of sessions whose state is kept in memory.
const MAX_KNOWN: usize = 10_000;

/// How long a page that works without a Raft leader waits for the cluster.
const OUTAGE_AFTER: Duration = Duration::from_secs(1);

/// How long a sign-out waits for the cluster.
const STORE_WITHIN: Duration = Duration::from_secs(10);

pub(crate) struct SignOuts {
    client: Client,
    /// Whether each recently seen session has ended, by its id. This serves during an outage, and while the cluster
    /// cannot store a sign-out.
    known: Mutex<HashMap<String, bool>>,
}

fn for_cluster(user: &str, session: &SessionCookie) -> ConsoleSession {
    ConsoleSession {
        user: user.to_owned(),
        id: session.id.clone(),
        until_ms: session.until_ms,
    }
}

impl SignOuts {
    pub(crate) fn new(client: &Client) -> Self {
        SignOuts {
            client: client.clone(),
            known: Mutex::default(),
        }
    }

    fn known(&self) -> MutexGuard<'_, HashMap<String, bool>> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn remember(&self, session: &SessionCookie, has_ended: bool) {
        let mut known = self.known();
        if known.len() >= MAX_KNOWN {
            known.clear();
        }
        // An answer that was on its way during the sign-out must not undo it.
        *known.entry(session.id.clone()).or_default() |= has_ended;
    }

    /// Returns the id for a new session. It begins with the cluster's epoch, so that the session ends when the cluster is
    /// restored from a backup, which lacks the later sign-outs.
    pub(crate) async fn new_id(&self) -> Result<String, Error> {
        let epoch = self.client.check_session(ConsoleSession::default()).await?.epoch;
        Ok(format!("{epoch}-{}", signature::random()))
    }

    /// Returns whether the `session` of `user` has been signed out. Its cookie must have been verified.
    pub(crate) async fn contains(&self, user: &str, session: &SessionCookie) -> Result<bool, Error> {
        if self.known().get(&session.id) == Some(&true) {
            return Ok(true);
        }
        let answer = self.client.check_session(for_cluster(user, session)).await?;
        let has_ended = answer.has_ended || !session.id.starts_with(&format!("{}-", answer.epoch));
        self.remember(session, has_ended);
        Ok(has_ended)
    }

    /// Like `contains`, but falls back to the last known answer if the cluster fails or does not answer in time.
    pub(crate) async fn contains_in_outage(
        &self,
        user: &str,
        session: &SessionCookie,
    ) -> Result<bool, Error> {
        let known = self.known().get(&session.id).copied();
        let Some(known) = known else {
            return self.contains(user, session).await;
        };
        match timeout(OUTAGE_AFTER, self.contains(user, session)).await {
            Ok(Ok(has_ended)) => Ok(has_ended),
            Ok(Err(_)) | Err(_) => Ok(known),
        }
    }

    /// Ends the `session` of `user`. After an error, it has ended only at this console.
    pub(crate) async fn add(&self, user: &str, session: &SessionCookie) -> Result<(), String> {
        self.remember(session, true);
        match timeout(STORE_WITHIN, self.client.sign_out(for_cluster(user, session))).await {
            Ok(stored) => stored.map_err(|error| error.to_string()),
            Err(_) => Err(format!("it did not answer within {STORE_WITHIN:?}")),
        }
    }
}
