//! All MetaServers are lost. The cluster begins anew from a backup, while files were overwritten, deleted and created since,
//! and the past has expired. Every file of the backup is whole, and no number is used twice.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Output;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::thread::JoinHandle;

use minfs_client::Client;
use minfs_client::files::{Files, TransferOptions};
use minfs_client::proto::admin::Role;

use super::{file, metaserver, put_files, text};
use crate::files::patched_files::file::PatchedFile;
use crate::support::blocks::{DataServers, checked, content, put_bytes};
use crate::support::cluster::{Cluster, EVENTUALLY, Setup, shared_turn};
use crate::support::minfs::{done, ended, got, minfs, put};
use crate::support::small_disk::SmallDisk;
use crate::support::wait::{eventually, until};

/// The past expires at once, because the DataServers never have enough space. Only snapshots keep something.
fn without_a_past() -> Setup {
    Setup {
        cluster: "{ heartbeat_timeout: 3s, permanent_down_threshold: 6s, default_replication: 2 }",
        scheduler: "{ fsck_interval: 1s, gc_interval: 1s, write_lease: 1s, orphan_grace: 2s }",
        history: "{ min_free: 1.0 }",
        ..Setup::default()
    }
}

/// Runs `metaserver restore` for the node `name`, and confirms.
pub(super) fn restore(cluster: &Cluster, name: &str, data_dir: &Path, backup: &Path) -> Output {
    let config = cluster.dir().join("config.yaml");
    let [config, data_dir, backup] = [&config, data_dir, backup].map(|path| path.to_str().unwrap());
    let node = ["--config", config, "--node-id", name, "--data-dir", data_dir];
    metaserver(&[&["restore"], &node[..], &[backup]].concat(), "yes\n")
}

#[track_caller]
fn refused(output: &Output, why: &str) {
    let said = text(output);
    assert!(
        !output.status.success() && said.contains(why),
        "expected {why:?}: {said}"
    );
}

/// A client that replaces the file `/busy` without a pause. Versions of such a file are forgotten at once.
struct BusyWriter {
    versions: Arc<AtomicU64>,
    stop: Arc<AtomicBool>,
    thread: JoinHandle<()>,
}

async fn replace_until(client: Client, versions: &AtomicU64, stop: &AtomicBool) {
    let files = Files::new(client, TransferOptions::default());
    while !stop.load(Relaxed) {
        let version = versions.load(Relaxed) + 1;
        put_bytes(&files, "/busy", &content(version, 1000)).await;
        versions.store(version, Relaxed);
    }
}

impl BusyWriter {
    fn start(client: Client) -> BusyWriter {
        let versions = Arc::<AtomicU64>::default();
        let stop = Arc::<AtomicBool>::default();
        let written = versions.clone();
        let stopped = stop.clone();
        let thread = std::thread::spawn(move || {
            actix_rt::System::new().block_on(replace_until(client, &written, &stopped))
        });
        BusyWriter {
            versions,
            stop,
            thread,
        }
    }

    /// Waits until it has written some more versions.
    async fn go_on(&self) {
        let goal = self.versions.load(Relaxed) + 5;
        let written = async || (self.versions.load(Relaxed) >= goal).then_some(());
        until("the file is replaced again", EVENTUALLY, written).await;
    }

    /// Returns the number of versions.
    fn stop(self) -> u64 {
        self.stop.store(true, Relaxed);
        self.thread.join().unwrap();
        self.versions.load(Relaxed)
    }
}

/// Deletes a file and waits until its blocks are deleted. So the blocks of all that was deleted before have gone, too, unless a
/// snapshot keeps them.
async fn garbage_is_deleted(data: &DataServers, servers: &str) {
    let blocks = put_files(data, servers, "control", 1);
    done(servers, &["rm", "/control-0"]);
    eventually("the past has expired", async || {
        let there = data.replicas();
        blocks.iter().all(|block| !there.contains_key(block))
    })
    .await;
}

#[tokio::test]
async fn a_cluster_begins_anew_from_a_backup_with_every_file_whole() {
    let _turn = shared_turn();
    let mut cluster = Cluster::formed(without_a_past()).await;
    let mut data = DataServers::started(&cluster, 3).await;
    let servers = cluster.servers();
    let before = ["kept", "deleted", "replaced"];
    for prefix in before {
        put_files(&data, &servers, prefix, 2);
    }
    let mut patched = PatchedFile::of_all_kinds(&cluster.any_client().await, "/patched").await;
    let busy = BusyWriter::start(cluster.any_client().await);
    busy.go_on().await;

    let place = cluster.dir().join("backups");
    let create = ["backup", "create", "--metadata-only", place.to_str().unwrap()];
    let missing = ended(minfs(&servers, &create).spawn().unwrap(), "create");
    refused(&missing, "No such file or directory");
    fs::create_dir(&place).unwrap();
    let small = cluster.dir().join("small");
    let full = SmallDisk::mount(&small, 8);
    if let Some(disk) = &full {
        disk.fill(0);
        let create = ["backup", "create", "--metadata-only", small.to_str().unwrap()];
        let output = ended(minfs(&servers, &create).spawn().unwrap(), "create");
        refused(&output, "No space left on device");
    }
    println!("{}", done(&servers, &create));
    busy.go_on().await;
    let versions = busy.stop();
    // An amendment frees the blocks that no snapshot needs.
    let in_the_backup = patched.bytes.clone();
    patched.truncate(0).await;
    patched.session.close().await;

    let newer = change_everything(&cluster, &data).await;
    let name = cluster.node(0).name.clone();
    let dir = cluster.data_dir(0).to_owned();
    refuses_what_would_harm(&mut cluster, &name, &dir, &place);
    if full.is_some() {
        let output = restore(&cluster, &name, &small.join("data"), &place);
        refused(&output, "No space left on device");
    }
    let restored = restore(&cluster, &name, &dir, &place);
    assert!(restored.status.success(), "{}", text(&restored));
    assert!(text(&restored).contains("Repeat each later deletion or revocation"));
    cluster.start(0);
    let leads = |status: &_| minfs_client::proto::admin::GetNodeStatusResponse::role(status) == Role::Leader;
    cluster.until_status(0, "leads itself", leads).await;

    let client = cluster.any_client().await;
    data.alive(&client, 3).await;
    let whole = || {
        assert!(got(&servers, "/patched") == in_the_backup);
        for prefix in before {
            for n in 0..2 {
                assert!(
                    got(&servers, &format!("/{prefix}-{n}")) == file(prefix, n),
                    "{prefix}-{n}"
                );
            }
        }
    };
    whole();
    let busy = got(&servers, "/busy");
    assert!(
        (1..=versions).any(|version| busy == content(version, 1000)),
        "/busy is mixed up"
    );
    let counts = until("everything is healthy", EVENTUALLY, async || {
        let counts = checked(&client).await?;
        (counts.healthy == counts.files).then_some(counts)
    });
    assert_eq!(counts.await.files, 8);

    numbers_go_on(&data, &servers, &client, &newer).await;

    // The others come with empty disks, and one of them takes over.
    cluster.start(1);
    cluster.start(2);
    cluster.complete_and_level().await;
    cluster.kill(0);
    whole();
}

/// Deletes, replaces and creates files, and waits until what was before has expired. Returns the blocks of the new files.
async fn change_everything(cluster: &Cluster, data: &DataServers) -> BTreeSet<u64> {
    let servers = cluster.servers();
    let local = cluster.dir().join("local");
    fs::write(&local, "something else").unwrap();
    for n in 0..2 {
        done(&servers, &["rm", &format!("/deleted-{n}")]);
        put(&servers, &local, &format!("/replaced-{n}"));
    }
    let newer = put_files(data, &servers, "newer", 2);
    garbage_is_deleted(data, &servers).await;
    newer
}

/// New files get numbers above all that the lost cluster can have given out. The blocks of its newest files stay.
async fn numbers_go_on(data: &DataServers, servers: &str, client: &Client, newer: &BTreeSet<u64>) {
    let new = put_files(data, servers, "new", 2);
    assert!(new.iter().all(|block| *block > 1 << 40), "{new:?}");
    until(
        "the blocks of newer files are held back",
        EVENTUALLY,
        async || {
            let upkeep = client.upkeep().await.ok()?;
            let held_back: u64 = upkeep.data_servers.iter().map(|server| server.held_back).sum();
            (held_back >= newer.len() as u64).then_some(())
        },
    )
    .await;
    let there = data.replicas();
    assert!(
        newer.iter().all(|block| there.contains_key(block)),
        "{newer:?} {there:?}"
    );
}

/// Everything that `metaserver restore` refuses. At the end all MetaServers are stopped and have lost their data.
fn refuses_what_would_harm(cluster: &mut Cluster, name: &str, dir: &Path, place: &Path) {
    let elsewhere = cluster.dir().join("elsewhere");
    refused(&restore(cluster, name, dir, place), "is in use by process");
    refused(
        &restore(cluster, name, &elsewhere, place),
        "MetaServers with data answer: ",
    );
    cluster.kill_each(cluster.all());
    refused(&restore(cluster, name, dir, place), "has data of a MetaServer");
    for n in cluster.all() {
        cluster.wipe(n);
    }
    refused(
        &restore(cluster, "meta-1", dir, place),
        "no peer has the id `meta-1`",
    );
    let backup = place.to_str().unwrap();
    let wrong = cluster.dir().join("wrong.yaml");
    fs::write(&wrong, "raft: { peers: [] }").unwrap();
    let output = metaserver(&["restore", "--config", wrong.to_str().unwrap(), backup], "yes\n");
    refused(&output, "raft.peers");
    refused(&restore(cluster, name, dir, &elsewhere), "there is no backup in");

    let damaged = cluster.dir().join("damaged");
    fs::create_dir(&damaged).unwrap();
    for object in fs::read_dir(place).unwrap() {
        let object = object.unwrap().path();
        let mut bytes = fs::read(&object).unwrap();
        if object.extension().unwrap() == "state" {
            let middle = bytes.len() / 2;
            bytes[middle] ^= 1;
        }
        fs::write(damaged.join(object.file_name().unwrap()), bytes).unwrap();
    }
    refused(&restore(cluster, name, dir, &damaged), "is damaged");
    assert!(!dir.join("raft").exists() && !dir.join("restoring").exists());
    let verified = minfs("localhost:1", &["backup", "verify", damaged.to_str().unwrap()]);
    let verified = ended({ verified }.spawn().unwrap(), "verify");
    assert_eq!(verified.status.code(), Some(10), "{}", text(&verified));
    for object in fs::read_dir(&damaged).unwrap() {
        let object = object.unwrap().path();
        if object.extension().unwrap() == "json" {
            let manifest = fs::read_to_string(&object).unwrap();
            fs::write(&object, manifest.replace("\"format\": ", "\"format\": 9")).unwrap();
        }
    }
    refused(&restore(cluster, name, dir, &damaged), "its format is 9");
}
