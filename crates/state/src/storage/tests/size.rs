//! How many bytes a file takes in the state.

use super::checksums::with_checksums;
use super::*;
use crate::domain::formats::{FORMAT, WITH_BLOCK_CHECKSUMS};

/// Writes files of one block with an MD5, in the order of their names, as `minfs put` does. The names have 12 characters.
/// Returns the bytes that each file takes.
fn bytes_per_file(count: u64, format: Option<u32>) -> f64 {
    const BATCH: u64 = 256;
    let dir = tempfile::tempdir().unwrap();
    let mut storage = Storage::open(&StorageOptions {
        map_size: 1 << 30,
        ..options(dir.path())
    })
    .unwrap();
    let is_sealed = format >= Some(WITH_BLOCK_CHECKSUMS);
    if let Some(format) = format {
        apply_op(&mut storage, UpkeepOp::RaiseFormat { format }.into()).unwrap();
    }
    let bytes = |storage: &Storage| storage.reader().read(|view| view.bytes()).unwrap();
    let (empty, block_size) = (bytes(&storage), 4 << 20);
    for begin in (1..=count).step_by(BATCH as usize) {
        let numbers = begin..=count.min(begin + BATCH - 1);
        let stage = |n: u64| {
            let mut op = stage(&format!("/file-{n:07}"), 1_000_000, block_size, &[1, 2, 3]);
            if let Op::Client(ClientOp::Allocate { plan: Some(plan), .. }) = &mut op {
                plan.replication = 3;
            }
            op
        };
        let finalize = |n: u64| {
            let op = finalize_staged(&format!("/file-{n:07}"), n + 1, 1_000_000, n);
            let op = if is_sealed {
                with_checksums(op, n, [n as u32])
            } else {
                op
            };
            with_md5(op, &format!("{n:032x}"))
        };
        // A millisecond for each batch.
        let now = 1_700_000_000_000 + 2 * begin as i64;
        let ops: Vec<_> = numbers.clone().map(|n| at(now, stage(n))).collect();
        let ends: Vec<_> = numbers.map(|n| at(now + 1, finalize(n))).collect();
        for answer in [apply(&mut storage, &ops), apply(&mut storage, &ends)].concat() {
            answer.unwrap();
        }
    }
    (bytes(&storage) - empty) as f64 / count as f64
}

#[test]
fn a_file_takes_at_most_110_bytes_when_names_come_in_order() {
    let bytes = bytes_per_file(5_000, None);
    assert!(bytes <= 110.0, "{bytes:.1} bytes a file");
}

#[test]
fn the_checksum_of_a_small_file_takes_at_most_8_bytes() {
    let [without, with] =
        [WITH_BLOCK_CHECKSUMS - 1, WITH_BLOCK_CHECKSUMS].map(|format| bytes_per_file(5_000, Some(format)));
    println!("{without:.1} bytes a file, and {with:.1} with its checksum");
    assert!((4.0..=8.0).contains(&(with - without)));
}

/// `cargo test -p minfs-state --lib bytes_of_200_000_files -- --ignored --nocapture`
#[test]
#[ignore = "a measurement"]
fn bytes_of_200_000_files() {
    println!("{:.1} bytes a file", bytes_per_file(200_000, Some(FORMAT)));
}
