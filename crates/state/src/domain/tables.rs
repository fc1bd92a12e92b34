//! Access to the replicated state: the rules read and change it only through these traits. `storage` implements them
//! over LMDB.

use std::ops::{Deref, Range, RangeInclusive};
use std::sync::Arc;

use minfs_leases::Need;
use minfs_leases::records::{Key, Store, StoreMut};
use minfs_proto::admin::SignOnRules;
use minfs_proto::ids::{BlockId, InodeId, PATCHED_FROM, ServerId};
use minfs_proto::raft::{PersonRecord, SignInRecord};

use crate::domain::command::{Applied, Refusal, RequestId};
pub use crate::domain::state::ExpiryKey;
use crate::domain::state::{
    ChecksumPage, Counters, DataServer, Directory, Entry, Extent, Garbage, Hold, Index, Names, PastEntry,
    Piece, RuleSet, Session, SessionId, Snapshot, Stamp, UsedRun, User,
};

/// A request with an id, and its answer.
#[derive(Clone, Debug, PartialEq)]
pub struct RequestRecord {
    /// The position of this request in the order of all recorded requests.
    pub sequence: u64,
    /// The command's time, Unix milliseconds.
    pub time_ms: i64,
    /// The digest of the request: [`Command::digest`](crate::domain::command::Command::digest).
    pub digest: u64,
    /// The answer that the request got when it was first applied.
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
    /// Returns the first history entry of `name` in `parent` that ended after `after`. If there is none, returns the
    /// oldest history entry of the next name in that directory, so callers must check the returned name.
    fn next_past(
        &self,
        parent: InodeId,
        name: &str,
        after: Stamp,
    ) -> Result<Option<(String, PastEntry)>, Self::Error>;
    /// The last history entry called `name` in the directory `parent` that ended at `until` or before.
    fn past_before(
        &self,
        parent: InodeId,
        name: &str,
        until: Stamp,
    ) -> Result<Option<PastEntry>, Self::Error>;
    /// Returns the key of the first history entry after `position`, in the order of expiry.
    fn next_to_expire(&self, position: &ExpiryKey) -> Result<Option<ExpiryKey>, Self::Error>;
    /// Returns how far expiry has advanced. History entries up to this position have been removed, unless a snapshot or
    /// versioning keeps them.
    fn expiry_position(&self) -> Result<ExpiryKey, Self::Error>;
    /// All snapshots, in the order of their moments.
    fn snapshots(&self) -> Result<Vec<Snapshot>, Self::Error>;
    /// Whether the moment of a snapshot lies in `since..until`.
    fn snapshot_in(&self, since: Stamp, until: Stamp) -> Result<bool, Self::Error>;
    /// Returns the stamp in the latest mark at or before `served_ms`. A mark records which stamp was the newest when
    /// leaders had served for a given total time.
    fn mark_before(&self, served_ms: u64) -> Result<Option<Stamp>, Self::Error>;
    /// The block run whose first block is `first`.
    fn run(&self, first: BlockId) -> Result<Option<UsedRun>, Self::Error>;
    /// The block run that contains `block`.
    fn run_of(&self, block: BlockId) -> Result<Option<UsedRun>, Self::Error>;
    /// Returns the first patched block in `blocks` that has extents, together with those extents.
    fn next_extents(&self, blocks: Range<u64>) -> Result<Option<(BlockId, Vec<Extent>)>, Self::Error>;
    /// The content of a small block, if the MetaServers have it.
    fn content(&self, block: BlockId) -> Result<Option<Vec<u8>>, Self::Error>;
    /// The page of checksums with this number. It is empty if none of its blocks is sealed.
    fn checksum_page(&self, number: u64) -> Result<ChecksumPage, Self::Error>;

    /// The DataServers that have the replicas of `block`, if a replica was moved after the allocation.
    fn moved(&self, block: BlockId) -> Result<Option<Vec<ServerId>>, Self::Error>;
    /// The DataServer with this number.
    fn server(&self, server: ServerId) -> Result<Option<DataServer>, Self::Error>;
    /// All DataServers, in the order of their numbers.
    fn servers(&self) -> Result<Vec<DataServer>, Self::Error>;
    /// Returns the cluster-wide counters and flags.
    fn counters(&self) -> Result<Counters, Self::Error>;
    /// Charges [work](crate::domain::apply::work) units for a computation that does not access the tables.
    fn count_work(&self, _units: u64) -> Result<(), Self::Error> {
        Ok(())
    }
    /// Declares that the current change needs this kind of access to a directory, so that conflicting leases are
    /// recalled. Use it for needs that the [table accesses](crate::domain::mounts::claims) do not reveal.
    fn claim(&self, _directory: InodeId, _need: Need) {}
    /// Returns up to `limit` block runs whose first block is in `firsts`, in block order. Runs of patched blocks have
    /// the highest numbers, so they come last.
    fn all_runs_within(&self, firsts: Range<u64>, limit: usize) -> Result<Vec<UsedRun>, Self::Error>;
    /// Returns up to `limit` block runs whose first block is in `firsts`, excluding runs of patched blocks.
    fn runs_within(&self, firsts: Range<u64>, limit: usize) -> Result<Vec<UsedRun>, Self::Error> {
        self.all_runs_within(firsts.start..firsts.end.min(PATCHED_FROM), limit)
    }
    /// Returns up to `limit` block runs that start at or after the block `from`, excluding runs of patched blocks.
    fn runs_from(&self, from: BlockId, limit: usize) -> Result<Vec<UsedRun>, Self::Error> {
        self.runs_within(from.0..u64::MAX, limit)
    }
    /// Returns the blocks in `first..first + count` whose replicas were moved after the allocation, in block order,
    /// each with its current DataServers.
    fn moved_in(&self, first: BlockId, count: u64) -> Result<Vec<(BlockId, Vec<ServerId>)>, Self::Error>;
    /// The garbage record whose first block is `first`.
    fn garbage(&self, first: BlockId) -> Result<Option<Garbage>, Self::Error>;
    /// The garbage record that contains `block`.
    fn garbage_of(&self, block: BlockId) -> Result<Option<Garbage>, Self::Error>;
    /// Up to `limit` garbage records whose first block is in this range, in the order of their blocks.
    fn garbage_within(&self, firsts: Range<u64>, limit: usize) -> Result<Vec<Garbage>, Self::Error>;
    /// Returns up to `limit` garbage records that start at or after the block `from`.
    fn garbage_from(&self, from: BlockId, limit: usize) -> Result<Vec<Garbage>, Self::Error> {
        self.garbage_within(from.0..u64::MAX, limit)
    }
    /// Returns a deleted directory that has expired but whose children are not yet removed, together with the stamp of
    /// its deletion.
    fn first_expired_directory(&self) -> Result<Option<(InodeId, Stamp)>, Self::Error> {
        self.expired_directory_from(InodeId(0))
    }
    /// Returns the first expired directory whose inode is `from` or later, and whose children are not yet removed.
    fn expired_directory_from(&self, from: InodeId) -> Result<Option<(InodeId, Stamp)>, Self::Error>;
    /// Returns the first directory whose inode is `from` or later, and that has history entries. The directory's own
    /// record may have expired.
    fn directory_with_past_from(&self, from: InodeId) -> Result<Option<InodeId>, Self::Error>;
    /// Returns the newest *unreleased* list: pieces of a removed entry whose reference counts are still to be
    /// decremented. A list may also contain patched blocks whose block run is gone but whose extents still hold
    /// references.
    fn last_unreleased(&self) -> Result<Option<Vec<Piece>>, Self::Error>;
    /// Returns the next file that needs a rewrite (defragmentation) after the position `after`, ordered by directory
    /// inode and name.
    fn next_rewrite(&self, after: &(InodeId, String)) -> Result<Option<(InodeId, String)>, Self::Error>;
    /// Returns the stored record of a user. Prefer [`user`](crate::domain::access::rights::user), which also finds
    /// `admin` in formats without user records.
    fn user(&self, name: &str) -> Result<Option<User>, Self::Error>;
    /// All users, in the byte order of their names.
    fn users(&self) -> Result<Vec<User>, Self::Error>;
    /// Returns up to `limit` entries of `index` whose keys begin with `prefix`, as keys and values in the order of the keys.
    fn indexed(&self, index: Index, prefix: &str, limit: usize)
    -> Result<Vec<(String, String)>, Self::Error>;
    /// Returns rules of single sign-on, or `None` if no gateway has stored any yet.
    fn sign_on_rules(&self, set: RuleSet) -> Result<Option<Arc<SignOnRules>>, Self::Error>;
    /// Returns a person of single sign-on.
    fn person(&self, id: &str) -> Result<Option<PersonRecord>, Self::Error>;
    /// Returns a sign-in of a person.
    fn sign_in(&self, id: &str) -> Result<Option<SignInRecord>, Self::Error>;
    /// Returns the session with this id, even if it has ended and waits for removal.
    fn session(&self, id: SessionId) -> Result<Option<Session>, Self::Error>;
    /// All sessions, in the order of their numbers.
    fn sessions(&self) -> Result<Vec<Session>, Self::Error>;
    /// Returns the stored answer to the last request of a session. The record's `sequence` is the request number that
    /// the mount assigned.
    fn session_answer(&self, id: SessionId) -> Result<Option<RequestRecord>, Self::Error>;
    /// Returns a session's pin on a file, including its locks there.
    fn hold(&self, inode: InodeId, session: SessionId) -> Result<Option<Hold>, Self::Error>;
    /// Returns the pins and locks of all sessions on a file, ordered by session id.
    fn holds(&self, inode: InodeId) -> Result<Vec<(SessionId, Hold)>, Self::Error>;
    /// Returns whether any session has pinned the file.
    fn is_held(&self, inode: InodeId) -> Result<bool, Self::Error>;
    /// Returns the first file that the session has pinned.
    fn first_hold_of(&self, session: SessionId) -> Result<Option<InodeId>, Self::Error>;
    /// Returns the `Names` record of a file. Only hard-linked files have one, and files that were renamed or deleted
    /// while a mount may have had them open.
    fn names(&self, inode: InodeId) -> Result<Option<Names>, Self::Error>;
    /// Returns the oldest `Names` record of a renamed or deleted file that is [queued](Names::queued) for removal.
    fn first_forward(&self) -> Result<Option<(Stamp, InodeId)>, Self::Error>;
    /// Returns up to `limit` encoded lease records whose keys are in `keys`.
    fn lease_records(
        &self,
        keys: RangeInclusive<Key>,
        limit: usize,
    ) -> Result<Vec<(Key, Vec<u8>)>, Self::Error>;
    /// Builds the error for a record that cannot be decoded. `what` describes the record.
    fn damaged(what: String) -> Self::Error;
    /// The record of the request with this id.
    fn request(&self, id: &RequestId) -> Result<Option<RequestRecord>, Self::Error>;
    /// The first request with this sequence number or a later one: its number, its id, and the time of its command in Unix
    /// milliseconds.
    fn request_from(&self, sequence: u64) -> Result<Option<(u64, RequestId, i64)>, Self::Error>;
}

/// Changes the state. Readers see the changes of a batch only after the whole batch is committed.
pub trait Tables: ReadTables {
    /// Returns whether the current change has used so much of its work budget that it should leave the rest to a later
    /// command, if it can.
    fn has_done_enough(&self) -> bool {
        false
    }
    /// Starts a savepoint (a *part*), whose changes [`Tables::roll_back`] can revert. Savepoints may be nested.
    fn begin_part(&mut self) -> Result<(), Self::Error>;
    /// Ends the innermost savepoint, and keeps its changes.
    fn keep_part(&mut self);
    /// Ends the innermost savepoint, and reverts its changes.
    fn roll_back(&mut self) -> Result<(), Self::Error>;
    /// Runs `rule`, and reverts its changes if it returns a refusal. Use this for rules that may refuse after they have
    /// written something.
    fn all_or_none(
        &mut self,
        rule: impl FnOnce(&mut Self) -> Result<Applied, Self::Error>,
    ) -> Result<Applied, Self::Error> {
        self.begin_part()?;
        let applied = rule(self);
        match applied {
            Ok(Err(_)) => self.roll_back()?,
            // An error needs no rollback here, because the code that handles it reverts an enclosing savepoint or the
            // whole batch.
            Ok(Ok(_)) | Err(_) => self.keep_part(),
        }
        applied
    }
    /// Writes an entry. Replaces one with the same name.
    fn put_entry(&mut self, parent: InodeId, name: &str, entry: &Entry) -> Result<(), Self::Error>;
    /// Removes an entry.
    fn remove_entry(&mut self, parent: InodeId, name: &str) -> Result<(), Self::Error>;
    /// Tells watchers of a change that gives a path no new version. `names` lead from `directory` to the path, which need
    /// not exist. A final `%self` counts only behind a directory. This writes no record, and counts as no work.
    fn note_change(&mut self, _directory: InodeId, _names: &[&str]) -> Result<(), Self::Error> {
        Ok(())
    }
    /// Writes the record of a directory.
    fn put_directory(&mut self, inode: InodeId, directory: &Directory) -> Result<(), Self::Error>;
    /// Removes the record of a directory.
    fn remove_directory(&mut self, inode: InodeId) -> Result<(), Self::Error>;
    /// Writes a history entry.
    fn put_past(&mut self, parent: InodeId, name: &str, past: &PastEntry) -> Result<(), Self::Error>;
    /// Removes the history entry that ended at `until`.
    fn remove_past(&mut self, parent: InodeId, name: &str, until: Stamp) -> Result<(), Self::Error>;
    /// Sets [`ReadTables::expiry_position`].
    fn set_expiry_position(&mut self, position: &ExpiryKey) -> Result<(), Self::Error>;
    /// Writes a snapshot.
    fn put_snapshot(&mut self, snapshot: &Snapshot) -> Result<(), Self::Error>;
    /// Removes a snapshot.
    fn remove_snapshot(&mut self, snapshot: &Snapshot) -> Result<(), Self::Error>;
    /// Stores a mark, which records that `stamp` was the newest stamp when leaders had served for `served_ms` in total.
    /// Removes the marks that are older than `horizon`, except for the newest of them.
    fn put_mark(&mut self, served_ms: u64, stamp: Stamp, horizon: Stamp) -> Result<(), Self::Error>;
    /// Writes a block run.
    fn put_run(&mut self, run: &UsedRun) -> Result<(), Self::Error>;
    /// Removes the record of a block run, whether its write is open or finalized.
    fn remove_run(&mut self, first: BlockId) -> Result<(), Self::Error>;
    /// Writes the extents of a patched block. An empty list removes the block's record.
    fn put_extents(&mut self, block: BlockId, extents: &[Extent]) -> Result<(), Self::Error>;
    /// Stores the content of a small block inline, in the MetaServers' state.
    fn put_content(&mut self, block: BlockId, content: &[u8]) -> Result<(), Self::Error>;
    /// Removes the inline content of a block from the state, if there is any.
    fn remove_content(&mut self, block: BlockId) -> Result<(), Self::Error>;
    /// Writes a page of checksums. An empty page is removed.
    fn put_checksum_page(&mut self, number: u64, page: &ChecksumPage) -> Result<(), Self::Error>;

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
    /// Adds a deleted directory to the list of expired directories, whose children are still to be removed. `deleted`
    /// is the stamp of its deletion.
    fn put_expired_directory(&mut self, directory: InodeId, deleted: Stamp) -> Result<(), Self::Error>;
    /// Takes a directory off the list of expired directories, after all its children have been removed.
    fn remove_expired_directory(&mut self, directory: InodeId) -> Result<(), Self::Error>;
    /// Queues pieces whose references are released later. They become the [`ReadTables::last_unreleased`] list.
    fn push_unreleased(&mut self, pieces: &[Piece]) -> Result<(), Self::Error>;
    /// Removes the newest queued list of pieces, which [`ReadTables::last_unreleased`] returns.
    fn pop_unreleased(&mut self) -> Result<(), Self::Error>;
    /// Writes a session.
    fn put_session(&mut self, session: &Session) -> Result<(), Self::Error>;
    /// Removes a session, together with the stored answer to its last request.
    fn remove_session(&mut self, id: SessionId) -> Result<(), Self::Error>;
    /// Sets [`ReadTables::session_answer`].
    fn put_session_answer(&mut self, id: SessionId, answer: &RequestRecord) -> Result<(), Self::Error>;
    /// Writes a session's pin on a file, including its locks there.
    fn put_hold(&mut self, inode: InodeId, session: SessionId, hold: &Hold) -> Result<(), Self::Error>;
    /// Removes a session's pin on a file, including its locks there.
    fn remove_hold(&mut self, inode: InodeId, session: SessionId) -> Result<(), Self::Error>;
    /// Writes the names of a file.
    fn put_names(&mut self, inode: InodeId, names: &Names) -> Result<(), Self::Error>;
    /// Removes the `Names` record of a file.
    fn remove_names(&mut self, inode: InodeId) -> Result<(), Self::Error>;
    /// Queues the `Names` record of a renamed or deleted file for later removal.
    fn put_forward(&mut self, stamp: Stamp, inode: InodeId) -> Result<(), Self::Error>;
    /// Takes the `Names` record of a file out of the removal queue.
    fn remove_forward(&mut self, stamp: Stamp, inode: InodeId) -> Result<(), Self::Error>;
    /// Writes an encoded lease record, or removes it if `value` is `None`.
    fn set_lease_record(&mut self, key: Key, value: Option<&[u8]>) -> Result<(), Self::Error>;
    /// Writes the record of a user. This does not update the indexes.
    fn put_user(&mut self, user: &User) -> Result<(), Self::Error>;
    /// Removes the record of a user.
    fn remove_user(&mut self, name: &str) -> Result<(), Self::Error>;
    /// Writes an entry of `index`, or removes it if `value` is `None`.
    fn set_indexed(&mut self, index: Index, key: &str, value: Option<&str>) -> Result<(), Self::Error>;
    /// Writes rules of single sign-on.
    fn put_sign_on_rules(&mut self, set: RuleSet, rules: &SignOnRules) -> Result<(), Self::Error>;
    /// Writes the record of a person.
    fn put_person(&mut self, person: &PersonRecord) -> Result<(), Self::Error>;
    /// Writes the record of a sign-in, or removes it if `record` is `None`.
    fn set_sign_in(&mut self, id: &str, record: Option<&SignInRecord>) -> Result<(), Self::Error>;
    /// Records a request and its answer.
    fn put_request(&mut self, id: &RequestId, request: &RequestRecord) -> Result<(), Self::Error>;
    /// Removes the record of a request.
    fn remove_request(&mut self, id: &RequestId, sequence: u64) -> Result<(), Self::Error>;
}

/// An adapter that lets the lease rules in [`minfs_leases::table`] store their records in the tables.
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
