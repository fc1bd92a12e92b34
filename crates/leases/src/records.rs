//! The records of leases in the replicated state. Their keys and bytes are part of the format.

use std::ops::RangeInclusive;

use prost::{DecodeError, Message};

use crate::{Mode, Need};

/// The kind of a record, and two numbers. Kinds below [`FIRST_KIND`] are left to others.
pub type Key = (u8, u64, u64);

/// The lowest kind.
pub const FIRST_KIND: u8 = 16;

/// By session and directory: a [`Lease`].
pub(crate) const LEASE: u8 = FIRST_KIND;
/// By session: its [`Account`].
pub(crate) const ACCOUNT: u8 = 17;
/// By session and the number of the recall: a `Recall`.
pub const RECALL: u8 = 18;
/// By slot and need: a [`Backoff`].
pub(crate) const BACKOFF: u8 = 19;
/// One record: the number of all [`Lease`] records.
pub(crate) const TOTAL: u8 = 20;

/// By session and the nearest directory with a quota: a [`Booking`].
pub(crate) const BOOKING: u8 = 25;
/// By directory: the [`Room`] of all bookings that count for its quota.
pub(crate) const BOOKED: u8 = 26;

/// The [`Waiter`] of a slot of directories. The first request for a turn there creates it, so older formats have none.
pub(crate) const WAITER: u8 = 27;

/// By directory and session: its leases are in the way of `need`. The value is the number of their recall, or 0.
pub(crate) fn obstacle(need: Need) -> u8 {
    21 + need as u8
}

/// Reads records.
pub trait Store {
    /// It cannot be read or written.
    type Error;

    /// The first `limit` records with these keys, in order.
    fn scan(&self, keys: RangeInclusive<Key>, limit: usize) -> Result<Vec<(Key, Vec<u8>)>, Self::Error>;
    /// The error for a record that does not decode.
    fn damaged(error: DecodeError) -> Self::Error;
}

/// Writes them.
pub trait StoreMut: Store {
    /// Writes a record, or removes it.
    fn set(&mut self, key: Key, value: Option<&[u8]>) -> Result<(), Self::Error>;
}

/// The leases of a session on a directory and below it. Each ancestor of a leased directory has such a record.
#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct Lease {
    /// 0 for the root.
    #[prost(uint64, tag = "1")]
    pub parent: u64,
    /// A [`Mode`], or 0.
    #[prost(int64, tag = "2")]
    pub mode: i64,
    /// The leases of each mode here and below.
    #[prost(int64, tag = "3")]
    pub reads: i64,
    #[prost(int64, tag = "4")]
    pub writes: i64,
    /// The session has a [`Booking`] here.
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
    /// Of content.
    #[prost(uint64, tag = "1")]
    pub bytes: u64,
    /// Files, links and directories.
    #[prost(uint64, tag = "2")]
    pub files: u64,
}

/// What the steps of a session may add below a quota, after they have returned.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Booking {
    #[prost(message, required, tag = "1")]
    pub room: Room,
    /// Its directory, and those with a quota above that. They stay the same while a write lease is below them.
    #[prost(uint64, repeated, tag = "2")]
    pub quotas: Vec<u64>,
}

/// What belongs to a session as a whole.
#[derive(Clone, PartialEq, Message)]
pub struct Account {
    /// How often its leases were revoked.
    #[prost(uint64, tag = "1")]
    pub generation: u64,
    /// The directories that have a lease of it, or one below them.
    #[prost(uint64, tag = "2")]
    pub directories: u64,
    /// The number of its last recall.
    #[prost(uint64, tag = "3")]
    pub recalls: u64,
    /// The next of its reserved inode numbers.
    #[prost(uint64, tag = "4")]
    pub next_inode: u64,
    /// How many of them are left.
    #[prost(uint64, tag = "5")]
    pub inodes: u64,
    /// Who has mounted: a user, an address, or both.
    #[prost(string, tag = "6")]
    pub caller: String,
    /// What is mounted where, in the words of the mount.
    #[prost(string, tag = "7")]
    pub description: String,
    /// The session has ended. The record goes with its last lease.
    #[prost(bool, tag = "8")]
    pub has_ended: bool,
}

/// Somebody waits until a session has no lease that is in the way.
#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct Recall {
    #[prost(uint64, tag = "1")]
    pub directory: u64,
    #[prost(uint32, tag = "2")]
    pub need: u32,
    /// Unix milliseconds. Absent: no back-off follows.
    #[prost(int64, optional, tag = "3")]
    pub since_ms: Option<i64>,
    /// Nothing is revoked for it, however long it stands.
    #[prost(bool, tag = "4")]
    pub is_soft: bool,
}

/// Who has waited for a directory, and so comes before the next turn.
#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct Waiter {
    /// Unix milliseconds.
    #[prost(int64, tag = "1")]
    pub until_ms: i64,
    /// 0: several, or a client without a session.
    #[prost(uint64, tag = "2")]
    pub session: u64,
    /// It wants a turn. Otherwise it is a visitor.
    #[prost(bool, tag = "3")]
    pub wants_turn: bool,
}

/// A directory gets no new lease that would be in the way of a need.
#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct Backoff {
    /// Unix milliseconds.
    #[prost(int64, tag = "1")]
    pub until_ms: i64,
    /// The only session that has had this need, or 0. It may get leases.
    #[prost(uint64, tag = "2")]
    pub except: u64,
}

/// A record that is missing has the default value.
pub(crate) fn get<S: Store, R: Message + Default>(store: &S, key: Key) -> Result<R, S::Error> {
    let bytes = store.scan(key..=key, 1)?.pop().unwrap_or_default().1;
    R::decode(&*bytes).map_err(S::damaged)
}

pub(crate) fn put<S: StoreMut>(store: &mut S, key: Key, record: &impl Message) -> Result<(), S::Error> {
    store.set(key, Some(&record.encode_to_vec()))
}

/// Up to `limit` records of a kind with this `first` number, each with its second number.
pub(crate) fn rows<S: Store, R: Message + Default>(
    store: &S,
    (kind, first): (u8, u64),
    limit: usize,
) -> Result<Vec<(u64, R)>, S::Error> {
    let found = store.scan((kind, first, 0)..=(kind, first, u64::MAX), limit)?;
    let decoded = |(key, bytes): (Key, Vec<u8>)| Ok((key.2, R::decode(&*bytes).map_err(S::damaged)?));
    found.into_iter().map(decoded).collect()
}

/// The first key of a kind whose first number is `from` or more.
pub(crate) fn first_key<S: Store>(store: &S, kind: u8, from: u64) -> Result<Option<Key>, S::Error> {
    let found = store.scan((kind, from, 0)..=(kind, u64::MAX, u64::MAX), 1)?;
    Ok(found.first().map(|(key, _)| *key))
}
