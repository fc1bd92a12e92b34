//! The key prefixes that MinFS uses in etcd, and a connection to one etcd endpoint. Begin with [`Link`].
//!
//! MetaServers and DataServers use this crate to register their addresses. Every request succeeds or fails within the
//! connection's timeout.
//!
//! A connection uses a single endpoint. Given several, the client library also sends requests to endpoints that are
//! down, so a session would not survive the failure of one etcd server. After an error, the caller connects to the next
//! endpoint.

use std::io;
use std::path::Path;
use std::time::Duration;

use etcd_client::{
    Certificate, Client, Compare, CompareOp, ConnectOptions, EventType, GetOptions, Identity, KeyValue,
    LeaseKeepAliveStream, LeaseKeeper, PutOptions, TlsOptions, Txn, TxnOp, WatchOptions, WatchStream,
};

use minfs_input::pem::{self, Block, PemKind};
use minfs_input::{small_file, text_file};

/// The prefix of the MetaServers' keys, which is followed by the node's name. Clients rely on this value, so it must
/// not change.
pub const META_SERVERS: &str = "/minfs/metaServer/nodes/";

/// The default prefix of the DataServers' keys, followed by the DataServer's id.
pub const DATA_SERVERS: &str = "/dfs/dataServers/";

/// The interval of keep-alive pings. etcd closes connections that send them more often than every 5 s.
const PROBE_INTERVAL: Duration = Duration::from_secs(10);

/// The maximum number of writes in one transaction. The default limit of etcd is 128 operations.
const MAX_WRITES: usize = 100;

/// Returns the TLS and password options for connecting to etcd. They come from these optional files in `security_dir`:
///
/// | file | content |
/// |---|---|
/// | `etcd-ca.pem` | the CA of etcd's certificates; turns TLS on |
/// | `etcd.pem`, `etcd.key` | the client certificate for etcd, and its key |
/// | `etcd.password` | `user:password` |
///
/// The files are read for each connection, so replacing them requires no restart.
///
/// # Errors
/// Fails if a file cannot be read or parsed. The message names the file, but includes none of its content.
pub fn connect_options(security_dir: Option<&Path>) -> io::Result<ConnectOptions> {
    let blocks = |name, content| {
        read_file(security_dir, name, |file| {
            Ok(pem::parse(file, content)?.iter().map(Block::to_pem).collect())
        })
    };
    let mut options = ConnectOptions::new();
    if let Some(ca) = blocks("etcd-ca.pem", PemKind::Certificates)? {
        let mut tls = TlsOptions::new().ca_certificate(Certificate::from_pem(ca));
        match (
            blocks("etcd.pem", PemKind::Chain)?,
            blocks("etcd.key", PemKind::Key)?,
        ) {
            (Some(certificate), Some(key)) => tls = tls.identity(Identity::from_pem(certificate, key)),
            (None, None) => {}
            _ => {
                return Err(io::Error::other(
                    "etcd.pem and etcd.key belong together: one is missing",
                ));
            }
        }
        options = options.with_tls(tls);
    }
    if let Some(password) = read_file(security_dir, "etcd.password", password)? {
        let Some((user, password)) = password.split_once(':') else {
            return Err(io::Error::other("etcd.password must be user:password"));
        };
        options = options.with_user(user, password).with_auto_token_refresh(true);
    }
    Ok(options)
}

/// Reads the file `name` in `dir`, and parses it with `parse`. Returns `None` if the file does not exist.
fn read_file(
    dir: Option<&Path>,
    name: &str,
    parse: impl Fn(&[u8]) -> Result<String, String>,
) -> io::Result<Option<String>> {
    let Some(path) = dir.map(|dir| dir.join(name)) else {
        return Ok(None);
    };
    let invalid = |why| io::Error::new(io::ErrorKind::InvalidData, why);
    match small_file::read(&path).and_then(|file| parse(&file).map_err(invalid)) {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(io::Error::new(
            error.kind(),
            format!("{}: {error}", path.display()),
        )),
    }
}

fn password(file: &[u8]) -> Result<String, String> {
    let text = text_file::decode(file)?;
    match text.trim() {
        line if line.contains(['\n', char::REPLACEMENT_CHARACTER]) => {
            Err("must be one line in UTF-8".to_owned())
        }
        line => Ok(line.to_owned()),
    }
}

/// Why a request to etcd failed.
#[derive(Debug, thiserror::Error)]
pub enum EtcdError {
    /// etcd did not answer. It may have executed the request.
    #[error("{asked}: no answer within {timeout:?}")]
    Timeout {
        /// A short description of the request for the error message, such as `listing`.
        asked: &'static str,
        /// How long the client waited for an answer.
        timeout: Duration,
    },
    /// etcd refused the request or cannot be reached.
    #[error("{asked}: {}", reason(.source))]
    Failed {
        /// A short description of the request for the error message, such as `listing`.
        asked: &'static str,
        /// The error of etcd or of the connection.
        source: etcd_client::Error,
    },
    /// A watch ended.
    #[error("the watch of {prefix} ended: {reason}")]
    WatchEnded {
        /// The watched prefix.
        prefix: String,
        /// The error of etcd or of the connection.
        reason: String,
    },
}

/// The message of an error without the gRPC headers.
fn reason(error: &etcd_client::Error) -> String {
    match error {
        etcd_client::Error::GRpcStatus(status) => status.message().to_owned(),
        other => other.to_string(),
    }
}

/// A key in etcd. The name is stored as bytes, because another program's key need not be UTF-8, and still affects the
/// condition of [`Link::commit`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Key {
    /// The name of the key, including its prefix.
    pub name: Vec<u8>,
    /// The value that etcd stores under this key.
    pub value: Vec<u8>,
    /// The etcd revision at which the key was last written.
    pub mod_revision: i64,
    /// The id of the etcd lease to which the key is attached, or 0 if it has no lease.
    pub lease: i64,
}

impl Key {
    fn new(kv: &KeyValue) -> Key {
        let name = kv.key().to_vec();
        let value = kv.value().to_vec();
        Key {
            name,
            value,
            mod_revision: kv.mod_revision(),
            lease: kv.lease(),
        }
    }
}

/// A change of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyEvent {
    /// The key was written.
    Put(Key),
    /// The key was deleted, or its lease expired.
    Deleted {
        /// The name of the deleted key, including its prefix.
        name: Vec<u8>,
        /// The revision of the deletion.
        mod_revision: i64,
    },
}

/// One write in [`Link::commit`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Write {
    /// The name of the key to write, including its prefix.
    pub key: Vec<u8>,
    /// The new value.
    pub value: String,
    /// The expected modification revision of the key (0: the key does not exist).
    pub seen: i64,
    /// The id of the etcd lease to attach the key to. If `None`, the key keeps its current lease.
    pub lease: Option<i64>,
}

/// All keys that begin with a given prefix, as read at one etcd revision.
#[derive(Debug)]
pub struct Listing {
    /// The keys in order of their names.
    pub keys: Vec<Key>,
    /// The etcd revision at which the keys were read.
    pub revision: i64,
}

/// A connection to one etcd endpoint.
pub struct Link {
    client: Client,
    timeout: Duration,
}

impl Link {
    /// Creates a connection to `endpoint`, with the credentials in `security_dir` (see [`connect_options`]). The
    /// network connection is opened by the first request.
    pub async fn connect(
        endpoint: &str,
        security_dir: Option<&Path>,
        timeout: Duration,
    ) -> Result<Link, EtcdError> {
        let options = connect_options(security_dir).map_err(|error| EtcdError::Failed {
            asked: "connecting",
            source: etcd_client::Error::IoError(error),
        })?;
        let options = options
            .with_connect_timeout(timeout)
            .with_keep_alive(PROBE_INTERVAL, timeout)
            .with_keep_alive_while_idle(false)
            .with_require_leader(true);
        let client = bounded(timeout, "connecting", Client::connect([endpoint], Some(options))).await?;
        Ok(Link { client, timeout })
    }

    /// Lists all keys with a prefix.
    pub async fn list(&self, prefix: &str) -> Result<Listing, EtcdError> {
        let mut kv = self.client.kv_client();
        let got = self
            .bounded("listing", kv.get(prefix, Some(GetOptions::new().with_prefix())))
            .await?;
        let revision = got.header().map_or(0, |header| header.revision());
        Ok(Listing {
            keys: got.kvs().iter().map(Key::new).collect(),
            revision,
        })
    }

    /// Reads one key. Returns `None` if the key does not exist.
    pub async fn get(&self, name: &str) -> Result<Option<Key>, EtcdError> {
        let mut kv = self.client.kv_client();
        let got = self.bounded("reading", kv.get(name, None)).await?;
        Ok(got.kvs().first().map(Key::new))
    }

    /// Writes one key with a lease.
    pub async fn put(&self, name: &str, value: &str, lease: i64) -> Result<(), EtcdError> {
        let mut kv = self.client.kv_client();
        let options = PutOptions::new().with_lease(lease);
        self.bounded("writing", kv.put(name, value, Some(options)))
            .await?;
        Ok(())
    }

    /// Watches all keys with a prefix, starting at `revision`.
    pub async fn watch(&self, prefix: &str, revision: i64) -> Result<Watch, EtcdError> {
        let mut client = self.client.watch_client();
        let options = WatchOptions::new().with_prefix().with_start_revision(revision);
        let stream = self
            .bounded("watching", client.watch(prefix, Some(options)))
            .await?;
        Ok(Watch {
            prefix: prefix.to_owned(),
            stream,
        })
    }

    /// Creates an etcd lease that expires after `ttl` unless it is renewed. Returns the lease's id.
    pub async fn grant(&self, ttl: Duration) -> Result<i64, EtcdError> {
        let mut leases = self.client.lease_client();
        let granted = self
            .bounded("granting a lease", leases.grant(ttl.as_secs() as i64, None))
            .await?;
        Ok(granted.id())
    }

    /// Revokes a lease and deletes its keys. An expired lease is not an error.
    pub async fn revoke(&self, lease: i64) -> Result<(), EtcdError> {
        let mut leases = self.client.lease_client();
        match self.bounded("revoking a lease", leases.revoke(lease)).await {
            Err(EtcdError::Failed {
                source: etcd_client::Error::GRpcStatus(status),
                ..
            }) if status.code() == tonic::Code::NotFound => Ok(()),
            other => other.map(|_| ()),
        }
    }

    /// Starts to keep a lease alive. Fails if the lease has expired.
    pub async fn keep_alive(&self, lease: i64) -> Result<KeepAlive, EtcdError> {
        let mut leases = self.client.lease_client();
        let (keeper, answers) = self
            .bounded("keeping the lease", leases.keep_alive(lease))
            .await?;
        Ok(KeepAlive {
            keeper,
            answers,
            timeout: self.timeout,
        })
    }

    /// Executes `writes` in one transaction, if every key has the expected revision and no key with `prefix`
    /// was written after `revision`. Returns the revision of the writes, or `None` if the condition did not
    /// hold. Only the first `MAX_WRITES` writes are executed; the others are removed from `writes`.
    pub async fn commit(
        &self,
        prefix: &str,
        revision: i64,
        writes: &mut Vec<Write>,
    ) -> Result<Option<i64>, EtcdError> {
        writes.truncate(MAX_WRITES);
        let unchanged = Compare::mod_revision(prefix, CompareOp::Less, revision + 1).with_prefix();
        let as_seen = writes
            .iter()
            .map(|w| Compare::mod_revision(w.key.as_slice(), CompareOp::Equal, w.seen));
        let when: Vec<Compare> = std::iter::once(unchanged).chain(as_seen).collect();
        let puts: Vec<TxnOp> = writes.iter().map(put).collect();
        let mut kv = self.client.kv_client();
        let done = self
            .bounded("writing", kv.txn(Txn::new().when(when).and_then(puts)))
            .await?;
        let revision = done.header().map_or(0, |header| header.revision());
        Ok(done.succeeded().then_some(revision))
    }

    async fn bounded<T>(
        &self,
        asked: &'static str,
        answer: impl Future<Output = Result<T, etcd_client::Error>>,
    ) -> Result<T, EtcdError> {
        bounded(self.timeout, asked, answer).await
    }
}

fn put(write: &Write) -> TxnOp {
    let options = match write.lease {
        Some(lease) => PutOptions::new().with_lease(lease),
        None => PutOptions::new().with_ignore_lease(),
    };
    TxnOp::put(write.key.as_slice(), write.value.as_str(), Some(options))
}

async fn bounded<T>(
    timeout: Duration,
    asked: &'static str,
    answer: impl Future<Output = Result<T, etcd_client::Error>>,
) -> Result<T, EtcdError> {
    let answer = tokio::time::timeout(timeout, answer).await;
    answer
        .map_err(|_| EtcdError::Timeout { asked, timeout })?
        .map_err(|source| EtcdError::Failed { asked, source })
}

/// A watch on all keys with a prefix.
pub struct Watch {
    prefix: String,
    stream: WatchStream,
}

impl Watch {
    /// Returns the next events in order. The list is empty for a keep-alive message. Cancelling this future
    /// loses no events.
    ///
    /// # Errors
    /// The watch ended: etcd does not answer, has compacted the requested revision, or cancelled the watch.
    pub async fn next(&mut self) -> Result<Vec<KeyEvent>, EtcdError> {
        let ended = |prefix: &str, reason: String| EtcdError::WatchEnded {
            prefix: prefix.to_owned(),
            reason,
        };
        let message = match self.stream.message().await {
            Ok(Some(message)) => message,
            Ok(None) => return Err(ended(&self.prefix, "closed by etcd".to_owned())),
            Err(e) => return Err(ended(&self.prefix, reason(&e))),
        };
        if message.canceled() {
            let reason = format!(
                "cancelled by etcd (compacted up to {}) {}",
                message.compact_revision(),
                message.cancel_reason()
            );
            return Err(ended(&self.prefix, reason));
        }
        Ok(message.events().iter().filter_map(key_event).collect())
    }
}

fn key_event(event: &etcd_client::Event) -> Option<KeyEvent> {
    let key = Key::new(event.kv()?);
    Some(match event.event_type() {
        EventType::Put => KeyEvent::Put(key),
        EventType::Delete => KeyEvent::Deleted {
            name: key.name,
            mod_revision: key.mod_revision,
        },
    })
}

/// Keeps one lease alive.
pub struct KeepAlive {
    keeper: LeaseKeeper,
    answers: LeaseKeepAliveStream,
    timeout: Duration,
}

impl KeepAlive {
    /// Renews the lease. Returns false if the lease has expired.
    pub async fn renew(&mut self) -> Result<bool, EtcdError> {
        let answer = async {
            self.keeper.keep_alive().await?;
            self.answers.message().await
        };
        let answer = bounded(self.timeout, "keeping the lease", answer).await?;
        Ok(answer.is_some_and(|answer| answer.ttl() > 0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_password_is_one_line_in_any_encoding() {
        for file in [&b"\xef\xbb\xbfa:b\r\n"[..], b"\xff\xfea\0:\0b\0", b"a:b"] {
            assert_eq!(password(file).as_deref(), Ok("a:b"));
        }
        assert!(password(b"a:b\nc:d\n").is_err() && password(b"a:\xfc").is_err());
    }
}
