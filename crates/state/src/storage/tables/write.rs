//! The write transaction through which the rules in `domain` change the state.

use std::collections::BTreeMap;
use std::ops::Range;

use heed::{Env, RoTxn, WithoutTls};
use minfs_leases::records::{Key, RECALL};
use minfs_proto::admin::SignOnRules;
use minfs_proto::ids::{BlockId, InodeId, ServerId};
use minfs_proto::objects::object_keys::ITSELF;
use minfs_proto::raft as pb;

use super::access::{index_key, person_key, rules_key, sign_in_key};
use super::codec::be_u64;
use super::hashed_txn::{HashedTxn, Savepoint};
use super::mounts::{Kind, key_bytes};
use super::{
    APPLIED, COUNTERS, EXPIRY_POSITION, Layout, MEMBERSHIP, codec, decode_counters, entry_key, expiry_key,
    last_unreleased, past_key, snapshot_key, unreleased_key, user_key,
};
use crate::domain::command::RequestId;
use crate::domain::state::{
    ChecksumPage, Counters, DataServer, Directory, Entry, Extent, Garbage, HIDDEN, Hold, Index, Names,
    PastEntry, Piece, RuleSet, Session, SessionId, Snapshot, Stamp, UsedRun, User, WriteState,
};
use crate::domain::tables::{ExpiryKey, ReadTables, RequestRecord, Tables};
use crate::encoding::OLDEST_FORMAT;
use crate::storage::StorageError;
use crate::storage::changes::ChangedNames;
use crate::storage::journal::Page;

/// Records of `meta` that change with every log entry. They are written once per transaction.
const DEFERRED: [&[u8]; 2] = [COUNTERS, APPLIED];
const DEFERRED_COUNTERS: usize = 0;
const DEFERRED_APPLIED: usize = 1;

/// A write transaction. It applies one or more log entries.
pub struct StateTxn<'e> {
    pub(super) layout: Layout,
    txn: HashedTxn<'e>,
    /// The current counters. Nearly every command changes them, so they are decoded only once per transaction and
    /// encoded only once per log entry.
    pub(super) counters: Counters,
    /// The directories that the transaction has changed. Nearly every command updates all ancestors of its path, so
    /// directories are kept in memory and encoded only once per log entry.
    directories: BTreeMap<InodeId, ChangedDirectory>,
    /// The stack of open parts, innermost last. A part is a nested transaction that can be rolled back.
    parts: Vec<Part>,
    /// The undo log of `directories`: the value before each change in the open nested transactions, oldest first.
    old_directories: Vec<(InodeId, Option<ChangedDirectory>)>,
    /// The names that the present log entry has changed.
    changed: Vec<(InodeId, String)>,
    /// The names that the present log entry has changed without a new version; see [`ChangedNames::in_place`].
    in_place: Vec<(InodeId, String)>,
    /// The non-empty directories that the current log entry has deleted; see [`ChangedNames::deleted_trees`].
    deleted_trees: Vec<(InodeId, String)>,
    /// The names that earlier entries of the transaction have changed.
    changes: Vec<ChangedNames>,
    /// The sessions from which this transaction has recalled a lease.
    pub(in crate::storage) recalled: Vec<SessionId>,
    /// The ranges of stored blocks whose records have changed. A rollback does not remove ranges from this list.
    pub(in crate::storage) changed_blocks: Vec<Range<u64>>,
}

/// The transaction's state at the start of a part (a nested transaction), which a rollback restores.
struct Part {
    tables: Savepoint,
    counters: Counters,
    /// The length of `changed`.
    changed: usize,
    /// The length of `in_place`.
    in_place: usize,
    /// The length of `old_directories`.
    old_directories: usize,
}

struct ChangedDirectory {
    directory: Directory,
    /// Whether `directory` has changes that are not yet written to the table.
    is_newer: bool,
}

impl<'e> StateTxn<'e> {
    pub(in crate::storage) fn begin(env: &'e Env<WithoutTls>, layout: Layout) -> Result<Self, StorageError> {
        let txn = HashedTxn::open(env, layout.hashes, layout.meta, &DEFERRED)?;
        let counters = decode_counters(txn.deferred(DEFERRED_COUNTERS))?;
        Ok(StateTxn {
            layout,
            txn,
            counters,
            directories: BTreeMap::new(),
            parts: Vec::new(),
            old_directories: Vec::new(),
            changed: Vec::new(),
            in_place: Vec::new(),
            deleted_trees: Vec::new(),
            changes: Vec::new(),
            recalled: Vec::new(),
            changed_blocks: Vec::new(),
        })
    }

    /// Returns a directory's record, including changes that this transaction still holds in memory.
    pub(super) fn changed_directory(&self, inode: InodeId) -> Result<Option<Directory>, StorageError> {
        if let Some(changed) = self.directories.get(&inode) {
            return Ok(Some(changed.directory.clone()));
        }
        let found = self.layout.directories.get(self.txn(), &inode.0.to_be_bytes())?;
        found.map(codec::decode_directory).transpose()
    }

    /// Returns the inodes of the changed directories, starting at `from`. A scan of the table needs them too, because
    /// directories that the current log entry has created are not in the table yet.
    pub(super) fn directories_in_memory(&self, from: InodeId) -> impl Iterator<Item = InodeId> {
        self.directories.range(from..).map(|(inode, _)| *inode)
    }

    fn remember_directory(&mut self, inode: InodeId, old: Option<ChangedDirectory>) {
        if !self.parts.is_empty() {
            self.old_directories.push((inode, old));
        }
    }

    /// Discards the undo logs once the outermost nested transaction has ended, because nothing can be rolled back after
    /// that.
    fn forget_if_outermost(&mut self) {
        if self.parts.is_empty() {
            self.old_directories.clear();
            self.txn.forget_old_values();
        }
    }

    /// Writes the changed directories into their table.
    fn put_directories(&mut self) -> Result<(), StorageError> {
        for (inode, changed) in &mut self.directories {
            if std::mem::take(&mut changed.is_newer) {
                let value = codec::encode_directory(&changed.directory);
                self.txn
                    .put(self.layout.directories, &inode.0.to_be_bytes(), &value)?;
            }
        }
        Ok(())
    }

    pub(super) fn txn(&self) -> &RoTxn<'_> {
        self.txn.txn()
    }

    /// Ends a log entry: stores its id as the last applied one, and the state hash after it.
    pub(in crate::storage) fn end_entry(&mut self, log_id: &pb::LogId) -> Result<(), StorageError> {
        let deleted_trees = std::mem::take(&mut self.deleted_trees);
        if !self.changed.is_empty() || !self.in_place.is_empty() {
            self.changes.push(ChangedNames {
                stamp: self.counters.last_stamp,
                names: std::mem::take(&mut self.changed),
                deleted_trees,
                in_place: std::mem::take(&mut self.in_place),
            });
        }
        self.put_directories()?;
        self.put_deferred_counters();
        self.txn.put_deferred(DEFERRED_APPLIED, codec::encode(log_id));
        self.txn.put_hash(log_id.index)
    }

    /// The format of the state.
    pub(in crate::storage) fn format(&self) -> u32 {
        self.counters.format.max(OLDEST_FORMAT)
    }

    /// Removes and returns the names that this transaction has changed, grouped by log entry.
    pub(in crate::storage) fn take_changes(&mut self) -> Vec<ChangedNames> {
        std::mem::take(&mut self.changes)
    }

    /// Stores the last membership.
    pub(in crate::storage) fn put_membership(
        &mut self,
        membership: &pb::StoredMembership,
    ) -> Result<(), StorageError> {
        let value = codec::encode(membership);
        self.txn.put(self.layout.meta, MEMBERSHIP, &value)
    }

    /// Adds a file to the table of files that need defragmenting, or removes it. That table is nearly always empty.
    fn set_rewrite(&mut self, key: &[u8], is_wanted: bool) -> Result<(), StorageError> {
        let table = self.layout.rewrites;
        if is_wanted {
            self.txn.put(table, key, &[])
        } else if table.is_empty(self.txn())? {
            Ok(())
        } else {
            self.txn.delete(table, key)
        }
    }

    /// Notes that the metadata of these blocks has changed, so that the leader's background maintenance checks the
    /// blocks again. When a block run or garbage record is removed, callers pass only its first block: by then the
    /// other blocks either belong to another record or are on no DataServer.
    fn note_blocks(&mut self, first: BlockId, count: u64) {
        if !first.is_patched() {
            self.changed_blocks.push(first.0..first.0.saturating_add(count));
        }
    }

    fn put_deferred_counters(&mut self) {
        let counters = codec::encode_counters(self.counters);
        self.txn.put_deferred(DEFERRED_COUNTERS, counters);
    }

    /// The page of the journal on which this transaction notes the keys that it changes.
    pub(in crate::storage) fn page(&mut self) -> &mut Option<Page> {
        &mut self.txn.page
    }

    /// Whether the present log entry has changed a name, or the attributes or the content of an entry.
    pub(in crate::storage) fn has_changed_names(&self) -> bool {
        !self.changed.is_empty()
    }

    /// Makes all changes visible.
    pub(in crate::storage) fn commit(mut self) -> Result<(), StorageError> {
        self.put_directories()?;
        self.put_deferred_counters();
        self.txn.commit()
    }
}

impl Tables for StateTxn<'_> {
    fn begin_part(&mut self) -> Result<(), StorageError> {
        self.parts.push(Part {
            tables: self.txn.savepoint(),
            counters: self.counters,
            changed: self.changed.len(),
            in_place: self.in_place.len(),
            old_directories: self.old_directories.len(),
        });
        Ok(())
    }

    fn keep_part(&mut self) {
        self.parts.pop();
        self.forget_if_outermost();
    }

    fn roll_back(&mut self) -> Result<(), StorageError> {
        let Some(part) = self.parts.pop() else {
            return Ok(());
        };
        for (inode, old) in self.old_directories.drain(part.old_directories..).rev() {
            match old {
                Some(old) => self.directories.insert(inode, old),
                None => self.directories.remove(&inode),
            };
        }
        self.counters = part.counters;
        self.changed.truncate(part.changed);
        self.in_place.truncate(part.in_place);
        self.txn.roll_back(part.tables)?;
        self.forget_if_outermost();
        Ok(())
    }

    fn put_entry(&mut self, parent: InodeId, name: &str, entry: &Entry) -> Result<(), StorageError> {
        // Report only entries with a new stamp to watchers. An entry with an old stamp has merely gained an open write.
        if entry.since > self.counters.last_stamp && parent != HIDDEN {
            self.changed.push((parent, name.to_owned()));
        }
        let key = entry_key(parent, name);
        let value = codec::encode_entry(entry);
        self.set_rewrite(
            &key,
            entry.awaits_rewrite(self.counters.format) && parent != HIDDEN,
        )?;
        self.txn.put(self.layout.entries, &key, &value)
    }

    fn remove_entry(&mut self, parent: InodeId, name: &str) -> Result<(), StorageError> {
        // If the parent directory is gone, this is the later cleanup of a deleted tree. No client can watch that tree,
        // so do not report the name.
        if self.changed_directory(parent)?.is_some() {
            self.changed.push((parent, name.to_owned()));
        }
        let key = entry_key(parent, name);
        self.set_rewrite(&key, false)?;
        self.txn.delete(self.layout.entries, &key)
    }

    fn note_change(&mut self, mut directory: InodeId, mut names: &[&str]) -> Result<(), StorageError> {
        while names.len() > 1
            && let Some(below) = self.entry(directory, names[0])?.filter(Entry::is_directory)
        {
            directory = below.inode;
            names = &names[1..];
        }
        if names.len() > 1 {
            names = names.strip_suffix(&[ITSELF]).unwrap_or(names);
        }
        self.in_place.push((directory, names.join("/")));
        Ok(())
    }

    fn put_directory(&mut self, inode: InodeId, directory: &Directory) -> Result<(), StorageError> {
        if directory.deleted.is_some_and(|at| at > self.counters.last_stamp) && directory.totals.files > 0 {
            self.deleted_trees
                .push((directory.parent, directory.name.clone()));
        }
        let changed = ChangedDirectory {
            directory: directory.clone(),
            is_newer: true,
        };
        let old = self.directories.insert(inode, changed);
        self.remember_directory(inode, old);
        Ok(())
    }

    fn remove_directory(&mut self, inode: InodeId) -> Result<(), StorageError> {
        let old = self.directories.remove(&inode);
        self.remember_directory(inode, old);
        self.txn.delete(self.layout.directories, &inode.0.to_be_bytes())
    }

    fn put_past(&mut self, parent: InodeId, name: &str, past: &PastEntry) -> Result<(), StorageError> {
        let key = past_key(parent, name, past.until);
        self.txn.put(self.layout.past, &key, &codec::encode_past(past))?;
        let key = expiry_key(&ExpiryKey {
            until: past.until,
            directory: parent,
            name: name.to_owned(),
        });
        self.txn.put(self.layout.expiry, &key, &[])
    }

    fn remove_past(&mut self, parent: InodeId, name: &str, until: Stamp) -> Result<(), StorageError> {
        self.txn
            .delete(self.layout.past, &past_key(parent, name, until))?;
        let key = expiry_key(&ExpiryKey {
            until,
            directory: parent,
            name: name.to_owned(),
        });
        self.txn.delete(self.layout.expiry, &key)
    }

    fn set_expiry_position(&mut self, position: &ExpiryKey) -> Result<(), StorageError> {
        self.txn
            .put(self.layout.meta, EXPIRY_POSITION, &expiry_key(position))
    }

    fn put_snapshot(&mut self, snapshot: &Snapshot) -> Result<(), StorageError> {
        self.txn.put(self.layout.snapshots, &snapshot_key(snapshot), &[])
    }

    fn remove_snapshot(&mut self, snapshot: &Snapshot) -> Result<(), StorageError> {
        self.txn.delete(self.layout.snapshots, &snapshot_key(snapshot))
    }

    fn put_mark(&mut self, served_ms: u64, stamp: Stamp, horizon: Stamp) -> Result<(), StorageError> {
        let marks = self.layout.marks;
        self.txn
            .put(marks, &served_ms.to_be_bytes(), &stamp.0.to_be_bytes())?;
        loop {
            let (first, second) = {
                let mut oldest = marks.iter(self.txn())?;
                let key =
                    |item: (&[u8], &[u8])| Ok::<_, StorageError>((item.0.to_vec(), be_u64("mark", item.1)?));
                (
                    oldest.next().transpose()?.map(key).transpose()?,
                    oldest.next().transpose()?.map(key).transpose()?,
                )
            };
            match (first, second) {
                (Some((oldest, _)), Some((_, next))) if Stamp(next) <= horizon => {
                    self.txn.delete(marks, &oldest)?
                }
                _ => return Ok(()),
            }
        }
    }

    fn put_run(&mut self, used: &UsedRun) -> Result<(), StorageError> {
        let table = match used.write {
            WriteState::Open(_) => self.layout.writes,
            WriteState::Written { .. } => self.layout.runs,
        };
        let key = used.run.first.0.to_be_bytes();
        self.note_blocks(used.run.first, used.run.count);
        self.txn.put(table, &key, &codec::encode_run(used))
    }

    fn remove_run(&mut self, first: BlockId) -> Result<(), StorageError> {
        let key = first.0.to_be_bytes();
        self.note_blocks(first, 1);
        self.txn.delete(self.layout.runs, &key)?;
        self.txn.delete(self.layout.writes, &key)
    }

    fn put_extents(&mut self, block: BlockId, extents: &[Extent]) -> Result<(), StorageError> {
        let table = self.layout.extents()?;
        let key = block.0.to_be_bytes();
        match extents {
            [] => self.txn.delete(table, &key),
            _ => self.txn.put(table, &key, &codec::encode_extents(extents)),
        }
    }

    fn put_content(&mut self, block: BlockId, content: &[u8]) -> Result<(), StorageError> {
        let contents = self.layout.contents()?;
        self.txn.put(contents, &block.0.to_be_bytes(), content)
    }

    fn remove_content(&mut self, block: BlockId) -> Result<(), StorageError> {
        let contents = self.layout.contents()?;
        self.txn.delete(contents, &block.0.to_be_bytes())
    }

    fn put_checksum_page(&mut self, number: u64, page: &ChecksumPage) -> Result<(), StorageError> {
        let missing = || StorageError::Corrupt("the table of checksums is missing".to_owned());
        let table = self.layout.checksums.ok_or_else(missing)?;
        if *page == ChecksumPage::default() {
            return self.txn.delete(table, &number.to_be_bytes());
        }
        self.txn
            .put(table, &number.to_be_bytes(), &codec::encode_checksum_page(page))
    }

    fn put_moved(&mut self, block: BlockId, servers: &[ServerId]) -> Result<(), StorageError> {
        let value = codec::encode_servers(servers);
        self.note_blocks(block, 1);
        self.txn.put(self.layout.moved, &block.0.to_be_bytes(), &value)
    }

    fn remove_moved(&mut self, first: BlockId, count: u64) -> Result<(), StorageError> {
        let start = first.0.to_be_bytes();
        let end = first.0.saturating_add(count).to_be_bytes();
        self.note_blocks(first, count);
        self.txn.delete_range(self.layout.moved, &start, &end)
    }

    fn put_server(&mut self, server: &DataServer) -> Result<(), StorageError> {
        let key = server.server.0.to_be_bytes();
        let value = codec::encode_data_server(server);
        self.txn.put(self.layout.servers, &key, &value)
    }

    fn put_counters(&mut self, counters: Counters) -> Result<(), StorageError> {
        self.counters = counters;
        Ok(())
    }

    fn put_garbage(&mut self, garbage: &Garbage) -> Result<(), StorageError> {
        let key = garbage.run.first.0.to_be_bytes();
        let value = codec::encode_garbage(garbage);
        self.note_blocks(garbage.run.first, garbage.run.count);
        self.txn.put(self.layout.garbage, &key, &value)
    }

    fn remove_garbage(&mut self, first: BlockId) -> Result<(), StorageError> {
        self.note_blocks(first, 1);
        self.txn.delete(self.layout.garbage, &first.0.to_be_bytes())
    }

    fn put_expired_directory(&mut self, directory: InodeId, deleted: Stamp) -> Result<(), StorageError> {
        let key = directory.0.to_be_bytes();
        self.txn.put(self.layout.expired, &key, &deleted.0.to_be_bytes())
    }

    fn remove_expired_directory(&mut self, directory: InodeId) -> Result<(), StorageError> {
        self.txn.delete(self.layout.expired, &directory.0.to_be_bytes())
    }

    fn push_unreleased(&mut self, pieces: &[Piece]) -> Result<(), StorageError> {
        let last = last_unreleased(self.layout.meta, self.txn())?;
        let key = unreleased_key(last.map_or(0, |(number, _)| number + 1));
        self.txn
            .put(self.layout.meta, &key, &codec::encode_pieces(pieces))
    }

    fn pop_unreleased(&mut self) -> Result<(), StorageError> {
        match last_unreleased(self.layout.meta, self.txn())?.map(|(number, _)| number) {
            Some(number) => self.txn.delete(self.layout.meta, &unreleased_key(number)),
            None => Ok(()),
        }
    }

    fn put_session(&mut self, session: &Session) -> Result<(), StorageError> {
        let key = Kind::Session.key(session.id.0, 0);
        self.txn
            .put(self.layout.mounts()?, &key, &codec::encode_session(session))
    }

    fn remove_session(&mut self, id: SessionId) -> Result<(), StorageError> {
        self.txn
            .delete(self.layout.mounts()?, &Kind::Session.key(id.0, 0))?;
        self.txn.delete(self.layout.mounts()?, &Kind::Answer.key(id.0, 0))
    }

    fn put_session_answer(&mut self, id: SessionId, answer: &RequestRecord) -> Result<(), StorageError> {
        let key = Kind::Answer.key(id.0, 0);
        self.txn
            .put(self.layout.mounts()?, &key, &codec::encode_request(answer))
    }

    fn put_hold(&mut self, inode: InodeId, session: SessionId, hold: &Hold) -> Result<(), StorageError> {
        let table = self.layout.mounts()?;
        self.txn.put(
            table,
            &Kind::Hold.key(inode.0, session.0),
            &codec::encode_hold(hold),
        )?;
        self.txn
            .put(table, &Kind::HoldOfSession.key(session.0, inode.0), &[])
    }

    fn remove_hold(&mut self, inode: InodeId, session: SessionId) -> Result<(), StorageError> {
        let table = self.layout.mounts()?;
        self.txn.delete(table, &Kind::Hold.key(inode.0, session.0))?;
        self.txn
            .delete(table, &Kind::HoldOfSession.key(session.0, inode.0))
    }

    fn put_names(&mut self, inode: InodeId, names: &Names) -> Result<(), StorageError> {
        let key = Kind::Names.key(inode.0, 0);
        self.txn
            .put(self.layout.mounts()?, &key, &codec::encode_names(names))
    }

    fn remove_names(&mut self, inode: InodeId) -> Result<(), StorageError> {
        self.txn
            .delete(self.layout.mounts()?, &Kind::Names.key(inode.0, 0))
    }

    fn put_forward(&mut self, stamp: Stamp, inode: InodeId) -> Result<(), StorageError> {
        self.txn
            .put(self.layout.mounts()?, &Kind::Forward.key(stamp.0, inode.0), &[])
    }

    fn remove_forward(&mut self, stamp: Stamp, inode: InodeId) -> Result<(), StorageError> {
        self.txn
            .delete(self.layout.mounts()?, &Kind::Forward.key(stamp.0, inode.0))
    }

    fn set_lease_record(&mut self, key: Key, value: Option<&[u8]>) -> Result<(), StorageError> {
        let Some(value) = value else {
            return self.txn.delete(self.layout.mounts()?, &key_bytes(key));
        };
        self.recalled
            .extend((key.0 == RECALL).then_some(SessionId(key.1)));
        self.txn.put(self.layout.mounts()?, &key_bytes(key), value)
    }

    fn put_user(&mut self, user: &User) -> Result<(), StorageError> {
        self.txn
            .put(self.layout.meta, &user_key(&user.name), &codec::encode_user(user))
    }

    fn remove_user(&mut self, name: &str) -> Result<(), StorageError> {
        self.txn.delete(self.layout.meta, &user_key(name))
    }

    fn set_indexed(&mut self, index: Index, key: &str, value: Option<&str>) -> Result<(), StorageError> {
        match value {
            Some(value) => self
                .txn
                .put(self.layout.meta, &index_key(index, key), value.as_bytes()),
            None => self.txn.delete(self.layout.meta, &index_key(index, key)),
        }
    }

    fn put_sign_on_rules(&mut self, set: RuleSet, rules: &SignOnRules) -> Result<(), StorageError> {
        self.txn
            .put(self.layout.meta, &rules_key(set), &codec::encode(rules))
    }

    fn put_person(&mut self, person: &pb::PersonRecord) -> Result<(), StorageError> {
        self.txn
            .put(self.layout.meta, &person_key(&person.id), &codec::encode(person))
    }

    fn set_sign_in(&mut self, id: &str, record: Option<&pb::SignInRecord>) -> Result<(), StorageError> {
        match record {
            Some(record) => self
                .txn
                .put(self.layout.meta, &sign_in_key(id), &codec::encode(record)),
            None => self.txn.delete(self.layout.meta, &sign_in_key(id)),
        }
    }

    fn put_request(&mut self, id: &RequestId, request: &RequestRecord) -> Result<(), StorageError> {
        let value = codec::encode_request(request);
        self.txn.put(self.layout.requests, id.as_bytes(), &value)?;
        let mut value = request.time_ms.to_be_bytes().to_vec();
        value.extend_from_slice(id.as_bytes());
        let key = request.sequence.to_be_bytes();
        self.txn.put(self.layout.request_order, &key, &value)
    }

    fn remove_request(&mut self, id: &RequestId, sequence: u64) -> Result<(), StorageError> {
        self.txn.delete(self.layout.requests, id.as_bytes())?;
        self.txn
            .delete(self.layout.request_order, &sequence.to_be_bytes())
    }
}
