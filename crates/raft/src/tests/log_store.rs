//! The log store: openraft's storage suite, restarts, and disk errors.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use futures::{FutureExt, StreamExt, TryStreamExt};
use openraft::LogIdOptionExt;
use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage, RaftLogStorageExt};
use openraft::type_config::TypeConfigExt;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tempfile::TempDir;

use super::{batch, log_id};
use crate::log_store::record::{Checkpoint, Record, Unreadable};
use crate::log_store::{LogLimits, LogStore};
use crate::testing::{MemStore, storage_suite};
use crate::types::{Entry, EntryPayload, LeaderId, Membership, Node, TypeConfig, Vote};

fn open(dir: &Path) -> LogStore {
    LogStore::open(dir, LogLimits::default()).unwrap()
}

fn small_chunks(dir: &Path) -> LogStore {
    let limits = LogLimits {
        chunk_records: 10,
        ..LogLimits::default()
    };
    LogStore::open(dir, limits).unwrap()
}

fn vote(term: u64, node: u64, committed: bool) -> Vote {
    Vote {
        leader_id: LeaderId { term, node_id: node },
        committed,
    }
}

/// The chunk files, oldest first.
pub(super) fn chunks(dir: &Path) -> Vec<PathBuf> {
    let mut files: Vec<_> = fs::read_dir(dir)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .collect();
    files.retain(|file| file.extension().is_some_and(|ext| ext == "wal"));
    files.sort();
    files
}

#[actix_rt::test]
async fn openrafts_storage_suite_passes() {
    storage_suite(|dir| MemStore::port(&MemStore::start_in(dir))).await;
}

#[actix_rt::test]
async fn entries_vote_and_commit_index_survive_reopening() {
    let dir = TempDir::new().unwrap();
    let membership = Membership::new(
        vec![[1, 2].into()],
        BTreeMap::from([(1, Node::default()), (2, Node::default()), (3, Node::default())]),
    )
    .unwrap();
    let entries = [
        batch(0, "zero"),
        Entry {
            log_id: log_id(1, 1, 1),
            payload: EntryPayload::Blank,
        },
        Entry {
            log_id: log_id(1, 1, 2),
            payload: EntryPayload::Membership(membership),
        },
        batch(3, ""),
        batch(4, "four"),
    ];
    {
        let mut log = open(dir.path());
        log.save_vote(&vote(7, 2, true)).await.unwrap();
        log.blocking_append(entries[..4].to_vec()).await.unwrap();
        log.save_committed(Some(log_id(1, 1, 3))).await.unwrap();
        log.blocking_append(entries[4..].to_vec()).await.unwrap();
        log.purge(log_id(1, 1, 0)).await.unwrap();
    }
    let mut log = open(dir.path());
    assert_eq!(log.read_vote().await.unwrap(), Some(vote(7, 2, true)));
    assert_eq!(log.read_committed().await.unwrap(), Some(log_id(1, 1, 3)));
    assert_eq!(
        log.get_log_state().await.unwrap(),
        LogState {
            last_purged_log_id: Some(log_id(1, 1, 0)),
            last_log_id: Some(log_id(1, 1, 4))
        }
    );
    assert_eq!(log.try_get_log_entries(0..10).await.unwrap(), entries[1..]);
}

#[actix_rt::test]
async fn truncation_survives_reopening() {
    let dir = TempDir::new().unwrap();
    {
        let mut log = open(dir.path());
        log.blocking_append((0..5).map(|i| batch(i, "old")))
            .await
            .unwrap();
        log.truncate_after(Some(log_id(1, 1, 2))).await.unwrap();
        log.blocking_append([batch(3, "new")]).await.unwrap();
        log.truncate_after(Some(log_id(1, 1, 3))).await.unwrap();
    }
    let mut log = open(dir.path());
    let entries = log.try_get_log_entries(2..).await.unwrap();
    assert_eq!(entries, [batch(2, "old"), batch(3, "new")]);
    log.truncate_after(None).await.unwrap();
    assert_eq!(log.get_log_state().await.unwrap(), LogState::default());
}

#[actix_rt::test]
async fn a_record_that_a_crash_cut_short_is_removed() {
    let dir = TempDir::new().unwrap();
    {
        let mut log = open(dir.path());
        log.blocking_append([batch(0, "whole"), batch(1, "cut short")])
            .await
            .unwrap();
    }
    let file = chunks(dir.path()).pop().unwrap();
    let length = fs::metadata(&file).unwrap().len();
    fs::File::options()
        .write(true)
        .open(&file)
        .unwrap()
        .set_len(length - 3)
        .unwrap();
    {
        let mut log = open(dir.path());
        assert_eq!(log.try_get_log_entries(..).await.unwrap(), [batch(0, "whole")]);
        log.blocking_append([batch(1, "again")]).await.unwrap();
    }
    let mut log = open(dir.path());
    assert_eq!(
        log.try_get_log_entries(..).await.unwrap(),
        [batch(0, "whole"), batch(1, "again")]
    );
}

#[actix_rt::test]
async fn the_error_for_a_damaged_record_names_the_log() {
    let dir = TempDir::new().unwrap();
    {
        let mut log = open(dir.path());
        log.blocking_append([batch(0, "damaged"), batch(1, "behind it")])
            .await
            .unwrap();
    }
    let file = chunks(dir.path()).pop().unwrap();
    let mut bytes = fs::read(&file).unwrap();
    let at = bytes.windows(7).position(|window| window == b"damaged").unwrap();
    bytes[at] ^= 1;
    fs::write(&file, bytes).unwrap();
    let error = LogStore::open(dir.path(), LogLimits::default())
        .err()
        .unwrap()
        .to_string();
    assert!(error.contains(dir.path().to_str().unwrap()), "{error}");
}

/// Reads entries as openraft and the state machine do together. What openraft holds in memory must have no commands.
async fn for_the_state_machine(log: &mut LogStore, range: std::ops::Range<u64>) -> Vec<Entry> {
    let held: Vec<_> = log
        .entries_stream(range.clone())
        .await
        .try_collect()
        .await
        .unwrap();
    assert_eq!(held, Vec::from_iter(range.map(|index| batch(index, ""))));
    held.into_iter().map(|entry| log.filled(entry).unwrap()).collect()
}

#[actix_rt::test]
async fn an_entry_that_left_the_log_is_not_applied_as_an_empty_batch() {
    let dir = TempDir::new().unwrap();
    let mut log = open(dir.path());
    log.blocking_append([batch(0, "first"), batch(1, "second")])
        .await
        .unwrap();
    let held: Vec<_> = log.entries_stream(0..1).await.try_collect().await.unwrap();
    log.purge(log_id(1, 1, 0)).await.unwrap();
    let error = log.filled(held[0].clone()).unwrap_err().to_string();
    assert!(error.contains("is missing"), "{error}");
}

#[actix_rt::test]
async fn purging_deletes_whole_chunk_files_and_older_entries_are_read_from_disk() {
    let dir = TempDir::new().unwrap();
    let limits = LogLimits {
        chunk_records: 10,
        cache_bytes: 1,
        ..LogLimits::default()
    };
    {
        let mut log = LogStore::open(dir.path(), limits.clone()).unwrap();
        for i in 0..100 {
            log.blocking_append([batch(i, format!("entry {i}"))])
                .await
                .unwrap();
        }
        let expected: Vec<_> = (0..100).map(|i| batch(i, format!("entry {i}"))).collect();
        assert_eq!(log.try_get_log_entries(..).await.unwrap(), expected);
        assert_eq!(for_the_state_machine(&mut log, 5..99).await, expected[5..99]);
        assert!(chunks(dir.path()).len() > 10);
        log.purge(log_id(1, 1, 95)).await.unwrap();
    } // closing waits for the deletion
    assert!(chunks(dir.path()).len() <= 2, "{:?}", chunks(dir.path()));
    let mut log = LogStore::open(dir.path(), limits).unwrap();
    assert_eq!(log.try_get_log_entries(..).await.unwrap().len(), 4);
}

#[actix_rt::test]
async fn a_limited_read_returns_at_least_one_entry() {
    let dir = TempDir::new().unwrap();
    let mut log = open(dir.path());
    let third = vec![7_u8; (1 << 20) / 3 - 100];
    let huge = vec![8_u8; 5 << 20];
    let mut entries: Vec<_> = (0..5).map(|i| batch(i, third.clone())).collect();
    entries.push(batch(5, huge));
    log.blocking_append(entries.clone()).await.unwrap();
    assert_eq!(log.limited_get_log_entries(0, 6).await.unwrap(), entries[0..3]);
    assert_eq!(log.limited_get_log_entries(4, 6).await.unwrap(), entries[4..5]);
    assert_eq!(log.limited_get_log_entries(5, 6).await.unwrap(), entries[5..6]);
    assert_eq!(for_the_state_machine(&mut log, 0..6).await, entries);
    let none = log.entries_stream(6..9).await.collect::<Vec<_>>().await;
    assert!(none.is_empty());
}

#[actix_rt::test]
async fn the_commit_index_never_decreases_and_never_exceeds_the_log() {
    let dir = TempDir::new().unwrap();
    let mut log = open(dir.path());
    log.blocking_append((0..3).map(|i| batch(i, "x"))).await.unwrap();
    for (saved, next, expected) in [(1, 3, 1), (0, 4, 1), (9, 5, 1), (4, 6, 4)] {
        log.save_committed(Some(log_id(1, 1, saved))).await.unwrap();
        log.blocking_append([batch(next, "x")]).await.unwrap();
        assert_eq!(log.read_committed().await.unwrap(), Some(log_id(1, 1, expected)));
    }
}

#[actix_rt::test]
async fn after_an_io_error_no_entry_counts_as_stored() {
    let dir = TempDir::new().unwrap();
    let mut log = small_chunks(dir.path());
    for i in 0..30 {
        log.blocking_append([batch(i, "x")]).await.unwrap();
    }
    // The writer fails when it cannot delete the chunk, whatever the reason.
    fs::remove_file(&chunks(dir.path())[0]).unwrap();
    log.purge(log_id(1, 1, 25)).await.unwrap();

    let (callback, flushed) = TypeConfig::oneshot();
    let appended = log.append([batch(30, "lost")], IOFlushed::signal(callback)).await;
    let flushed = flushed.await.unwrap();
    let error = flushed.expect_err("an entry that was never flushed counts as stored");
    assert!(error.to_string().contains(".wal: No such file"), "{error}");
    if let Err(error) = appended {
        assert!(
            error.to_string().contains(dir.path().to_str().unwrap()),
            "{error}"
        );
    }
    // The append has ended, in failure.
    log.flushed().await;
    let error = log.save_vote(&vote(9, 9, false)).await.unwrap_err();
    assert!(
        error.to_string().contains(dir.path().to_str().unwrap()),
        "{error}"
    );
}

#[actix_rt::test]
async fn flushed_returns_after_the_callbacks_of_all_appends() {
    let dir = TempDir::new().unwrap();
    let mut log = open(dir.path());
    log.flushed().await;
    for i in 0..20 {
        let (callback, flushed) = TypeConfig::oneshot();
        log.append([batch(i, "x")], IOFlushed::signal(callback))
            .await
            .unwrap();
        log.flushed().await;
        std::assert_matches!(flushed.now_or_never(), Some(Ok(Ok(()))), "entry {i}");
    }
}

#[actix_rt::test]
async fn a_log_can_be_opened_only_once_at_a_time() {
    let dir = TempDir::new().unwrap();
    let _log = open(dir.path());
    assert!(LogStore::open(dir.path(), LogLimits::default()).is_err());
}

#[actix_rt::test]
async fn an_idle_log_fills_space_and_small_writes_rarely_change_its_size() {
    let dir = TempDir::new().unwrap();
    let size = || fs::metadata(&chunks(dir.path())[0]).unwrap().len();
    let mut log = open(dir.path());
    super::cluster::until(|| async { (size() > 2 << 20).then_some(()) }).await;
    let mut sizes = Vec::new();
    // Write more bytes than the writer prefills with zeros.
    for i in 0..800 {
        log.blocking_append([batch(i, vec![1; 4096])]).await.unwrap();
        sizes.push(size());
    }
    sizes.dedup();
    assert!(sizes.len() < 16, "{sizes:?}");
    drop(log);
    assert!(
        size() < *sizes.last().unwrap(),
        "a closed log has no zeros at its end"
    );
}

#[actix_rt::test]
async fn changes_that_break_a_rule_of_raft_are_refused_and_not_written() {
    let dir = TempDir::new().unwrap();
    let mut log = open(dir.path());
    let entries: Vec<_> = (0..4).map(|i| batch(i, "x")).collect();
    log.save_vote(&vote(2, 1, true)).await.unwrap();
    log.blocking_append(entries[..2].to_vec()).await.unwrap();
    log.save_committed(Some(log_id(1, 1, 1))).await.unwrap();
    log.blocking_append([batch(2, "x")]).await.unwrap();
    log.save_vote(&vote(1, 1, true)).await.unwrap_err();
    log.truncate_after(Some(log_id(1, 1, 0))).await.unwrap_err();
    log.blocking_append([batch(2, "again")]).await.unwrap_err();
    log.blocking_append([batch(4, "after a gap")]).await.unwrap_err();
    log.blocking_append([batch(3, "x")]).await.unwrap();
    drop(log);
    let mut log = open(dir.path());
    assert_eq!(log.try_get_log_entries(..).await.unwrap(), entries);
    assert_eq!(log.read_vote().await.unwrap(), Some(vote(2, 1, true)));
}

#[actix_rt::test]
async fn an_entry_that_is_damaged_after_the_start_is_not_returned() {
    let dir = TempDir::new().unwrap();
    open(dir.path())
        .blocking_append([batch(0, "content")])
        .await
        .unwrap();
    let mut log = open(dir.path());
    let file = &chunks(dir.path())[0];
    let mut bytes = fs::read(file).unwrap();
    *bytes.iter_mut().nth_back(10).unwrap() ^= 1;
    fs::write(file, bytes).unwrap();
    let error = log.try_get_log_entries(..).await.unwrap_err().to_string();
    assert!(error.contains(file.to_str().unwrap()), "{error}");
}

/// Appends do not wait for their flushes here, so they share writes, and are read before they are on the disk.
#[actix_rt::test]
async fn random_changes_and_restarts_agree_with_a_list() {
    for seed in 0..30 {
        let dir = TempDir::new().unwrap();
        let mut random = StdRng::seed_from_u64(seed);
        let limits = LogLimits {
            chunk_bytes: 20_000,
            chunk_records: random.random_range(2..40),
            cache_bytes: seed % 3 * 2000,
        };
        let mut log = LogStore::open(dir.path(), limits.clone()).unwrap();
        let mut list = Vec::<Entry>::new();
        let mut purged = None;
        let mut term = 1;
        let mut flushes = Vec::new();
        log.save_vote(&vote(term, 1, true)).await.unwrap();
        for step in 0..200 {
            let next = list.last().map(|entry| entry.log_id).or(purged).next_index();
            let some = random.random_range(0..=list.len());
            match random.random_range(0..20) {
                0 => {
                    drop(log);
                    log = LogStore::open(dir.path(), limits.clone()).unwrap();
                }
                1 => {
                    list.truncate(some);
                    term += 1;
                    log.save_vote(&vote(term, 1, true)).await.unwrap();
                    log.truncate_after(list.last().map(|entry| entry.log_id).or(purged))
                        .await
                        .unwrap();
                }
                2 => {
                    // Purge up to an existing entry, or beyond the end of the log, as installing a snapshot does.
                    let id = list
                        .get(some)
                        .map_or(log_id(term, 1, next + 3), |entry| entry.log_id);
                    list.retain(|entry| entry.log_id > id);
                    purged = Some(id);
                    log.purge(id).await.unwrap();
                }
                _ => {
                    let content = vec![step; random.random_range(0..1500)];
                    let new = (next..next + random.random_range(1..4)).map(|index| Entry {
                        log_id: log_id(term, 1, index),
                        ..batch(index, content.clone())
                    });
                    list.extend(new.clone());
                    let (callback, flushed) = TypeConfig::oneshot();
                    log.append(new, IOFlushed::signal(callback)).await.unwrap();
                    flushes.push(flushed);
                }
            }
            assert_eq!(
                log.try_get_log_entries(..).await.unwrap(),
                list,
                "seed {seed}, step {step}"
            );
            assert_eq!(log.get_log_state().await.unwrap().last_purged_log_id, purged);
            assert_eq!(log.read_vote().await.unwrap(), Some(vote(term, 1, true)));
        }
        for flushed in flushes {
            flushed.await.unwrap().unwrap();
        }
    }
}

// --- the format on the disk: running clusters have these bytes ---

/// The files in this test were written by an earlier release, which used the crate raft-log.
#[test]
fn the_records_of_an_earlier_release_are_written_with_the_same_bytes() {
    let files = chunks(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/golden/data/raft/log"));
    assert_eq!(files.len(), 2);
    for file in files {
        let stored = Bytes::from(fs::read(file).unwrap());
        let mut written = Vec::new();
        while written.len() < stored.len() {
            let (record, _) = Record::decode(&stored.slice(written.len()..)).unwrap();
            record.encode(&mut written);
        }
        assert_eq!(written, stored);
    }
}

/// `parts` are the bytes between the type and the checksum.
#[track_caller]
fn golden(record: Record, kind: u8, parts: &[&[u8]]) {
    let mut encoded = Vec::new();
    record.encode(&mut encoded);
    assert_eq!(encoded[..4], [0, 0, 0, kind]);
    assert_eq!(encoded[4..encoded.len() - 8], parts.concat());
    let encoded = Bytes::from(encoded);
    assert_eq!(Record::decode(&encoded), Ok((record, encoded.len())));
    for length in 0..encoded.len() {
        assert_eq!(Record::decode(&encoded.slice(..length)), Err(Unreadable::Short));
    }
}

#[test]
fn each_type_of_record_has_the_stored_format() {
    const ID: &[u8] = b"\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\x02\x03\0\0\0\0\x04\x05\x06\x07";
    const LEADER: &[u8] = b"\0\0\0\0\0\0\x01\x02\0\0\0\0\0\0\0\x03";
    let log_id = log_id(1, 0x0203, 0x0405_0607);
    golden(Record::Vote(vote(258, 3, true)), 0, &[LEADER, &[1]]);
    golden(Record::Vote(vote(258, 3, false)), 0, &[LEADER, &[0]]);
    let entry = |payload| Record::Entry(Entry { log_id, payload });
    golden(entry(EntryPayload::Blank), 1, &[ID, b"\0\0\0\0\0"]);
    golden(entry(batch(0, "abc").payload), 1, &[ID, b"\x01\0\0\0\x03abc"]);
    let node = Node {
        name: "n".into(),
        raft_addr: "r:1".into(),
        grpc_addr: "g:2".into(),
        ..Node::default()
    };
    let membership = Membership::new(vec![[5].into()], BTreeMap::from([(5, node)])).unwrap();
    let members =
        b"\x02\0\0\0\x18\x0a\x03\x0a\x01\x05\x12\x11\x08\x05\x12\x0d\x0a\x01n\x12\x03r:1\x1a\x03g:2";
    golden(entry(EntryPayload::Membership(membership)), 1, &[ID, members]);
    golden(Record::Commit(log_id), 2, &[ID]);
    golden(Record::Truncate(None), 3, &[&[0]]);
    golden(Record::Truncate(Some(log_id)), 3, &[&[1], ID]);
    golden(Record::Purge(log_id), 4, &[ID]);
    let state = Checkpoint {
        last: Some(log_id),
        purged: Some(log_id),
        format: Some(5),
        ..Checkpoint::default()
    };
    golden(
        Record::Checkpoint(state),
        5,
        &[&[1, 0, 1], ID, &[0, 1], ID, &[1, 0, 0, 0, 5]],
    );
}

#[test]
fn a_log_of_another_format_is_refused() {
    let dir = TempDir::new().unwrap();
    drop(open(dir.path()));
    let mut bytes = Vec::new();
    Record::Checkpoint(Checkpoint {
        format: Some(77),
        ..Checkpoint::default()
    })
    .encode(&mut bytes);
    fs::write(&chunks(dir.path())[0], bytes).unwrap();
    let error = LogStore::open(dir.path(), LogLimits::default()).err().unwrap();
    assert!(error.to_string().contains("format 77"), "{error}");
}

#[actix_rt::test]
async fn records_have_the_stored_format() {
    let dir = TempDir::new().unwrap();
    {
        let mut log = open(dir.path());
        log.save_vote(&vote(1, 2, true)).await.unwrap();
        log.blocking_append([batch(0, "abc")]).await.unwrap();
    }
    let bytes = fs::read(&chunks(dir.path())[0]).unwrap();
    let vote_record = b"\0\0\0\0\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\x02\x01";
    let append_record = b"\0\0\0\x01\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\0\x01\0\0\0\x03abc";
    for record in [&vote_record[..], append_record] {
        assert!(
            bytes.windows(record.len()).any(|window| window == record),
            "{bytes:02x?}"
        );
    }
}
