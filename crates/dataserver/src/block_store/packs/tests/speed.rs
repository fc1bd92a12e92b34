//! Compares the speed of packed blocks with that of separate block files. A small packed block must take less
//! CPU time. The rates depend on the disk, so they have no limit.
//!
//! `cargo test --release -p minfs-dataserver -- --ignored --nocapture packs_beside_files`

use std::time::{Duration, Instant};

use super::*;

/// Returns the CPU time that this process has used, excluding kernel threads.
fn processor_time() -> Duration {
    let stat = fs::read_to_string("/proc/self/stat").unwrap();
    // Fields 14 and 15, in hundredths of a second; the second field may have spaces.
    let fields = stat.rsplit_once(')').unwrap().1.split_whitespace();
    let ticks: u64 = fields
        .skip(11)
        .take(2)
        .map(|field| field.parse::<u64>().unwrap())
        .sum();
    Duration::from_millis(ticks * 10)
}

/// Writes `count` blocks with 32 writers. Returns blocks per second and microseconds of CPU time per block.
async fn write(packed_below: u64, size: usize, count: u64) -> (f64, f64) {
    let dir = TempDir::new().unwrap();
    let store = BlockStore::open_with(dir.path(), Some(0), packed_below, None).unwrap();
    let data = Bytes::from(bytes(size, 1));
    let begun = Instant::now();
    let before = processor_time();
    let writers = (0..32).map(|writer| {
        let store = store.clone();
        let data = data.clone();
        tokio::spawn(async move {
            for id in (1 + writer..=count).step_by(32) {
                let writer = store.write(BlockId(id), data.len() as u64).unwrap();
                let writer = writer.append(vec![data.clone()]).await.unwrap();
                writer
                    .finish(crate::block_store::Checksums::of(std::slice::from_ref(&data)))
                    .await
                    .unwrap();
            }
        })
    });
    for writer in writers.collect::<Vec<_>>() {
        writer.await.unwrap();
    }
    let used = processor_time() - before;
    let rate = count as f64 / begun.elapsed().as_secs_f64();
    (rate, used.as_secs_f64() * 1e6 / count as f64)
}

#[tokio::test]
#[ignore = "a measurement"]
async fn packs_beside_files() {
    println!("    size      packs              files          (blocks/s, processor time each; medians of 5)");
    for (size, count) in [
        (4, 8000),
        (20, 5000),
        (64, 2000),
        (256, 640),
        (512, 320),
        (1024, 192),
        (2048, 96),
    ] {
        let mut measured = [Vec::new(), Vec::new()];
        for _ in 0..5 {
            for (packed_below, into) in [u64::MAX, 0].into_iter().zip(&mut measured) {
                into.push(write(packed_below, size << 10, count).await);
            }
        }
        let [packs, files] = measured.map(|mut runs| {
            runs.sort_by(|a, b| a.0.total_cmp(&b.0));
            runs[2]
        });
        let shown = |(rate, cpu): (f64, f64)| format!("{rate:>7.0} {cpu:>6.0} µs");
        println!("{size:>4} KiB {}   {}", shown(packs), shown(files));
        if size <= 20 {
            assert!(packs.1 < files.1, "packs save no CPU time at {size} KiB");
        }
    }
}
