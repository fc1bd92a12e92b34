//! How many bytes a file takes in the state.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::domain::formats::{FORMAT, WITH_BLOCK_CHECKSUMS};
use crate::storage::tests::content::checksums::with_checksums;
use crate::storage::tests::*;

fn in_order(n: u64) -> String {
    format!("/file-{n:07}")
}

fn scattered(n: u64) -> String {
    format!("/{:012x}", StdRng::seed_from_u64(n).random::<u64>() >> 16)
}

/// Writes files of one block with an MD5, as `minfs put` does. `name` gives each file a name of 12 characters.
/// Returns the bytes that each file takes.
fn bytes_per_file(count: u64, format: Option<u32>, name: fn(u64) -> String) -> f64 {
    const BATCH: u64 = 256;
    let dir = tempfile::tempdir().unwrap();
    let mut storage = Storage::open(&storage_options(dir.path(), 1 << 30)).unwrap();
    let is_sealed = format >= Some(WITH_BLOCK_CHECKSUMS);
    if let Some(format) = format {
        apply_op(&mut storage, UpkeepOp::RaiseFormat { format }.into()).unwrap();
    }
    let bytes = |storage: &Storage| storage.read(|view| view.bytes());
    let empty = bytes(&storage);
    let block_size = 4 << 20;
    for begin in (1..=count).step_by(BATCH as usize) {
        let numbers = begin..=count.min(begin + BATCH - 1);
        let stage = |n: u64| {
            let mut op = stage(&name(n), 1_000_000, block_size, &[1, 2, 3]);
            if let Op::Client(ClientOp::Allocate { plan: Some(plan), .. }) = &mut op {
                plan.replication = 3;
            }
            op
        };
        let finalize = |n: u64| {
            let op = finalize_staged(&name(n), n + 1, 1_000_000, n);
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
fn a_file_of_the_oldest_format_takes_at_most_110_bytes_when_names_come_in_order() {
    let bytes = bytes_per_file(5_000, None, in_order);
    assert!(bytes <= 110.0, "{bytes:.1} bytes a file");
}

#[test]
fn the_checksum_of_a_small_file_takes_at_most_8_bytes() {
    let [without, with] = [WITH_BLOCK_CHECKSUMS - 1, WITH_BLOCK_CHECKSUMS]
        .map(|format| bytes_per_file(5_000, Some(format), in_order));
    println!("{without:.1} bytes a file, and {with:.1} with its checksum");
    assert!((4.0..=8.0).contains(&(with - without)));
}

/// These are the figures of `docs/guides/sizing.md`. Names in random order leave the pages of the database partly empty.
#[test]
fn a_file_takes_what_the_sizing_guide_says() {
    let sorted = bytes_per_file(5_000, Some(FORMAT), in_order);
    let random = bytes_per_file(5_000, Some(FORMAT), scattered);
    println!("{sorted:.1} and {random:.1} bytes a file");
    assert!(sorted <= 125.0 && random <= 165.0);
}
