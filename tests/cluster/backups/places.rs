//! What backups do to their place: they go on after an interruption, free space, meet a full disk, and lie in S3.

use std::path::Path;
use std::time::{Duration, Instant};

use tempfile::TempDir;

use super::{NO_CLUSTER, Operator, bundles, size_of, text};
use crate::support::blocks::{DataServers, impatient};
use crate::support::cluster::{Cluster, EVENTUALLY, Setup, shared_turn};
use crate::support::http::metric;
use crate::support::process::run_ok;
use crate::support::s3::S3;
use crate::support::small_disk::SmallDisk;
use crate::support::wait::until;

const MIB: usize = 1 << 20;

/// One MetaServer without a past, and one DataServer.
async fn site(backup: String) -> (Cluster, DataServers, Operator) {
    let cluster = "{ default_replication: 1 }";
    let cluster = Cluster::formed(Setup {
        nodes: 1,
        cluster,
        backup,
        ..impatient()
    })
    .await;
    let data = DataServers::started(&cluster, 1).await;
    let operator = Operator::of(&cluster.servers());
    (cluster, data, operator)
}

#[tokio::test]
async fn a_slow_backup_goes_on_after_a_kill_and_past_a_file_that_is_deleted_forever() {
    let _turn = shared_turn();
    let (_cluster, _data, operator) = site("{}".to_owned()).await;
    let dir = TempDir::new().unwrap();
    let place = text(dir.path());
    let kept = operator.put("/kept", 1, [40 * MIB]);
    let slow = |rate| {
        operator.command(&[
            "backup",
            "create",
            "--with-content",
            "--json",
            "--bwlimit",
            rate,
            place,
        ])
    };
    let begun = Instant::now();
    let mut first = slow("5M").spawn().unwrap();
    until("a bundle is written", EVENTUALLY, async || {
        bundles(dir.path()).pop()
    })
    .await;
    assert!(begun.elapsed() > Duration::from_millis(1400), "8 MiB take 1.6 s");
    first.kill().unwrap();
    first.wait().unwrap();
    assert_eq!(operator.list(place), [] as [String; 0]);
    let left = 40 - 8 * bundles(dir.path()).len();
    assert_eq!(operator.back_up(place).1, (left * MIB) as u64);

    // The last of its bundles is located when one of the three before it is written.
    let deleted = operator.put("/deleted", 2, [24 * MIB]);
    operator.put("/erased", 3, [100_000]);
    let second = slow("8M").spawn().unwrap();
    let has_begun = async || {
        operator
            .ends(0, &["snapshot", "list"])
            .contains("-copy-")
            .then_some(())
    };
    until("the backup has its moment", EVENTUALLY, has_begun).await;
    operator.ends(0, &["rm", "-r", "--forever", "/erased"]);
    assert!(second.wait_with_output().unwrap().status.success());
    assert_eq!(
        [
            operator.extracted(0, place, "/kept"),
            operator.extracted(0, place, "/deleted")
        ],
        [kept, deleted]
    );
    operator.says(0, ": content not read", &["backup", "verify", place]);
    operator.says(
        0,
        ": content read in part",
        &["backup", "verify", "--read-data-subset", "50%", place],
    );
    operator.says(0, ": sound", &["backup", "verify", "--read-data", place]);
}

#[tokio::test]
async fn a_deleted_backup_frees_what_no_other_needs_also_in_s3() {
    let _turn = shared_turn();
    let Some(s3) = S3::start("safe").await else { return };
    let (cluster, _data, mut operator) = site("{}".to_owned()).await;
    let dir = TempDir::new().unwrap();
    operator.environment.extend(s3.environment());
    let key = cluster.dir().join("key");
    std::fs::write(&key, "a key").unwrap();
    let places = [
        (operator.clone(), text(dir.path())),
        (
            operator.clone().with("MINFS_BACKUP_KEY_FILE", &key),
            "s3://safe/of mine",
        ),
    ];
    let stays = operator.put("/stays", 1, [20_000; 50]);
    operator.put("/goes", 2, [20_000; 50]);
    let first = places
        .each_ref()
        .map(|(operator, place)| operator.back_up(place).0);
    operator.ends(0, &["rm", "-r", "/goes"]);
    let client = cluster.any_client().await;
    let has_expired = async || (client.upkeep().await.ok()?.stored_bytes? == 1_000_000).then_some(());
    until("the deleted files have expired", EVENTUALLY, has_expired).await;
    for ((operator, place), first) in places.iter().zip(first) {
        assert_eq!(operator.back_up(place).1, 0);
        operator.says(2, "--keep-last", &["backup", "prune", place]);
        operator.says(
            0,
            "1 backup would be deleted",
            &["backup", "prune", "--keep-daily", "0", "-n", place],
        );
        assert!(
            operator.json(0, &["backup", "delete", &first])["freed_bytes"]
                .as_u64()
                .unwrap()
                > 1_000_000
        );
        operator.says(3, "there is no backup", &["backup", "delete", &first]);
        operator.says(0, "sound", &["backup", "verify", place]);
        assert_eq!(operator.extracted(0, place, "/stays"), stays);
        assert_eq!(operator.back_up(place).1, 0, "a rewritten bundle is used again");
    }
    assert!(size_of(dir.path()) < 1_200_000);
}

#[tokio::test]
async fn a_full_place_fails_clearly_and_leaves_earlier_backups_whole() {
    let _turn = shared_turn();
    let dir = TempDir::new().unwrap();
    let Some(disk) = SmallDisk::mount(dir.path(), 4) else {
        return;
    };
    let place = text(dir.path());
    let (cluster, _data, operator) = site(format!(
        "{{ to: {place}, with_content: true, every: 1s, keep: 1s }}"
    ))
    .await;
    let small = operator.put("/small", 1, [100_000]);
    let has_it = async || {
        let newest = cluster.any_client().await.backups().await.ok()?.backups.pop()?;
        (newest.file_bytes == 100_000).then_some(())
    };
    until("a backup has the file", EVENTUALLY, has_it).await;
    operator.put("/large", 2, [5 * MIB]);
    let monitoring = cluster.node(0).monitoring();
    let has_failed = async |failed| {
        metric(&monitoring, "minfs_backup_failed")
            .await
            .filter(|found| *found == failed)
    };
    until("the alert's metric is set", EVENTUALLY, async || {
        has_failed(1.0).await
    })
    .await;
    operator.says(
        8,
        "No space left on device",
        &["backup", "create", "--with-content"],
    );
    assert_eq!(operator.extracted(0, place, "/small"), small);
    operator.ends(0, &["rm", "-r", "/large"]);
    until("backups go on", EVENTUALLY, async || has_failed(0.0).await).await;
    drop((cluster, disk));
}

/// `docs/formats.md` says how this place was made.
#[test]
fn a_backup_of_the_first_format_opens() {
    let dir = TempDir::new().unwrap();
    let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/formats/backup-1.tar.gz");
    run_ok(
        std::process::Command::new("tar")
            .arg("-xzf")
            .arg(golden)
            .arg("-C")
            .arg(dir.path()),
    );
    let nobody = Operator::of(NO_CLUSTER).with("MINFS_BACKUP_KEY_FILE", &dir.path().join("key"));
    for place in ["plain", "encrypted"].map(|name| dir.path().join(name)) {
        assert_eq!(
            nobody.extracted(0, text(&place), "/tree"),
            super::tree_of(&dir.path().join("tree"))
        );
    }

    // An unencrypted backup becomes the newest one among encrypted ones.
    let place = dir.path().join("encrypted");
    std::fs::remove_file(place.join("backup-20261226T193358.983Z.json")).unwrap();
    run_ok(
        std::process::Command::new("cp")
            .args(["-r", "plain/.", "encrypted"])
            .current_dir(dir.path()),
    );
    let copy = dir.path().join("copy");
    let extract = ["backup", "extract", text(&place), "/tree", text(&copy)];
    nobody.says(11, "does not prove who made it", &extract);
}
