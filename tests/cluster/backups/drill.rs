//! The whole site burns. Before that, clients write, and backups are made, pruned and killed at random points. Afterwards each
//! backup that is left gives exactly the tree of its moment: extracted, as one server, and as a cluster of another size.
//!
//! `MINFS_DRILL_FILES` is the number of files that are there from the start. With `--nocapture` it prints its times.

use std::collections::BTreeMap;
use std::fs;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use minfs_client::files::{Files, TransferOptions};
use minfs_client::{Client, Replace};
use tempfile::TempDir;
use xxhash_rust::xxh3::xxh3_64;

use super::{Operator, Tree, bundles, files_in, text};
use crate::single_server::standalone::Standalone;
use crate::support::blocks::{DataServers, content, impatient, put_bytes};
use crate::support::cluster::{Cluster, EVENTUALLY, Setup};
use crate::support::process::program;
use crate::support::wait::{eventually, until};

const WRITERS: usize = 2;
const ROUNDS: usize = 5;

/// What the directory of a writer has after each of its changes. The last one may be under way.
type History = Arc<Mutex<Vec<Tree>>>;

/// Creates, replaces, renames and deletes files. The cluster keeps no past, so their blocks go at once.
async fn write(client: Client, dir: String, history: History, stop: Arc<AtomicBool>) {
    let files = Files::new(client.clone(), TransferOptions::default());
    let mut tree = Tree::new();
    while !stop.load(Relaxed) {
        let [name, other] = [0; 2].map(|_| rand::random_range(0..12).to_string());
        let path = format!("{dir}/{name}");
        let choice = rand::random_range(0..10);
        let announce = |tree: &Tree| history.lock().unwrap().push(tree.clone());
        match tree.remove(&name) {
            Some(_) if choice < 2 => {
                announce(&tree);
                client.delete(path.as_str(), false).await.unwrap();
            }
            Some(checksum) if choice < 4 && name != other => {
                tree.insert(other.clone(), checksum);
                announce(&tree);
                client
                    .rename(path.as_str(), format!("{dir}/{other}").as_str(), Replace::Yes)
                    .await
                    .unwrap();
            }
            Some(_) | None => {
                let size = [0, 100, 9_000, 70_000, 400_000][choice % 5];
                let bytes = content(rand::random(), size);
                tree.insert(name, xxh3_64(&bytes));
                announce(&tree);
                put_bytes(&files, &path, &bytes).await;
            }
        }
        // Leaves CPU time to the backups.
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Runs a command, and kills it at a random point within `time`.
fn kill_within(time: Duration, mut command: Command) {
    let mut process = command.spawn().unwrap();
    std::thread::sleep(time.mul_f64(rand::random()));
    process.kill().unwrap();
    let ended = process.wait_with_output().unwrap();
    assert!(ended.status.code().is_none_or(|code| code == 0), "{ended:?}");
}

fn timed<T>(what: &str, work: impl FnOnce() -> T) -> (T, Duration) {
    let begun = Instant::now();
    let done = work();
    println!("{what}: {:.2?}", begun.elapsed());
    (done, begun.elapsed())
}

/// The part of a tree below a directory.
fn below(tree: &Tree, dir: &str) -> Tree {
    tree.iter()
        .filter_map(|(path, checksum)| Some((path.strip_prefix(dir)?.to_owned(), *checksum)))
        .collect()
}

/// For each backup, the trees that each writer had while it was made.
type Moments = BTreeMap<String, Vec<Vec<Tree>>>;

/// Makes and prunes backups while clients write. Returns the files that never change, and the moments.
async fn before_the_fire(place: &str) -> (Tree, Moments) {
    let count = std::env::var("MINFS_DRILL_FILES").map_or(150, |count| count.parse().unwrap());
    let cluster = Cluster::formed(impatient()).await;
    let _data = DataServers::started(&cluster, 3).await;
    let client = cluster.any_client().await;
    let operator = Operator::of(&cluster.servers());
    let sizes = (0..count).map(|n| if n % 1000 == 7 { 9 << 20 } else { n * 7919 % 30_000 });
    let (fixed, _) = timed("put", || operator.put("/fixed", 1, sizes));
    let histories = [0; WRITERS].map(|_| Arc::new(Mutex::new(vec![Tree::new()])));
    let stop = Arc::<AtomicBool>::default();
    let mut writers = Vec::new();
    for (n, history) in histories.iter().enumerate() {
        client
            .create_with_parents(format!("/{n}").as_str())
            .await
            .unwrap();
        writers.push(tokio::spawn(write(
            client.clone(),
            format!("/{n}"),
            history.clone(),
            stop.clone(),
        )));
    }
    let lengths = || histories.each_ref().map(|history| history.lock().unwrap().len());
    let create = ["backup", "create", "--with-content", place];
    let prune = ["backup", "prune", "--keep-last", "3", place];
    let mut moments = Moments::new();
    let mut time = Duration::from_millis(500);
    for _ in 0..ROUNDS {
        let goal = lengths().map(|length| length + 10);
        let have_written = async || {
            lengths()
                .iter()
                .zip(goal)
                .all(|(length, goal)| *length >= goal)
                .then_some(())
        };
        until("the clients go on", EVENTUALLY, have_written).await;
        for is_killed in [true, false] {
            let before = lengths();
            // One prune is killed, and one runs to its end, while the backup is being made.
            std::thread::scope(|scope| {
                if is_killed {
                    scope.spawn(|| kill_within(time / 4, operator.command(&prune)));
                    kill_within(time, operator.command(&create));
                } else {
                    scope.spawn(|| operator.ends(0, &prune));
                    (_, time) = timed("backup", || operator.back_up(place));
                }
            });
            let since = |(history, before): (&History, usize)| {
                history.lock().unwrap()[before.saturating_sub(2)..].to_vec()
            };
            let trees: Vec<_> = histories.iter().zip(before).map(since).collect();
            for backup in operator.list(place) {
                moments.entry(backup).or_insert_with(|| trees.clone());
            }
        }
    }
    stop.store(true, Relaxed);
    for writer in writers {
        writer.await.unwrap();
    }
    operator.ends(0, &prune);
    // The last request of a killed backup may arrive after the next one has cleaned up.
    let held = client.snapshots().await.unwrap().snapshots;
    assert!(held.len() <= 1, "{held:?}");
    (fixed, moments)
}

/// Restores the backup onto one MetaServer and two DataServers, and returns what they have.
async fn restored_cluster(backup: &str) -> Tree {
    let mut cluster = Cluster::new(Setup {
        cluster: "{ default_replication: 2 }",
        ..Setup::with_nodes(1)
    });
    let config = cluster.dir().join("config.yaml");
    let mut restore = Command::new(program("metaserver"));
    restore.args([
        "restore",
        "--yes",
        "--config",
        text(&config),
        "--node-id",
        &cluster.node(0).name,
        backup,
    ]);
    let (restored, _) = timed("metaserver restore", || {
        restore
            .arg("--data-dir")
            .arg(cluster.data_dir(0))
            .output()
            .unwrap()
    });
    let said = String::from_utf8_lossy(&restored.stdout);
    assert!(
        said.contains(&format!("minfs backup repair {backup}")),
        "{restored:?}"
    );
    cluster.start(0);
    let _data = DataServers::started(&cluster, 2).await;
    let operator = Operator::of(&cluster.servers());
    let repair = ["backup", "repair", backup];
    let fsck = || operator.command(&["fsck"]).output().unwrap();
    // fsck does not report a block as missing in the first seconds after its write.
    eventually("fsck misses the blocks", async || {
        let said = fsck().stdout;
        String::from_utf8_lossy(&said).contains("minfs backup repair")
    })
    .await;
    operator.says(1, "minfs backup repair", &["fsck"]);
    kill_within(Duration::from_millis(500), operator.command(&repair));
    timed("repair", || operator.ends(0, &repair));
    operator.says(0, "has lost none", &repair);
    let is_healthy = async || fsck().status.success().then_some(());
    until("all files have two replicas", EVENTUALLY, is_healthy).await;
    operator.tree("/")
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: takes a minute of CPU time"]
async fn after_the_loss_of_all_servers_each_backup_gives_the_tree_of_its_moment() {
    let _turn = crate::single_server::standalone::turn();
    let dir = TempDir::new().unwrap();
    let place = text(dir.path());
    let nobody = Operator::of(super::NO_CLUSTER);
    let (fixed, moments) = before_the_fire(place).await;
    let left = nobody.list(place);
    assert_eq!(left.len(), 3);
    for (n, backup) in left.iter().enumerate() {
        timed("verify", || {
            nobody.ends(0, &["backup", "verify", "--read-data", backup])
        });
        let (tree, _) = timed("extract and compare", || nobody.extracted(0, backup, "/"));
        assert!(below(&tree, "fixed/") == fixed, "{backup}");
        let written = moments[backup].iter().enumerate().map(|(writer, trees)| {
            let found = below(&tree, &format!("{writer}/"));
            assert!(
                trees.contains(&found),
                "{backup}: writer {writer} never had {found:?}"
            );
            found.len()
        });
        assert_eq!(tree.len(), fixed.len() + written.sum::<usize>());
        let restored = match n {
            0 => restored_cluster(backup).await,
            _ => {
                let data = TempDir::new().unwrap();
                let (server, _) = timed("server --restore", || {
                    Standalone::start(data.path(), &["--restore", backup])
                });
                Operator::of(&server.server).tree("/")
            }
        };
        assert!(restored == tree, "{backup}");
        // The others stay whole.
        nobody.ends(0, &["backup", "delete", backup]);
    }
    assert!(bundles(dir.path()).is_empty());
    let rest = files_in(dir.path());
    assert!(
        rest.iter()
            .all(|file| text(file).ends_with(".tmp") && fs::metadata(file).unwrap().len() < 1 << 20),
        "{rest:?}"
    );
}
