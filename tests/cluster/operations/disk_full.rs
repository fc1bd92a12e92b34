//! Full disks. A node with little free space refuses writes and reports that. The other nodes continue where they
//! can, reads continue, and no node stops. When there is space again, the cluster recovers without an operator.
//!
//! The disks are small file systems, which need root. Without root, these tests are skipped; in CI they fail instead.

use std::path::Path;
use std::process::{self, Stdio};
use std::time::{Duration, Instant};
use std::{fs, io};

use minfs::domain::tables::ReadTables;
use minfs::storage::{LogRecord, Storage};
use minfs_proto::dfs::{FileType, GetNodeInfoRequest};
use minfs_proto::ids::InodeId;
use minfs_state::storage::testing::{command_at, log_record, storage_options, touch};
use tonic::{Code, Status};

use crate::support::cluster::{Cluster, EVENTUALLY, Setup, shared_turn, turn};
use crate::support::load::{Load, list};
use crate::support::minfs::extended;
use crate::support::process::Running;
use crate::support::requests;
use crate::support::small_disk::SmallDisk;
use crate::support::wait::{eventually, until};

/// The free space that the tests leave on a disk, in MiB: `LOW` is less than the nodes require, and `FULL` is less
/// than half of that.
const LOW: u64 = 18;
const FULL: u64 = 6;

/// The time limit for a refusal because of missing space. It is much shorter than the time limit of a request.
const AT_ONCE: Duration = Duration::from_secs(2);

/// Starts three nodes. Each has its own disk of 64 MiB.
async fn on_small_disks(database: &'static str) -> Option<(Cluster, Vec<SmallDisk>)> {
    let mut cluster = Cluster::new(Setup {
        database,
        ..Setup::default()
    });
    let mut disks = Vec::new();
    for n in cluster.all() {
        disks.push(SmallDisk::mount(cluster.data_dir(n), 64)?);
    }
    cluster.form().await;
    // The leader writes an entry for this by itself. A follower without space could not take it.
    let leader = cluster.leader().await;
    cluster.logged(leader, "so the state uses it from now on").await;
    Some((cluster, disks))
}

async fn create(cluster: &Cluster, n: usize, path: &str) -> Result<(), Status> {
    let request = requests::create(path, FileType::File);
    cluster.raw(n).create_node(request).await.map(drop)
}

async fn stat(cluster: &Cluster, n: usize, path: &str) -> Result<(), Status> {
    let path = path.to_owned();
    cluster
        .raw(n)
        .get_node_info(GetNodeInfoRequest { path })
        .await
        .map(drop)
}

/// Waits until a node reports that it takes writes (`yes`) or that it does not.
async fn takes_writes(cluster: &mut Cluster, n: usize, yes: bool) {
    let what = if yes { "takes writes" } else { "takes no writes" };
    cluster
        .until_status(n, what, |status| status.writes_refused.is_empty() == yes)
        .await;
}

#[tokio::test]
async fn a_leader_without_space_transfers_leadership_and_can_lead_again_with_space() {
    let _turn = shared_turn();
    let Some((mut cluster, disks)) = on_small_disks("{ min_free_space: 24MiB }").await else {
        return;
    };
    let leader = cluster.leader().await;
    let all = cluster.all();
    let others = cluster.others(leader);
    let load = Load::start(&cluster, "/load", &all, 1).await;
    load.goes_on_through(&all, 20).await;
    let term = cluster.answers(leader).await.term;

    let filled = Instant::now();
    disks[leader].fill(LOW);
    let (next, _) = cluster.new_leader(&others, term).await;
    takes_writes(&mut cluster, leader, false).await;
    // Also through the node with little space. Each client reads through another node than it writes.
    load.goes_on_through(&all, 20).await;
    let pause = load.longest_pause(filled);
    let status = cluster.answers(leader).await;
    assert!(status.free_space <= LOW << 20, "{status:?}");
    assert!(status.wanted_space > 24 << 20, "{status:?}");
    assert!(
        status.writes_refused.contains("database.min_free_space"),
        "{status:?}"
    );
    let done = load.stop().await;
    // On a quiet machine no request fails: writes wait for the new leader. On a busy machine a write may reach its
    // time limit.
    let failed: Vec<_> = done.book.failed.iter().map(|failed| &failed.status).collect();
    println!("no write for {pause:.2?} while leadership went from {leader} to {next}; failed: {failed:#?}");

    // This node does not become leader again, even when the present leader stops, until it has space.
    disks[leader].free();
    takes_writes(&mut cluster, leader, true).await;
    cluster.level().await;
    let third = others.into_iter().find(|n| *n != next).unwrap();
    cluster.kill(third);
    create(&cluster, next, "/with-it").await.unwrap();
    done.is_seen_through(&cluster, &[leader, next]).await;
}

#[tokio::test]
async fn a_follower_with_a_full_disk_keeps_running_and_catches_up() {
    let _turn = shared_turn();
    let Some((mut cluster, disks)) = on_small_disks("{ min_free_space: 24MiB }").await else {
        return;
    };
    let leader = cluster.leader().await;
    let others = cluster.others(leader);
    let full = others[0];
    let healthy = [leader, others[1]];
    let load = Load::start(&cluster, "/load", &healthy, 2).await;
    load.goes_on(20).await;

    disks[full].fill(FULL);
    // The node receives no more entries than it has now. The others continue.
    let had = cluster
        .until_status(full, "lags behind", |status| !status.writes_refused.is_empty())
        .await
        .last_log_index
        .unwrap();
    load.goes_on_through(&healthy, 20).await;
    let stands = until("the follower appends no more entries", EVENTUALLY, async || {
        let first = cluster.status(full).await?.last_log_index?;
        load.goes_on(10).await;
        (cluster.status(full).await?.last_log_index? == first).then_some(first)
    })
    .await;
    assert!(stands >= had);
    // No byte is free. The node still runs and names the leader.
    disks[full].fill(0);
    cluster
        .until_status(full, "has measured that", |status| status.free_space >> 10 == 0)
        .await;
    load.goes_on_through(&healthy, 20).await;
    assert_eq!(cluster.answers(full).await.last_log_index, Some(stands));

    disks[full].free();
    let done = load.stop().await;
    cluster.level().await;
    std::assert_matches!(done.book.failed[..], [], "requests have failed");
    done.is_seen_through(&cluster, &[full]).await;
    cluster.kill(others[1]);
    create(&cluster, leader, "/with-it").await.unwrap();
}

#[tokio::test]
async fn when_all_disks_are_full_writes_are_refused_until_there_is_space_and_reads_succeed() {
    let _turn = turn();
    let Some((mut cluster, disks)) = on_small_disks("{ min_free_space: 24MiB }").await else {
        return;
    };
    create(&cluster, 0, "/before").await.unwrap();
    cluster.level().await;
    for disk in &disks {
        disk.fill(FULL - 3);
    }
    for n in cluster.all() {
        takes_writes(&mut cluster, n, false).await;
    }
    let leader = cluster.leader().await;
    for n in cluster.all() {
        // A change of leader may still be in progress. Then the first errors can have another reason.
        eventually("a write is refused for want of space", async || {
            let asked = Instant::now();
            let refused = create(&cluster, n, "/refused").await.unwrap_err();
            let says = refused.code() == Code::ResourceExhausted && refused.message().contains("MiB free in");
            says && asked.elapsed() < AT_ONCE
        })
        .await;
        // A busy follower may be behind at first.
        until("reads go on", EVENTUALLY, async || {
            stat(&cluster, n, "/before").await.ok()
        })
        .await;
        eventually("no refused file exists", async || {
            let refused = stat(&cluster, n, "/refused").await.unwrap_err();
            refused.code() == Code::NotFound
        })
        .await;
    }

    // Even now, another node can become leader, and existing files can be read.
    let term = cluster.answers(leader).await.term;
    cluster.kill(leader);
    let rest = cluster.others(leader);
    cluster.new_leader(&rest, term).await;
    for n in &rest {
        until("reads go on", EVENTUALLY, async || {
            stat(&cluster, *n, "/before").await.ok()
        })
        .await;
    }
    // A node that could serve reads and deletes before a restart can do so afterwards.
    cluster.start(leader);
    until("it serves reads again", EVENTUALLY, async || {
        stat(&cluster, leader, "/before").await.ok()
    })
    .await;

    disks.iter().for_each(SmallDisk::free);
    for n in cluster.all() {
        takes_writes(&mut cluster, n, true).await;
        cluster.touch(n, &format!("/after-{n}")).await;
    }
    cluster.level().await;
    for n in cluster.all() {
        let seen = list(&cluster, n, "/").await;
        assert_eq!(seen, ["/after-0", "/after-1", "/after-2", "/before"]);
    }
}

#[tokio::test]
async fn a_node_whose_log_write_fails_on_a_full_disk_stops_and_recovers() {
    let _turn = shared_turn();
    // The space check is off, as if another process had filled the disk between two checks.
    let Some((mut cluster, disks)) = on_small_disks("{ min_free_space: 0 }").await else {
        return;
    };
    let leader = cluster.leader().await;
    let others = cluster.others(leader);
    let load = Load::start(&cluster, "/load", &[leader, others[1]], 2).await;
    load.goes_on(20).await;
    let full = others[0];
    disks[full].fill(0);
    // The log has space in reserve. The entries of the load are too small to use it up on a slow machine.
    let client = cluster.client(leader).await;
    let large = extended("user.large", vec![1; 60 << 10]);
    let ended = until("its log cannot be written", EVENTUALLY, async || {
        client.set_attributes("/load", large.clone()).await.unwrap();
        cluster.ended(full)
    })
    .await;
    assert_eq!(ended.code(), Some(75), "{ended}");
    assert!(cluster.log(full).contains("its disk is full"));
    load.goes_on(20).await;

    cluster.start(full);
    cluster.logged(full, "waiting until there is space").await;
    let ended = cluster.terminate(full).await;
    assert_eq!(
        ended.code(),
        Some(0),
        "SIGTERM must stop the node while it waits: {ended}"
    );
    cluster.start(full);
    disks[full].free();
    let done = load.stop().await;
    cluster.complete_and_level().await;
    done.is_seen_through(&cluster, &[full]).await;
}

#[tokio::test]
async fn a_full_state_refuses_new_files_until_some_are_deleted() {
    let _turn = shared_turn();
    let (mut cluster, leader) = Cluster::led(Setup {
        database: "{ map_size: 1MiB, min_free_space: 1MiB }",
        ..Setup::with_nodes(1)
    })
    .await;
    let client = cluster.client(leader).await;
    client.create("/d", FileType::Directory).await.unwrap();
    // With long names, few files fill the state.
    let path = |writer: usize, number: usize| format!("/d/{writer}-{number}-{}", "x".repeat(240));
    let writers = (0..32).map(|writer| {
        let cluster = &cluster;
        async move {
            for number in 0.. {
                if let Err(refused) = create(cluster, leader, &path(writer, number)).await {
                    return refused;
                }
            }
            unreachable!("a state of a mebibyte takes all names")
        }
    });
    for refused in futures::future::join_all(writers).await {
        assert_eq!(refused.code(), Code::ResourceExhausted, "{refused}");
        assert!(refused.message().contains("database.map_size"), "{refused}");
    }
    takes_writes(&mut cluster, leader, false).await;
    stat(&cluster, leader, &path(0, 0)).await.unwrap();
    let delete = requests::delete("/d", true);
    cluster.raw(leader).delete_node(delete).await.unwrap();
    // The records are removed after the delete was answered.
    until("there is room again", EVENTUALLY, async || {
        create(&cluster, leader, "/again").await.ok()
    })
    .await;
}

/// One log entry that creates many files with long names.
fn files(index: u64) -> LogRecord {
    let commands =
        (0..200).map(|number| command_at(1, touch(&format!("/{index}-{number}-{}", "x".repeat(200)))));
    let commands: Vec<_> = commands.collect();
    log_record(index, &commands)
}

#[test]
fn a_transaction_or_snapshot_that_fails_for_lack_of_space_changes_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let Some(disk) = SmallDisk::mount(dir.path(), 16) else {
        return;
    };
    let mut storage = Storage::open(&storage_options(dir.path(), 1 << 30)).unwrap();
    for index in 1..=20 {
        storage.apply(&[files(index)]).unwrap();
    }
    let snapshot = storage.build_snapshot().run().unwrap();
    disk.fill(0);
    // At first, the write uses free pages in the state's own file.
    let refused = (21..200).find_map(|index| Some((index, storage.apply(&[files(index)]).err()?)));
    let (index, error) = refused.unwrap();
    assert_eq!(io::Error::from(error).kind(), io::ErrorKind::StorageFull);
    let error = io::Error::from(storage.build_snapshot().run().unwrap_err());
    assert_eq!(error.kind(), io::ErrorKind::StorageFull, "{error}");
    assert_eq!(storage.current_snapshot().unwrap(), Some(snapshot.clone()));
    let mut left: Vec<_> = fs::read_dir(snapshot.path.parent().unwrap())
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .collect();
    left.sort();
    assert_eq!(
        left,
        [
            snapshot.path.with_extension("mdb"),
            snapshot.path.with_extension("meta")
        ]
    );
    let applied = storage.progress().unwrap().applied.unwrap().index;
    assert_eq!(applied, index - 1);

    disk.free();
    let answers = storage.apply(&[files(index)]).unwrap();
    assert!(answers[0].iter().all(Result::is_ok), "each file is new");
    assert_eq!(
        storage
            .build_snapshot()
            .run()
            .unwrap()
            .meta
            .last_log_id
            .unwrap()
            .index,
        index
    );
    let root = storage.reader().read(|view| view.directory(InodeId::ROOT));
    assert_eq!(root.unwrap().unwrap().totals.files, 200 * index);
}

#[tokio::test]
async fn with_limited_address_space_the_state_uses_a_smaller_map() {
    let _turn = shared_turn();
    let cluster = Cluster::new(Setup::with_nodes(1));
    let node = cluster.node(0);
    let port = |addr: &str| addr.rsplit_once(':').unwrap().1.to_owned();
    let log = cluster.dir().join("limited.log");
    // 16 GiB, in KiB.
    let limited = "ulimit -v 16777216 && exec \"$0\" \"$@\"";
    let child = process::Command::new("sh")
        .args(["-c", limited, env!("CARGO_BIN_EXE_metaserver")])
        .args(["--config", "config.yaml", "--bootstrap"])
        .args([
            "--port",
            &port(&node.grpc_addr),
            "--raft-port",
            &port(&node.raft_addr),
        ])
        .arg("--data-dir")
        .arg(cluster.data_dir(0))
        .env_remove("RUST_LOG")
        .current_dir(cluster.dir())
        .stdin(Stdio::null())
        .stderr(fs::File::create(&log).unwrap())
        .spawn()
        .unwrap();
    let _killed = Running(child);
    let said = |log: &Path| fs::read_to_string(log).unwrap();
    until("it takes a file", EVENTUALLY, async || {
        create(&cluster, 0, "/a").await.ok()
    })
    .await;
    stat(&cluster, 0, "/a").await.unwrap();
    assert!(
        said(&log).contains("the state has 2048 MiB of it"),
        "{}",
        said(&log)
    );
}
