//! The state hash in a whole cluster. A node whose state differs stops and logs the index. A damaged state is
//! rebuilt, and a damaged snapshot is refused. `minfs cluster --verify` reports which case it is.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use minfs::encoding::encode_batch;
use minfs::storage::{LogRecord, RecordContent, Storage};
use minfs_client::Client;
use minfs_proto::dfs::FileType;
use minfs_state::storage::testing::{command_at, storage_options, touch};
use serde_json::Value;

use crate::support::cluster::{Cluster, EVENTUALLY, Setup, members, shared_turn};
use crate::support::load::list;
use crate::support::minfs::{ended, minfs};
use crate::support::wait::{eventually, until};

/// Starts a cluster whose nodes compare their hashes often. A node that starts with `never.yaml` does not compare.
async fn comparing(setup: Setup) -> Cluster {
    let often = "compare_interval: 300ms";
    let mut cluster = Cluster::new(Setup {
        database: "{ compare_interval: 300ms }",
        ..setup
    });
    let config = fs::read_to_string(cluster.dir().join("config.yaml")).unwrap();
    assert!(config.contains(often), "{config}");
    let never = config.replace(often, "compare_interval: 1h");
    fs::write(cluster.dir().join("never.yaml"), never).unwrap();
    cluster.form().await;
    cluster
}

async fn create(client: &Client, names: impl IntoIterator<Item = String>) {
    for name in names {
        client.create(&name, FileType::File).await.unwrap();
    }
}

/// Runs `minfs --json cluster --verify`. Returns its exit code, the result for each node by its name, and the whole
/// output.
fn verify(cluster: &Cluster) -> (i32, Vec<(String, String)>, String) {
    let command = minfs(&cluster.servers(), &["--json", "cluster", "--verify"]).spawn();
    let output = ended(command.unwrap(), "cluster --verify");
    let text = String::from_utf8(output.stdout.clone()).unwrap();
    let document: Value = serde_json::from_str(&text).unwrap_or_else(|_| panic!("{output:?}"));
    let verdict = |node: &Value| {
        let [name, verdict] = ["name", "verdict"].map(|key| node[key].as_str().unwrap().to_owned());
        (name, verdict)
    };
    let nodes = document["nodes"]
        .as_array()
        .unwrap()
        .iter()
        .map(verdict)
        .collect();
    (output.status.code().unwrap(), nodes, text)
}

#[track_caller]
fn assert_verdicts(cluster: &Cluster, exit: i32, special: Option<(usize, &str)>) {
    let (code, found, text) = verify(cluster);
    let mut expected: Vec<_> = cluster
        .all()
        .into_iter()
        .map(|n| {
            let verdict = special
                .filter(|(special, _)| *special == n)
                .map_or("agrees", |(_, verdict)| verdict);
            (cluster.node(n).name.clone(), verdict.to_owned())
        })
        .collect();
    expected.sort();
    assert_eq!((code, found), (exit, expected), "{text}");
}

/// Waits until a node ends by itself, with the exit code for a fatal error.
async fn ends(cluster: &mut Cluster, n: usize) {
    let what = format!("{} ends by itself", cluster.node(n).name);
    let ended = until(&what, EVENTUALLY, async || cluster.ended(n)).await;
    assert_eq!(ended.code(), Some(1), "{ended}");
}

/// Applies one more command to the state of a stopped node, as if the last log entry had contained it.
fn go_astray(data: &Path) -> u64 {
    let mut storage = Storage::open(&storage_options(data, 1 << 30)).unwrap();
    let last = storage.progress().unwrap().applied.unwrap();
    let command = command_at(1, touch("/only-here"));
    let record = LogRecord {
        log_id: last,
        content: RecordContent::Batch(encode_batch([&command])),
    };
    storage.apply(&[record]).unwrap()[0][0].as_ref().unwrap();
    storage.close().unwrap();
    last.index
}

#[tokio::test]
async fn a_node_whose_state_differs_stops_and_names_the_index_and_the_others_go_on() {
    let _turn = shared_turn();
    let mut cluster = comparing(Setup::default()).await;
    let client = cluster.any_client().await;
    create(&client, (0..20).map(|n| format!("/before-{n}"))).await;
    cluster.level().await;
    assert_verdicts(&cluster, 0, None);

    let leader = cluster.leader().await;
    let odd = cluster.others(leader)[0];
    cluster.terminate(odd).await;
    let index = go_astray(cluster.data_dir(odd));
    // This node does not compare by itself, but `--verify` finds the difference. The other nodes wait until this node
    // stops.
    cluster.start_with(odd, "never.yaml", &[]);
    create(&client, (0..20).map(|n| format!("/meanwhile-{n}"))).await;
    cluster.level().await;
    assert!(list(&cluster, odd, "/").await.contains(&"/only-here".to_owned()));
    assert_verdicts(&cluster, 1, Some((odd, "differs")));
    // The leader may have gone on to compare with the third node while this one started. Then it knows only an upper bound.
    let differs = "states differ at ";
    cluster.logged(leader, differs).await;
    let log = cluster.log(leader);
    let (place, _) = log.split_once(differs).unwrap().1.split_once(':').unwrap();
    match place.strip_prefix("or before index ") {
        Some(bound) => assert!(bound.parse::<u64>().unwrap() >= index, "{log}"),
        None => assert_eq!(place, format!("index {index}"), "{log}"),
    }
    cluster.terminate(odd).await;

    cluster.start(odd);
    ends(&mut cluster, odd).await;
    let said =
        format!("the state of this node differs from that of a majority at index {index}: its hash is ");
    let log = cluster.log(odd);
    let why = log.lines().last().unwrap();
    assert!(
        why.contains("the node cannot go on") && why.contains(&said),
        "{why}"
    );
    for n in cluster.others(odd) {
        assert!(why.contains(&format!("{} is ", cluster.node(n).name)), "{why}");
    }
    assert!(why.contains("move its data directory away"), "{why}");
    create(&client, (0..20).map(|n| format!("/after-{n}"))).await;
    assert_verdicts(&cluster, 6, Some((odd, "unknown")));

    // The node does not start with that state. It starts as a new node when its data were moved away.
    cluster.start(odd);
    ends(&mut cluster, odd).await;
    let log = cluster.log(odd);
    let again = log.lines().last().unwrap();
    assert!(again.contains("REFUSED") && again.contains(&said), "{again}");
    cluster.wipe(odd);
    cluster.start(odd);
    cluster.complete_and_level().await;
    assert_verdicts(&cluster, 0, None);
    let seen = list(&cluster, odd, "/").await;
    assert!(
        seen.len() == 60 && !seen.contains(&"/only-here".to_owned()),
        "{seen:?}"
    );
    // The other nodes did not stop.
    assert_eq!(cluster.running().len(), 3);
}

/// The file that contains a node's state.
fn state_file(data: &Path) -> PathBuf {
    let generations = fs::read_dir(data.join("lmdb")).unwrap();
    let mut generations: Vec<_> = generations.map(|entry| entry.unwrap().path()).collect();
    generations.retain(|path| path.is_dir());
    assert_eq!(generations.len(), 1, "{generations:?}");
    generations[0].join("data.mdb")
}

fn snapshot_file(data: &Path) -> PathBuf {
    let files = fs::read_dir(data.join("raft/snapshots")).unwrap();
    let mut files = files.map(|entry| entry.unwrap().path());
    files
        .find(|path| path.extension().is_some_and(|kind| kind == "mdb"))
        .unwrap()
}

/// Changes every record that contains `name`, and every old copy of it, directly in the file. This also works while a
/// node has the file mapped.
fn damage(file: &Path, name: &[u8]) {
    let bytes = fs::read(file).unwrap();
    let handle = File::options().write(true).open(file).unwrap();
    let places = bytes
        .windows(name.len())
        .enumerate()
        .filter(|(_, window)| *window == name);
    assert!(places.clone().count() > 0);
    for (at, _) in places {
        handle.write_all_at(b"A", at as u64).unwrap();
    }
}

/// Creates 60 files, and waits until each node has a Raft snapshot with some of them.
async fn fill_until_snapshots(cluster: &mut Cluster, client: &Client) {
    create(client, (0..60).map(|n| format!("/a-name-{n:04}"))).await;
    cluster.level().await;
    for n in cluster.all() {
        let covered = |status: &minfs_proto::admin::GetNodeStatusResponse| status.snapshot_index >= Some(20);
        cluster.until_status(n, "has a snapshot", covered).await;
    }
}

#[tokio::test]
async fn damaged_files_are_detected_and_never_used() {
    let _turn = shared_turn();
    let mut cluster = comparing(Setup::with_snapshots("100ms", 20)).await;
    let client = cluster.any_client().await;
    fill_until_snapshots(&mut cluster, &client).await;
    let leader = cluster.leader().await;
    let damaged = cluster.others(leader)[0];

    // The state is damaged: once on a killed node, once on a node that stopped cleanly.
    for clean in [false, true] {
        if clean {
            cluster.terminate(damaged).await;
        } else {
            cluster.kill(damaged);
        }
        let file = state_file(cluster.data_dir(damaged));
        damage(&file, b"a-name-0017");
        create(&client, [format!("/meanwhile-{clean}")]).await;
        cluster.start(damaged);
        let said = format!("the state in {} is damaged", file.display());
        cluster.logged(damaged, &said).await;
        cluster.complete_and_level().await;
        assert_verdicts(&cluster, 0, None);
        assert_eq!(list(&cluster, damaged, "/").await.len(), 61 + usize::from(clean));
    }

    // The state is damaged while the node runs. `--verify` reports it, the node stops, and it rebuilds its state at
    // the next start.
    let file = state_file(cluster.data_dir(damaged));
    damage(&file, b"a-name-0023");
    assert_verdicts(&cluster, 10, Some((damaged, "damaged")));
    ends(&mut cluster, damaged).await;
    let said = format!("{} is damaged: its records have the hash ", file.display());
    assert!(cluster.log(damaged).contains(&said));
    cluster.start(damaged);
    cluster.complete_and_level().await;
    assert_verdicts(&cluster, 0, None);

    // The snapshot is damaged. The node can get the data only from its peers.
    cluster.terminate(damaged).await;
    let file = snapshot_file(cluster.data_dir(damaged));
    damage(&file, b"a-name-0017");
    cluster.start(damaged);
    ends(&mut cluster, damaged).await;
    let log = cluster.log(damaged);
    let why = log.lines().last().unwrap();
    let said = format!("{} is damaged: ", file.display());
    assert!(
        why.contains(&said) && why.contains("move its data directory away"),
        "{why}"
    );
    cluster.wipe(damaged);
    cluster.start(damaged);
    let name = cluster.node(damaged).name.clone();
    cluster
        .until_status(damaged, "votes as a new incarnation", |status| {
            members(status).get(&name) == Some(&(status.incarnation, true))
        })
        .await;
    cluster.level().await;
    assert_verdicts(&cluster, 0, None);
}

/// The part of a node's log after `before`.
fn said_since(cluster: &Cluster, n: usize, before: usize) -> String {
    cluster.log(n)[before..].to_owned()
}

#[tokio::test]
async fn a_large_state_is_verified_while_it_is_served_unless_its_node_was_killed() {
    let _turn = shared_turn();
    // With this setting, every state counts as large.
    let mut cluster = Cluster::formed(Setup {
        database: "{ verify_first_up_to: 0 }",
        ..Setup::with_snapshots("100ms", 20)
    })
    .await;
    let client = cluster.any_client().await;
    fill_until_snapshots(&mut cluster, &client).await;
    let leader = cluster.leader().await;
    let n = cluster.others(leader)[0];

    // An undamaged state is verified, and upkeep learns who leads.
    cluster.terminate(n).await;
    let before = cluster.log(n).len();
    cluster.start(n);
    cluster.complete().await;
    let verified = "verified the state: ";
    eventually("the state is verified", async || {
        said_since(&cluster, n, before).contains(verified)
    })
    .await;
    let log = said_since(&cluster, n, before);
    assert!(log.find("serves clients on") < log.find(verified), "{log}");

    // A damaged state stops the node while it serves. The next start rebuilds the state.
    cluster.terminate(n).await;
    let file = state_file(cluster.data_dir(n));
    damage(&file, b"a-name-0017");
    let before = cluster.log(n).len();
    cluster.start(n);
    ends(&mut cluster, n).await;
    let log = said_since(&cluster, n, before);
    let why = log.lines().last().unwrap();
    let found = format!(
        "the node cannot go on: {} is damaged: its records have",
        file.display()
    );
    assert!(log.contains("serves clients on"), "{log}");
    assert!(
        why.contains(&found) && why.contains("the next start rebuilds it"),
        "{why}"
    );
    let before = cluster.log(n).len();
    cluster.start(n);
    cluster.complete_and_level().await;
    assert!(said_since(&cluster, n, before).contains("rebuilding the state"));
    assert_verdicts(&cluster, 0, None);

    // When the node was killed, it finds the damage before it serves.
    cluster.kill(n);
    let file = state_file(cluster.data_dir(n));
    damage(&file, b"a-name-0017");
    let before = cluster.log(n).len();
    cluster.start(n);
    cluster.complete_and_level().await;
    let log = said_since(&cluster, n, before);
    let said = format!("the state in {} is damaged", file.display());
    assert!(
        log.find(&said)
            .is_some_and(|at| Some(at) < log.find("serves clients on")),
        "{log}"
    );
    assert_verdicts(&cluster, 0, None);

    // A damaged snapshot also stops the node. The next start finds it before the node serves.
    cluster.terminate(n).await;
    let snapshot = snapshot_file(cluster.data_dir(n));
    damage(&snapshot, b"a-name-0017");
    for serves in [true, false] {
        let before = cluster.log(n).len();
        cluster.start(n);
        ends(&mut cluster, n).await;
        let log = said_since(&cluster, n, before);
        let said = format!("{} is damaged: ", snapshot.display());
        assert_eq!(log.contains("serves clients on"), serves, "{log}");
        assert!(
            log.contains(&said) && log.contains("move its data directory away"),
            "{log}"
        );
    }
}
