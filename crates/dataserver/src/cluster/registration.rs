//! Keeps this DataServer registered in etcd, where the MetaServers find it.
//!
//! A session creates a lease, writes the key with it, and renews it. Any error ends the session: etcd does
//! not answer, was restarted or erased, or the lease or the key is gone. Then a new session starts at the
//! next endpoint. An etcd outage affects nothing else.

use std::convert::Infallible;
use std::time::Duration;

use chrono::{SecondsFormat, Utc};
use minfs_net::Backoff;
use serde::Serialize;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use minfs_etcd::{EtcdError, Link};
use minfs_security::Tls;

/// The time to live of the etcd lease, as the registration protocol specifies it.
const TTL: Duration = Duration::from_secs(5);
/// The timeout of an etcd request. It is shorter than the time that a lease has left when it is renewed.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);
/// The timeout for removing this DataServer's key from etcd during a clean shutdown.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(2);
/// The pauses before registering in etcd again after an error.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));

/// The JSON value that is stored under this DataServer's etcd key.
#[derive(Serialize)]
struct EtcdRecord<'a> {
    id: &'a str,
    addr: &'a str,
    register_at: String,
}

/// The registration in etcd.
pub(crate) struct Registration {
    pub endpoints: Vec<String>,
    pub tls: Tls,
    pub prefix: String,
    pub id: String,
    pub addr: String,
}

/// The reason why the registration in etcd failed or was lost.
#[derive(Debug, thiserror::Error)]
enum SessionError {
    #[error(transparent)]
    Etcd(#[from] EtcdError),
    #[error("the lease was lost")]
    LeaseLost,
    #[error("the key was removed")]
    KeyLost,
}

impl Registration {
    /// Keeps this DataServer's key in etcd until `stop` becomes true or its sender is dropped, and then removes the
    /// key.
    pub async fn run(mut self, mut stop: watch::Receiver<bool>) {
        let mut lease = None;
        tokio::select! {
            never = self.keep(&mut lease) => match never {},
            _ = stop.wait_for(|stop| *stop) => (),
        }
        if let Some(lease) = lease
            && timeout(LEAVE_TIMEOUT, self.unregister(lease)).await.is_err()
        {
            log::debug!("the key could not be removed from etcd; it expires with its lease");
        }
    }

    async fn keep(&mut self, lease: &mut Option<i64>) -> Infallible {
        let mut backoff = BACKOFF;
        // Log an outage once.
        let mut outage_logged = false;
        loop {
            let began = Instant::now();
            let Err(error) = self.session(lease, &mut outage_logged).await;
            if !outage_logged {
                outage_logged = true;
                log::warn!("not registered in etcd at {}: {error}", self.endpoints[0]);
            }
            self.endpoints.rotate_left(1);
            if began.elapsed() > 2 * TTL {
                backoff = BACKOFF;
            }
            tokio::time::sleep(backoff.pause()).await;
        }
    }

    async fn connect(&self) -> Result<Link, EtcdError> {
        Link::connect(&self.endpoints[0], self.tls.dir(), ANSWER_TIMEOUT).await
    }

    async fn session(
        &self,
        lease: &mut Option<i64>,
        outage_logged: &mut bool,
    ) -> Result<Infallible, SessionError> {
        let link = self.connect().await?;
        let id = link.grant(TTL).await?;
        let mut keep_alive = link.keep_alive(id).await?;
        let key = format!("{}{}", self.prefix, self.id);
        *lease = Some(id);
        link.put(&key, &self.value(), id).await?;
        if std::mem::take(outage_logged) {
            log::info!("registered in etcd at {} again", self.endpoints[0]);
        }
        let mut warned = false;
        loop {
            tokio::time::sleep(TTL / 3).await;
            if !keep_alive.renew().await? {
                return Err(SessionError::LeaseLost);
            }
            let now = link.get(&key).await?.ok_or(SessionError::KeyLost)?;
            if now.lease != id && !std::mem::replace(&mut warned, true) {
                log::error!("another process wrote {key}: do two DataServers use the same id?");
            }
        }
    }

    fn value(&self) -> String {
        let record = EtcdRecord {
            id: &self.id,
            addr: &self.addr,
            register_at: Utc::now().to_rfc3339_opts(SecondsFormat::Secs, true),
        };
        // Serializing three strings cannot fail.
        serde_json::to_string(&record).unwrap_or_else(|_| self.addr.clone())
    }

    async fn unregister(&self, lease: i64) {
        let left = async { self.connect().await?.revoke(lease).await };
        if let Err(error) = left.await {
            log::debug!("the key could not be removed from etcd: {error}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_value_has_the_format_of_the_contract() {
        let registration = Registration {
            endpoints: Vec::new(),
            tls: Tls::off(),
            prefix: "/p/".into(),
            id: "ds-1".into(),
            addr: "h:1".into(),
        };
        let value = registration.value();
        assert!(
            value.starts_with(r#"{"id":"ds-1","addr":"h:1","register_at":""#),
            "{value}"
        );
        let json: serde_json::Value = serde_json::from_str(&value).unwrap();
        let at = json["register_at"].as_str().unwrap();
        chrono::DateTime::parse_from_rfc3339(at).unwrap();
    }
}
