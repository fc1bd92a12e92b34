//! Damage in the cluster is mended from a backup, and damage in a backup costs only the files that it names.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};
use tempfile::TempDir;

use super::{Operator, Tree, bundles, text};
use crate::support::blocks::DataServers;
use crate::support::cluster::{Cluster, EVENTUALLY, Setup, shared_turn};
use crate::support::wait::until;

fn flip_a_bit(file: &Path, at: u64) {
    let file = fs::File::options().read(true).write(true).open(file).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, at).unwrap();
    file.write_all_at(&[byte[0] ^ 1], at).unwrap();
}

/// What is wrong, and the affected files.
fn damage_in(report: &Value) -> Vec<(&str, Vec<&str>)> {
    let damage = report["damage"].as_array().unwrap().iter();
    let files = |one| {
        Vec::from_iter(
            Value::as_array(one)
                .unwrap()
                .iter()
                .map(|file| file.as_str().unwrap()),
        )
    };
    damage
        .map(|one| (one["what"].as_str().unwrap(), files(&one["files"])))
        .collect()
}

fn without(mut tree: Tree, names: &[&str]) -> Tree {
    tree.retain(|path, _| !names.iter().any(|name| name.ends_with(&format!("/{path}"))));
    tree
}

#[tokio::test]
async fn a_secured_cluster_gets_lost_blocks_back_and_a_damaged_backup_names_its_files() {
    let _turn = shared_turn();
    let mut cluster = Cluster::new(Setup {
        cluster: "{ default_replication: 1, heartbeat_timeout: 5m, permanent_down_threshold: 10m }",
        scheduler: "{ block_size: 1MiB }",
        ..Setup::with_nodes(1)
    });
    let mut data = DataServers::secured(&mut cluster, 2, &[]).await;
    let client = cluster.any_client().await;
    let dir = TempDir::new().unwrap();
    let operator =
        Operator::of(&cluster.servers()).with("MINFS_SECURITY_DIR", &cluster.security_dir("admin"));
    let place = text(dir.path());
    // Each backup adds one bundle.
    let mut trees = Vec::new();
    for (seed, name) in (1..).zip(["/a", "/b", "/c"]) {
        trees.push(operator.put(name, seed, [50_000, 3_000_000]));
        assert_eq!(operator.back_up(place).1, 3_050_000);
    }
    operator.ends(0, &["snapshot", "create", "monday"]);
    operator.ends(0, &["rm", "/b/0/file-0"]);

    // One DataServer is gone with half of the blocks, and a block of the other one is damaged.
    data.terminate(0).await;
    let is_large = |file: &PathBuf| file.metadata().unwrap().len() > 900_000;
    flip_a_bit(&data.blocks(1).into_values().rfind(is_large).unwrap(), 1000);
    operator.says(1, "minfs backup repair", &["fsck", "--deep"]);
    assert_eq!(
        operator.back_up(place).1,
        0,
        "the backup has what the cluster has lost"
    );
    let is_whole = async || {
        operator.ends(0, &["backup", "repair", place]);
        operator
            .command(&["fsck", "--deep"])
            .output()
            .unwrap()
            .status
            .success()
            .then_some(())
    };
    until(
        "the damaged block is reported, and repaired",
        EVENTUALLY,
        is_whole,
    )
    .await;
    assert_eq!(
        [operator.tree("/a"), operator.tree("/c")],
        [trees[0].clone(), trees[2].clone()]
    );

    let [flipped, missing, cut] = &bundles(dir.path())[..] else {
        panic!("{:?}", bundles(dir.path()))
    };
    let verify = ["backup", "verify", place];
    flip_a_bit(flipped, 1_500_000);
    operator.says(0, "the content was not read", &verify);
    let report = operator.json(10, &["backup", "verify", "--read-data", place]);
    assert_eq!(
        report["damage"][0]["bundle"],
        json!(text(flipped.strip_prefix(place).unwrap()))
    );
    assert_eq!(damage_in(&report)[0].1, ["/a/0/file-1"]);
    fs::remove_file(missing).unwrap();
    fs::File::options()
        .write(true)
        .open(cut)
        .unwrap()
        .set_len(1000)
        .unwrap();
    let both = |dir: &str| vec![format!("/{dir}/0/file-0"), format!("/{dir}/0/file-1")];
    let report = operator.json(10, &verify);
    let found = damage_in(&report);
    assert_eq!(
        found[0],
        (
            "is missing",
            vec!["/b/0/file-1", "/b/0/file-0 (in snapshot monday)"]
        )
    );
    assert!(
        found.len() == 2 && found[1].0 == "is cut off" && found[1].1 == both("c"),
        "{found:?}"
    );
    assert_eq!(
        operator.extracted(10, place, "/a"),
        without(trees[0].clone(), &["/a/0/file-1"])
    );

    // The next backup does not trust these bundles.
    assert_eq!(operator.back_up(place).1, 3 * 3_050_000);
    let read = |share| {
        operator.json(0, &["backup", "verify", "--read-data-subset", share, place])["read_bytes"].clone()
    };
    let [some, all] = ["1%", "100%"].map(|share| read(share).as_u64().unwrap());
    assert!(
        0 < some && some < all && all == 3 * 3_050_000,
        "one of two bundles has {some} of {all} bytes"
    );
    // The share counts bytes, so the smaller bundle is not enough.
    assert!((0..8).all(|_| read("50%").as_u64() >= Some(all / 2)));
    operator.says(
        2,
        "such as 5%",
        &["backup", "verify", "--read-data-subset", "0.5", place],
    );

    // A backup has all that the cluster still has, and displaces no whole one.
    let whole = operator.list(place).pop().unwrap();
    operator.put("/d", 4, [2_000_000]);
    let newer = operator.put("/e", 5, [50_000]);
    let block = client.locate("/d/0/file-0").await.unwrap().blocks[0].id;
    flip_a_bit(&data.blocks(1)[&block], 1000);
    let report = operator.json(10, &["backup", "create", "--with-content", place]);
    assert_eq!(
        (
            damage_in(&report)[0].1.clone(),
            &report["content"]["unreadable_files"]
        ),
        (vec!["/d/0/file-0"], &json!(1))
    );
    operator.says(10, "/d/0/file-0", &verify);
    assert_eq!(operator.extracted(0, place, "/e"), newer);
    operator.ends(0, &["backup", "prune", "--keep-last", "1", place]);
    assert_eq!(operator.list(place)[..1], [whole]);
}
