//! The state hash: it matches the records after every kind of change. Also a benchmark of its cost.

use std::time::{Duration, Instant};

use super::encodings::golden_commands;
use super::*;
use crate::domain::state::{
    Attributes, Change, DataServer, Directory, EntryKind, PastEntry, Role, ServerStatus, Snapshot, WriteState,
};
use crate::domain::tables::{RequestRecord, Tables};
use crate::storage::tables::{HASHES_KEPT, HASHING_IS_OFF};

/// All stored hashes, by log index.
pub fn kept_hashes(storage: &Storage) -> Hashes {
    let last = storage.progress().unwrap().applied.map_or(0, |last| last.index);
    let first = (last + 1).saturating_sub(HASHES_KEPT);
    storage.read(|view| view.hashes(first, HASHES_KEPT))
}

fn hash_of(storage: &Storage) -> StateHash {
    storage.read(|view| view.state_hash()).unwrap()
}

/// Nodes of different builds compare their hashes. So a change of the hash function needs a new `FORMAT`.
#[test]
fn the_hash_function_does_not_change() {
    let (_dir, mut storage) = temporary(open);
    let fresh = assert_hashed(&storage);
    let record = |table: u8, key: &[u8], value: &[u8]| {
        let length = (key.len() as u32).to_be_bytes();
        xxhash_rust::xxh3::xxh3_128(&golden_commands::joined(&[&[table], &length, key, value]))
    };
    let root = record(1, &[0; 8], b"\x08\x01\x20\x01");
    let directory = record(4, &[0, 0, 0, 0, 0, 0, 0, 1], b"");
    // Inodes from 2, blocks and DataServers from 1.
    let counters = record(15, b"counters", b"\x08\x02\x10\x01\x18\x01");
    let sum = root.wrapping_add(directory).wrapping_add(counters);
    assert_eq!(fresh, StateHash(sum));

    storage.apply(&[blank(2)]).unwrap();
    let applied = record(15, b"applied", b"\x0a\x04\x08\x03\x10\x07\x10\x02");
    assert_eq!(assert_hashed(&storage), StateHash(fresh.0.wrapping_add(applied)));
}

/// Makes and undoes a change with every method that writes to the tables.
#[test]
fn every_change_of_a_table_changes_the_hash_and_undoing_it_restores_the_hash() {
    let (_dir, storage) = state_after([]);
    let before = assert_hash_matches_records(&storage);
    let kind = EntryKind::Directory;
    let file = Entry {
        origin: Origin::default(),
        inode: InodeId(70),
        since: Stamp(7),
        mtime_ms: 1,
        size: 2,
        attributes: Attributes::new_for(&kind),
        kind,
    };
    let past = PastEntry {
        role: Role::default(),
        entry: file.clone(),
        until: Stamp(8),
        ended_by: Change::Renamed,
        caller: "anna".to_owned(),
    };
    let directory = Directory::new(InodeId(1), "n", 1);
    let snapshot = Snapshot {
        name: "s".to_owned(),
        at: Stamp(7),
    };
    let run = golden_commands::run();
    let used = UsedRun {
        run: run.clone(),
        write: WriteState::Written {
            at_ms: 1,
            size: 1,
            references: 1,
        },
    };
    let waste = Garbage {
        run: run.clone(),
        reason: GarbageReason::Expired,
        since_ms: 1,
        was_inline: false,
    };
    let request = RequestRecord {
        sequence: 7,
        time_ms: 1,
        digest: 0,
        applied: Ok(Outcome::Deleted),
    };
    let server = storage.read(|view| view.server(ServerId(1))).unwrap();
    let counters = counters(&storage);
    let down = DataServer {
        status: ServerStatus::Down,
        ..server.clone()
    };
    type Edit<'a> = Box<dyn Fn(&mut tables::StateTxn<'_>) -> Result<(), StorageError> + 'a>;
    let changes: Vec<(Edit<'_>, Edit<'_>)> = vec![
        (
            Box::new(|txn| txn.put_entry(InodeId(1), "n", &file)),
            Box::new(|txn| txn.remove_entry(InodeId(1), "n")),
        ),
        (
            Box::new(|txn| txn.put_past(InodeId(1), "n", &past)),
            Box::new(|txn| txn.remove_past(InodeId(1), "n", Stamp(8))),
        ),
        (
            Box::new(|txn| txn.put_directory(InodeId(70), &directory)),
            Box::new(|txn| txn.remove_directory(InodeId(70))),
        ),
        (
            Box::new(|txn| txn.put_snapshot(&snapshot)),
            Box::new(|txn| txn.remove_snapshot(&snapshot)),
        ),
        (
            Box::new(|txn| txn.put_run(&used)),
            Box::new(|txn| txn.remove_run(run.first)),
        ),
        (
            Box::new(|txn| {
                txn.put_moved(BlockId(5), &[ServerId(1)])?;
                txn.put_moved(BlockId(6), &[ServerId(1)])
            }),
            Box::new(|txn| txn.remove_moved(BlockId(5), 2)),
        ),
        (
            Box::new(|txn| txn.put_garbage(&waste)),
            Box::new(|txn| txn.remove_garbage(run.first)),
        ),
        (
            Box::new(|txn| txn.put_expired_directory(InodeId(9), Stamp(7))),
            Box::new(|txn| txn.remove_expired_directory(InodeId(9))),
        ),
        (
            Box::new(|txn| txn.put_request(&id("r"), &request)),
            Box::new(|txn| txn.remove_request(&id("r"), 7)),
        ),
        (
            Box::new(|txn| txn.put_server(&down)),
            Box::new(|txn| txn.put_server(&server)),
        ),
        (
            Box::new(|txn| {
                txn.put_counters(Counters {
                    next_inode: 1_000,
                    ..counters
                })
            }),
            Box::new(|txn| txn.put_counters(counters)),
        ),
    ];
    let mut seen = vec![before];
    for (change, undo) in &changes {
        write_directly(&storage, change);
        seen.push(assert_hash_matches_records(&storage));
        // Repeating a change leaves the hash as it is.
        write_directly(&storage, change);
        assert_eq!(Some(&hash_of(&storage)), seen.last());
        write_directly(&storage, undo);
        assert_eq!(assert_hash_matches_records(&storage), before);
        write_directly(&storage, undo);
        assert_eq!(assert_hash_matches_records(&storage), before);
    }
    seen.sort();
    seen.dedup();
    assert_eq!(seen.len(), changes.len() + 1, "each is another state");
}

#[test]
fn hashes_of_old_entries_are_overwritten_and_then_missing() {
    let (_dir, mut storage) = temporary(open);
    storage.apply(&[blank(1)]).unwrap();
    let first = hash_of(&storage);
    storage.apply(&[blank(2), blank(3)]).unwrap();
    assert_eq!(
        kept_hashes(&storage).keys().copied().collect::<Vec<_>>(),
        [1, 2, 3]
    );
    assert_eq!(kept_hashes(&storage)[&1], first);
    let asked = |from, limit| storage.read(|view| view.hashes(from, limit));
    assert_eq!(asked(2, 1).len(), 1);
    assert_eq!(asked(4, 100).len(), 0, "not applied yet");
    assert_eq!(asked(u64::MAX, u64::MAX).len(), 0);
    // This entry uses the same slot as entry 2.
    storage.apply(&[blank(2 + HASHES_KEPT)]).unwrap();
    let asked = |from, limit| storage.read(|view| view.hashes(from, limit));
    assert_eq!(asked(1, 3).into_keys().collect::<Vec<_>>(), [1, 3]);
    assert_eq!(asked(2 + HASHES_KEPT, 1)[&(2 + HASHES_KEPT)], hash_of(&storage));
}

#[test]
fn a_failed_batch_does_not_change_the_hash() {
    let (_dir, mut storage) = state_after([]);
    let before = (assert_hashed(&storage), kept_hashes(&storage));
    let bad = LogRecord {
        log_id: log_id(6),
        content: RecordContent::Batch(b"\xff\xff".to_vec().into()),
    };
    storage
        .apply(&[entry(5, &[at(1, mkdir("/n"))]), bad])
        .unwrap_err();
    assert_eq!((assert_hashed(&storage), kept_hashes(&storage)), before);
}

#[test]
fn a_scan_reports_its_progress() {
    let (_dir, mut storage) = temporary(open);
    let many: Vec<_> = (0..5_000).map(|n| at(n, touch(&format!("/f{n}")))).collect();
    apply(&mut storage, &many);
    let mut told = Vec::new();
    let (_, scan) = storage.reader().scan(|records| told.push(records)).unwrap();
    assert_eq!(
        (told, scan.records),
        (vec![4096], 5_004),
        "files, the root and its directory, counters, applied index"
    );
}

/// How long it takes to apply `count` creates. Each log entry has `batch` of them and its own transaction, as on a
/// leader.
fn creates(count: usize, batch: usize, hashing: bool) -> Duration {
    HASHING_IS_OFF.set(!hashing);
    let dir = tempfile::tempdir().unwrap();
    let mut storage = Storage::open(&storage_options(dir.path(), 1 << 30)).unwrap();
    let directories: Vec<_> = (0..100).map(|n| at(n, mkdir(&format!("/d{n}")))).collect();
    apply(&mut storage, &directories);
    let entries: Vec<_> = (0..count)
        .step_by(batch)
        .zip(2..)
        .map(|(from, index)| {
            let create = |n| at(1_000 + n as i64, touch(&format!("/d{}/file-{n:07}", n % 100)));
            let commands: Vec<_> = (from..count.min(from + batch)).map(create).collect();
            entry(index, &commands)
        })
        .collect();
    let begun = Instant::now();
    for entry in &entries {
        let answers = storage.apply(std::slice::from_ref(entry)).unwrap();
        assert!(answers[0].iter().all(Result::is_ok));
    }
    let took = begun.elapsed();
    HASHING_IS_OFF.set(false);
    if hashing {
        let begun = Instant::now();
        assert_hashed(&storage);
        let scan = begun.elapsed();
        storage.close().unwrap();
        let begun = Instant::now();
        let large = storage_options(dir.path(), 1 << 30);
        Storage::open(&large).unwrap();
        let opened = begun.elapsed();
        println!("  {count} files: a scan takes {scan:.0?}, to open and verify {opened:.0?}");
    }
    took
}

/// `cargo test --release -p minfs-state --lib benchmark_the_state_hash -- --ignored --nocapture`
#[test]
#[ignore = "a measurement"]
fn benchmark_the_state_hash() {
    const ROUNDS: usize = 5;
    for (count, batch) in [(200_000, 64), (200_000, 1024), (40_000, 1)] {
        // Create fewer files in a debug build. With all files, that build would run for about 15 minutes.
        let count = if cfg!(debug_assertions) { count / 20 } else { count };
        let mut took = [Vec::new(), Vec::new()];
        for _ in 0..ROUNDS {
            for (hashing, took) in [false, true].into_iter().zip(&mut took) {
                took.push(creates(count, batch, hashing).as_secs_f64() * 1e6 / count as f64);
            }
        }
        let median = took.map(|mut took| {
            took.sort_by(f64::total_cmp);
            took[ROUNDS / 2]
        });
        println!(
            "{count} creates, {batch} to an entry: {:.2} µs each without the hash, {:.2} µs with it",
            median[0], median[1]
        );
        assert!(
            median[1] < 2.0 * median[0],
            "the hash costs more than all other work"
        );
    }
}
