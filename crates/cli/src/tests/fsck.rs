//! `fsck` and `replicas`: their output for given answers of the servers.

use minfs_proto::admin::{
    BlockProblem, CheckFilesResponse, DataServerUpkeep, FileCounts, FileProblem, FileState, GetUpkeepResponse,
};
use minfs_proto::dfs::{BlockReplicationInfo, GetReplicationInfoResponse, ReplicationStatus};

use super::*;

fn texts(texts: &[&str]) -> Vec<String> {
    texts.iter().map(|text| text.to_string()).collect()
}

/// Two pages: a file with a missing block, and one with a damaged replica.
fn damaged_cluster() -> (Cluster, Server) {
    let (cluster, server) = Cluster::served();
    let problem = |path: &str, state: FileState, block: BlockProblem| FileProblem {
        scheme: String::new(),
        path: path.into(),
        inode: 7,
        size: 5_000_000,
        expected_replicas: 3,
        state: state as i32,
        blocks: vec![block],
        bad_blocks: 2,
        kept: None,
    };
    let gone = BlockProblem {
        block_id: 11,
        index: 1,
        missing: texts(&["ds1:8001", "ds2:8001"]),
        ..BlockProblem::default()
    };
    let damaged = BlockProblem {
        block_id: 12,
        index: 0,
        live: texts(&["ds1:8001"]),
        corrupt: texts(&["ds2:8001"]),
        surplus: texts(&["ds3:8001"]),
        ..BlockProblem::default()
    };
    let first = CheckFilesResponse {
        counts: Some(FileCounts {
            files: 10,
            healthy: 9,
            missing: 1,
            blocks: 20,
            bytes: 1000,
            ..FileCounts::default()
        }),
        problems: vec![problem("/gone\n", FileState::FileMissing, gone)],
        next: "/gone".into(),
        next_kept: String::new(),
    };
    let last = CheckFilesResponse {
        counts: Some(FileCounts {
            files: 3,
            under_replicated: 2,
            being_written: 1,
            corrupt: 1,
            blocks: 4,
            bytes: 24,
            ..FileCounts::default()
        }),
        problems: vec![problem("/damaged", FileState::FileUnderReplicated, damaged)],
        next: String::new(),
        next_kept: String::new(),
    };
    let data_server = |id: &str, alive, held_back| DataServerUpkeep {
        id: id.into(),
        addr: format!("{id}:8001"),
        status: if alive { "healthy" } else { "down" }.into(),
        alive,
        silent_ms: Some(if alive { 1500 } else { 61_000 }),
        blocks: 24,
        corrupt_blocks: 1,
        free_space: 5 << 30,
        total_capacity: 10 << 30,
        unknown_blocks: held_back,
        held_back,
        ..DataServerUpkeep::default()
    };
    let upkeep = GetUpkeepResponse {
        waiting_for_reports: true,
        data_servers: vec![data_server("ds1", true, 40), data_server("ds2", false, 0)],
        garbage_blocks: 5,
        garbage_replicas: 15,
        repairs_running: 2,
        repairs_waiting: 3,
        unrepairable: 1,
        open_writes: 4,
        fsck_ms_ago: Some(12_000),
        ..GetUpkeepResponse::default()
    };
    {
        let mut state = cluster.state();
        state.pages = [(String::new(), first), ("/gone".to_string(), last)].into();
        state.upkeep = upkeep;
        state.held_back = 40;
    }
    (cluster, server)
}

#[tokio::test]
async fn the_text_output_names_problems_and_what_to_do() {
    let (_cluster, server) = damaged_cluster();
    let (exit, printed) = minfs(&server, &["fsck"]).await;
    assert_eq!(exit, Exit::Differences);
    let expected = "\
DATA MISSING: 1 file cannot be read completely
The mock survives no failure.

13 files, 24 blocks, 1024 bytes
         9 healthy
         2 under-replicated: can be read; the cluster creates the missing replicas or shards
         1 missing: a block has no good replica, or too few shards, on running DataServers; start the DataServers that are down
         0 over-replicated: replicas move, and the cluster deletes the old ones
         1 of these with a damaged replica: the cluster replaces it from a good one, if there is one
         0 written just now: not all their DataServers have reported yet, check again in some seconds
         1 being written, not checked

/gone\\n: missing (5000000 bytes, 3 replicas wanted, 2 blocks affected)
    block 11 (number 1): no good replica; missing on ds1:8001 ds2:8001
    ... and 1 more blocks
/damaged: under-replicated (5000000 bytes, 3 replicas wanted, 2 blocks affected)
    block 12 (number 0): good on ds1:8001; damaged on ds2:8001; surplus on ds3:8001
    ... and 1 more blocks
... and 1 more files (see --max-problems)

If the replicas are lost for good, `minfs backup repair LOCATION` brings the blocks back from a backup with content.

DATASERVER  ADDRESS   STATUS   HEARTBEAT        BLOCKS  CORRUPT  UNKNOWN  HELD BACK  FREE MB  TOTAL MB
ds1         ds1:8001  healthy  1.5 s ago        24      1        40       40         5120     10240
ds2         ds2:8001  down     SILENT for 61 s  24      1        0        0          5120     10240

garbage waiting: 5 blocks, 15 replicas of them still on DataServers
repairs: 2 running, 3 waiting; 1 blocks cannot be repaired: they have no good replica
open writes: 4
last complete pass: repair 12 s ago, garbage not yet
NOTE: the leader is new, and not all DataServers have reported yet. Replicas that are missing above may exist. \
Repairs and deletes start after the reports.
HELD BACK: 40 deletes on 1 DataServers wait for an operator: no file has these blocks, and so many at once may be \
a mistake. `minfs fsck --allow-mass-delete` allows these 40 deletes; the DataServers then delete the replicas, \
which cannot be undone.
";
    assert_eq!(printed, expected);
}

#[tokio::test]
async fn the_json_output_has_the_same_content() {
    let (_cluster, server) = damaged_cluster();
    let (exit, document) = json(&server, &["fsck", "/"]).await;
    assert_eq!(exit, Exit::Differences);
    assert_eq!(document["healthy"], false);
    assert_eq!(
        (&document["counts"]["files"], &document["counts"]["missing"]),
        (&13.into(), &1.into())
    );
    assert_eq!(document["problems"][0]["path"], "/gone\n");
    assert_eq!(document["problems"][1]["blocks"][0]["corrupt"][0], "ds2:8001");
    assert_eq!(document["problems_left_out"], 1);
    assert_eq!(document["data_servers"][1]["alive"], false);
    assert_eq!(
        (&document["upkeep"]["held_back"], &document["upkeep"]["gc_ms_ago"]),
        (&40.into(), &Value::Null)
    );
    let (_, document) = json(&server, &["fsck", "--max-problems", "1"]).await;
    assert_eq!(
        document["problems"].as_array().unwrap().len(),
        1,
        "over all pages"
    );
    assert_eq!(document["problems_left_out"], 2);
}

#[tokio::test]
async fn a_healthy_tree_exits_with_0_and_a_missing_one_with_3() {
    let (cluster, server) = Cluster::served();
    assert_eq!(minfs(&server, &["fsck", "/x"]).await.0, Exit::NotFound);
    let counts = FileCounts {
        files: 1,
        healthy: 1,
        ..FileCounts::default()
    };
    let page = |next: &str| CheckFilesResponse {
        counts: Some(counts),
        problems: Vec::new(),
        next: next.into(),
        next_kept: String::new(),
    };
    cluster.state().pages.insert(String::new(), page(""));
    let (exit, printed) = minfs(&server, &["fsck"]).await;
    assert_eq!(exit, Exit::Ok);
    assert!(printed.starts_with("HEALTHY: "), "{printed}");
    for word in ["NOTE", "HELD BACK"] {
        assert!(!printed.contains(word), "{printed}");
    }
    // A server that returns the same page again and again.
    cluster.state().pages.insert(String::new(), page("/a"));
    cluster.state().pages.insert("/a".into(), page("/a"));
    assert_eq!(minfs(&server, &["fsck"]).await.0, Exit::Server);
}

#[tokio::test]
async fn allow_mass_delete_reports_the_number_of_deletes() {
    let (cluster, server) = damaged_cluster();
    let (exit, printed) = minfs(&server, &["fsck", "--allow-mass-delete"]).await;
    assert_eq!(
        (exit, printed.as_str()),
        (Exit::Ok, "40 deletes that were held back are allowed now\n")
    );
    assert_eq!(cluster.state().held_back, 0);
    assert_eq!(
        minfs(&server, &["fsck", "--allow-mass-delete"]).await.1,
        "no deletes are held back\n"
    );
    let (_, document) = json(&server, &["fsck", "--allow-mass-delete"]).await;
    assert_eq!(document, serde_json::json!({"allowed_deletes": 0}));
    assert!(Arguments::try_parse_from(["minfs", "fsck", "--allow-mass-delete", "/x"]).is_err());
}

#[tokio::test]
async fn replicas_prints_a_table_and_the_blocks_on_request() {
    let (cluster, server) = Cluster::served();
    let file = |path: &str, locations: &[&str], status: &str| ReplicationStatus {
        path: path.into(),
        inode: 2,
        size: 4096,
        expected_replicas: 2,
        actual_replicas: locations.len() as u32,
        blocks: vec![BlockReplicationInfo {
            block_id: 9,
            locations: texts(locations),
            expected_locations: texts(&["ds1:1", "ds2:1"]),
            replica_count: locations.len() as u32,
        }],
        status: status.into(),
    };
    let files = vec![
        file("/a", &["ds1:1", "ds2:1"], "healthy"),
        file("/b", &[], "under_replicated"),
    ];
    cluster.state().replication_info = GetReplicationInfoResponse {
        files: files.clone(),
        total_files: 2,
        healthy_files: 1,
        under_replicated_files: 1,
        over_replicated_files: 0,
    };
    let (exit, printed) = minfs(&server, &["replicas"]).await;
    assert_eq!(exit, Exit::Ok);
    let expected = [
        "SIZE  WANTED  ACTUAL  STATUS            PATH",
        "4096  2       2       healthy           /a",
        "4096  2       0       under_replicated  /b",
        "2 files: 1 healthy, 1 under-replicated, 0 over-replicated",
    ];
    assert_eq!(lines(&printed), expected);
    let (_, printed) = minfs(&server, &["replicas", "--blocks"]).await;
    assert_eq!(
        lines(&printed)[2],
        "  block 9: on ds1:1 ds2:1; wanted on ds1:1 ds2:1"
    );
    assert_eq!(lines(&printed)[4], "  block 9: on none; wanted on ds1:1 ds2:1");
    let (_, document) = json(&server, &["replicas"]).await;
    assert_eq!(
        (&document["total_files"], &document["files"][1]["status"]),
        (&2.into(), &"under_replicated".into())
    );
    assert_eq!(document["files"][0]["blocks"], Value::Null);

    cluster.state().replication_info.files.truncate(1);
    let (_, printed) = minfs(&server, &["replicas", "/a"]).await;
    assert_eq!(
        lines(&printed).len(),
        4,
        "one file has its blocks shown: {printed}"
    );
    let (_, document) = json(&server, &["replicas", "/a"]).await;
    assert_eq!(document["files"][0]["blocks"][0]["locations"][1], "ds2:1");

    // The servers answer for single files, so every file below the directory is requested.
    cluster.state().replication_info.total_files = 1;
    minfs(&server, &["mkdir", "-p", "/d/e/f"]).await;
    minfs(&server, &["touch", "/d/1", "/d/e/2", "/d/e/f/3"]).await;
    let (exit, printed) = minfs(&server, &["replicas", "/d"]).await;
    assert_eq!((exit, lines(&printed).len()), (Exit::Ok, 5), "{printed}");
    assert!(
        printed.contains("3 files: 3 healthy, 3 under-replicated"),
        "{printed}"
    );
}

#[tokio::test]
async fn a_data_server_without_a_heartbeat_is_not_called_healthy() {
    let (cluster, server) = damaged_cluster();
    cluster.state().upkeep.data_servers[0].silent_ms = None;
    let (_, printed) = minfs(&server, &["fsck"]).await;
    assert!(printed.contains("ds1:8001  unknown  none yet"), "{printed}");
}
