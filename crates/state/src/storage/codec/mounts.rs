//! Encodes the records that mounts need: sessions, their holds (pins and locks) on files, and the list of each tracked
//! file's names.

use minfs_proto::ids::InodeId;
use prost::Message;

use super::{decode, encode};
use crate::domain::state::{Hold, Lock, LockWait, Names, Session, SessionId, Stamp, Time, Unlinked};
use crate::storage::StorageError;

#[derive(Clone, Copy, PartialEq, Message)]
pub(super) struct TimeRecord {
    #[prost(int64, tag = "1")]
    ms: i64,
    #[prost(uint32, tag = "2")]
    ns: u32,
}

impl From<Time> for TimeRecord {
    fn from(Time { ms, ns }: Time) -> Self {
        TimeRecord { ms, ns }
    }
}

impl From<TimeRecord> for Time {
    fn from(TimeRecord { ms, ns }: TimeRecord) -> Self {
        Time { ms, ns }
    }
}

#[derive(Clone, PartialEq, Message)]
struct SessionRecord {
    #[prost(string, tag = "1")]
    user: String,
    #[prost(fixed64, tag = "2")]
    credential: u64,
    #[prost(bool, tag = "3")]
    has_ended: bool,
    #[prost(uint64, tag = "4")]
    holds: u64,
}

#[derive(Clone, PartialEq, Message)]
struct HoldRecord {
    #[prost(message, repeated, tag = "1")]
    locks: Vec<LockRecord>,
    #[prost(bool, tag = "2")]
    is_revoked: bool,
    #[prost(message, optional, tag = "3")]
    wait: Option<LockWaitRecord>,
}

#[derive(Clone, PartialEq, Message)]
struct LockWaitRecord {
    #[prost(message, required, tag = "1")]
    lock: LockRecord,
    #[prost(int64, tag = "2")]
    since_ms: i64,
    #[prost(int64, tag = "3")]
    asked_ms: i64,
}

#[derive(Clone, PartialEq, Message)]
struct LockRecord {
    #[prost(fixed64, tag = "1")]
    owner: u64,
    #[prost(bool, tag = "2")]
    is_flock: bool,
    #[prost(bool, tag = "3")]
    is_exclusive: bool,
    #[prost(uint64, tag = "4")]
    start: u64,
    #[prost(uint64, tag = "5")]
    end: u64,
    #[prost(uint32, tag = "6")]
    pid: u32,
}

#[derive(Clone, PartialEq, Message)]
struct NamesRecord {
    #[prost(message, repeated, tag = "1")]
    places: Vec<PlaceRecord>,
    #[prost(message, optional, tag = "2")]
    changed: Option<TimeRecord>,
    #[prost(fixed64, optional, tag = "3")]
    queued: Option<u64>,
    #[prost(message, optional, tag = "4")]
    deleted: Option<UnlinkedRecord>,
}

#[derive(Clone, PartialEq, Message)]
struct PlaceRecord {
    #[prost(uint64, tag = "1")]
    directory: u64,
    #[prost(string, tag = "2")]
    name: String,
}

#[derive(Clone, PartialEq, Message)]
struct UnlinkedRecord {
    #[prost(string, tag = "1")]
    path: String,
    #[prost(uint64, repeated, tag = "2")]
    quotas: Vec<u64>,
    #[prost(uint64, tag = "3")]
    reserved: u64,
    #[prost(bool, tag = "4")]
    is_linkable: bool,
}

pub fn encode_session(session: &Session) -> Vec<u8> {
    encode(&SessionRecord {
        user: session.user.clone(),
        credential: session.credential,
        has_ended: session.has_ended,
        holds: session.holds,
    })
}

pub fn decode_session(id: SessionId, bytes: &[u8]) -> Result<Session, StorageError> {
    let record: SessionRecord = decode("session", bytes)?;
    Ok(Session {
        id,
        user: record.user,
        credential: record.credential,
        has_ended: record.has_ended,
        holds: record.holds,
    })
}

pub fn encode_hold(hold: &Hold) -> Vec<u8> {
    let record = |lock: &Lock| LockRecord {
        owner: lock.owner,
        is_flock: lock.is_flock,
        is_exclusive: lock.is_exclusive,
        start: lock.start,
        end: lock.end,
        pid: lock.pid,
    };
    encode(&HoldRecord {
        locks: hold.locks.iter().map(record).collect(),
        is_revoked: hold.is_revoked,
        wait: hold.wait.map(|wait| LockWaitRecord {
            lock: record(&wait.lock),
            since_ms: wait.since_ms,
            asked_ms: wait.asked_ms,
        }),
    })
}

pub fn decode_hold(bytes: &[u8]) -> Result<Hold, StorageError> {
    let record: HoldRecord = decode("hold", bytes)?;
    let lock = |record: LockRecord| Lock {
        owner: record.owner,
        is_flock: record.is_flock,
        is_exclusive: record.is_exclusive,
        start: record.start,
        end: record.end,
        pid: record.pid,
    };
    Ok(Hold {
        locks: record.locks.into_iter().map(lock).collect(),
        is_revoked: record.is_revoked,
        wait: record.wait.map(|wait| LockWait {
            lock: lock(wait.lock),
            since_ms: wait.since_ms,
            asked_ms: wait.asked_ms,
        }),
    })
}

pub fn encode_names(names: &Names) -> Vec<u8> {
    let place = |(directory, name): &(InodeId, String)| PlaceRecord {
        directory: directory.0,
        name: name.clone(),
    };
    encode(&NamesRecord {
        places: names.places.iter().map(place).collect(),
        changed: Some(names.changed.into()),
        queued: names.queued.map(|stamp| stamp.0),
        deleted: names.deleted.as_ref().map(|deleted| UnlinkedRecord {
            path: deleted.path.clone(),
            quotas: deleted.quotas.iter().map(|directory| directory.0).collect(),
            reserved: deleted.reserved,
            is_linkable: deleted.is_linkable,
        }),
    })
}

pub fn decode_names(bytes: &[u8]) -> Result<Names, StorageError> {
    let record: NamesRecord = decode("names of a file", bytes)?;
    let place = |place: PlaceRecord| (InodeId(place.directory), place.name);
    Ok(Names {
        places: record.places.into_iter().map(place).collect(),
        changed: record.changed.map(Time::from).unwrap_or_default(),
        queued: record.queued.map(Stamp),
        deleted: record.deleted.map(|deleted| Unlinked {
            path: deleted.path,
            quotas: deleted.quotas.into_iter().map(InodeId).collect(),
            reserved: deleted.reserved,
            is_linkable: deleted.is_linkable,
        }),
    })
}
