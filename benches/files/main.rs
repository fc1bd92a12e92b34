//! Benchmarks file transfers. Run it with `scripts/bench-files.sh`.
//!
//! Begin reading at `main`, which runs these measurements:
//!
//! - The speed of `put` and `get`, compared with writing the same bytes to the same disk.
//! - Files (`transfers`) written and read per second, compared with SeaweedFS.
//! - S3 objects and byte ranges transferred per second, compared with MinIO (`minio`), and other requests (`s3_requests`).
//!
//! Three MetaServers and four DataServers run on this machine. The DataServers use the same short intervals as in the
//! tests. A write counts as done when it is flushed.
//!
//! These environment variables size the measurements; the defaults are in parentheses. A size of 0 skips a measurement.
//!
//! - `MINFS_BENCH_MIB` (400): the size of the transferred file in MiB.
//! - `MINFS_BENCH_MANY` (3,000): the number of files that are written and read.
//! - `MINFS_BENCH_SECURED` (3,000): the number of files for comparing a secured cluster with an open cluster.
//! - `MINFS_BENCH_RANGES` (3,000): the number of range requests per round in the comparison with MinIO.
//!
//! `MINFS_BENCH_ROUNDS` (5) sets how often each transfer is repeated; the medians are printed. `MINFS_BENCH_CASES`
//! selects rows of the result tables by parts of their names, such as `60 kB|1 client`.
#![allow(clippy::unwrap_used)]

mod minio;
mod s3_requests;
mod s3_servers;
mod seaweed;
#[path = "../../tests/support/mod.rs"]
mod support;
mod table;
mod transfers;

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::time::{Duration, Instant};

use support::blocks::{DataServers, content};
use support::cluster::{Cluster, Setup};
use support::minfs::done;
use support::setting;

/// The benchmark uses the same allocator as the `minfs` command.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const MIB: usize = 1 << 20;
const CHUNK: usize = 4 * MIB;

fn main() {
    // `cargo test --all-targets` also runs this program, but must not start a measurement.
    if !std::env::args().any(|argument| argument == "--bench") {
        return;
    }
    support::process::require_optimized();
    // Clients of HTTP need one also without TLS.
    #[expect(deprecated)]
    rustls::crypto::ring::default_provider()
        .install_default()
        .unwrap();
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
    runtime.unwrap().block_on(measure());
}

/// Whether the case of this name is measured.
fn is_wanted(case: &str) -> bool {
    std::env::var("MINFS_BENCH_CASES")
        .map_or(true, |wanted| wanted.split('|').any(|part| case.contains(part)))
}

async fn measure() {
    let weed =
        || std::env::var("MINFS_BENCH_WEED").expect("scripts/bench-files.sh names SeaweedFS's program");
    println!(
        "Medians (least–most). To append 4 KiB to a file and flush it takes {:.2?}.",
        one_flush()
    );
    let many = setting("MINFS_BENCH_MANY", 3000);
    if many > 0 {
        transfers::beside_seaweedfs(&weed(), many).await;
    }
    let secured = setting("MINFS_BENCH_SECURED", 3000);
    if secured > 0 {
        transfers::secured_beside_open(secured).await;
    }
    let ranges = setting("MINFS_BENCH_RANGES", 3000);
    match std::env::var("MINFS_BENCH_MINIO") {
        Ok(minio) if ranges > 0 => minio::measure(&minio, ranges).await,
        Ok(_) => (),
        Err(_) => println!("\nMinIO is not measured: MINFS_BENCH_MINIO does not name MinIO's program."),
    }
    let mib = setting("MINFS_BENCH_MIB", 400);
    let rounds = setting("MINFS_BENCH_ROUNDS", 5);
    if rounds > 0 {
        large_files(mib, rounds).await;
    }
}

async fn large_files(mib: usize, rounds: usize) {
    let local = tempfile::tempdir().unwrap();
    let file = local.path().join("file");
    let bytes = content(1, mib * MIB);
    fs::write(&file, &bytes).unwrap();

    let cluster = Cluster::formed(Setup::default()).await;
    let _data = DataServers::started(&cluster, 4).await;
    let servers = cluster.servers();

    let mut took: [Vec<Duration>; 4] = Default::default();
    for round in 0..rounds {
        took[0].push(write_flushed(&local.path().join("copy"), &bytes, 1));
        took[1].push(write_flushed(&local.path().join("copy"), &bytes, 3));
        let remote = format!("/file-{round}");
        let from = file.to_str().unwrap();
        took[2].push(timed(|| drop(done(&servers, &["put", from, &remote]))));
        let to = local.path().join("got");
        took[3].push(timed(|| {
            drop(done(&servers, &["get", &remote, to.to_str().unwrap()]))
        }));
        assert!(
            fs::read(&to).unwrap() == bytes,
            "{remote}: the bytes that were read differ from those written"
        );
    }
    println!("{mib} MiB, {rounds} rounds, medians:");
    let names = [
        "written to this disk and flushed (as dd conv=fdatasync)",
        "the same, written three times, like three replicas",
        "minfs put, three replicas, each flushed",
        "minfs get, verified, to this disk (not flushed)",
    ];
    for (name, took) in names.iter().zip(&mut took) {
        took.sort_unstable();
        let median = took[took.len() / 2];
        println!(
            "  {:>7.0} MiB/s  {:>6.2} s ({:.2} to {:.2})  {name}",
            mib as f64 / median.as_secs_f64(),
            median.as_secs_f64(),
            took[0].as_secs_f64(),
            took[took.len() - 1].as_secs_f64()
        );
    }
}

fn timed(work: impl FnOnce()) -> Duration {
    let begun = Instant::now();
    work();
    begun.elapsed()
}

fn one_flush() -> Duration {
    let mut file = tempfile::tempfile().unwrap();
    let mut flush = || {
        file.write_all(&[1; 4096])
            .and_then(|()| file.sync_data())
            .unwrap()
    };
    let mut took: Vec<_> = (0..1001).map(|_| timed(&mut flush)).collect();
    *took.select_nth_unstable(500).1
}

/// How long it takes to write and flush the bytes several times.
fn write_flushed(path: &Path, bytes: &[u8], times: usize) -> Duration {
    let took = timed(|| {
        for n in 0..times {
            let mut file = File::create(path.with_extension(n.to_string())).unwrap();
            for chunk in bytes.chunks(CHUNK) {
                file.write_all(chunk).unwrap();
            }
            file.sync_data().unwrap();
        }
    });
    for n in 0..times {
        fs::remove_file(path.with_extension(n.to_string())).unwrap();
    }
    took
}
