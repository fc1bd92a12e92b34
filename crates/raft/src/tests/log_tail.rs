//! Which ends of a log are removed after a crash, and which logs are refused.

use std::fs;
use std::path::{Path, PathBuf};

use minfs_proto::raft as pb;
use openraft::storage::{RaftLogReader, RaftLogStorage, RaftLogStorageExt};
use prost::Message;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tempfile::TempDir;

use super::log_store::chunks;
use super::{batch, log_id};
use crate::log_store::{self, LogLimits, LogStore};
use crate::types::{Entry, Vote};

fn open(dir: &Path) -> LogStore {
    LogStore::open(dir, limits()).unwrap()
}

fn limits() -> LogLimits {
    LogLimits {
        chunk_records: 40,
        ..LogLimits::default()
    }
}

fn refusal(dir: &Path) -> String {
    match LogStore::open(dir, limits()) {
        Ok(_) => panic!("the log was opened"),
        Err(error) => error.to_string(),
    }
}

/// The bytes of records that a start would keep.
fn kept(dir: &Path) -> std::io::Result<u64> {
    log_store::chunks::load(dir).map(|index| index.end)
}

fn newest(dir: &Path) -> PathBuf {
    chunks(dir).pop().unwrap()
}

fn vote(term: u64) -> Vote {
    Vote::new(term, 1)
}

fn entry(index: u64) -> Entry {
    batch(index, format!("entry {index} ").repeat(12))
}

/// Appends entries one by one, and commits each.
async fn write(log: &mut LogStore, indexes: std::ops::Range<u64>) {
    for index in indexes {
        log.blocking_append([entry(index)]).await.unwrap();
        log.save_committed(Some(log_id(1, 1, index))).await.unwrap();
    }
}

async fn entries(dir: &Path) -> Vec<Entry> {
    open(dir).try_get_log_entries(..).await.unwrap()
}

#[actix_rt::test]
async fn one_damaged_byte_never_removes_flushed_records() {
    let dir = TempDir::new().unwrap();
    {
        let mut log = open(dir.path());
        log.save_vote(&vote(1)).await.unwrap();
        write(&mut log, 0..4).await;
        log.blocking_append([entry(4), entry(5), entry(6)]).await.unwrap();
        log.save_vote(&vote(2)).await.unwrap();
        log.blocking_append([entry(7)]).await.unwrap();
    }
    let file = newest(dir.path());
    let flushed = fs::metadata(&file).unwrap().len();
    {
        let mut log = open(dir.path());
        log.save_committed(Some(log_id(1, 1, 7))).await.unwrap();
        log.blocking_append([entry(8)]).await.unwrap();
    }
    let good = fs::read(&file).unwrap();
    assert!(good.len() as u64 > flushed);
    let mut refused = 0;
    for at in 0..good.len() {
        for (flip, zeros) in [(1, 0), (1, 1500), (0x80, 1500), (0xff, 0)] {
            let mut bad = good.clone();
            bad[at] ^= flip;
            bad.resize(good.len() + zeros, 0);
            fs::write(&file, &bad).unwrap();
            match kept(dir.path()) {
                Ok(left) => {
                    assert!(
                        (flushed..good.len() as u64).contains(&left),
                        "byte {at} ^ {flip}: {left} bytes are left"
                    );
                }
                Err(error) => {
                    refused += 1;
                    assert!(error.to_string().contains(file.to_str().unwrap()), "{error}");
                }
            }
        }
    }
    assert!(refused >= 4 * flushed as usize);
}

#[actix_rt::test]
async fn an_unfinished_record_at_the_end_is_removed() {
    let dir = TempDir::new().unwrap();
    write(&mut open(dir.path()), 0..3).await;
    let file = newest(dir.path());
    // The write begins with the commit index, which has 36 bytes.
    let before = fs::metadata(&file).unwrap().len() as usize + 36;
    open(dir.path()).blocking_append([entry(3)]).await.unwrap();
    let good = fs::read(&file).unwrap();
    for left in before..good.len() {
        // The rest is missing, or it reads as zeros.
        for length in [left, good.len(), good.len() + 70_000] {
            let mut bytes = good[..left].to_vec();
            bytes.resize(length, 0);
            fs::write(&file, &bytes).unwrap();
            // The checksum may end in zeros: then the record is complete without them.
            let whole = length >= good.len() && bytes[..good.len()] == good;
            let expected = if whole { good.len() } else { before };
            match kept(dir.path()) {
                Ok(kept) => assert_eq!(kept as usize, expected, "{left}, {length}"),
                // A few zeros that begin inside a sector count as damage, because disks write whole sectors.
                Err(error) => assert!(
                    length > left && good.len() - left < 4 && left % 512 != 0,
                    "{left}, {length}: {error}"
                ),
            }
        }
    }
    fs::write(&file, &good[..good.len() - 20]).unwrap();
    assert_eq!(entries(dir.path()).await, (0..3).map(entry).collect::<Vec<_>>());
}

#[actix_rt::test]
async fn an_unfinished_write_with_missing_sectors_is_removed() {
    for seed in 0..150 {
        let dir = TempDir::new().unwrap();
        let mut random = StdRng::seed_from_u64(seed);
        let flushed = random.random_range(1..45);
        {
            let mut log = open(dir.path());
            write(&mut log, 0..flushed).await;
        }
        let file = newest(dir.path());
        let before = fs::metadata(&file).unwrap().len() as usize;
        {
            let mut log = open(dir.path());
            log.save_committed(Some(log_id(1, 1, flushed - 1))).await.unwrap();
            let many = flushed..flushed + random.random_range(1..12);
            log.blocking_append(many.map(entry)).await.unwrap();
        }
        if newest(dir.path()) != file {
            continue;
        }
        let mut bytes = fs::read(&file).unwrap();
        let length = bytes.len();
        let mut missing = false;
        for sector in before / 512..length.div_ceil(512) {
            if random.random_bool(0.4) {
                let from = before.max(sector * 512);
                let to = length.min((sector + 1) * 512);
                bytes[from..to].fill(0);
                missing = true;
            }
        }
        bytes.resize(length + seed as usize % 2 * 5000, 0);
        fs::write(&file, &bytes).unwrap();
        let left = entries(dir.path()).await;
        assert_eq!(
            left,
            (0..left.len() as u64).map(entry).collect::<Vec<_>>(),
            "seed {seed}"
        );
        assert!(left.len() as u64 >= flushed, "seed {seed}");
        assert!(
            !missing || fs::metadata(&file).unwrap().len() < length as u64,
            "seed {seed}"
        );
        // The log accepts further entries.
        let next = left.len() as u64;
        write(&mut open(dir.path()), next..next + 3).await;
        assert_eq!(entries(dir.path()).await.len() as u64, next + 3, "seed {seed}");
    }
}

#[actix_rt::test]
async fn a_missing_sector_before_flushed_records_is_refused() {
    let dir = TempDir::new().unwrap();
    write(&mut open(dir.path()), 0..15).await;
    let file = newest(dir.path());
    let good = fs::read(&file).unwrap();
    let sectors = good.len() / 512;
    assert!(sectors > 4);
    for sector in 0..sectors - 1 {
        let mut bad = good.clone();
        bad[sector * 512..(sector + 1) * 512].fill(0);
        fs::write(&file, &bad).unwrap();
        let message = refusal(dir.path());
        assert!(message.contains(file.to_str().unwrap()), "{message}");
        assert!(message.contains("move its data directory away"), "{message}");
        assert_eq!(fs::read(&file).unwrap(), bad, "the file was changed");
    }
}

#[actix_rt::test]
async fn any_damage_in_an_older_file_is_refused() {
    let dir = TempDir::new().unwrap();
    write(&mut open(dir.path()), 0..60).await;
    let file = chunks(dir.path()).remove(1);
    let good = fs::read(&file).unwrap();
    for change in [
        good[..good.len() - 3].to_vec(),
        Vec::new(),
        [good.as_slice(), &[0; 100]].concat(),
        [&good[..100], &[7], &good[101..]].concat(),
    ] {
        fs::write(&file, &change).unwrap();
        let message = refusal(dir.path());
        assert!(message.contains(dir.path().to_str().unwrap()), "{message}");
        assert!(message.contains("move its data directory away"), "{message}");
        assert_eq!(fs::read(&file).unwrap(), change, "the file was changed");
    }
    fs::write(&file, &good).unwrap();
    drop(open(dir.path()));
}

#[actix_rt::test]
async fn a_missing_file_is_refused() {
    let dir = TempDir::new().unwrap();
    {
        let mut log = open(dir.path());
        write(&mut log, 0..90).await;
        log.purge(log_id(1, 1, 30)).await.unwrap();
    }
    drop(open(dir.path()));
    let files = chunks(dir.path());
    for missing in [0, 1] {
        let aside = dir.path().join("aside");
        fs::rename(&files[missing], &aside).unwrap();
        let message = refusal(dir.path());
        assert!(message.contains("move its data directory away"), "{message}");
        fs::rename(&aside, &files[missing]).unwrap();
    }
    assert_eq!(entries(dir.path()).await.len(), 59);
}

#[actix_rt::test]
async fn the_newest_file_may_be_empty_or_incomplete() {
    let dir = TempDir::new().unwrap();
    let mut index = 0;
    while chunks(dir.path()).len() < 2 {
        write(&mut open(dir.path()), index..index + 1).await;
        index += 1;
    }
    let file = newest(dir.path());
    let begun = fs::read(&file).unwrap();
    for left in [
        Vec::new(),
        vec![0; begun.len()],
        begun[..begun.len() / 2].to_vec(),
        begun[..1].to_vec(),
    ] {
        fs::write(&file, &left).unwrap();
        assert_eq!(entries(dir.path()).await.len() as u64, index);
    }
    write(&mut open(dir.path()), index..index + 2).await;
    assert_eq!(entries(dir.path()).await.len() as u64, index + 2);
}

#[actix_rt::test]
async fn the_only_file_of_a_used_log_must_not_be_empty() {
    let dir = TempDir::new().unwrap();
    {
        let mut log = open(dir.path());
        write(&mut log, 0..30).await;
        log.purge(log_id(1, 1, 28)).await.unwrap();
    }
    assert_eq!(chunks(dir.path()).len(), 1);
    fs::write(newest(dir.path()), []).unwrap();
    assert!(refusal(dir.path()).contains("move its data directory away"));
}

/// Tries every start offset of the last write within a sector, and every subset of its sectors reaching the disk.
#[actix_rt::test]
async fn zeros_behind_the_last_write_hide_no_damage_and_prevent_no_start() {
    for shift in 0..512 {
        let dir = TempDir::new().unwrap();
        let mut log = open(dir.path());
        log.blocking_append([batch(0, vec![1; shift])]).await.unwrap();
        drop(log);
        let flushed = kept(dir.path()).unwrap() as usize;
        let mut log = open(dir.path());
        log.save_committed(Some(log_id(1, 1, 0))).await.unwrap();
        log.blocking_append([batch(1, vec![2; 600])]).await.unwrap();
        drop(log);
        let file = newest(dir.path());
        let mut good = fs::read(&file).unwrap();
        let end = good.len();
        good.resize(4096, 0);
        for missing in 0..8 {
            let mut torn = good.clone();
            for sector in (0..3)
                .filter(|n| missing >> n & 1 == 1)
                .map(|n| flushed / 512 + n)
            {
                torn[flushed.max(sector * 512)..(sector + 1) * 512].fill(0);
            }
            fs::write(&file, &torn).unwrap();
            let left = kept(dir.path()).unwrap_or_else(|e| panic!("{shift}, {missing}: {e}")) as usize;
            assert!(
                left >= flushed && (left == end) == (torn == good),
                "{shift}, {missing}: {left}"
            );
        }
        good[end - 100] ^= 1;
        fs::write(&file, &good).unwrap();
        assert!(kept(dir.path()).is_err(), "{shift}: a flushed entry is removed");
    }
}

/// This case is common on followers, which receive a new commit index only occasionally.
#[actix_rt::test]
async fn a_missing_sector_is_refused_also_if_the_commit_index_has_not_changed_since() {
    let dir = TempDir::new().unwrap();
    let mut log = open(dir.path());
    write(&mut log, 0..1).await;
    for index in 1..12 {
        log.blocking_append([entry(index)]).await.unwrap();
    }
    drop(log);
    let mut bytes = fs::read(newest(dir.path())).unwrap();
    bytes[512..1024].fill(0);
    fs::write(newest(dir.path()), bytes).unwrap();
    assert!(refusal(dir.path()).contains("move its data directory away"));
}

/// Returns an entry whose command carries `content`, like the command that stores a small file.
fn entry_with(index: u64, content: &[u8]) -> Entry {
    let command = pb::Command {
        request_id: [&[7; 600], content, &[7; 600]].concat(),
        ..pb::Command::default()
    };
    let commands = pb::CommandBatch {
        version: 5,
        commands: vec![command],
    };
    batch(index, commands.encode_to_vec())
}

/// The file of a log with the entries `0..entries` of a leader in `term`.
async fn log_file(term: u64, entries: u64) -> Vec<u8> {
    let dir = TempDir::new().unwrap();
    {
        let mut log = open(dir.path());
        log.save_vote(&vote(term)).await.unwrap();
        for index in 0..entries {
            let log_id = log_id(term, 1, index);
            log.blocking_append([Entry {
                log_id,
                ..batch(0, "x")
            }])
            .await
            .unwrap();
            log.save_committed(Some(log_id)).await.unwrap();
        }
    }
    fs::read(newest(dir.path())).unwrap()
}

#[actix_rt::test]
async fn log_records_in_a_file_do_not_make_an_unfinished_write_look_like_damage() {
    let own = log_file(1, 4).await;
    let later = log_file(9, 12).await;
    // If the content comes from a later log, only the entry's header shows that those records do not belong to this
    // log.
    for (content, needs_header) in [
        (&own[..], false),
        (&own[100..], false),
        (&later[..400], false),
        (&later[100..], true),
    ] {
        let dir = TempDir::new().unwrap();
        write(&mut open(dir.path()), 0..6).await;
        let file = newest(dir.path());
        let before = fs::metadata(&file).unwrap().len() as usize;
        open(dir.path())
            .blocking_append([entry_with(6, content)])
            .await
            .unwrap();
        let good = fs::read(&file).unwrap();
        let sectors: Vec<_> = (before / 512..good.len().div_ceil(512)).collect();
        let header_sectors = (before + 100) / 512 - before / 512 + 1;
        for missing in 1..1_u32 << sectors.len() {
            if needs_header && (missing.trailing_zeros() as usize) < header_sectors {
                continue;
            }
            let mut torn = good.clone();
            torn.resize(good.len() + 4096, 0);
            for (_, sector) in sectors.iter().enumerate().filter(|(n, _)| missing >> n & 1 == 1) {
                torn[before.max(sector * 512)..(sector + 1) * 512].fill(0);
            }
            fs::write(&file, &torn).unwrap();
            let left = kept(dir.path()).unwrap_or_else(|e| panic!("sectors {missing:b}: {e}"));
            assert!(
                (before..good.len()).contains(&(left as usize)),
                "sectors {missing:b}"
            );
        }
    }
}

#[actix_rt::test]
async fn a_damaged_length_of_an_entry_hides_no_later_write() {
    let dir = TempDir::new().unwrap();
    write(&mut open(dir.path()), 0..2).await;
    let file = newest(dir.path());
    // The commit index has 36 bytes, and the length follows 29 bytes of the entry.
    let length = fs::metadata(&file).unwrap().len() as usize + 36 + 29;
    {
        let mut log = open(dir.path());
        log.blocking_append([entry_with(2, b"text")]).await.unwrap();
        write(&mut log, 3..5).await;
    }
    let good = fs::read(&file).unwrap();
    let mut random = StdRng::seed_from_u64(1);
    for from in length..length + 4 {
        for bytes in [1, 1, 1, 2, 4, 512] {
            let mut bad = good.clone();
            bad[from..from + bytes]
                .iter_mut()
                .for_each(|byte| *byte ^= random.random_range(1..=255));
            bad.resize(good.len() + 70_000, 0);
            fs::write(&file, &bad).unwrap();
            assert!(kept(dir.path()).is_err(), "{bytes} bytes from {from}");
        }
    }
}
