//! Counts the work of a command while it is applied, and stops a command that needs too much.
//!
//! `apply` wraps the tables in `Metered`, so the rules need not count. Each access has a price that follows from the
//! records alone. So every node stops at the same access. The prices are part of the format: never change one.

use std::cell::Cell;
use std::ops::{Range, RangeInclusive};

use minfs_leases::Need;
use minfs_leases::records::Key;
use minfs_proto::ids::{BlockId, InodeId, ServerId};

use crate::domain::command::RequestId;
use crate::domain::mounts::claims::Claims;
use crate::domain::state::{
    Counters, DataServer, Directory, Entry, EntryKind, Extent, Garbage, Hold, Names, PastEntry, Piece,
    Session, SessionId, Snapshot, Stamp, UsedRun, User,
};
use crate::domain::tables::{ExpiryKey, ReadTables, RequestRecord, Tables};

/// The most work of one command. `docs/performance/README.md` says how long that takes.
pub const MAX_WORK: u64 = 400_000;

/// A command may take [`MAX_WORK`] if those before it in its log entry have taken at most so much.
const SHARED_WORK: u64 = 150_000;

/// What each later command of the entry may take. So a small change need not wait for the next entry.
const SMALL_WORK: u64 = 500;

/// Work that can go on in a later command stops when a change has taken so much.
const STEP_WORK: u64 = 100_000;

const READ: u64 = 3;
const WRITE: u64 = 8;
/// A write transaction keeps the directories that it has changed in memory.
const READ_DIRECTORY: u64 = 2;
const WRITE_DIRECTORY: u64 = 2;
/// What a change costs beside its accesses.
const CHANGE: u64 = 16;

/// The work that the next command of a log entry may take, if those before it have taken `spent`.
pub(crate) fn allowance(spent: u64) -> u64 {
    match spent <= SHARED_WORK {
        true => MAX_WORK,
        false => SMALL_WORK.min((SHARED_WORK + MAX_WORK).saturating_sub(spent)),
    }
}

/// Why a rule did not come to its end.
pub(crate) enum Stop<E> {
    /// It needs more work than it may take.
    Exhausted,
    /// An error of the tables.
    Tables(E),
}

/// The tables, with a limit of work.
pub(crate) struct Metered<'t, T> {
    tables: &'t mut T,
    limit: u64,
    spent: Cell<u64>,
    /// What was spent when the present change began.
    before_change: u64,
    /// The format lets work go on in later commands.
    pauses: bool,
    pub(crate) claims: Claims,
}

impl<'t, T: Tables> Metered<'t, T> {
    pub(crate) fn new(tables: &'t mut T, limit: u64, pauses: bool) -> Self {
        Metered {
            tables,
            limit,
            spent: Cell::new(0),
            before_change: 0,
            pauses,
            claims: Claims::default(),
        }
    }

    /// For work that has a bound of its own. Whether a change is refused must not depend on the leases of others.
    pub(crate) fn unmetered(&mut self) -> &mut T {
        self.tables
    }

    pub(crate) fn limit(&self) -> u64 {
        self.limit
    }

    pub(crate) fn spent(&self) -> u64 {
        self.spent.get()
    }

    /// Whether the further changes of a command that is not atomic should go into a later entry.
    pub(crate) fn should_pause(&self) -> bool {
        self.pauses && self.spent() > SHARED_WORK
    }

    /// Begins a change whose parameters have so many bytes.
    pub(crate) fn begin_change(&mut self, bytes: usize) -> Result<(), Stop<T::Error>> {
        self.before_change = self.spent();
        self.charge(CHANGE + bytes as u64 / 128)
    }

    /// Runs `rule`, and reverts its changes if it is stopped.
    pub(crate) fn whole<R>(
        &mut self,
        rule: impl FnOnce(&mut Self) -> Result<R, Stop<T::Error>>,
    ) -> Result<R, Stop<T::Error>> {
        self.begin_part()?;
        let result = rule(self);
        match &result {
            Err(Stop::Exhausted) => self.roll_back()?,
            Ok(_) | Err(Stop::Tables(_)) => self.keep_part(),
        }
        result
    }

    fn charge(&self, work: u64) -> Result<(), Stop<T::Error>> {
        self.spent.set(self.spent().saturating_add(work));
        match self.spent() <= self.limit {
            true => Ok(()),
            false => Err(Stop::Exhausted),
        }
    }
}

/// What an entry costs beyond a usual record: to decode it, and to follow it if it is a link.
fn of_entry(entry: &Entry) -> u64 {
    let extended = entry.attributes.extended.iter();
    let extended: usize = extended
        .map(|(name, value)| 1 + (name.len() + value.len()) / 112)
        .sum();
    let content = match &entry.kind {
        EntryKind::File { pieces, .. } => pieces.len() / 2,
        EntryKind::Symlink { target } => target.len() / 4,
        EntryKind::Directory => 0,
    };
    (extended + content + entry.attributes.access.len() / 112) as u64
}

fn of_past(past: &PastEntry) -> u64 {
    of_entry(&past.entry)
}

fn of_user(user: &User) -> u64 {
    let grants: usize = user.grants.keys().map(|path| 1 + path.len() / 256).sum();
    (grants + user.keys.len()) as u64
}

fn of_hold(hold: &Hold) -> u64 {
    hold.locks.len() as u64 / 4
}

fn of_names(names: &Names) -> u64 {
    let path = names
        .deleted
        .as_ref()
        .map_or(0, |deleted| deleted.path.len() / 256);
    (names.places.len() / 2 + path) as u64
}

fn of_each<R>(records: &[R], price: impl Fn(&R) -> u64) -> u64 {
    records.iter().map(|record| 2 + price(record)).sum()
}

/// Defines reads. Each has a price that may depend on what it `found`.
macro_rules! reads {
    ($($name:ident($($argument:ident: $type:ty),*) -> $result:ty = |$found:pat_param| $price:expr;)*) => {$(
        fn $name(&self, $($argument: $type),*) -> Result<$result, Self::Error> {
            let found = self.tables.$name($($argument),*).map_err(Stop::Tables)?;
            let $found = &found;
            self.charge($price).map(|()| found)
        }
    )*};
}

/// Defines writes, each with its price.
macro_rules! writes {
    ($($name:ident($($argument:ident: $type:ty),*) = $price:expr;)*) => {$(
        fn $name(&mut self, $($argument: $type),*) -> Result<(), Self::Error> {
            self.charge($price)?;
            self.tables.$name($($argument),*).map_err(Stop::Tables)
        }
    )*};
}

#[rustfmt::skip]
impl<T: Tables> ReadTables for Metered<'_, T> {
    type Error = Stop<T::Error>;

    reads! {
        directory(inode: InodeId) -> Option<Directory> =
            |found| READ_DIRECTORY + found.as_ref().map_or(0, |record| record.name.len() as u64 / 128);
        directories_from(from: InodeId, limit: usize) -> Vec<InodeId> = |found| READ + found.len() as u64;
        next_past(parent: InodeId, name: &str, after: Stamp) -> Option<(String, PastEntry)> =
            |found| READ + found.as_ref().map_or(0, |(_, past)| of_past(past));
        past_before(parent: InodeId, name: &str, until: Stamp) -> Option<PastEntry> =
            |found| READ + found.as_ref().map_or(0, of_past);
        next_to_expire(position: &ExpiryKey) -> Option<ExpiryKey> = |_| READ;
        expiry_position() -> ExpiryKey = |_| READ;
        snapshots() -> Vec<Snapshot> = |found| READ + found.len() as u64;
        snapshot_in(since: Stamp, until: Stamp) -> bool = |_| READ;
        mark_before(served_ms: u64) -> Option<Stamp> = |_| READ;
        run(first: BlockId) -> Option<UsedRun> = |_| READ;
        run_of(block: BlockId) -> Option<UsedRun> = |_| READ;
        next_extents(blocks: Range<u64>) -> Option<(BlockId, Vec<Extent>)> =
            |found| READ + found.as_ref().map_or(0, |(_, extents)| extents.len() as u64 / 8);
        content(block: BlockId) -> Option<Vec<u8>> = |_| READ;
        moved(block: BlockId) -> Option<Vec<ServerId>> = |_| READ;
        server(server: ServerId) -> Option<DataServer> = |_| READ;
        servers() -> Vec<DataServer> = |found| READ + of_each(found, |_| 0);
        all_runs_within(firsts: Range<u64>, limit: usize) -> Vec<UsedRun> = |found| READ + of_each(found, |_| 0);
        moved_in(first: BlockId, count: u64) -> Vec<(BlockId, Vec<ServerId>)> = |found| READ + of_each(found, |_| 0);
        garbage(first: BlockId) -> Option<Garbage> = |_| READ;
        garbage_of(block: BlockId) -> Option<Garbage> = |_| READ;
        garbage_within(firsts: Range<u64>, limit: usize) -> Vec<Garbage> = |found| READ + of_each(found, |_| 0);
        first_expired_directory() -> Option<(InodeId, Stamp)> = |_| READ;
        last_unreleased() -> Option<Vec<Piece>> = |found| READ + found.as_ref().map_or(0, |pieces| pieces.len() as u64);
        next_rewrite(after: &(InodeId, String)) -> Option<(InodeId, String)> = |_| READ;
        user(name: &str) -> Option<User> = |found| READ + found.as_ref().map_or(0, of_user);
        users() -> Vec<User> = |found| READ + of_each(found, of_user);
        session(id: SessionId) -> Option<Session> = |_| READ;
        sessions() -> Vec<Session> = |found| READ + of_each(found, |_| 0);
        session_answer(id: SessionId) -> Option<RequestRecord> = |_| READ;
        hold(inode: InodeId, session: SessionId) -> Option<Hold> = |found| READ + found.as_ref().map_or(0, of_hold);
        holds(inode: InodeId) -> Vec<(SessionId, Hold)> = |found| READ + of_each(found, |(_, hold)| of_hold(hold));
        is_held(inode: InodeId) -> bool = |_| READ;
        first_hold_of(session: SessionId) -> Option<InodeId> = |_| READ;
        names(inode: InodeId) -> Option<Names> = |found| found.as_ref().map_or(0, |names| READ + of_names(names));
        first_forward() -> Option<(Stamp, InodeId)> = |_| READ;
        lease_records(keys: RangeInclusive<Key>, limit: usize) -> Vec<(Key, Vec<u8>)> = |found| READ + of_each(found, |_| 0);
        request(id: &RequestId) -> Option<RequestRecord> = |_| READ;
        request_from(sequence: u64) -> Option<(u64, RequestId, i64)> = |_| READ;
    }

    fn entry(&self, parent: InodeId, name: &str) -> Result<Option<Entry>, Self::Error> {
        let found = self.tables.entry(parent, name).map_err(Stop::Tables)?;
        self.claims.read(self.tables, parent, found.as_ref()).map_err(Stop::Tables)?;
        self.charge(READ + found.as_ref().map_or(0, of_entry)).map(|()| found)
    }

    fn children(&self, parent: InodeId, from: &str, limit: usize) -> Result<Vec<(String, Entry)>, Self::Error> {
        let found = self.tables.children(parent, from, limit).map_err(Stop::Tables)?;
        self.claims.read(self.tables, parent, None).map_err(Stop::Tables)?;
        self.charge(READ + of_each(&found, |(_, entry)| of_entry(entry))).map(|()| found)
    }

    fn damaged(what: String) -> Self::Error {
        Stop::Tables(T::damaged(what))
    }

    fn counters(&self) -> Result<Counters, Self::Error> {
        self.tables.counters().map_err(Stop::Tables)
    }

    fn claim(&self, directory: InodeId, need: Need) {
        self.claims.add(directory, need);
    }

    fn count_work(&self, units: u64) -> Result<(), Self::Error> {
        self.charge(units)
    }
}

#[rustfmt::skip]
impl<T: Tables> Tables for Metered<'_, T> {
    fn has_done_enough(&self) -> bool {
        self.pauses && self.spent() - self.before_change > STEP_WORK
    }

    fn begin_part(&mut self) -> Result<(), Self::Error> {
        self.tables.begin_part().map_err(Stop::Tables)
    }

    fn keep_part(&mut self) {
        self.tables.keep_part();
    }

    fn roll_back(&mut self) -> Result<(), Self::Error> {
        self.tables.roll_back().map_err(Stop::Tables)
    }

    fn put_directory(&mut self, inode: InodeId, directory: &Directory) -> Result<(), Self::Error> {
        self.charge(WRITE_DIRECTORY)?;
        self.claims.write_directory(self.tables, inode, directory).map_err(Stop::Tables)?;
        self.tables.put_directory(inode, directory).map_err(Stop::Tables)
    }

    fn put_entry(&mut self, parent: InodeId, name: &str, entry: &Entry) -> Result<(), Self::Error> {
        self.charge(WRITE + 3 * of_entry(entry))?;
        self.claims.write(self.tables, (parent, name), Some(entry)).map_err(Stop::Tables)?;
        self.tables.put_entry(parent, name, entry).map_err(Stop::Tables)
    }

    fn remove_entry(&mut self, parent: InodeId, name: &str) -> Result<(), Self::Error> {
        self.charge(WRITE)?;
        self.claims.write(self.tables, (parent, name), None).map_err(Stop::Tables)?;
        self.tables.remove_entry(parent, name).map_err(Stop::Tables)
    }

    /// Each name shows the number of all.
    fn put_names(&mut self, inode: InodeId, names: &Names) -> Result<(), Self::Error> {
        self.charge(WRITE + 3 * of_names(names))?;
        names.places.iter().for_each(|(directory, _)| self.claim(*directory, Need::Change));
        self.tables.put_names(inode, names).map_err(Stop::Tables)
    }

    writes! {
        set_lease_record(key: Key, value: Option<&[u8]>) = WRITE;
        remove_directory(inode: InodeId) = WRITE;
        put_past(parent: InodeId, name: &str, past: &PastEntry) = 2 * WRITE + 3 * of_past(past);
        remove_past(parent: InodeId, name: &str, until: Stamp) = 2 * WRITE;
        set_expiry_position(position: &ExpiryKey) = WRITE;
        put_snapshot(snapshot: &Snapshot) = WRITE;
        remove_snapshot(snapshot: &Snapshot) = WRITE;
        put_mark(served_ms: u64, stamp: Stamp, horizon: Stamp) = WRITE;
        put_run(run: &UsedRun) = WRITE;
        remove_run(first: BlockId) = WRITE;
        put_extents(block: BlockId, extents: &[Extent]) = WRITE + extents.len() as u64 / 4;
        put_content(block: BlockId, content: &[u8]) = WRITE;
        remove_content(block: BlockId) = READ;
        put_moved(block: BlockId, servers: &[ServerId]) = WRITE;
        remove_moved(first: BlockId, count: u64) = WRITE;
        put_server(server: &DataServer) = WRITE;
        put_counters(counters: Counters) = 0;
        put_garbage(garbage: &Garbage) = WRITE;
        remove_garbage(first: BlockId) = WRITE;
        put_expired_directory(directory: InodeId, deleted: Stamp) = WRITE;
        remove_expired_directory(directory: InodeId) = WRITE;
        push_unreleased(pieces: &[Piece]) = WRITE + pieces.len() as u64 / 2;
        pop_unreleased() = WRITE;
        put_session(session: &Session) = WRITE;
        remove_session(id: SessionId) = 2 * WRITE;
        put_session_answer(id: SessionId, answer: &RequestRecord) = WRITE;
        put_hold(inode: InodeId, session: SessionId, hold: &Hold) = 2 * WRITE + 3 * of_hold(hold);
        remove_hold(inode: InodeId, session: SessionId) = 2 * WRITE;
        remove_names(inode: InodeId) = WRITE;
        put_forward(stamp: Stamp, inode: InodeId) = WRITE;
        remove_forward(stamp: Stamp, inode: InodeId) = WRITE;
        put_user(user: &User) = WRITE + of_user(user);
        remove_user(name: &str) = WRITE;
        put_request(id: &RequestId, request: &RequestRecord) = 2 * WRITE;
        remove_request(id: &RequestId, sequence: u64) = 2 * WRITE;
    }
}
