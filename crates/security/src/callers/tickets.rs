//! Tickets authorize access to blocks: a DataServer reads, stores or deletes a block only if the request has a ticket
//! for it from a MetaServer.
//!
//! All MetaServers share one secret. From it they derive a key for each DataServer and each *period* of 15 minutes. A
//! DataServer receives its own keys in the answers to its heartbeats, and verifies tickets locally. It cannot create
//! tickets for other DataServers. The MetaServers need to exchange nothing, so tickets stay valid across a failover.
//!
//! A ticket contains the allowed operations, the period in which it was issued, and one HMAC for each DataServer that
//! stores or will store the block:
//!
//! | bytes | content |
//! |---|---|
//! | 1 | operations, one bit each |
//! | 4 | the period, big-endian |
//! | 16 for each DataServer | the first half of HMAC-SHA256(key, operations and block number) |
//!
//! A client's write ticket also has a [`WriteLimit`]. An extra bit in the operations marks such a ticket. Its HMACs also
//! cover the limit, so nobody can change or remove it. The limit follows the HMACs:
//!
//! | bytes | content |
//! |---|---|
//! | 4 | the maximum size of the block in bytes, big-endian |
//! | 8 | the writer, big-endian |
//!
//! A ticket is valid for the rest of its own period and the whole next period, which is 15 to 30 minutes.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::Path;
use std::sync::{Arc, PoisonError, RwLock};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use ring::digest::{SHA256, digest};
use ring::hmac::{self, HMAC_SHA256};
use tonic::Status;

use crate::TlsError;

/// The name of the file with the cluster's secret: 32 random bytes that all MetaServers share, and that nobody else
/// has.
pub(crate) const SECRET: &str = "secrets.key";
pub(crate) const SECRET_BYTES: usize = 32;

/// The length of one key period in seconds.
const PERIOD: u64 = 15 * 60;

/// The longest time for which a ticket can be valid.
pub const LIFETIME: Duration = Duration::from_secs(2 * PERIOD);

/// The length of one truncated HMAC in a ticket, in bytes. Half of a SHA-256 is as hard to guess as a 128-bit key.
const TAG: usize = 16;

/// The length of a ticket's header (operations and period) in bytes.
const HEAD: usize = 5;

/// The bit in the operations that marks a ticket with a [`WriteLimit`].
const LIMITED: Operations = 8;

/// The length of an encoded [`WriteLimit`] in bytes.
const LIMIT: usize = 12;

/// The size limit of a write ticket, and the user to whom the ticket was issued.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WriteLimit {
    /// The maximum size of the block in bytes.
    pub bytes: u32,
    /// The [`fingerprint`] of the user. A DataServer uses it to share its capacity between users, even if a write comes
    /// through a gateway or another DataServer.
    pub writer: u64,
}

impl WriteLimit {
    fn encode(self) -> [u8; LIMIT] {
        let mut encoded = [0; LIMIT];
        encoded[..4].copy_from_slice(&self.bytes.to_be_bytes());
        encoded[4..].copy_from_slice(&self.writer.to_be_bytes());
        encoded
    }

    fn decode([a, b, c, d, writer @ ..]: [u8; LIMIT]) -> WriteLimit {
        WriteLimit {
            bytes: u32::from_be_bytes([a, b, c, d]),
            writer: u64::from_be_bytes(writer),
        }
    }
}

/// Returns a 64-bit hash of a user's name.
pub fn fingerprint(name: &str) -> u64 {
    let hash = digest(&SHA256, name.as_bytes());
    hash.as_ref()
        .first_chunk()
        .map_or(0, |first| u64::from_be_bytes(*first))
}

/// An operation on a block that a ticket can allow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    /// Reading the block.
    Read = 1,
    /// Storing the block.
    Write = 2,
    /// Deleting the block.
    Delete = 4,
}

/// Several operations, one bit each.
type Operations = u8;

/// Returns the bytes that a ticket's HMAC covers: the operations and the block number.
fn message(operations: Operations, block: u64) -> [u8; 9] {
    let mut message = [operations; 9];
    message[1..].copy_from_slice(&block.to_be_bytes());
    message
}

/// Returns the bytes that the HMAC of a limited write ticket covers: the operations, the block number and the limit.
fn limited_message(operations: Operations, block: u64, limit: WriteLimit) -> Vec<u8> {
    [&message(operations, block)[..], &limit.encode()].concat()
}

fn period_at(time: SystemTime) -> u32 {
    let seconds = time.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    u32::try_from(seconds / PERIOD).unwrap_or(u32::MAX)
}

/// Derives the keys with which a MetaServer issues tickets. Clones share the cluster's secret.
#[derive(Clone)]
pub struct TicketOffice {
    secret: Option<Arc<hmac::Key>>,
    old_data_servers: Arc<[String]>,
}

impl std::fmt::Debug for TicketOffice {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("TicketOffice")
    }
}

/// The key of one DataServer for one period, with which a MetaServer makes tickets.
#[derive(Clone)]
pub struct TicketKey(hmac::Key);

impl TicketOffice {
    /// Returns a `TicketOffice` that issues no tickets, for a cluster without authentication.
    pub fn closed() -> TicketOffice {
        TicketOffice {
            secret: None,
            old_data_servers: Arc::default(),
        }
    }

    /// Reads the cluster's secret from `security.dir`. `old_data_servers` lists the ids of the legacy DataServers,
    /// which do not support tickets.
    ///
    /// # Errors
    /// Fails if `secrets.key` is missing or unreadable, or has the wrong length.
    pub fn open(dir: &Path, old_data_servers: &[String]) -> Result<TicketOffice, TlsError> {
        let path = dir.join(SECRET);
        let invalid = |what: &str| TlsError::Invalid {
            path: path.clone(),
            what: what.to_owned(),
        };
        let secret = minfs_input::small_file::read(&path).map_err(|source| match source.kind() {
            ErrorKind::NotFound => invalid("is missing: copy it from another MetaServer"),
            _ => TlsError::Read {
                path: path.clone(),
                source,
            },
        })?;
        if secret.len() != SECRET_BYTES {
            return Err(invalid("must have 32 bytes: copy it from another MetaServer"));
        }
        Ok(TicketOffice::with_secret(&secret, old_data_servers))
    }

    pub(crate) fn with_secret(secret: &[u8], old_data_servers: &[String]) -> TicketOffice {
        TicketOffice {
            secret: Some(Arc::new(hmac::Key::new(HMAC_SHA256, secret))),
            old_data_servers: old_data_servers.into(),
        }
    }

    /// Returns the ids of the legacy DataServers, which support neither tickets nor TLS.
    pub fn old_data_servers(&self) -> &[String] {
        &self.old_data_servers
    }

    /// Returns the number of the current 15-minute key period, or `None` if this cluster uses no tickets.
    pub fn period(&self) -> Option<u32> {
        self.secret.as_ref().map(|_| period_at(SystemTime::now()))
    }

    fn key_bytes(&self, data_server: &str, period: u32) -> Option<hmac::Tag> {
        let secret = self.secret.as_ref()?;
        let mut context = hmac::Context::with_key(secret);
        context.update(b"tickets for blocks");
        context.update(&period.to_be_bytes());
        context.update(data_server.as_bytes());
        Some(context.sign())
    }

    /// Returns the key that signs tickets for one DataServer in `period`, or `None` if this cluster uses no tickets.
    pub fn key(&self, data_server: &str, period: u32) -> Option<TicketKey> {
        let bytes = self.key_bytes(data_server, period)?;
        Some(TicketKey(hmac::Key::new(HMAC_SHA256, bytes.as_ref())))
    }

    /// Returns the keys that a DataServer needs at the moment: for the previous, the current and the next period. The
    /// next period is included because the clocks of the MetaServers differ slightly.
    pub fn keys_for(&self, data_server: &str) -> Vec<(u32, Vec<u8>)> {
        let Some(now) = self.period() else {
            return Vec::new();
        };
        let periods = [now.saturating_sub(1), now, now.saturating_add(1)];
        let keys = periods.into_iter().filter_map(|period| {
            let key = self.key_bytes(data_server, period)?;
            Some((period, key.as_ref().to_vec()))
        });
        keys.collect()
    }

    /// Checks a ticket that a client wants to renew, and returns the operations that it allows. Returns `None` unless
    /// the ticket was issued recently, for this block, and for one of `data_servers`. The ticket may already have
    /// expired.
    pub fn recognize<'s>(
        &self,
        ticket: &[u8],
        block: u64,
        data_servers: impl IntoIterator<Item = &'s str>,
    ) -> Option<Vec<Operation>> {
        let Parts {
            operations, period, ..
        } = parts(ticket)?;
        // Refuse very old tickets. A running transfer asks for a renewal soon after its ticket has expired.
        if period.saturating_add(RENEWABLE) < self.period()? {
            return None;
        }
        let mut keys = data_servers.into_iter().filter_map(|id| self.key(id, period));
        keys.any(|TicketKey(key)| is_signed(&key, ticket, block))
            .then(|| {
                let all = [Operation::Read, Operation::Write, Operation::Delete];
                all.into_iter()
                    .filter(|one| operations & *one as u8 != 0)
                    .collect()
            })
    }
}

/// The number of 15-minute key periods after a ticket was issued during which it can still be exchanged for a new
/// ticket.
const RENEWABLE: u32 = 8;

/// Creates a ticket for a block on the DataServers that have these `keys`. The ticket has no size limit, so such a
/// write ticket must be given only to servers.
pub fn ticket<'k>(
    operations: &[Operation],
    block: u64,
    period: u32,
    keys: impl IntoIterator<Item = &'k TicketKey>,
) -> Vec<u8> {
    let operations = operations.iter().fold(0, |all, one| all | *one as u8);
    let mut ticket = head(operations, period, 3 * TAG);
    sign(&mut ticket, &message(operations, block), keys);
    ticket
}

/// Creates a client's ticket for writing a block, and reading it back, on the DataServers that have these `keys`.
pub fn ticket_to_write<'k>(
    limit: WriteLimit,
    block: u64,
    period: u32,
    keys: impl IntoIterator<Item = &'k TicketKey>,
) -> Vec<u8> {
    ticket_to_write_each(limit, period, keys.into_iter().map(|key| (block, key)))
}

/// Creates a write ticket like [`ticket_to_write`] for an erasure-coded block. Each DataServer's key comes with the
/// number of the shard that this DataServer stores.
pub fn ticket_to_write_each<'k>(
    limit: WriteLimit,
    period: u32,
    keys: impl Iterator<Item = (u64, &'k TicketKey)>,
) -> Vec<u8> {
    let operations = Operation::Read as u8 | Operation::Write as u8 | LIMITED;
    let mut ticket = head(operations, period, 3 * TAG + LIMIT);
    for (block, key) in keys {
        sign(&mut ticket, &limited_message(operations, block, limit), [key]);
    }
    ticket.extend(limit.encode());
    ticket
}

/// Starts a ticket with its header, and reserves capacity for `room` more bytes.
fn head(operations: Operations, period: u32, room: usize) -> Vec<u8> {
    let mut ticket = Vec::with_capacity(HEAD + room);
    ticket.push(operations);
    ticket.extend(period.to_be_bytes());
    ticket
}

fn sign<'k>(ticket: &mut Vec<u8>, message: &[u8], keys: impl IntoIterator<Item = &'k TicketKey>) {
    for TicketKey(key) in keys {
        ticket.extend(&hmac::sign(key, message).as_ref()[..TAG]);
    }
}

/// The parsed fields of a ticket, which have not been verified yet.
struct Parts<'t> {
    operations: Operations,
    period: u32,
    limit: Option<WriteLimit>,
    tags: &'t [u8],
}

fn parts(ticket: &[u8]) -> Option<Parts<'_>> {
    let (head, rest) = ticket.split_first_chunk::<HEAD>()?;
    let [operations, period @ ..] = *head;
    let (tags, limit) = match (operations & LIMITED, rest.split_last_chunk()) {
        (0, _) => (rest, None),
        (_, Some((tags, limit))) => (tags, Some(WriteLimit::decode(*limit))),
        (_, None) => (&[][..], None),
    };
    Some(Parts {
        operations,
        period: u32::from_be_bytes(period),
        limit,
        tags,
    })
}

fn is_signed(key: &hmac::Key, ticket: &[u8], block: u64) -> bool {
    let Some(parts) = parts(ticket) else {
        return false;
    };
    let expected = match parts.limit {
        Some(limit) => hmac::sign(key, &limited_message(parts.operations, block, limit)),
        None => hmac::sign(key, &message(parts.operations, block)),
    };
    let expected = &expected.as_ref()[..TAG];
    let tags = parts.tags.as_chunks::<TAG>().0.iter();
    tags.fold(false, |found, tag| found | is_same(tag, expected))
}

/// Compares in a time that does not depend on which bytes differ.
fn is_same(a: &[u8], b: &[u8]) -> bool {
    a.len() == b.len() && a.iter().zip(b).fold(0, |all, (a, b)| all | (a ^ b)) == 0
}

/// The keys with which a DataServer verifies tickets. Clones share the keys.
#[derive(Clone, Default)]
pub struct TicketKeys {
    /// The key for each period. `None` if requests need no tickets.
    keys: Option<Arc<RwLock<BTreeMap<u32, hmac::Key>>>>,
    /// Whether all deletes are refused. This is set on the port for old clients, which never need to delete blocks.
    refuses_deletes: bool,
}

impl std::fmt::Debug for TicketKeys {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("TicketKeys")
    }
}

impl TicketKeys {
    /// Returns a verifier that allows every request without a ticket.
    pub fn not_needed() -> TicketKeys {
        TicketKeys::default()
    }

    /// Returns the verifier for the port for old clients, which may read and write blocks without tickets, but not
    /// delete them.
    pub fn for_old_clients() -> TicketKeys {
        TicketKeys {
            keys: None,
            refuses_deletes: true,
        }
    }

    /// Returns a verifier that requires a ticket for every request. It refuses all requests until it gets its first
    /// keys.
    pub fn needed() -> TicketKeys {
        TicketKeys {
            keys: Some(Arc::default()),
            refuses_deletes: false,
        }
    }

    /// Whether requests need tickets.
    pub fn are_needed(&self) -> bool {
        self.keys.is_some()
    }

    /// Replaces the keys with those that a MetaServer has sent. Tickets from any other period become invalid.
    pub fn replace(&self, told: impl IntoIterator<Item = (u32, Vec<u8>)>) {
        let Some(keys) = &self.keys else { return };
        let told = told
            .into_iter()
            .map(|(period, key)| (period, hmac::Key::new(HMAC_SHA256, &key)));
        *keys.write().unwrap_or_else(PoisonError::into_inner) = told.collect();
    }

    /// Checks that a ticket allows writing `block` on this DataServer, and returns the ticket's limit. There is no
    /// limit if tickets are not needed, or if the ticket was issued to a server.
    ///
    /// # Errors
    /// Fails with the same errors as [`Self::check`].
    pub fn check_write(&self, ticket: &[u8], block: u64) -> Result<Option<WriteLimit>, Status> {
        self.check(ticket, Operation::Write, block)?;
        Ok(parts(ticket)
            .filter(|_| self.are_needed())
            .and_then(|parts| parts.limit))
    }

    /// Checks that a ticket allows `operation` on `block` on this DataServer.
    ///
    /// # Errors
    /// - `UNAUTHENTICATED` if the ticket is missing or has expired.
    /// - `PERMISSION_DENIED` if the ticket is for another block, operation or DataServer, or has been altered.
    /// - `UNAVAILABLE` if this DataServer has not received any keys yet.
    pub fn check(&self, ticket: &[u8], operation: Operation, block: u64) -> Result<(), Status> {
        if self.refuses_deletes && operation == Operation::Delete {
            return Err(Status::permission_denied("old clients may not delete blocks"));
        }
        let Some(keys) = &self.keys else {
            return Ok(());
        };
        let keys = keys.read().unwrap_or_else(PoisonError::into_inner);
        if keys.is_empty() {
            return Err(Status::unavailable("this DataServer has no keys for tickets yet"));
        }
        let Some(Parts {
            operations, period, ..
        }) = parts(ticket)
        else {
            return Err(Status::unauthenticated(format!(
                "block {block} needs a ticket of a MetaServer"
            )));
        };
        // Also check the local clock, because a DataServer that cannot reach any MetaServer keeps its old keys.
        let is_recent = period.saturating_add(1) >= period_at(SystemTime::now());
        let Some(key) = keys.get(&period).filter(|_| is_recent) else {
            return Err(Status::unauthenticated(format!(
                "the ticket for block {block} has expired"
            )));
        };
        if operations & operation as u8 != 0 && is_signed(key, ticket, block) {
            Ok(())
        } else {
            Err(Status::permission_denied(format!(
                "the ticket does not allow to {} block {block} here",
                match operation {
                    Operation::Read => "read",
                    Operation::Write => "write",
                    Operation::Delete => "delete",
                }
            )))
        }
    }
}

#[cfg(test)]
mod tests;
