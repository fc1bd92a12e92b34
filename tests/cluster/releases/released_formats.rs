//! A stopped cluster of each released format opens whole: every name, time and byte. It takes writes afterwards.
//!
//! The programs of each release made its archive in `tests/golden/formats`, with `scripts/record-format.sh`.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use minfs::encoding::FORMAT;
use minfs_client::files::{Files, TransferOptions};
use minfs_client::proto::v1::DeleteVersion;
use minfs_client::{Client, Operation, Reason};
use object_store::{GetOptions, ObjectStore};
use serde_json::Value;
use tempfile::TempDir;

use crate::single_server::first_steps::refused;
use crate::support::blocks::{DataServers, content};
use crate::support::cluster::{Cluster, EVENTUALLY, Setup, shared_turn};
use crate::support::http;
use crate::support::minfs::{done, got, put};
use crate::support::process::{program, run_ok};
use crate::support::s3_gateway::{self, Gateway};
use crate::support::wait::{eventually, until};

fn archive(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/golden/formats/{name}.tar.gz"))
}

fn unpack(name: &str) -> TempDir {
    let dir = TempDir::new().unwrap();
    let mut tar = Command::new("tar");
    run_ok(tar.arg("-xzf").arg(archive(name)).current_dir(&dir));
    dir
}

/// A cluster that is not started, with the names of the archives.
fn cluster_of(nodes: usize) -> Cluster {
    Cluster::new(Setup {
        nodes,
        names: vec!["meta-0", "meta-1", "meta-2"],
        election_timeout: if nodes == 1 { "200ms" } else { "1s" },
        // The DataServers come at new addresses. They are refused until the old ones have been silent for this long.
        cluster: "{ default_replication: 2, heartbeat_timeout: 2s }",
        history: "{ min_free: 0 }",
        ..Setup::default()
    })
}

/// Each path below `dir`, with the content of a file or the target of a link.
fn tree(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut found = BTreeMap::new();
    let mut open = vec![dir.to_owned()];
    while let Some(path) = open.pop() {
        let content = match fs::read_link(&path) {
            Ok(target) => format!("-> {}", target.display()).into(),
            Err(_) if path.is_dir() => {
                open.extend(fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().path()));
                b"directory".into()
            }
            Err(_) => fs::read(&path).unwrap(),
        };
        found.insert(path.strip_prefix(dir).unwrap().to_owned(), content);
    }
    found
}

/// Starts the old DataServers, at new addresses, and compares everything with what the release had.
async fn compare(old: &Path, cluster: &mut Cluster) {
    cluster.complete().await;
    if old.join("files/mounted").exists() {
        compare_mounted(&cluster.any_client().await).await;
    }
    let mut data = DataServers::new(cluster.servers(), 2);
    for n in 0..2 {
        fs::rename(old.join(format!("ds-{n}")), data.data_dir(n)).unwrap();
        // The first release stores no id. It is `ds-PORT` there.
        let id = ["--id", &format!("ds-1819{n}")];
        let id = if data.data_dir(n).join("id").exists() {
            &[][..]
        } else {
            &id
        };
        data.start_with(n, &[id, &["--heartbeat-interval", "200ms"]].concat());
    }
    let servers = cluster.servers();
    let client = cluster.any_client().await;
    until(
        "the DataServers report from their new addresses",
        EVENTUALLY,
        async || {
            let known = client.upkeep().await.ok()?.data_servers;
            let reports = |n| {
                known
                    .iter()
                    .any(|server| server.addr == data.addr(n) && server.blocks > 0)
            };
            (reports(0) && reports(1)).then_some(())
        },
    )
    .await;
    eventually("the state has the newest format", async || {
        let state = fs::read_to_string(cluster.data_dir(0).join("lmdb/STATE")).unwrap();
        state.starts_with(&format!("minfs-state {FORMAT}\n"))
    })
    .await;

    let entries = |listing: &str| {
        serde_json::from_str::<Value>(listing).unwrap()["entries"]
            .as_array()
            .unwrap()
            .clone()
    };
    let expected = entries(&fs::read_to_string(old.join("listing.json")).unwrap());
    let found = entries(&done(&servers, &["--json", "ls", "-lR", "/"]));
    assert!(
        expected.len() >= 16 && found.len() == expected.len(),
        "{found:#?}"
    );
    for (expected, found) in expected.iter().zip(found) {
        assert_has(&found, expected);
    }
    for line in fs::read_to_string(old.join("answers.tsv"))
        .unwrap_or_default()
        .lines()
    {
        let (command, expected) = line.split_once('\t').unwrap();
        let found = done(&servers, &Vec::from_iter(command.split(' ').chain(["--json"])));
        assert_has(&found.parse().unwrap(), &expected.parse().unwrap());
    }

    // New blocks must not take the numbers of old ones.
    let new = old.join("files/new");
    fs::write(&new, content(1, 300_000)).unwrap();
    put(&servers, &new, "/new");
    for (name, at) in [("files", &[][..]), ("snapshot", &["--at", "before"])] {
        if old.join(name).exists() {
            let copy = cluster.dir().join(name);
            done(
                &servers,
                &[
                    &["sync", "--exclude=*.special", "minfs:/", copy.to_str().unwrap()],
                    at,
                ]
                .concat(),
            );
            let found = tree(&copy);
            let expected = tree(&old.join(name));
            assert!(
                found == expected,
                "{name}: {:?} instead of {:?}",
                found.keys(),
                expected.keys()
            );
        }
    }
    if old.join("snapshot").exists() {
        assert!(done(&servers, &["quota", "/early"]).contains("at most 1073741824"));
        done(&servers, &["restore", "/late/gone"]);
        assert_eq!(got(&servers, "/late/gone/below/file").len(), 30_000);
    }
    if old.join("versions").exists() {
        let gateway = Gateway::start(&servers, &[]);
        locks_bind(old, &client, &gateway).await;
        policies_bind(old, &gateway).await;
    }
}

/// Later releases may add fields.
fn assert_has(found: &Value, expected: &Value) {
    for (key, value) in expected.as_object().unwrap() {
        assert_eq!(found[key], *value, "{key} of {found}");
    }
}

/// What no listing shows of a mount's files. No DataServer runs yet, so none has rewritten them.
async fn compare_mounted(client: &Client) {
    let [mount] = &client.mounts().await.unwrap()[..] else {
        panic!("the archive has one session")
    };
    client.end_mount(mount.id).await.unwrap();
    let files = Files::new(client.clone(), TransferOptions::default());
    let first_block = async |path| {
        files
            .open(path)
            .await
            .unwrap()
            .block_at(0)
            .await
            .unwrap()
            .unwrap()
    };
    assert_eq!(first_block("/mounted/patched").await.extents, 4);
    assert!(first_block("/mounted/sparse").await.is_hole);
    let linked = client.stat("/mounted/below/linked").await.unwrap();
    assert_eq!((linked.mtime_ms, linked.mtime_ns), (1_700_000_000_123, 456_789));
    assert_eq!(linked.extended["user.colour"], b"blue");
}

/// No version in the bucket `locked` can be deleted, each has its content, and a new file gets the default retention.
async fn locks_bind(old: &Path, client: &Client, gateway: &Gateway) {
    let s3 = s3_gateway::client(&gateway.endpoint, "locked");
    let mut versions = tree(&old.join("versions/locked"));
    versions.retain(|path, _| path.iter().count() == 2);
    assert_eq!(versions.len(), 4);
    for (path, content) in versions {
        let (key, id) = path.to_str().unwrap().split_once('/').unwrap();
        let delete = Operation::DeleteVersion(DeleteVersion {
            bucket: Some("/locked".into()),
            key: key.to_owned(),
            id: id.to_owned(),
            bypass_governance: key != "governance",
            ..DeleteVersion::default()
        });
        assert_eq!(
            client.change(delete).await.unwrap_err().reason(),
            Some(Reason::ObjectLocked),
            "{path:?}"
        );
        let options = GetOptions {
            version: Some(id.to_owned()),
            ..GetOptions::default()
        };
        let found = s3.get_opts(&key.into(), options).await.unwrap();
        assert!(found.bytes().await.unwrap() == content, "{path:?}");
    }
    client.copy("/new", "/locked/new", false).await.unwrap();
    for path in ["/locked/new", "/locked"] {
        let refused = client.delete_forever(path, true).await.unwrap_err();
        assert_eq!(refused.reason(), Some(Reason::ObjectLocked), "{path}");
    }
}

async fn policies_bind(old: &Path, gateway: &Gateway) {
    let address = gateway.endpoint.strip_prefix("http://").unwrap();
    for (key, status) in [
        ("page", 200),
        ("by-acl", 200),
        ("page-denied", 403),
        ("private", 403),
    ] {
        let answer = http::get(address, &format!("/site/{key}")).await.unwrap();
        assert_eq!(answer.0, status, "{key}: {answer:?}");
    }
    // Its folder was renamed and renamed back, which has cancelled its ACL.
    if old.join("files/site/renamed").exists() {
        let answer = http::get(address, "/site/renamed/by-acl").await.unwrap();
        assert_eq!(answer.0, 403, "{answer:?}");
    }
}

/// With `crashed`, the node does not trust its state, and makes it anew from the snapshot and the log.
async fn opens(format: u32, crashed: bool) {
    let _turn = shared_turn();
    let old = unpack(&format.to_string());
    let mut cluster = cluster_of(1);
    fs::rename(old.path().join("meta-0"), cluster.data_dir(0)).unwrap();
    if crashed {
        fs::remove_dir_all(cluster.data_dir(0).join("lmdb")).unwrap();
    }
    cluster.start(0);
    compare(old.path(), &mut cluster).await;
}

macro_rules! formats {
    ($($test:ident: $format:literal, $crashed:literal;)*) => {
        const OPENED: &[u32] = &[$($format),*];
        $(
            #[tokio::test]
            async fn $test() {
                opens($format, $crashed).await;
            }
        )*
    };
}

formats! {
    format_5_opens: 5, false;
    format_6_opens: 6, false;
    format_7_opens: 7, false;
    format_8_opens: 8, false;
    format_9_opens: 9, false;
    format_10_opens: 10, false;
    the_log_of_format_10_is_applied: 10, true;
    format_14_opens: 14, false;
    the_log_of_format_14_is_applied: 14, true;
    format_15_opens: 15, false;
    the_log_of_format_15_is_applied: 15, true;
    format_16_opens: 16, false;
    the_log_of_format_16_is_applied: 16, true;
    format_17_opens: 17, false;
    the_log_of_format_17_is_applied: 17, true;
}

#[test]
fn each_released_format_is_tested() {
    let page = include_str!("../../../docs/formats.md");
    let listed = page
        .lines()
        .filter_map(|line| line.strip_prefix("| state ")?.split(' ').next()?.parse().ok());
    let mut tested = [&[3], OPENED].concat();
    tested.dedup();
    assert_eq!(listed.collect::<Vec<u32>>(), tested);
}

fn convert(cluster: &Cluster, new: &Path, old: &[&Path], options: &[&str]) -> Output {
    let mut command = Command::new(program("metaserver"));
    command
        .args(["convert", "--yes", "--node-id", "meta-0", "--data-dir"])
        .arg(new);
    command
        .args(old)
        .args(options)
        .current_dir(cluster.dir())
        .output()
        .unwrap()
}

#[tokio::test]
async fn format_3_is_refused_with_the_way_out_and_converted() {
    let _turn = shared_turn();
    let old = unpack("3");
    let mut cluster = cluster_of(1);
    let new = cluster.data_dir(0).to_owned();
    let meta = old.path().join("meta-0");
    let before = tree(&meta);
    fs::rename(&meta, &new).unwrap();
    cluster.start(0);
    assert!(
        !until("the node ends", EVENTUALLY, async || cluster.ended(0))
            .await
            .success()
    );
    assert!(
        cluster.log(0).contains("`metaserver convert"),
        "{}",
        cluster.log(0)
    );
    refused(&convert(&cluster, &new, &[&new], &[]), 1, "must stay as it is");
    fs::rename(&new, &meta).unwrap();

    let output = convert(&cluster, &new, &[&meta], &[]);
    assert!(output.status.success(), "{output:?}");
    assert!(tree(&meta) == before, "the old directory has changed");
    refused(
        &convert(&cluster, &new, &[&meta], &[]),
        1,
        "has data of a MetaServer",
    );
    cluster.start(0);
    compare(old.path(), &mut cluster).await;
}

#[tokio::test]
async fn a_data_server_of_the_first_release_keeps_its_default_id() {
    let old = unpack("3");
    let cluster = cluster_of(1);
    let mut data = DataServers::new(cluster.servers(), 1);
    fs::rename(old.path().join("ds-0"), data.data_dir(0)).unwrap();
    data.start_with(0, &[]);
    let stored = async || fs::read_to_string(data.data_dir(0).join("id")).ok();
    let id = until("it stores its id", EVENTUALLY, stored).await;
    assert_eq!(id.trim(), data.addr(0).replace("localhost:", "ds-"));
}

#[tokio::test]
async fn a_killed_cluster_of_format_3_is_converted_from_a_majority() {
    let _turn = shared_turn();
    let old = unpack("3-killed");
    let mut cluster = cluster_of(3);
    let [behind, whole] = ["meta-0", "meta-1"].map(|name| old.path().join(name));
    let new = cluster.data_dir(0).to_owned();
    refused(
        &convert(&cluster, &new, &[&behind, &behind], &[]),
        1,
        "may have acknowledged",
    );
    let other = unpack("3");
    refused(
        &convert(&cluster, &new, &[&whole, &other.path().join("meta-0")], &[]),
        1,
        "different clusters",
    );
    // As after a loss of power, which also cut a write short.
    fs::remove_dir_all(whole.join("lmdb")).unwrap();
    let log = whole
        .join("raft/log")
        .join(tree(&whole.join("raft/log")).pop_last().unwrap().0);
    fs::write(&log, [fs::read(&log).unwrap(), vec![0, 0, 0, 1, 7, 7]].concat()).unwrap();

    let output = convert(&cluster, &new, &[&behind, &whole], &[]);
    assert!(output.status.success(), "{output:?}");
    for n in cluster.all() {
        cluster.bootstrap(n);
    }
    compare(old.path(), &mut cluster).await;
}

#[tokio::test]
async fn damaged_data_of_format_3_are_not_converted() {
    let old = unpack("3");
    let cluster = cluster_of(1);
    let meta = old.path().join("meta-0");
    let new = cluster.data_dir(0);
    let files = tree(&meta.join("raft"))
        .into_iter()
        .map(|(path, bytes)| (meta.join("raft").join(path), bytes));
    let files: Vec<_> = files
        .filter(|(path, bytes)| path.is_file() && !bytes.is_empty())
        .collect();
    assert_eq!(
        files.len(),
        5,
        "the identity, a snapshot of two files, and a log of two"
    );
    for (path, bytes) in files {
        let mut damaged = bytes.clone();
        damaged[bytes.len() / 2] ^= 1;
        fs::write(&path, damaged).unwrap();
        refused(&convert(&cluster, new, &[&meta], &[]), 1, "is damaged");
        assert!(!new.join("raft").exists());
        fs::write(&path, bytes).unwrap();
    }
}
