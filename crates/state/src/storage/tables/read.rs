//! Implements the domain's record lookups for both the read transaction and the write transaction.

use std::collections::BTreeSet;
use std::ops::{Bound, Range, RangeInclusive};
use std::sync::Arc;

use heed::RoTxn;
use minfs_leases::records::Key;
use minfs_proto::admin::SignOnRules;
use minfs_proto::ids::{BlockId, InodeId, ServerId};
use minfs_proto::raft::{PersonRecord, SignInRecord};

use super::access::{person_key, sign_in_key};
use super::codec::be_u64;
use super::mounts::Kind;
use super::{
    COUNTERS, EXPIRY_POSITION, StateTxn, StateView, USERS, codec, decode_counters, entry_key, entry_name,
    expiry_key, last_unreleased, parse_expiry_key, parse_past_key, parse_snapshot_key, past_key, user_key,
};
use crate::domain::command::RequestId;
use crate::domain::state::{
    ChecksumPage, Counters, DataServer, Directory, Entry, Extent, Garbage, Hold, Index, Names, PastEntry,
    Piece, RuleSet, Session, SessionId, Snapshot, Stamp, UsedRun, User,
};
use crate::domain::tables::{ExpiryKey, ReadTables, RequestRecord};
use crate::storage::StorageError;

impl StateView<'_> {
    fn txn(&self) -> &RoTxn<'_> {
        &self.txn
    }

    fn read_counters(&self) -> Result<Counters, StorageError> {
        decode_counters(self.layout.meta.get(self.txn(), COUNTERS)?)
    }

    fn read_directory(&self, inode: InodeId) -> Result<Option<Directory>, StorageError> {
        let found = self.layout.directories.get(self.txn(), &inode.0.to_be_bytes())?;
        self.count_record(found)?;
        found.map(codec::decode_directory).transpose()
    }

    fn directories_in_memory(&self, _: InodeId) -> impl Iterator<Item = InodeId> {
        std::iter::empty()
    }
}

impl StateTxn<'_> {
    /// Does nothing, because only read-only views have a read budget.
    fn count_record(&self, _: Option<&[u8]>) -> Result<(), StorageError> {
        Ok(())
    }

    fn note_read(&self, _: InodeId, _: Option<&Entry>) -> Result<(), StorageError> {
        Ok(())
    }

    fn spend(&self, _: u64) -> Result<(), StorageError> {
        Ok(())
    }
}

/// Implements [`ReadTables`]. The two transactions differ only in how they read the counters and the directories, which
/// a write transaction keeps in memory.
macro_rules! read_tables {
    ($type:ident, $self:ident => $counters:expr, $inode:ident => $directory:expr) => {
        impl ReadTables for $type<'_> {
            type Error = StorageError;

            fn entry(&self, parent: InodeId, name: &str) -> Result<Option<Entry>, StorageError> {
                let found = self.layout.entries.get(self.txn(), &entry_key(parent, name))?;
                self.count_record(found)?;
                let found = found.map(codec::decode_entry).transpose()?;
                self.note_read(parent, found.as_ref()).map(|()| found)
            }

            fn children(
                &self,
                parent: InodeId,
                from: &str,
                limit: usize,
            ) -> Result<Vec<(String, Entry)>, StorageError> {
                self.note_read(parent, None)?;
                let start = entry_key(parent, from);
                let end = (parent.0 + 1).to_be_bytes();
                let range = (Bound::Included(&start[..]), Bound::Excluded(&end[..]));
                let mut children = Vec::new();
                for item in self.layout.entries.range(self.txn(), &range)?.take(limit) {
                    let (key, value) = item?;
                    self.count_record(Some(value))?;
                    children.push((entry_name(key)?.to_owned(), codec::decode_entry(value)?));
                }
                Ok(children)
            }

            fn directory(&$self, $inode: InodeId) -> Result<Option<Directory>, StorageError> {
                $directory
            }

            fn directories_from(&self, from: InodeId, limit: usize) -> Result<Vec<InodeId>, StorageError> {
                let start = from.0.to_be_bytes();
                let range = (Bound::Included(&start[..]), Bound::Unbounded);
                let found = self.layout.directories.range(self.txn(), &range)?.take(limit);
                let found = found.map(|item| be_u64("directory", item?.0).map(InodeId));
                let all: Result<BTreeSet<_>, _> = found.chain(self.directories_in_memory(from).take(limit).map(Ok)).collect();
                Ok(all?.into_iter().take(limit).collect())
            }

            fn count_work(&self, units: u64) -> Result<(), StorageError> {
                self.spend(units)
            }

            fn next_past(
                &self,
                parent: InodeId,
                name: &str,
                after: Stamp,
            ) -> Result<Option<(String, PastEntry)>, StorageError> {
                let start = past_key(parent, name, after);
                let found = self.layout.past.get_greater_than(self.txn(), &start)?;
                self.count_record(found.map(|(_, value)| value))?;
                let Some((key, value)) = found else {
                    return Ok(None);
                };
                let (directory, name, until) = parse_past_key(key)?;
                if directory != parent {
                    return Ok(None);
                }
                Ok(Some((name.to_owned(), codec::decode_past(until, value)?)))
            }

            fn past_before(
                &self,
                parent: InodeId,
                name: &str,
                until: Stamp,
            ) -> Result<Option<PastEntry>, StorageError> {
                let start = past_key(parent, name, until);
                let found = self.layout.past.get_lower_than_or_equal_to(self.txn(), &start)?;
                self.count_record(found.map(|(_, value)| value))?;
                let Some((key, value)) = found else {
                    return Ok(None);
                };
                let (directory, found, until) = parse_past_key(key)?;
                if (directory, found) != (parent, name) {
                    return Ok(None);
                }
                codec::decode_past(until, value).map(Some)
            }

            fn next_to_expire(&self, position: &ExpiryKey) -> Result<Option<ExpiryKey>, StorageError> {
                let found = self.layout.expiry.get_greater_than(self.txn(), &expiry_key(position))?;
                found.map(|(key, _)| parse_expiry_key(key)).transpose()
            }

            fn expiry_position(&self) -> Result<ExpiryKey, StorageError> {
                let found = self.layout.meta.get(self.txn(), EXPIRY_POSITION)?;
                found.map_or_else(|| Ok(ExpiryKey::default()), parse_expiry_key)
            }

            fn snapshots(&self) -> Result<Vec<Snapshot>, StorageError> {
                let all = self.layout.snapshots.iter(self.txn())?;
                let snapshot = |item: Result<(&[u8], _), heed::Error>| {
                    let (key, _) = item?;
                    self.count_record(Some(key))?;
                    parse_snapshot_key(key)
                };
                all.map(snapshot).collect()
            }

            fn snapshot_in(&self, since: Stamp, until: Stamp) -> Result<bool, StorageError> {
                let first = self.layout.snapshots.get_greater_than_or_equal_to(
                    self.txn(),
                    &since.0.to_be_bytes(),
                )?;
                let first = first.map(|(key, _)| parse_snapshot_key(key)).transpose()?;
                Ok(first.is_some_and(|snapshot| snapshot.at < until))
            }

            fn mark_before(&self, served_ms: u64) -> Result<Option<Stamp>, StorageError> {
                let key = served_ms.to_be_bytes();
                let found = self.layout.marks.get_lower_than_or_equal_to(self.txn(), &key)?;
                found.map(|(_, stamp)| be_u64("mark", stamp).map(Stamp)).transpose()
            }

            fn run(&self, first: BlockId) -> Result<Option<UsedRun>, StorageError> {
                let key = first.0.to_be_bytes();
                let found = match self.layout.runs.get(self.txn(), &key)? {
                    Some(found) => Some(found),
                    None => self.layout.writes.get(self.txn(), &key)?,
                };
                self.count_record(found)?;
                found.map(|value| codec::decode_run(&key, value)).transpose()
            }

            fn run_of(&self, block: BlockId) -> Result<Option<UsedRun>, StorageError> {
                let key = block.0.to_be_bytes();
                for table in [self.layout.runs, self.layout.writes] {
                    let found = table.get_lower_than_or_equal_to(self.txn(), &key)?;
                    let used = found.map(|(key, value)| codec::decode_run(key, value)).transpose()?;
                    if let Some(used) = used.filter(|used| used.run.contains(block)) {
                        return Ok(Some(used));
                    }
                }
                Ok(None)
            }

            fn next_extents(&self, blocks: Range<u64>) -> Result<Option<(BlockId, Vec<Extent>)>, StorageError> {
                let start = blocks.start.to_be_bytes();
                let end = blocks.end.to_be_bytes();
                let found = self.layout.extents()?.get_greater_than_or_equal_to(self.txn(), &start)?;
                let found = found.filter(|(key, _)| *key < &end[..]);
                self.count_record(found.map(|(_, value)| value))?;
                let decode = |(key, value)| Ok((BlockId(be_u64("extents", key)?), codec::decode_extents(value)?));
                found.map(decode).transpose()
            }

            fn content(&self, block: BlockId) -> Result<Option<Vec<u8>>, StorageError> {
                let found = self.layout.contents()?.get(self.txn(), &block.0.to_be_bytes())?;
                self.count_record(found)?;
                Ok(found.map(<[u8]>::to_vec))
            }

            fn checksum_page(&self, number: u64) -> Result<ChecksumPage, StorageError> {
                // A state of an older format lacks the table, and has no sealed block.
                let Some(table) = self.layout.checksums else {
                    return Ok(ChecksumPage::default());
                };
                let found = table.get(self.txn(), &number.to_be_bytes())?;
                found.map_or(Ok(ChecksumPage::default()), codec::decode_checksum_page)
            }

            fn moved(&self, block: BlockId) -> Result<Option<Vec<ServerId>>, StorageError> {
                let found = self.layout.moved.get(self.txn(), &block.0.to_be_bytes())?;
                self.count_record(found)?;
                found.map(codec::decode_servers).transpose()
            }

            fn server(&self, server: ServerId) -> Result<Option<DataServer>, StorageError> {
                let found = self.layout.servers.get(self.txn(), &server.0.to_be_bytes())?;
                found.map(|bytes| codec::decode_data_server(server, bytes)).transpose()
            }

            fn servers(&self) -> Result<Vec<DataServer>, StorageError> {
                let mut servers = Vec::new();
                for item in self.layout.servers.iter(self.txn())? {
                    let (key, value) = item?;
                    let number = key.try_into().map(u32::from_be_bytes).map_err(|_| {
                        StorageError::Corrupt(format!("DataServer: key of {} bytes", key.len()))
                    })?;
                    servers.push(codec::decode_data_server(ServerId(number), value)?);
                }
                Ok(servers)
            }

            fn counters(&$self) -> Result<Counters, StorageError> {
                $counters
            }

            fn all_runs_within(&self, firsts: Range<u64>, limit: usize) -> Result<Vec<UsedRun>, StorageError> {
                let start = firsts.start.to_be_bytes();
                let end = firsts.end.to_be_bytes();
                let range = (Bound::Included(&start[..]), Bound::Excluded(&end[..]));
                let mut found = Vec::new();
                for table in [self.layout.runs, self.layout.writes] {
                    for item in table.range(self.txn(), &range)?.take(limit) {
                        let (key, value) = item?;
                        found.push(codec::decode_run(key, value)?);
                    }
                }
                found.sort_by_key(|used| used.run.first);
                found.truncate(limit);
                Ok(found)
            }

            fn moved_in(
                &self,
                first: BlockId,
                count: u64,
            ) -> Result<Vec<(BlockId, Vec<ServerId>)>, StorageError> {
                let start = first.0.to_be_bytes();
                let end = first.0.saturating_add(count).to_be_bytes();
                let range = (Bound::Included(&start[..]), Bound::Excluded(&end[..]));
                let mut moved = Vec::new();
                for item in self.layout.moved.range(self.txn(), &range)? {
                    let (key, value) = item?;
                    self.count_record(Some(value))?;
                    moved.push((BlockId(be_u64("moved block", key)?), codec::decode_servers(value)?));
                }
                Ok(moved)
            }

            fn garbage(&self, first: BlockId) -> Result<Option<Garbage>, StorageError> {
                let found = self.layout.garbage.get(self.txn(), &first.0.to_be_bytes())?;
                found.map(codec::decode_garbage).transpose()
            }

            fn garbage_of(&self, block: BlockId) -> Result<Option<Garbage>, StorageError> {
                let key = block.0.to_be_bytes();
                let found = self.layout.garbage.get_lower_than_or_equal_to(self.txn(), &key)?;
                let garbage = found.map(|(_, value)| codec::decode_garbage(value)).transpose()?;
                Ok(garbage.filter(|garbage| garbage.run.contains(block)))
            }

            fn garbage_within(&self, firsts: Range<u64>, limit: usize) -> Result<Vec<Garbage>, StorageError> {
                let start = firsts.start.to_be_bytes();
                let end = firsts.end.to_be_bytes();
                let range = (Bound::Included(&start[..]), Bound::Excluded(&end[..]));
                let found = self.layout.garbage.range(self.txn(), &range)?.take(limit);
                found.map(|item| codec::decode_garbage(item?.1)).collect()
            }

            fn directory_with_past_from(&self, from: InodeId) -> Result<Option<InodeId>, StorageError> {
                let found = self.layout.past.get_greater_than(self.txn(), &from.0.to_be_bytes())?;
                found.map(|(key, _)| Ok(parse_past_key(key)?.0)).transpose()
            }

            fn expired_directory_from(&self, from: InodeId) -> Result<Option<(InodeId, Stamp)>, StorageError> {
                let first = self.layout.expired.get_greater_than_or_equal_to(self.txn(), &from.0.to_be_bytes())?;
                let what = "expired directory";
                first
                    .map(|(inode, deleted)| Ok((InodeId(be_u64(what, inode)?), Stamp(be_u64(what, deleted)?))))
                    .transpose()
            }

            fn last_unreleased(&self) -> Result<Option<Vec<Piece>>, StorageError> {
                let found = last_unreleased(self.layout.meta, self.txn())?;
                found.map(|(_, record)| codec::decode_pieces(record)).transpose()
            }

            fn next_rewrite(&self, after: &(InodeId, String)) -> Result<Option<(InodeId, String)>, StorageError> {
                let key = entry_key(after.0, &after.1);
                let found = self.layout.rewrites.get_greater_than(self.txn(), &key)?;
                let place = |(key, _): (&[u8], _)| {
                    let name = entry_name(key)?.to_owned();
                    Ok((InodeId(be_u64("file to write anew", &key[..8])?), name))
                };
                found.map(place).transpose()
            }

            fn user(&self, name: &str) -> Result<Option<User>, StorageError> {
                // LMDB fails on very long keys. No user can have a name this long, so answer without a lookup.
                if name.len() > 255 {
                    return Ok(None);
                }
                let found = self.layout.meta.get(self.txn(), &user_key(name))?;
                self.count_record(found)?;
                found.map(|record| codec::decode_user(name, record)).transpose()
            }

            fn users(&self) -> Result<Vec<User>, StorageError> {
                let all = self.layout.meta.prefix_iter(self.txn(), USERS.as_bytes())?;
                let user = |item: Result<(&[u8], &[u8]), heed::Error>| {
                    let (key, record) = item?;
                    self.count_record(Some(record))?;
                    let name = String::from_utf8_lossy(&key[USERS.len()..]);
                    codec::decode_user(&name, record)
                };
                all.map(user).collect()
            }

            fn indexed(&self, index: Index, prefix: &str, limit: usize) -> Result<Vec<(String, String)>, StorageError> {
                let found = self.layout.indexed(self.txn(), index, prefix, limit)?;
                self.spend(1 + found.len() as u64)?;
                Ok(found)
            }

            fn sign_on_rules(&self, set: RuleSet) -> Result<Option<Arc<SignOnRules>>, StorageError> {
                self.layout.sign_on_rules(self.txn(), set)
            }

            fn person(&self, id: &str) -> Result<Option<PersonRecord>, StorageError> {
                let found = self.layout.meta.get(self.txn(), &person_key(id))?;
                self.count_record(found)?;
                found.map(|record| codec::decode("person", record)).transpose()
            }

            fn sign_in(&self, id: &str) -> Result<Option<SignInRecord>, StorageError> {
                let found = self.layout.meta.get(self.txn(), &sign_in_key(id))?;
                self.count_record(found)?;
                found.map(|record| codec::decode("sign-in", record)).transpose()
            }

            fn session(&self, id: SessionId) -> Result<Option<Session>, StorageError> {
                let found = self.layout.mount_record(self.txn(), Kind::Session.key(id.0, 0))?;
                found.map(|record| codec::decode_session(id, record)).transpose()
            }

            fn sessions(&self) -> Result<Vec<Session>, StorageError> {
                let all = self.layout.mount_records(self.txn(), Kind::Session, None, usize::MAX)?;
                all.into_iter().map(|(id, _, record)| codec::decode_session(SessionId(id), record)).collect()
            }

            fn session_answer(&self, id: SessionId) -> Result<Option<RequestRecord>, StorageError> {
                let found = self.layout.mount_record(self.txn(), Kind::Answer.key(id.0, 0))?;
                found.map(codec::decode_request).transpose()
            }

            fn hold(&self, inode: InodeId, session: SessionId) -> Result<Option<Hold>, StorageError> {
                let found = self.layout.mount_record(self.txn(), Kind::Hold.key(inode.0, session.0))?;
                found.map(codec::decode_hold).transpose()
            }

            fn holds(&self, inode: InodeId) -> Result<Vec<(SessionId, Hold)>, StorageError> {
                let all = self.layout.mount_records(self.txn(), Kind::Hold, Some(inode.0), usize::MAX)?;
                all.into_iter().map(|(_, id, record)| Ok((SessionId(id), codec::decode_hold(record)?))).collect()
            }

            fn is_held(&self, inode: InodeId) -> Result<bool, StorageError> {
                Ok(!self.layout.mount_records(self.txn(), Kind::Hold, Some(inode.0), 1)?.is_empty())
            }

            fn first_hold_of(&self, session: SessionId) -> Result<Option<InodeId>, StorageError> {
                let found = self.layout.mount_records(self.txn(), Kind::HoldOfSession, Some(session.0), 1)?;
                Ok(found.first().map(|(_, inode, _)| InodeId(*inode)))
            }

            fn names(&self, inode: InodeId) -> Result<Option<Names>, StorageError> {
                let Some(record) = self.layout.mount_record(self.txn(), Kind::Names.key(inode.0, 0))? else {
                    return Ok(None);
                };
                self.count_record(Some(record))?;
                codec::decode_names(record).map(Some)
            }

            fn first_forward(&self) -> Result<Option<(Stamp, InodeId)>, StorageError> {
                let found = self.layout.mount_records(self.txn(), Kind::Forward, None, 1)?;
                Ok(found.first().map(|(stamp, inode, _)| (Stamp(*stamp), InodeId(*inode))))
            }

            fn lease_records(&self, keys: RangeInclusive<Key>, limit: usize) -> Result<Vec<(Key, Vec<u8>)>, StorageError> {
                self.layout.lease_records(self.txn(), keys, limit)
            }

            fn damaged(what: String) -> StorageError {
                StorageError::Corrupt(what)
            }

            fn request(&self, id: &RequestId) -> Result<Option<RequestRecord>, StorageError> {
                let found = self.layout.requests.get(self.txn(), id.as_bytes())?;
                found.map(codec::decode_request).transpose()
            }

            fn request_from(&self, sequence: u64) -> Result<Option<(u64, RequestId, i64)>, StorageError> {
                let order = self.layout.request_order;
                let Some((key, value)) = order.get_greater_than_or_equal_to(self.txn(), &sequence.to_be_bytes())? else {
                    return Ok(None);
                };
                let sequence = be_u64("stored request", key)?;
                let corrupt = || StorageError::Corrupt(format!("stored request {sequence}: invalid record"));
                let (time, id) = value.split_first_chunk::<8>().ok_or_else(corrupt)?;
                let id = RequestId::new(id).map_err(|_| corrupt())?;
                Ok(Some((sequence, id, i64::from_be_bytes(*time))))
            }
        }
    };
}

read_tables!(StateView, self => self.read_counters(), inode => self.read_directory(inode));
read_tables!(StateTxn, self => Ok(self.counters), inode => self.changed_directory(inode));
