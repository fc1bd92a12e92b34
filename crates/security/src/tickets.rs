//! Tickets: a DataServer serves, takes or deletes a block only for who has a ticket of a MetaServer for it.
//!
//! All MetaServers have one secret. From it they derive a key for each DataServer and each period of a quarter of an hour. A
//! DataServer gets its own keys with the answers to its heartbeats, and verifies tickets without asking anybody. It cannot
//! make tickets for other DataServers. No MetaServer has to tell another one anything, so tickets survive every failover.
//!
//! A ticket has the operations that it allows, the period in which it was made, and one HMAC for each DataServer that has, or
//! gets, the block:
//!
//! | bytes | content |
//! |---|---|
//! | 1 | operations, one bit each |
//! | 4 | the period, big-endian |
//! | 16 for each DataServer | the first half of HMAC-SHA256(key, operations and block number) |
//!
//! A client's ticket to write has a [`WriteLimit`], too. One more bit among its operations says so, and this follows:
//!
//! | bytes | content |
//! |---|---|
//! | 16 for each DataServer | the first half of HMAC-SHA256(key, operations, block number and the next two fields) |
//! | 4 | the most bytes of the block, big-endian |
//! | 8 | the writer, big-endian |
//!
//! Servers that know no limits verify the first HMACs, and ignore the bit and the rest. The bit is signed, so nobody can remove the
//! limit.
//!
//! A ticket is valid until the end of the period after its own.

use std::collections::BTreeMap;
use std::fs;
use std::io::ErrorKind;
use std::path::Path;
use std::sync::{Arc, PoisonError, RwLock};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use ring::digest::{SHA256, digest};
use ring::hmac::{self, HMAC_SHA256};
use tonic::Status;

use crate::TlsError;

/// The secret of the cluster: 32 random bytes, the same for all MetaServers. Nobody else has it.
pub(crate) const SECRET: &str = "secrets.key";
pub(crate) const SECRET_BYTES: usize = 32;

/// Seconds of one period.
const PERIOD: u64 = 15 * 60;

/// No ticket is valid for longer.
pub const LIFETIME: Duration = Duration::from_secs(2 * PERIOD);

/// Bytes of one HMAC in a ticket. Half of a SHA-256 is as hard to guess as a key of 128 bits.
const TAG: usize = 16;

/// The bytes before the HMACs.
const HEAD: usize = 5;

/// The bit among the operations of a ticket with a [`WriteLimit`].
const LIMITED: Operations = 8;

/// The bytes of a [`WriteLimit`]. With fewer than [`TAG`], nobody takes it for an HMAC.
const LIMIT: usize = 12;

/// How much a ticket allows to write, and for whom.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WriteLimit {
    /// The most bytes of the block.
    pub bytes: u32,
    /// The [`fingerprint`] of the user. A DataServer shares its capacity between users, also if a write comes through a gateway or
    /// another DataServer.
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

/// A number that stands for the name of a user.
pub fn fingerprint(name: &str) -> u64 {
    let hash = digest(&SHA256, name.as_bytes());
    hash.as_ref()
        .first_chunk()
        .map_or(0, |first| u64::from_be_bytes(*first))
}

/// What a ticket allows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    /// To read the block.
    Read = 1,
    /// To store it.
    Write = 2,
    /// To delete it.
    Delete = 4,
}

/// Several operations, one bit each.
type Operations = u8;

/// What is authenticated for a block.
fn message(operations: Operations, block: u64) -> [u8; 9] {
    let mut message = [operations; 9];
    message[1..].copy_from_slice(&block.to_be_bytes());
    message
}

/// The same with a limit.
fn limited_message(operations: Operations, block: u64, limit: WriteLimit) -> Vec<u8> {
    [&message(operations, block)[..], &limit.encode()].concat()
}

fn period_at(time: SystemTime) -> u32 {
    let seconds = time.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    u32::try_from(seconds / PERIOD).unwrap_or(u32::MAX)
}

/// Makes tickets. Every MetaServer has one. Clones share the secret.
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
    /// Makes no tickets: the cluster is open.
    pub fn closed() -> TicketOffice {
        TicketOffice {
            secret: None,
            old_data_servers: Arc::default(),
        }
    }

    /// Reads the secret in `security.dir`. `old_data_servers`: the ids of those that know no tickets.
    ///
    /// # Errors
    /// It is missing, or has the wrong length.
    pub fn open(dir: &Path, old_data_servers: &[String]) -> Result<TicketOffice, TlsError> {
        let path = dir.join(SECRET);
        let invalid = |what: &str| TlsError::Invalid {
            path: path.clone(),
            what: what.to_owned(),
        };
        let secret = fs::read(&path).map_err(|source| match source.kind() {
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

    /// The ids of the DataServers that know neither tickets nor encryption.
    pub fn old_data_servers(&self) -> &[String] {
        &self.old_data_servers
    }

    /// The present period; `None` if no tickets are made.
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

    /// The key for tickets at one DataServer. `None` if no tickets are made.
    pub fn key(&self, data_server: &str, period: u32) -> Option<TicketKey> {
        let bytes = self.key_bytes(data_server, period)?;
        Some(TicketKey(hmac::Key::new(HMAC_SHA256, bytes.as_ref())))
    }

    /// The periods and keys that a DataServer needs now: of the last, the present and the next period. The next one, because
    /// the clocks of the MetaServers differ a little.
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

    /// Whether a ticket was made for one of these DataServers, for this block, and not long ago. It may have expired since.
    /// Returns what it allows.
    pub fn recognize<'s>(
        &self,
        ticket: &[u8],
        block: u64,
        data_servers: impl IntoIterator<Item = &'s str>,
    ) -> Option<Vec<Operation>> {
        let Parts {
            operations, period, ..
        } = parts(ticket)?;
        // A transfer asks soon after its ticket has expired.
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

/// How many periods after its own a ticket can still be exchanged for a new one.
const RENEWABLE: u32 = 8;

/// A ticket for a block at the DataServers with these keys. It has no limit, so only servers may get one to write.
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

/// A client's ticket to write a block at the DataServers with these keys, and to read it back.
pub fn ticket_to_write<'k>(
    limit: WriteLimit,
    block: u64,
    period: u32,
    keys: impl IntoIterator<Item = &'k TicketKey> + Clone,
) -> Vec<u8> {
    let keys = Vec::from_iter(keys.into_iter().map(|key| (block, key)));
    ticket_to_write_each(limit, period, keys.into_iter())
}

/// Like [`ticket_to_write`], with a number of its own for each DataServer: that of its shard.
pub fn ticket_to_write_each<'k>(
    limit: WriteLimit,
    period: u32,
    keys: impl Iterator<Item = (u64, &'k TicketKey)> + Clone,
) -> Vec<u8> {
    let operations = Operation::Read as u8 | Operation::Write as u8 | LIMITED;
    let mut ticket = head(operations, period, 6 * TAG + LIMIT);
    for (block, key) in keys.clone() {
        sign(&mut ticket, &message(operations, block), [key]);
    }
    for (block, key) in keys {
        sign(&mut ticket, &limited_message(operations, block, limit), [key]);
    }
    ticket.extend(limit.encode());
    ticket
}

/// The beginning of a ticket, with `room` for more bytes.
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

/// What a ticket claims, and its HMACs.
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
    let tags = parts.tags.chunks_exact(TAG);
    tags.fold(false, |found, tag| found | is_same(tag, expected))
}

/// Compares in a time that does not depend on which bytes differ.
fn is_same(a: &[u8], b: &[u8]) -> bool {
    a.len() == b.len() && a.iter().zip(b).fold(0, |all, (a, b)| all | (a ^ b)) == 0
}

/// The keys of a DataServer. Clones share them.
#[derive(Clone, Default)]
pub struct TicketKeys {
    /// By period. `None`: no tickets are needed.
    keys: Option<Arc<RwLock<BTreeMap<u32, hmac::Key>>>>,
    /// Old clients never delete blocks.
    refuses_deletes: bool,
}

impl std::fmt::Debug for TicketKeys {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("TicketKeys")
    }
}

impl TicketKeys {
    /// Nobody needs a ticket.
    pub fn not_needed() -> TicketKeys {
        TicketKeys::default()
    }

    /// For the port of old clients: they read and write blocks without tickets.
    pub fn for_old_clients() -> TicketKeys {
        TicketKeys {
            keys: None,
            refuses_deletes: true,
        }
    }

    /// Everybody needs a ticket. Until the first keys come, nobody has a valid one.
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

    /// Takes the keys that a MetaServer has told. Tickets of other periods are not valid any more.
    pub fn replace(&self, told: impl IntoIterator<Item = (u32, Vec<u8>)>) {
        let Some(keys) = &self.keys else { return };
        let told = told
            .into_iter()
            .map(|(period, key)| (period, hmac::Key::new(HMAC_SHA256, &key)));
        *keys.write().unwrap_or_else(PoisonError::into_inner) = told.collect();
    }

    /// Checks that a ticket allows to write a block here. Returns its limit. `None`: no tickets are needed, or it is for a server, or
    /// of a MetaServer that knows no limits.
    ///
    /// # Errors
    /// Those of [`Self::check`].
    pub fn check_write(&self, ticket: &[u8], block: u64) -> Result<Option<WriteLimit>, Status> {
        self.check(ticket, Operation::Write, block)?;
        Ok(parts(ticket)
            .filter(|_| self.are_needed())
            .and_then(|parts| parts.limit))
    }

    /// Checks that a ticket allows an operation on a block here.
    ///
    /// # Errors
    /// `UNAUTHENTICATED`: there is no ticket, or it has expired. `PERMISSION_DENIED`: it is for something else, or altered.
    /// `UNAVAILABLE`: this DataServer has no keys yet.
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
        // A DataServer that reaches no MetaServer still has its old keys.
        let is_recent = period.saturating_add(1) >= period_at(SystemTime::now());
        let Some(key) = keys.get(&period).filter(|_| is_recent) else {
            return Err(Status::unauthenticated(format!(
                "the ticket for block {block} has expired"
            )));
        };
        match operations & operation as u8 != 0 && is_signed(key, ticket, block) {
            true => Ok(()),
            false => Err(Status::permission_denied(format!(
                "the ticket does not allow to {} block {block} here",
                match operation {
                    Operation::Read => "read",
                    Operation::Write => "write",
                    Operation::Delete => "delete",
                }
            ))),
        }
    }
}

#[cfg(test)]
mod tests;
