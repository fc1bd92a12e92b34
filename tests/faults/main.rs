//! The fault suite tests that a cluster of real processes stays correct under faults. Several clients change the same
//! files while a *nemesis* injects faults. A checker then verifies the answers that the clients received.
//!
//! `scripts/faults.sh --seconds N --seed S` runs the suite for any length of time. `cargo test` runs only the tests of
//! the checker and of the tools. Read the modules in this order:
//!
//! 1. `history` records the requests and their answers, and `model` specifies the correct behaviour.
//! 2. `checker` compares a history with the model. `planted` tests the checker with known histories.
//! 3. `clients` sends the requests.
//! 4. `nemesis` injects the faults, using `machine`, `disk`, `bytes` and `preload.c`.
//! 5. `aftermath` checks the final state, and `report` presents the results.
//!
//! Two modules use clusters of their own: `restores` tests repeated restores, and `data_disks` tests faults in the
//! disks of DataServers.
#![allow(clippy::unwrap_used)]

mod aftermath;
mod bytes;
mod checker;
mod clients;
mod data_disks;
mod disk;
mod history;
mod machine;
mod model;
mod nemesis;
mod planted;
mod report;
mod restores;
mod slow_disks;

#[path = "../support/mod.rs"]
mod support;

use std::fs::File;
use std::io::BufWriter;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use minfs_proto::dfs::FileType;
use rand::SeedableRng;
use rand::rngs::StdRng;

use clients::{Clients, Ground};
use history::History;
use machine::Preload;
use nemesis::{Nemesis, Schedule};
use support::cluster::{Cluster, Setup, turn};
use support::data_servers::Fleet;
use support::network::Network;
use support::requests;
use support::setting;
use support::small_disk::SmallDisk;

/// The settings of a run.
struct Run {
    length: Duration,
    seed: u64,
    /// Only faults whose names contain one of these words. Without words, all faults.
    only: String,
    /// The bug that the nodes have. It needs the feature `planted-bugs`.
    bug: Option<&'static str>,
    /// The node that has the bug and loses power. Without it, all nodes.
    bugged: Option<usize>,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long: scripts/faults.sh runs it"]
async fn histories_are_linearizable_and_no_acknowledged_change_is_lost_under_faults() {
    let _turn = turn();
    let seconds = setting("MINFS_FAULT_SECONDS", 30);
    let run = Run {
        length: Duration::from_secs(seconds),
        seed: setting("MINFS_FAULT_SEED", 1),
        only: std::env::var("MINFS_FAULT_ONLY").unwrap_or_default(),
        bug: None,
        bugged: None,
    };
    let findings = run.findings().await;
    assert!(findings.is_empty(), "seed {}: {}", run.seed, findings.join("\n"));
}

/// Shows that the suite can fail.
#[cfg(feature = "planted-bugs")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn planted_bugs_are_caught() {
    use std::panic::AssertUnwindSafe;

    use futures::FutureExt;

    let _turn = turn();
    for (bug, bugged, only) in [
        (
            "acknowledge-before-commit",
            None,
            "leader alone,leader is not heard",
        ),
        (
            "read-without-leadership",
            None,
            "pause: leader,leader alone,leader hears nothing",
        ),
        ("skip-fsync", Some(1), "power loss: in turn"),
    ] {
        let run = Run {
            length: Duration::from_secs(setting("MINFS_FAULT_SECONDS", 25)),
            seed: setting("MINFS_FAULT_SEED", 1),
            only: only.to_owned(),
            bug: Some(bug),
            bugged,
        };
        // A node that detects its own data loss stops before the checker can find anything.
        let findings = match AssertUnwindSafe(run.findings()).catch_unwind().await {
            Ok(findings) => findings,
            Err(panic) => vec![panic.downcast_ref::<String>().cloned().unwrap_or_default()],
        };
        println!("{bug}: {}", findings.join("\n"));
        let caught = findings.iter().any(|finding| {
            finding.contains("is not linearizable")
                || finding.contains("is lost")
                || finding.contains("is undone")
                || finding.contains("differs from that of a majority")
        });
        assert!(caught, "not caught: {bug}");
    }
}

impl Run {
    /// Runs the test, prints the report, and returns the errors that were found.
    async fn findings(&self) -> Vec<String> {
        let Run {
            length,
            seed,
            only,
            bug,
            bugged,
        } = self;
        let length = *length;
        let seed = *seed;
        let tests_lease = only == "lease";
        let reads = if tests_lease || seed % 4 >= 2 {
            "lease"
        } else {
            "linearizable"
        };
        println!("seed {seed}, {length:?}, reads: {reads}");

        let network = Network::new(3);
        let mut cluster = Cluster::new(Setup {
            places: network.as_ref().map(Network::places).unwrap_or_default(),
            // Snapshots are frequent, so that some nodes that were down receive a snapshot.
            snapshot_interval: "5s",
            snapshot_threshold: 500,
            database: nemesis::DATABASE,
            reads,
            // The lease must be much longer than a restart.
            election_timeout: if tests_lease {
                "6s"
            } else {
                Setup::default().election_timeout
            },
            // The seed chooses: one thread for everything, or separate threads for clients.
            server: ["{ grpc_threads: 0 }", "{ grpc_threads: 2 }"][(seed % 2) as usize],
            ..Setup::default()
        });
        for n in cluster.all() {
            let bug = bug.filter(|_| bugged.is_none_or(|bugged| bugged == n));
            cluster.environment(n, "MINFS_PLANTED_BUG", Path::new(bug.unwrap_or_default()));
        }
        let small = (seed % 3) as usize;
        let disk = SmallDisk::mount(cluster.data_dir(small), nemesis::DISK_SIZE);
        let mut preload = Preload::install(&mut cluster);
        cluster.form().await;
        let fleet = Fleet::start(&cluster, 4).await;
        let ground = Arc::new(Ground::prepare(&cluster, length).await);

        let history = Arc::new(History::new());
        let clients = Clients::start(&cluster, &ground, &history, seed);
        let mut schedule = Schedule::new(seed, network.is_some(), disk.is_some(), only);
        let mut nemesis = Nemesis {
            cluster: &mut cluster,
            network: network.as_ref(),
            preload: &mut preload,
            disk: disk.as_ref().map(|disk| (small, disk)),
            left: 0,
            history: &history,
            random: StdRng::seed_from_u64(!seed),
            loses: *bugged,
            away: 0,
            strikes: Vec::new(),
            findings: Vec::new(),
        };
        nemesis.rage(&mut schedule, length).await;
        let strikes = nemesis.strikes;
        let mut findings = nemesis.findings;
        clients.stop().await;
        let end = history.now();
        for strike in &strikes {
            let struck = strike.struck.as_secs_f64();
            let healed = strike.healed.as_secs_f64();
            let node = strike.node.map_or("all".to_owned(), |n| format!("node {n}"));
            let stopped = if strike.stopped {
                ", which stopped by itself"
            } else {
                ""
            };
            println!("{struck:8.3}-{healed:8.3} {}, {node}{stopped}", strike.fault);
        }

        let mut records = history.records();
        if findings.is_empty() {
            cluster.complete_and_level().await;
            let mut trees = Vec::new();
            for n in cluster.all() {
                trees.push(aftermath::survey(&cluster, n, &ground, &history).await);
            }
            records = history.records();
            let lost = aftermath::lost(&records, &trees);
            println!(
                "entries seen through each node: {}; lost: {}",
                trees[0].len(),
                lost.len()
            );
            findings.extend(lost.into_iter().take(20));
            findings.extend(aftermath::differences(&trees));
            findings.extend(aftermath::verification(&cluster).await);
            records.extend(aftermath::looks_at_ledgers(&records, &trees, history.now()));
        }
        fleet.stop().await;
        findings.extend(aftermath::repeated_numbers(&records));
        if let Some(mounts) = &ground.mounts {
            let failed = clients::mounts::failed_calls(&records);
            if !failed.is_empty() {
                println!("the logs of the mounts:\n{}", mounts.logs());
            }
            findings.extend(failed);
        }
        let judged = Instant::now();
        let verdicts = checker::check(&records);
        println!(
            "linearizable: {}; {} units, {} operations, at most {} states for one, {:.1?}",
            if verdicts.linearizable() { "yes" } else { "NO" },
            verdicts.units,
            verdicts.operations,
            verdicts.most_visited,
            judged.elapsed()
        );
        println!(
            "{}\n\n{}",
            report::totals(&records),
            report::table(&records, &strikes, end)
        );
        for (unit, violation) in verdicts.violations.iter().take(5) {
            let lines = |records: &[history::Record]| {
                let lines: Vec<_> = records.iter().map(|record| format!("    {record}")).collect();
                lines.join("\n")
            };
            findings.push(format!(
            "{unit} is not linearizable: {} of {} operations can be put in order; the state then: {:?}\n  \
             before:\n{}\n  none of these fits next:\n{}",
            violation.ordered,
            violation.of,
            violation.state,
            lines(&violation.before),
            lines(&violation.stuck)
        ));
        }
        for unit in &verdicts.undecided {
            findings.push(format!("{unit}: the checker gave up"));
        }
        if !findings.is_empty() {
            let file = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("faults-{seed}.history"));
            history
                .write(BufWriter::new(File::create(&file).unwrap()))
                .unwrap();
            println!("the history is in {}", file.display());
        }
        assert!(!strikes.is_empty(), "the run had no fault");
        findings
    }
}

#[tokio::test]
async fn the_test_controls_the_clock_and_the_flushes_of_a_node() {
    let _turn = turn();
    let mut cluster = Cluster::new(Setup::with_nodes(1));
    let preload = Preload::install(&mut cluster);
    cluster.form().await;
    let mut node = cluster.raw(0);
    let mut create = async |path: &str| {
        let begun = Instant::now();
        let request = requests::create(path, FileType::File);
        node.create_node(request).await.unwrap();
        let took = begun.elapsed();
        let request = requests::stat(path);
        let info = node.get_node_info(request).await.unwrap().into_inner().stat_info;
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap();
        (took, info.unwrap().mtime - now.as_millis() as i64)
    };
    let hour = 3_600_000;
    let (_, ahead) = create("/now").await;
    assert!(ahead.abs() < hour / 10, "{ahead}");
    for shift in [hour, -hour] {
        preload.shift_clock(0, shift);
        let (_, ahead) = create(&format!("/at{shift}")).await;
        assert!((ahead - shift).abs() < hour / 10, "{ahead}");
    }
    preload.shift_clock(0, 0);
    preload.slow_flushes(0, Duration::from_millis(700));
    let (took, _) = create("/slow").await;
    assert!(took >= Duration::from_millis(700), "{took:?}");
}
