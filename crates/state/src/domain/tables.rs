//! Access to the replicated state: the rules read and change it only through these traits. `storage` implements them
//! over LMDB.

use std::ops::{Deref, Range, RangeInclusive};

use minfs_leases::Need;
use minfs_leases::records::{Key, Store, StoreMut};
use minfs_proto::ids::{BlockId, InodeId, PATCHED_FROM, ServerId};

use crate::domain::command::{Applied, Refusal, RequestId};
pub use crate::domain::state::ExpiryKey;
use crate::domain::state::{
    Counters, DataServer, Directory, Entry, Extent, Garbage, Hold, Names, PastEntry, Piece, Session,
    SessionId, Snapshot, Stamp, UsedRun, User,
};

/// A request with an id, and its answer.
#[derive(Clone, Debug, PartialEq)]
pub struct RequestRecord {
    /// Its position in the order of all recorded requests.
    pub sequence: u64,
    /// The command's time, Unix milliseconds.
    pub time_ms: i64,
    /// The digest of the request: [`Command::digest`](crate::domain::command::Command::digest).
    pub digest: u64,
    /// The first answer.
    pub applied: Applied,
}

impl RequestRecord {
    /// The answer to a later request with the same id and this `digest`. Repeats get the first answer. A different
    /// request under the same id is refused.
    pub fn answer(self, digest: u64) -> Applied {
        if digest != self.digest {
            let why = "the request id was used for another request: an id is for one request and its repeats";
            return Err(Refusal::invalid_argument(why));
        }
        self.applied
    }
}

/// Reads the state.
pub trait ReadTables {
    /// An I/O error, or a record that cannot be decoded.
    type Error;

    /// The entry called `name` in the directory `parent`.
    fn entry(&self, parent: InodeId, name: &str) -> Result<Option<Entry>, Self::Error>;
    /// Up to `limit` children of `parent` whose names are `from` or later, in the byte order of their names.
    fn children(
        &self,
        parent: InodeId,
        from: &str,
        limit: usize,
    ) -> Result<Vec<(String, Entry)>, Self::Error>;
    /// The record of a directory.
    fn directory(&self, inode: InodeId) -> Result<Option<Directory>, Self::Error>;
    /// Up to `limit` directories whose inode is `from` or later, in order.
    fn directories_from(&self, from: InodeId, limit: usize) -> Result<Vec<InodeId>, Self::Error>;
    /// The first past entry of the directory `parent`, in the order of names and then of time, that is called `name` and
    /// ended after `after`, or that has a later name.
    fn next_past(
        &self,
        parent: InodeId,
        name: &str,
        after: Stamp,
    ) -> Result<Option<(String, PastEntry)>, Self::Error>;
    /// The last past entry called `name` in the directory `parent` that ended at `until` or before.
    fn past_before(
        &self,
        parent: InodeId,
        name: &str,
        until: Stamp,
    ) -> Result<Option<PastEntry>, Self::Error>;
    /// The first past entry behind `position`, in the order of expiry.
    fn next_to_expire(&self, position: &ExpiryKey) -> Result<Option<ExpiryKey>, Self::Error>;
    /// Past entries up to this position have expired, or a snapshot keeps them.
    fn expiry_position(&self) -> Result<ExpiryKey, Self::Error>;
    /// All snapshots, in the order of their moments.
    fn snapshots(&self) -> Result<Vec<Snapshot>, Self::Error>;
    /// Whether the moment of a snapshot lies in `since..until`.
    fn snapshot_in(&self, since: Stamp, until: Stamp) -> Result<bool, Self::Error>;
    /// The last mark at `served_ms` or before: the last stamp when leaders had served for that long.
    fn mark_before(&self, served_ms: u64) -> Result<Option<Stamp>, Self::Error>;
    /// The run whose first block is `first`.
    fn run(&self, first: BlockId) -> Result<Option<UsedRun>, Self::Error>;
    /// The run that contains `block`.
    fn run_of(&self, block: BlockId) -> Result<Option<UsedRun>, Self::Error>;
    /// The first of these patched blocks that has extents, and those.
    fn next_extents(&self, blocks: Range<u64>) -> Result<Option<(BlockId, Vec<Extent>)>, Self::Error>;
    /// The content of a small block, if the MetaServers have it.
    fn content(&self, block: BlockId) -> Result<Option<Vec<u8>>, Self::Error>;
    /// The DataServers that have the replicas of `block`, if a replica was moved after the allocation.
    fn moved(&self, block: BlockId) -> Result<Option<Vec<ServerId>>, Self::Error>;
    /// The DataServer with this number.
    fn server(&self, server: ServerId) -> Result<Option<DataServer>, Self::Error>;
    /// All DataServers, in the order of their numbers.
    fn servers(&self) -> Result<Vec<DataServer>, Self::Error>;
    /// The counters.
    fn counters(&self) -> Result<Counters, Self::Error>;
    /// Counts [work](crate::domain::apply::work) that a rule does without reading.
    fn count_work(&self, _units: u64) -> Result<(), Self::Error> {
        Ok(())
    }
    /// Says that the present change needs this, beside what its [accesses](crate::domain::mounts::claims) show.
    fn claim(&self, _directory: InodeId, _need: Need) {}
    /// Up to `limit` runs whose first block is in this range, in the order of their blocks. Those of patched blocks come last.
    fn all_runs_within(&self, firsts: Range<u64>, limit: usize) -> Result<Vec<UsedRun>, Self::Error>;
    /// The same for stored blocks only.
    fn runs_within(&self, firsts: Range<u64>, limit: usize) -> Result<Vec<UsedRun>, Self::Error> {
        self.all_runs_within(firsts.start..firsts.end.min(PATCHED_FROM), limit)
    }
    /// The same from a block on.
    fn runs_from(&self, from: BlockId, limit: usize) -> Result<Vec<UsedRun>, Self::Error> {
        self.runs_within(from.0..u64::MAX, limit)
    }
    /// The blocks with moved replicas among `count` blocks from `first` on, in order.
    fn moved_in(&self, first: BlockId, count: u64) -> Result<Vec<(BlockId, Vec<ServerId>)>, Self::Error>;
    /// The garbage record whose first block is `first`.
    fn garbage(&self, first: BlockId) -> Result<Option<Garbage>, Self::Error>;
    /// The garbage record that contains `block`.
    fn garbage_of(&self, block: BlockId) -> Result<Option<Garbage>, Self::Error>;
    /// Up to `limit` garbage records whose first block is in this range, in the order of their blocks.
    fn garbage_within(&self, firsts: Range<u64>, limit: usize) -> Result<Vec<Garbage>, Self::Error>;
    /// The same from a block on.
    fn garbage_from(&self, from: BlockId, limit: usize) -> Result<Vec<Garbage>, Self::Error> {
        self.garbage_within(from.0..u64::MAX, limit)
    }
    /// A directory whose deletion has expired and whose children still have records; and when it was deleted.
    fn first_expired_directory(&self) -> Result<Option<(InodeId, Stamp)>, Self::Error>;
    /// The newest list of pieces that no entry has any more, and whose runs still count it. Or patched blocks
    /// without a run, whose extents still hold their references.
    fn last_unreleased(&self) -> Result<Option<Vec<Piece>>, Self::Error>;
    /// The first file to write anew behind this directory and name, in the order of both.
    fn next_rewrite(&self, after: &(InodeId, String)) -> Result<Option<(InodeId, String)>, Self::Error>;
    /// The record of the user with this name. [`user`](crate::domain::access::rights::user) also knows the first user of a cluster.
    fn user(&self, name: &str) -> Result<Option<User>, Self::Error>;
    /// All users, in the byte order of their names.
    fn users(&self) -> Result<Vec<User>, Self::Error>;
    /// A session, also an ended one that is not cleared yet.
    fn session(&self, id: SessionId) -> Result<Option<Session>, Self::Error>;
    /// All sessions, in the order of their numbers.
    fn sessions(&self) -> Result<Vec<Session>, Self::Error>;
    /// The last request of a session. Its `sequence` is the number that the session gave it.
    fn session_answer(&self, id: SessionId) -> Result<Option<RequestRecord>, Self::Error>;
    /// What a session holds of a file.
    fn hold(&self, inode: InodeId, session: SessionId) -> Result<Option<Hold>, Self::Error>;
    /// All holds of a file, in the order of their sessions.
    fn holds(&self, inode: InodeId) -> Result<Vec<(SessionId, Hold)>, Self::Error>;
    /// Whether a file has a hold.
    fn is_held(&self, inode: InodeId) -> Result<bool, Self::Error>;
    /// The first file that a session holds.
    fn first_hold_of(&self, session: SessionId) -> Result<Option<InodeId>, Self::Error>;
    /// The names of a file, if it has such a record.
    fn names(&self, inode: InodeId) -> Result<Option<Names>, Self::Error>;
    /// The oldest forward that is [queued](Names::queued).
    fn first_forward(&self) -> Result<Option<(Stamp, InodeId)>, Self::Error>;
    /// The first `limit` records of leases with these keys.
    fn lease_records(
        &self,
        keys: RangeInclusive<Key>,
        limit: usize,
    ) -> Result<Vec<(Key, Vec<u8>)>, Self::Error>;
    /// The error for such a record that does not decode.
    fn damaged(what: String) -> Self::Error;
    /// The record of the request with this id.
    fn request(&self, id: &RequestId) -> Result<Option<RequestRecord>, Self::Error>;
    /// The first request with this sequence number or a later one: its number, its id, and the time of its command in Unix
    /// milliseconds.
    fn request_from(&self, sequence: u64) -> Result<Option<(u64, RequestId, i64)>, Self::Error>;
}

/// Changes the state. Readers see the changes of a batch only after the whole batch is committed.
pub trait Tables: ReadTables {
    /// Whether the present change has taken so much work that it should leave the rest to a later command, if it can.
    fn has_done_enough(&self) -> bool {
        false
    }
    /// Begins a part that [`Tables::roll_back`] can revert. Such parts may be nested.
    fn begin_part(&mut self) -> Result<(), Self::Error>;
    /// Ends the part, and keeps its changes.
    fn keep_part(&mut self);
    /// Ends the part, and reverts its changes.
    fn roll_back(&mut self) -> Result<(), Self::Error>;
    /// Runs a rule that may be refused after it has changed something, and reverts it then.
    fn all_or_none(
        &mut self,
        rule: impl FnOnce(&mut Self) -> Result<Applied, Self::Error>,
    ) -> Result<Applied, Self::Error> {
        self.begin_part()?;
        let applied = rule(self);
        match applied {
            Ok(Err(_)) => self.roll_back()?,
            // Who stops a rule reverts more than this part.
            Ok(Ok(_)) | Err(_) => self.keep_part(),
        }
        applied
    }
    /// Writes an entry. Replaces one with the same name.
    fn put_entry(&mut self, parent: InodeId, name: &str, entry: &Entry) -> Result<(), Self::Error>;
    /// Removes an entry.
    fn remove_entry(&mut self, parent: InodeId, name: &str) -> Result<(), Self::Error>;
    /// Writes the record of a directory.
    fn put_directory(&mut self, inode: InodeId, directory: &Directory) -> Result<(), Self::Error>;
    /// Removes the record of a directory.
    fn remove_directory(&mut self, inode: InodeId) -> Result<(), Self::Error>;
    /// Writes a past entry.
    fn put_past(&mut self, parent: InodeId, name: &str, past: &PastEntry) -> Result<(), Self::Error>;
    /// Removes the past entry that ended at `until`.
    fn remove_past(&mut self, parent: InodeId, name: &str, until: Stamp) -> Result<(), Self::Error>;
    /// Sets [`ReadTables::expiry_position`].
    fn set_expiry_position(&mut self, position: &ExpiryKey) -> Result<(), Self::Error>;
    /// Writes a snapshot.
    fn put_snapshot(&mut self, snapshot: &Snapshot) -> Result<(), Self::Error>;
    /// Removes a snapshot.
    fn remove_snapshot(&mut self, snapshot: &Snapshot) -> Result<(), Self::Error>;
    /// Records the last stamp when leaders had served for `served_ms`. Removes marks that are older than `horizon`,
    /// except the last of them.
    fn put_mark(&mut self, served_ms: u64, stamp: Stamp, horizon: Stamp) -> Result<(), Self::Error>;
    /// Writes a run.
    fn put_run(&mut self, run: &UsedRun) -> Result<(), Self::Error>;
    /// Removes a run, written or not.
    fn remove_run(&mut self, first: BlockId) -> Result<(), Self::Error>;
    /// Writes the extents of a patched block. None: removes its record.
    fn put_extents(&mut self, block: BlockId, extents: &[Extent]) -> Result<(), Self::Error>;
    /// Writes the content of a small block.
    fn put_content(&mut self, block: BlockId, content: &[u8]) -> Result<(), Self::Error>;
    /// Removes the content of a block, if there is one.
    fn remove_content(&mut self, block: BlockId) -> Result<(), Self::Error>;
    /// Records which DataServers have the replicas of a block now.
    fn put_moved(&mut self, block: BlockId, servers: &[ServerId]) -> Result<(), Self::Error>;
    /// Removes the records of moved replicas of `count` blocks from `first` on.
    fn remove_moved(&mut self, first: BlockId, count: u64) -> Result<(), Self::Error>;
    /// Writes a DataServer.
    fn put_server(&mut self, server: &DataServer) -> Result<(), Self::Error>;
    /// Replaces the counters.
    fn put_counters(&mut self, counters: Counters) -> Result<(), Self::Error>;
    /// Writes a garbage record.
    fn put_garbage(&mut self, garbage: &Garbage) -> Result<(), Self::Error>;
    /// Removes a garbage record.
    fn remove_garbage(&mut self, first: BlockId) -> Result<(), Self::Error>;
    /// Marks a directory whose deletion, at `deleted`, has expired: the records of its children are to be removed.
    fn put_expired_directory(&mut self, directory: InodeId, deleted: Stamp) -> Result<(), Self::Error>;
    /// Removes the mark of a directory that has no children left.
    fn remove_expired_directory(&mut self, directory: InodeId) -> Result<(), Self::Error>;
    /// Adds a list behind [`ReadTables::last_unreleased`].
    fn push_unreleased(&mut self, pieces: &[Piece]) -> Result<(), Self::Error>;
    /// Removes [`ReadTables::last_unreleased`].
    fn pop_unreleased(&mut self) -> Result<(), Self::Error>;
    /// Writes a session.
    fn put_session(&mut self, session: &Session) -> Result<(), Self::Error>;
    /// Removes a session with its answer.
    fn remove_session(&mut self, id: SessionId) -> Result<(), Self::Error>;
    /// Sets [`ReadTables::session_answer`].
    fn put_session_answer(&mut self, id: SessionId, answer: &RequestRecord) -> Result<(), Self::Error>;
    /// Writes what a session holds of a file.
    fn put_hold(&mut self, inode: InodeId, session: SessionId, hold: &Hold) -> Result<(), Self::Error>;
    /// Removes the same.
    fn remove_hold(&mut self, inode: InodeId, session: SessionId) -> Result<(), Self::Error>;
    /// Writes the names of a file.
    fn put_names(&mut self, inode: InodeId, names: &Names) -> Result<(), Self::Error>;
    /// Removes the same.
    fn remove_names(&mut self, inode: InodeId) -> Result<(), Self::Error>;
    /// Queues a forward.
    fn put_forward(&mut self, stamp: Stamp, inode: InodeId) -> Result<(), Self::Error>;
    /// Takes a forward out of the queue.
    fn remove_forward(&mut self, stamp: Stamp, inode: InodeId) -> Result<(), Self::Error>;
    /// Writes a record of leases, or removes it.
    fn set_lease_record(&mut self, key: Key, value: Option<&[u8]>) -> Result<(), Self::Error>;
    /// Writes the record of a user.
    fn put_user(&mut self, user: &User) -> Result<(), Self::Error>;
    /// Removes the record of a user.
    fn remove_user(&mut self, name: &str) -> Result<(), Self::Error>;
    /// Records a request and its answer.
    fn put_request(&mut self, id: &RequestId, request: &RequestRecord) -> Result<(), Self::Error>;
    /// Removes the record of a request.
    fn remove_request(&mut self, id: &RequestId, sequence: u64) -> Result<(), Self::Error>;
}

/// The tables, for the rules of [`minfs_leases::table`].
pub struct Leases<T>(pub T);

impl<T: Deref<Target: ReadTables>> Store for Leases<T> {
    type Error = <T::Target as ReadTables>::Error;

    fn scan(&self, keys: RangeInclusive<Key>, limit: usize) -> Result<Vec<(Key, Vec<u8>)>, Self::Error> {
        self.0.lease_records(keys, limit)
    }

    fn damaged(error: prost::DecodeError) -> Self::Error {
        T::Target::damaged(format!("record of leases: {error}"))
    }
}

impl<T: Tables> StoreMut for Leases<&mut T> {
    fn set(&mut self, key: Key, value: Option<&[u8]>) -> Result<(), T::Error> {
        self.0.set_lease_record(key, value)
    }
}
