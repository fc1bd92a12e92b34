//! Tests the replicated state on disk. These tests also cover the rules in `domain`, because the storage applies the
//! commands.
//!
//! Begin with [`writes`] for simple examples, and then read [`histories`].
//!
//! - [`histories`] applies random sequences of commands, which [`drafts`] generates. After each command, [`comparison`]
//!   checks that the state agrees with the [`model`], which keeps a copy of the whole tree for every moment.
//!   [`soundness`] checks that the tables are consistent.
//! - [`past`], [`links`], [`rules`], [`writes`], [`upkeep`] and [`users`] test the rules by example, including cases
//!   that random sequences do not reach.
//! - [`inodes`] tests mount sessions, locks, hard links, and open files that are renamed or deleted, against a separate
//!   model.
//! - [`limits`] and [`quotas`] test how many resources one user can take.
//! - [`checksums`] tests how blocks are sealed.
//! - [`versions`] tests S3 object versions against a separate model.
//! - [`patches`] tests the operations `Stage` and `Write` against a model of a file's bytes.
//! - [`scans`], [`walk`] and [`objects`] test range reads of the tables, the walk over all files, and S3 object
//!   listings.
//! - [`directories`] tests crashes, restarts and Raft snapshots. [`damage`] tests files with changed or missing bytes.
//! - [`hashes`] tests the state hash. [`golden`] and [`golden_commands`] check the exact bytes of the stored formats.

use std::collections::BTreeMap;
use std::path::Path;

use minfs_proto::ids::{BlockId, InodeId, ServerId};
use minfs_proto::path::CleanPath;

use super::testing::*;
use super::*;
use crate::domain::access::rights::Demand;
use crate::domain::apply::state_hash::{Hashes, StateHash};
use crate::domain::command::{
    AllocationPlan, AttributeChange, ClientOp, Command, Condition, Group, Handle, NewKind, Op, Outcome, Part,
    RefusalKind, Replace, RequestId, Target, UpkeepOp, Write,
};
use crate::domain::state::{
    Checksums, Counters, Entry, Garbage, GarbageReason, Origin, Quota, Stamp, UsedRun,
};
use crate::domain::tables::{ReadTables, Tables};
use crate::domain::tree::walk::{self as tree, LastLink};

mod access;
mod comparison;
mod content;
mod damage;
mod directories;
mod drafts;
mod encodings;
mod hashes;
mod histories;
mod inodes;
mod limits;
mod links;
mod model;
mod objects;
mod past;
mod quotas;
mod rules;
mod scans;
mod soundness;
mod soundness_of_mounts;
mod versions;
mod walk;

/// Every table's keys and values.
type Dump = BTreeMap<&'static str, Vec<(Vec<u8>, Vec<u8>)>>;

fn options(dir: &Path) -> StorageOptions {
    storage_options(dir, 64 << 20)
}

fn open(dir: &Path) -> Storage {
    Storage::open(&options(dir)).unwrap()
}

/// Makes a storage in a temporary directory.
fn temporary(make: impl FnOnce(&Path) -> Storage) -> (tempfile::TempDir, Storage) {
    let dir = tempfile::tempdir().unwrap();
    let storage = make(dir.path());
    (dir, storage)
}

impl Storage {
    /// Reads the state, and panics if the database fails.
    #[track_caller]
    fn read<R>(&self, read: impl FnOnce(&StateView<'_>) -> Result<R, StorageError>) -> R {
        self.reader().read(read).unwrap()
    }
}

fn dump(storage: &Storage) -> Dump {
    let tables = storage.read(|view| view.dump());
    tables.into_iter().collect()
}

/// Scans the state, compares the recorded hash with the computed one, and returns it.
#[track_caller]
fn assert_hash_matches_records(storage: &Storage) -> StateHash {
    let (progress, scan) = storage.reader().scan(|_| ()).unwrap();
    assert_eq!(scan.recorded, Some(scan.computed), "{progress:?}");
    scan.computed
}

/// Checks the state hash against the records and against the hash stored for the last applied entry, and returns it.
#[track_caller]
fn assert_hashed(storage: &Storage) -> StateHash {
    let progress = storage.progress().unwrap();
    let computed = assert_hash_matches_records(storage);
    if let Some(applied) = progress.applied {
        let kept = storage.read(|view| view.hashes(applied.index, 1));
        assert_eq!(kept, [(applied.index, computed)].into());
    }
    computed
}

fn log_id(index: u64) -> pb::LogId {
    pb::LogId {
        leader: Some(pb::LeaderId { term: 3, node: 7 }),
        index,
    }
}

/// Encodes a log entry as a release of this `format` did, which differs only in the label.
fn batch_of_format(format: u8, commands: &[Command]) -> Vec<u8> {
    let mut bytes = encoding::encode_batch(commands).to_vec();
    // 1 version
    assert_eq!(bytes[0], 0x08);
    bytes[1] = format;
    bytes
}

fn entry(index: u64, commands: &[Command]) -> LogRecord {
    LogRecord {
        log_id: log_id(index),
        content: RecordContent::Batch(encoding::encode_batch(commands)),
    }
}

fn blank(index: u64) -> LogRecord {
    LogRecord {
        log_id: log_id(index),
        content: RecordContent::Blank,
    }
}

fn membership(index: u64, voter: u64) -> LogRecord {
    let node = pb::Node {
        name: format!("meta-{voter}"),
        raft_addr: format!("localhost:1{voter}"),
        grpc_addr: format!("localhost:{voter}"),
        ..pb::Node::default()
    };
    LogRecord {
        log_id: log_id(index),
        content: RecordContent::Membership(pb::Membership {
            configs: vec![pb::membership::Config { voters: vec![voter] }],
            nodes: [(voter, node)].into(),
        }),
    }
}

fn path(raw: &str) -> CleanPath {
    CleanPath::parse(raw).unwrap()
}

/// A path from a directory that a client holds open.
fn below(directory: u64, raw: &str) -> Target {
    Target {
        directory: InodeId(directory),
        path: path(raw),
    }
}

fn id(text: &str) -> RequestId {
    RequestId::new(text.as_bytes()).unwrap()
}

/// A command at this time, without a request id.
fn at(time_ms: i64, op: Op) -> Command {
    Command {
        caller: "anna".into(),
        ..command_at(time_ms, op)
    }
}

fn with_id(name: &str, time_ms: i64, op: Op) -> Command {
    Command {
        request_id: Some(id(name)),
        digest: encoding::digest(&op),
        caller: "anna".into(),
        ..command_at(time_ms, op)
    }
}

fn chmod(raw: &str, mode: u32) -> Op {
    Op::Client(ClientOp::SetAttributes {
        target: target(raw),
        attributes: AttributeChange {
            mode: Some(mode),
            ..AttributeChange::default()
        },
    })
}

fn rules(raw: &str, quota: Option<Quota>, keeps_versions: Option<bool>) -> Op {
    let target = target(raw);
    Op::Client(ClientOp::SetRules {
        target,
        quota,
        keeps_versions,
    })
}

fn set_quota(raw: &str, bytes: Option<u64>, files: Option<u64>) -> Op {
    rules(raw, Some(Quota { bytes, files }), None)
}

fn keep_versions(raw: &str, keeps: bool) -> Op {
    rules(raw, None, Some(keeps))
}

fn delete_version(key: &str, id: &str, expired: bool) -> Op {
    Op::Client(ClientOp::DeleteVersion {
        bucket: target("/b"),
        key: key.to_owned(),
        id: id.to_owned(),
        expired,
        bypass_governance: false,
    })
}

/// A write that changes nothing. A test sets the fields that it needs.
fn empty_write(file: Handle) -> Write {
    Write {
        file,
        truncate: None,
        ranges: Vec::new(),
        extend_to: 0,
        amends: false,
        is_same_save: false,
        compacts: false,
        clears_setuid: false,
        expected: Vec::new(),
        plan: None,
        block_checksums: Vec::new(),
        content_crc32c: None,
        expected_size: None,
        seen_version: None,
        seen_mtime_ms: 0,
        clock_offset_ms: 0,
    }
}

fn copy(from: &str, at: Stamp, to: &str) -> Op {
    Op::Client(ClientOp::Copy {
        from: target(from),
        at,
        to: target(to),
        replace: false,
        purpose: Default::default(),
    })
}

fn restore(from: &str, to: &str) -> Op {
    Op::Client(ClientOp::Restore {
        from: target(from),
        to: target(to),
    })
}

fn delete_snapshot(name: &str) -> Op {
    Op::Client(ClientOp::DeleteSnapshot {
        name: name.to_owned(),
    })
}

fn group<const N: usize>(atomic: bool, ops: [Op; N]) -> Op {
    let ops = ops.iter().flat_map(Op::client_ops).cloned().collect();
    Op::Group(Group { ops, atomic })
}

fn reclaim(limit: u32, horizon: Stamp) -> Op {
    Op::Upkeep(UpkeepOp::Reclaim { limit, horizon })
}

fn allocate(raw: &str, size: u64, block_size: u64, servers: &[u32]) -> Op {
    let plan = plan_of(block_size, servers.len().min(2) as u32, servers);
    Op::Client(allocation(target(raw), size, Some(plan), false))
}

/// Writes a small file with its content.
fn put(raw: &str, content: &'static [u8], servers: &[u32]) -> Op {
    Op::Client(ClientOp::Put {
        target: target(raw),
        content: content.into(),
        checksums: Checksums {
            md5: String::new(),
            crc32c: Some(crc32c::crc32c(content)),
        },
        attributes: AttributeChange::default(),
        condition: Condition::Any,
        plan: Some(plan_of(8, servers.len().min(2) as u32, servers)),
    })
}

fn finalize(raw: &str, inode: u64, size: u64) -> Op {
    finalize_with(raw, InodeId(inode), size, md5("d41d8cd9"))
}

fn with_md5(mut op: Op, text: &str) -> Op {
    if let Op::Client(ClientOp::Finalize { checksums, .. }) = &mut op {
        *checksums = md5(text);
    }
    op
}

fn md5(text: &str) -> Checksums {
    Checksums {
        md5: text.to_owned(),
        crc32c: None,
    }
}

/// An allocation of a staged write.
fn stage(raw: &str, size: u64, block_size: u64, servers: &[u32]) -> Op {
    let mut op = allocate(raw, size, block_size, servers);
    if let Op::Client(ClientOp::Allocate { staged, .. }) = &mut op {
        *staged = true;
    }
    op
}

fn finalize_staged(raw: &str, inode: u64, size: u64, first: u64) -> Op {
    let mut op = with_md5(finalize(raw, inode, size), "5ca1ab1e");
    if let Op::Client(ClientOp::Finalize { staged, .. }) = &mut op {
        *staged = Some(BlockId(first));
    }
    op
}

fn abandon(runs: &[u64]) -> Op {
    Op::Upkeep(UpkeepOp::AbandonWrites {
        runs: runs.iter().copied().map(BlockId).collect(),
    })
}

/// Applies commands as the next log entry, and returns their outcomes.
fn apply(storage: &mut Storage, commands: &[Command]) -> Vec<Applied> {
    let index = storage
        .progress()
        .unwrap()
        .applied
        .map_or(1, |last| last.index + 1);
    storage.apply(&[entry(index, commands)]).unwrap().remove(0)
}

/// Applies one operation without a request id, one millisecond later than the previous one.
fn apply_op(storage: &mut Storage, op: Op) -> Applied {
    let last = storage.progress().unwrap().applied.map_or(0, |last| last.index);
    apply(storage, &[at(1_000 + last as i64, op)]).remove(0)
}

/// The paths of every entry below the root, in order of depth and name.
fn paths(storage: &Storage) -> Vec<String> {
    storage.read(|view| Ok(paths_in(view)))
}

fn paths_in(view: &StateView<'_>) -> Vec<String> {
    let mut found = Vec::new();
    let mut level = vec![(InodeId::ROOT, CleanPath::root())];
    while !level.is_empty() {
        let mut next = Vec::new();
        for (inode, path) in level {
            for (name, entry) in view.children(inode, "", usize::MAX).unwrap() {
                let child = path.child(&name);
                found.push(child.to_string());
                if entry.is_directory() {
                    next.push((entry.inode, child));
                }
            }
        }
        level = next;
    }
    found
}

fn counters(storage: &Storage) -> Counters {
    storage.read(|view| view.counters())
}

/// Writes to the tables directly, without a command.
fn write_directly(
    storage: &Storage,
    change: impl FnOnce(&mut tables::StateTxn<'_>) -> Result<(), StorageError>,
) {
    let generation = storage.current.load();
    let mut txn = generation.write().unwrap();
    change(&mut txn).unwrap();
    txn.commit().unwrap();
}

fn create_with(raw: &str, kind: NewKind, attributes: AttributeChange) -> Op {
    let target = target(raw);
    Op::Client(ClientOp::Create {
        target,
        kind,
        attributes,
    })
}

fn delete_forever(raw: &str, recursive: bool) -> Op {
    let target = target(raw);
    ClientOp::DeleteForever { target, recursive }.into()
}

fn set_next_numbers(storage: &Storage, inode: u64, block: u64) {
    let mut counters = counters(storage);
    counters.next_inode = inode;
    counters.next_block = block;
    write_directly(storage, |txn| txn.put_counters(counters));
}

/// The tables in which two states differ, with the number of different records.
fn differences(before: &Dump, after: &Dump) -> BTreeMap<&'static str, usize> {
    let mut differences = BTreeMap::new();
    for (name, table) in before {
        let old: BTreeMap<_, _> = table.iter().cloned().collect();
        let new: BTreeMap<_, _> = after[name].iter().cloned().collect();
        let gone = old.keys().filter(|key| !new.contains_key(*key)).count();
        let changed = new
            .iter()
            .filter(|(key, value)| old.get(*key) != Some(value))
            .count();
        if gone + changed > 0 {
            differences.insert(*name, gone + changed);
        }
    }
    differences
}

/// A storage in which DataServers 1 to 3 are registered.
fn with_servers(dir: &Path) -> Storage {
    let mut storage = open(dir);
    for n in 1..=3 {
        let register = register_server(&format!("ds-{n}"), &format!("localhost:800{n}"));
        apply_op(&mut storage, register).unwrap();
    }
    storage
}

/// A temporary storage with DataServers 1 to 3, in which these operations have succeeded.
fn state_after<const N: usize>(ops: [Op; N]) -> (tempfile::TempDir, Storage) {
    let (dir, mut storage) = temporary(with_servers);
    for op in ops {
        apply_op(&mut storage, op).unwrap();
    }
    (dir, storage)
}

/// Turns `put` into a rewrite of the file `old`.
fn rewrite(old: &Entry, mut put: Op) -> Op {
    if let Op::Client(ClientOp::Put {
        attributes,
        condition,
        ..
    }) = &mut put
    {
        attributes.mtime_ms = Some(old.mtime_ms);
        *condition = Condition::Version(old.since);
    }
    put
}

fn find(storage: &Storage, raw: &str) -> Option<Entry> {
    storage
        .read(|view| {
            tree::find(
                view,
                Demand::UNCHECKED,
                &target(raw),
                Stamp::PRESENT,
                LastLink::Keep,
            )
        })
        .unwrap()
}

fn run_at(storage: &Storage, first: u64) -> Option<UsedRun> {
    storage.read(|view| view.run(BlockId(first)))
}

/// All garbage: first block, number of blocks, reason and time.
fn garbage(storage: &Storage) -> Vec<(u64, u64, GarbageReason, i64)> {
    let all = storage
        .reader()
        .read(|view| view.garbage_from(BlockId(0), usize::MAX));
    let plain = |garbage: Garbage| {
        let Garbage {
            run,
            reason,
            since_ms,
            ..
        } = garbage;
        (run.first.0, run.count, reason, since_ms)
    };
    all.unwrap().into_iter().map(plain).collect()
}

/// Inode and first block of an allocation.
fn allocated(applied: Applied) -> (u64, u64) {
    match applied {
        Ok(Outcome::Allocated { inode, blocks }) => (inode.0, blocks.first.0),
        other => panic!("{other:?}"),
    }
}

/// Checks that each operation is refused with this message, and changes only the applied index.
#[track_caller]
fn assert_refused(storage: &mut Storage, cases: Vec<(Op, RefusalKind, &str)>) {
    for (op, kind, message) in cases {
        let before = dump(storage);
        let refusal = apply_op(storage, op.clone()).unwrap_err();
        assert_eq!(
            (refusal.kind, refusal.message.as_str()),
            (kind, message),
            "{op:?}"
        );
        assert_eq!(
            differences(&before, &dump(storage)),
            [("meta", 1)].into(),
            "{message}"
        );
    }
}
