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
//! It is valid until the end of the period after its own.

use std::collections::BTreeMap;
use std::fs;
use std::io::ErrorKind;
use std::path::Path;
use std::sync::{Arc, PoisonError, RwLock};
use std::time::{SystemTime, UNIX_EPOCH};

use ring::hmac::{self, HMAC_SHA256};
use tonic::Status;

use crate::TlsError;

/// The secret of the cluster: 32 random bytes, the same for all MetaServers. Nobody else has it.
pub(crate) const SECRET: &str = "secrets.key";
pub(crate) const SECRET_BYTES: usize = 32;

/// Seconds of one period.
const PERIOD: u64 = 15 * 60;

/// Bytes of one HMAC in a ticket. Half of a SHA-256 is as hard to guess as a key of 128 bits.
const TAG: usize = 16;

/// The bytes before the HMACs.
const HEAD: usize = 5;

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
        Ok(TicketOffice {
            secret: Some(Arc::new(hmac::Key::new(HMAC_SHA256, &secret))),
            old_data_servers: old_data_servers.into(),
        })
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
        let (operations, period, _) = parts(ticket)?;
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

/// A ticket for a block at the DataServers with these keys.
pub fn ticket<'k>(
    operations: &[Operation],
    block: u64,
    period: u32,
    keys: impl IntoIterator<Item = &'k TicketKey>,
) -> Vec<u8> {
    let operations = operations.iter().fold(0, |all, one| all | *one as u8);
    let mut ticket = Vec::with_capacity(HEAD + 3 * TAG);
    ticket.push(operations);
    ticket.extend(period.to_be_bytes());
    let message = message(operations, block);
    for TicketKey(key) in keys {
        ticket.extend(&hmac::sign(key, &message).as_ref()[..TAG]);
    }
    ticket
}

/// The operations, the period and the HMACs of a ticket.
fn parts(ticket: &[u8]) -> Option<(Operations, u32, &[u8])> {
    let (head, tags) = ticket.split_first_chunk::<HEAD>()?;
    let [operations, period @ ..] = *head;
    Some((operations, u32::from_be_bytes(period), tags))
}

fn is_signed(key: &hmac::Key, ticket: &[u8], block: u64) -> bool {
    let Some((operations, _, tags)) = parts(ticket) else {
        return false;
    };
    let expected = hmac::sign(key, &message(operations, block));
    let expected = &expected.as_ref()[..TAG];
    tags.chunks_exact(TAG)
        .fold(false, |found, tag| found | is_same(tag, expected))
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
        let Some((operations, period, _)) = parts(ticket) else {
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
mod tests {
    use tonic::Code;

    use super::*;

    fn office(secret: u8) -> TicketOffice {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(SECRET), [secret; SECRET_BYTES]).unwrap();
        TicketOffice::open(dir.path(), &[]).unwrap()
    }

    /// A ticket of `office` for two DataServers.
    fn ticket_of(office: &TicketOffice, operations: &[Operation], block: u64, period: u32) -> Vec<u8> {
        let keys = ["ds-1", "ds-2"].map(|id| office.key(id, period).unwrap());
        ticket(operations, block, period, &keys)
    }

    fn keys_of(office: &TicketOffice, data_server: &str) -> TicketKeys {
        let keys = TicketKeys::needed();
        keys.replace(office.keys_for(data_server));
        keys
    }

    #[test]
    fn a_ticket_is_valid_for_its_block_operations_and_data_servers_only() {
        let office = office(1);
        let now = office.period().unwrap();
        let ticket = ticket_of(&office, &[Operation::Read, Operation::Write], 7, now);
        let refused = |id, ticket: &[u8], operation, block| {
            keys_of(&office, id)
                .check(ticket, operation, block)
                .err()
                .map(|status| status.code())
        };
        for id in ["ds-1", "ds-2"] {
            assert_eq!(refused(id, &ticket, Operation::Read, 7), None);
            assert_eq!(refused(id, &ticket, Operation::Write, 7), None);
            assert_eq!(
                refused(id, &ticket, Operation::Delete, 7),
                Some(Code::PermissionDenied)
            );
            assert_eq!(
                refused(id, &ticket, Operation::Read, 8),
                Some(Code::PermissionDenied)
            );
        }
        assert_eq!(
            refused("ds-3", &ticket, Operation::Read, 7),
            Some(Code::PermissionDenied)
        );
        for wrong in [&[][..], &ticket[..4]] {
            assert_eq!(
                refused("ds-1", wrong, Operation::Read, 7),
                Some(Code::Unauthenticated)
            );
        }
        for byte in 0..HEAD + TAG {
            let mut altered = ticket.clone();
            altered[byte] ^= 4;
            assert!(
                refused("ds-1", &altered, Operation::Read, 7).is_some(),
                "byte {byte}"
            );
        }
        assert!(refused("ds-1", &ticket[..HEAD + TAG - 1], Operation::Read, 7).is_some());
    }

    #[test]
    fn a_ticket_expires_and_another_cluster_has_other_keys() {
        let office = office(1);
        let now = office.period().unwrap();
        let read = [Operation::Read];
        let keys = keys_of(&office, "ds-1");
        for (made, refused) in [
            (now, None),
            (now - 1, None),
            (now - 2, Some(Code::Unauthenticated)),
        ] {
            let status = keys
                .check(&ticket_of(&office, &read, 7, made), Operation::Read, 7)
                .err();
            assert_eq!(
                status.map(|status| status.code()),
                refused,
                "{} periods ago",
                now - made
            );
        }
        let foreign = ticket_of(&self::office(2), &read, 7, now);
        assert_eq!(
            keys.check(&foreign, Operation::Read, 7).unwrap_err().code(),
            Code::PermissionDenied
        );
        let none_yet = TicketKeys::needed().check(&foreign, Operation::Read, 7);
        assert_eq!(none_yet.unwrap_err().code(), Code::Unavailable);
        assert!(TicketKeys::not_needed().check(&[], Operation::Delete, 7).is_ok());
    }

    #[test]
    fn a_ticket_also_expires_at_a_data_server_that_gets_no_new_keys() {
        let office = office(1);
        let then = office.period().unwrap() - 2;
        let keys = TicketKeys::needed();
        keys.replace([(then, office.key_bytes("ds-1", then).unwrap().as_ref().to_vec())]);
        let ticket = ticket_of(&office, &[Operation::Read], 7, then);
        let refused = keys.check(&ticket, Operation::Read, 7).unwrap_err();
        assert_eq!(refused.code(), Code::Unauthenticated);
    }

    #[test]
    fn only_a_recent_ticket_for_the_same_block_is_recognized() {
        let office = office(1);
        let now = office.period().unwrap();
        let all = [Operation::Read, Operation::Write];
        let old = ticket_of(&office, &all, 7, now - RENEWABLE);
        assert_eq!(office.recognize(&old, 7, ["ds-9", "ds-2"]), Some(all.to_vec()));
        assert_eq!(office.recognize(&old, 7, ["ds-9"]), None);
        assert_eq!(office.recognize(&old, 8, ["ds-1"]), None);
        let older = ticket_of(&office, &all, 7, now - RENEWABLE - 1);
        assert_eq!(office.recognize(&older, 7, ["ds-1"]), None);
        assert_eq!(office.recognize(&[], 7, ["ds-1"]), None);
    }
}
