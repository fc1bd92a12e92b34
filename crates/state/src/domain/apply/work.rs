//! Counts the work of a command while it is applied, and stops a command that needs too much.
//!
//! Commands are applied one after another, so one expensive command would delay all others. `apply` therefore wraps the
//! tables in `Metered`, which charges a cost in *work units* for each read and write. The cost depends only on the
//! records and not on elapsed time, so every node stops a command at the same access. For that reason the costs are
//! part of the format: never change one.

use std::cell::Cell;
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;

use minfs_leases::Need;
use minfs_leases::records::Key;
use minfs_proto::admin::{Claims as TokenClaims, SignOnRules};
use minfs_proto::ids::{BlockId, InodeId, ServerId};
use minfs_proto::raft::{PersonRecord, SignInRecord};

use crate::domain::command::RequestId;
use crate::domain::mounts::claims::Claims;
use crate::domain::state::{
    ChecksumPage, Counters, DataServer, Directory, Entry, EntryKind, Extent, Garbage, Hold, Index, Names,
    PastEntry, Piece, RuleSet, Session, SessionId, Snapshot, Stamp, UsedRun, User,
};
use crate::domain::tables::{ExpiryKey, ReadTables, RequestRecord, Tables};

/// The maximum number of work units for one command. `docs/performance/README.md` shows how long that much work takes.
pub const MAX_WORK: u64 = 400_000;

/// A command gets the full budget [`MAX_WORK`] only if the earlier commands in its log entry have used at most this
/// many work units.
const SHARED_WORK: u64 = 150_000;

/// The budget of each further command once a log entry has used more than `SHARED_WORK`. It lets a small change run
/// without waiting for the next log entry.
const SMALL_WORK: u64 = 500;

/// A change that a later command can continue pauses after this many work units.
const STEP_WORK: u64 = 100_000;

const READ: u64 = 3;
const WRITE: u64 = 8;
/// Directory records cost less than other records, because a write transaction keeps the changed ones in memory.
const READ_DIRECTORY: u64 = 2;
const WRITE_DIRECTORY: u64 = 2;
/// The fixed cost of each change, in addition to the cost of its reads and writes.
const CHANGE: u64 = 16;

/// Returns the work budget of the next command in a log entry whose earlier commands have used `spent` units.
pub(crate) fn allowance(spent: u64) -> u64 {
    if spent <= SHARED_WORK {
        MAX_WORK
    } else {
        SMALL_WORK.min((SHARED_WORK + MAX_WORK).saturating_sub(spent))
    }
}

/// The reason why a rule was aborted.
pub(crate) enum Stop<E> {
    /// The rule has exceeded its work budget.
    Exhausted,
    /// The tables could not be read or written.
    Tables(E),
}

/// A wrapper around the tables that charges work for each access, and fails when the budget is exceeded.
pub(crate) struct Metered<'t, T> {
    tables: &'t mut T,
    limit: u64,
    spent: Cell<u64>,
    /// The value of `spent` when the current change began.
    before_change: u64,
    /// Whether the format allows a change to pause and continue in a later command.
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

    /// Returns the underlying tables, for work that is bounded in another way. Lease checks use this, because the
    /// leases of other sessions must not push a change over its budget.
    pub(crate) fn unmetered(&mut self) -> &mut T {
        self.tables
    }

    pub(crate) fn limit(&self) -> u64 {
        self.limit
    }

    pub(crate) fn spent(&self) -> u64 {
        self.spent.get()
    }

    /// Returns whether the remaining changes of a non-atomic command should be left for a later log entry.
    pub(crate) fn should_pause(&self) -> bool {
        self.pauses && self.spent() > SHARED_WORK
    }

    /// Starts a change and charges its fixed cost. `bytes` is the size of the change's parameters.
    pub(crate) fn begin_change(&mut self, bytes: usize) -> Result<(), Stop<T::Error>> {
        self.before_change = self.spent();
        self.charge(CHANGE + bytes as u64 / 128)
    }

    /// Runs `rule`, and rolls its changes back if it exceeds the work budget.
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
        if self.spent() > self.limit {
            return Err(Stop::Exhausted);
        }
        Ok(())
    }
}

/// Returns the extra cost of an entry compared with an ordinary record: the work to decode it and, for a symbolic link,
/// to follow it.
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

fn of_rules(rules: &SignOnRules) -> u64 {
    rules
        .providers
        .iter()
        .map(|provider| 1 + provider.rules.len() as u64 / 4)
        .sum()
}

fn of_claims(claims: Option<&TokenClaims>) -> u64 {
    let all = claims.into_iter().flat_map(|claims| claims.by_name.values());
    all.map(|claim| 1 + claim.values().count() as u64 / 4).sum()
}

fn of_person(person: &PersonRecord) -> u64 {
    person
        .newest
        .values()
        .map(|newest| of_claims(newest.claims.as_ref()))
        .sum()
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

/// Defines the metered read methods. The cost of each read may depend on its result, `found`.
macro_rules! reads {
    ($($name:ident($($argument:ident: $type:ty),*) -> $result:ty = |$found:pat_param| $price:expr;)*) => {$(
        fn $name(&self, $($argument: $type),*) -> Result<$result, Self::Error> {
            let found = self.tables.$name($($argument),*).map_err(Stop::Tables)?;
            let $found = &found;
            self.charge($price).map(|()| found)
        }
    )*};
}

/// Defines the metered write methods, each with its cost.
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
        checksum_page(number: u64) -> ChecksumPage = |_| READ;
        moved(block: BlockId) -> Option<Vec<ServerId>> = |_| READ;
        server(server: ServerId) -> Option<DataServer> = |_| READ;
        servers() -> Vec<DataServer> = |found| READ + of_each(found, |_| 0);
        all_runs_within(firsts: Range<u64>, limit: usize) -> Vec<UsedRun> = |found| READ + of_each(found, |_| 0);
        moved_in(first: BlockId, count: u64) -> Vec<(BlockId, Vec<ServerId>)> = |found| READ + of_each(found, |_| 0);
        garbage(first: BlockId) -> Option<Garbage> = |_| READ;
        garbage_of(block: BlockId) -> Option<Garbage> = |_| READ;
        garbage_within(firsts: Range<u64>, limit: usize) -> Vec<Garbage> = |found| READ + of_each(found, |_| 0);
        expired_directory_from(from: InodeId) -> Option<(InodeId, Stamp)> = |_| READ;
        directory_with_past_from(from: InodeId) -> Option<InodeId> = |_| READ;
        last_unreleased() -> Option<Vec<Piece>> = |found| READ + found.as_ref().map_or(0, |pieces| pieces.len() as u64);
        next_rewrite(after: &(InodeId, String)) -> Option<(InodeId, String)> = |_| READ;
        user(name: &str) -> Option<User> = |found| READ + found.as_ref().map_or(0, of_user);
        users() -> Vec<User> = |found| READ + of_each(found, of_user);
        indexed(index: Index, prefix: &str, limit: usize) -> Vec<(String, String)> = |found| READ + of_each(found, |_| 0);
        sign_on_rules(set: RuleSet) -> Option<Arc<SignOnRules>> = |found| READ + found.as_deref().map_or(0, of_rules);
        person(id: &str) -> Option<PersonRecord> = |found| READ + found.as_ref().map_or(0, of_person);
        sign_in(id: &str) -> Option<SignInRecord> = |found| READ + found.as_ref().map_or(0, |it| of_claims(it.claims.as_ref()));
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

    fn note_change(&mut self, directory: InodeId, names: &[&str]) -> Result<(), Self::Error> {
        self.tables.note_change(directory, names).map_err(Stop::Tables)
    }

    /// Every hard link shows the file's link count, so this write counts as a change in each directory that contains
    /// one of the links.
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
        put_checksum_page(number: u64, page: &ChecksumPage) = WRITE;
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
        set_indexed(index: Index, key: &str, value: Option<&str>) = WRITE;
        put_sign_on_rules(set: RuleSet, rules: &SignOnRules) = WRITE + of_rules(rules);
        put_person(person: &PersonRecord) = WRITE + of_person(person);
        set_sign_in(id: &str, record: Option<&SignInRecord>) = WRITE + record.map_or(0, |it| of_claims(it.claims.as_ref()));
        put_request(id: &RequestId, request: &RequestRecord) = 2 * WRITE;
        remove_request(id: &RequestId, sequence: u64) = 2 * WRITE;
    }
}
