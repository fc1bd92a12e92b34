//! The records of leases in the replicated state. Their keys and bytes are part of the format.

use std::ops::RangeInclusive;

use prost::{DecodeError, Message};

use crate::{Mode, Need};

/// The key of a record: its kind, and two numbers whose meaning depends on the kind. Kinds below [`FIRST_KIND`] are
/// reserved for other users of the same table.
pub type Key = (u8, u64, u64);

/// The lowest record kind that this crate uses.
pub const FIRST_KIND: u8 = 16;

/// The kind of [`Lease`] records, which are keyed by session and directory.
pub(crate) const LEASE: u8 = FIRST_KIND;
/// The kind of [`Account`] records, which are keyed by session.
pub(crate) const ACCOUNT: u8 = 17;
/// The kind of `Recall` records, which are keyed by session and recall number.
pub const RECALL: u8 = 18;
/// The kind of [`Backoff`] records, which are keyed by slot (the directory's inode modulo `SLOTS`) and `Need`.
pub(crate) const BACKOFF: u8 = 19;
/// The kind of the single record that counts all [`Lease`] records.
pub(crate) const TOTAL: u8 = 20;

/// The kind of [`Booking`] records, which are keyed by session and nearest quota directory.
pub(crate) const BOOKING: u8 = 25;
/// The kind of the records that store the total booked [`Room`] under a quota, keyed by the quota directory.
pub(crate) const BOOKED: u8 = 26;

/// The kind of [`Waiter`] records, which are keyed by slot (the directory's inode modulo `SLOTS`). Only a request for a
/// turn creates such a record, so older formats have none.
pub(crate) const WAITER: u8 = 27;

/// Returns the kind of the index records for `need`. Such a record is keyed by directory and session, and exists while
/// that session's leases conflict with `need` there. Its value is the number of the pending recall, or 0.
pub(crate) fn obstacle(need: Need) -> u8 {
    21 + need as u8
}

/// Read access to the ordered table that stores the lease records.
pub trait Store {
    /// The error for a record that cannot be read, decoded or written.
    type Error;

    /// The first `limit` records with these keys, in order.
    fn scan(&self, keys: RangeInclusive<Key>, limit: usize) -> Result<Vec<(Key, Vec<u8>)>, Self::Error>;
    /// The error for a record that does not decode.
    fn damaged(error: DecodeError) -> Self::Error;
}

/// Write access to the table that stores the lease records.
pub trait StoreMut: Store {
    /// Writes a record, or removes it if `value` is `None`.
    fn set(&mut self, key: Key, value: Option<&[u8]>) -> Result<(), Self::Error>;
}

/// The leases of a session on a directory and below it. Each ancestor of a leased directory has such a record.
#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct Lease {
    /// The inode of the parent directory, or 0 for the root.
    #[prost(uint64, tag = "1")]
    pub parent: u64,
    /// The [`Mode`] of the lease on this directory itself, or 0 if the session has leases only below it.
    #[prost(int64, tag = "2")]
    pub mode: i64,
    /// The number of the session's read leases at and below this directory. `writes` counts the write leases.
    #[prost(int64, tag = "3")]
    pub reads: i64,
    #[prost(int64, tag = "4")]
    pub writes: i64,
    /// Whether the session has a [`Booking`] under the quota of this directory.
    #[prost(bool, tag = "5")]
    pub has_booking: bool,
}

impl Lease {
    pub fn is(&self, mode: Mode) -> bool {
        self.mode == mode as i64
    }

    pub fn blocks(&self, need: Need) -> bool {
        match need {
            Need::Read => self.is(Mode::Write),
            Need::Change => self.mode != 0,
            Need::Flush => self.writes > 0,
            Need::Move => self.reads + self.writes > 0,
        }
    }
}

/// An amount of a quota.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Room {
    /// The bytes of file content.
    #[prost(uint64, tag = "1")]
    pub bytes: u64,
    /// The number of files, links and directories.
    #[prost(uint64, tag = "2")]
    pub files: u64,
}

/// The share of a quota that is set aside for the queued changes of one session.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Booking {
    #[prost(message, required, tag = "1")]
    pub room: Room,
    /// The quota directory of this booking, followed by its ancestors that have a quota. This list cannot change while
    /// a write lease exists below them.
    #[prost(uint64, repeated, tag = "2")]
    pub quotas: Vec<u64>,
}

/// The lease data that belongs to a whole session rather than to one directory.
#[derive(Clone, PartialEq, Message)]
pub struct Account {
    /// The number of times that the session's leases have been revoked.
    #[prost(uint64, tag = "1")]
    pub generation: u64,
    /// The number of directories that the session has leased, including their ancestors.
    #[prost(uint64, tag = "2")]
    pub directories: u64,
    /// The sequence number of the session's most recent recall.
    #[prost(uint64, tag = "3")]
    pub recalls: u64,
    /// The next unused inode number that the session has reserved.
    #[prost(uint64, tag = "4")]
    pub next_inode: u64,
    /// How many reserved inode numbers are left.
    #[prost(uint64, tag = "5")]
    pub inodes: u64,
    /// The caller who owns the mount: a user, an address, or both.
    #[prost(string, tag = "6")]
    pub caller: String,
    /// The mount's own description of what is mounted where.
    #[prost(string, tag = "7")]
    pub description: String,
    /// Whether the session has ended. This record is then removed together with the session's last lease.
    #[prost(bool, tag = "8")]
    pub has_ended: bool,
}

/// A pending demand that a session gives back the leases that conflict with `need` in `directory`.
#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct Recall {
    #[prost(uint64, tag = "1")]
    pub directory: u64,
    #[prost(uint32, tag = "2")]
    pub need: u32,
    /// When the recall began, in Unix milliseconds. If it is absent, no back-off follows this recall.
    #[prost(int64, optional, tag = "3")]
    pub since_ms: Option<i64>,
    /// Whether this is a soft recall, which never leads to a revocation, however long it is pending.
    #[prost(bool, tag = "4")]
    pub is_soft: bool,
}

/// The client that is waiting for the leases on a directory to be given back. This client has priority over any other
/// mount that asks for a turn with the write lease.
#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct Waiter {
    /// When the waiter loses its priority, in Unix milliseconds.
    #[prost(int64, tag = "1")]
    pub until_ms: i64,
    /// The waiting session. It is 0 if several clients wait, or if the client has no session.
    #[prost(uint64, tag = "2")]
    pub session: u64,
    /// Whether the waiter wants the write lease itself. Otherwise it is a *visitor*, which only needs the directory to
    /// be free of leases for a moment.
    #[prost(bool, tag = "3")]
    pub wants_turn: bool,
}

/// A period after a recall in which a directory gets no new lease that would cause the same conflict again.
#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct Backoff {
    /// The end of the back-off, in Unix milliseconds.
    #[prost(int64, tag = "1")]
    pub until_ms: i64,
    /// The session that is exempt from the back-off because it alone caused the recalls, or 0 if no session is exempt.
    #[prost(uint64, tag = "2")]
    pub except: u64,
}

/// Reads and decodes a record. Returns the default value if the record does not exist.
pub(crate) fn get<S: Store, R: Message + Default>(store: &S, key: Key) -> Result<R, S::Error> {
    let bytes = store.scan(key..=key, 1)?.pop().unwrap_or_default().1;
    R::decode(&*bytes).map_err(S::damaged)
}

pub(crate) fn put<S: StoreMut>(store: &mut S, key: Key, record: &impl Message) -> Result<(), S::Error> {
    store.set(key, Some(&record.encode_to_vec()))
}

/// Returns up to `limit` records whose keys start with `(kind, first)`, each with the last number of its key.
pub(crate) fn rows<S: Store, R: Message + Default>(
    store: &S,
    (kind, first): (u8, u64),
    limit: usize,
) -> Result<Vec<(u64, R)>, S::Error> {
    let found = store.scan((kind, first, 0)..=(kind, first, u64::MAX), limit)?;
    let decoded = |(key, bytes): (Key, Vec<u8>)| Ok((key.2, R::decode(&*bytes).map_err(S::damaged)?));
    found.into_iter().map(decoded).collect()
}

/// Returns the lowest key `(kind, first, _)` in which `first` is at least `from`.
pub(crate) fn first_key<S: Store>(store: &S, kind: u8, from: u64) -> Result<Option<Key>, S::Error> {
    let found = store.scan((kind, from, 0)..=(kind, u64::MAX, u64::MAX), 1)?;
    Ok(found.first().map(|(key, _)| *key))
}
