//! Files of a node are damaged while the node is down. The node does not start with them. It names the damaged file,
//! tells the operator what to do, and changes nothing. When the operator has moved the data away, the node gets its
//! data from the others and votes again. One case is not damage: an unfinished write at the end of the log.

use std::fs;
use std::path::{Path, PathBuf};

use minfs_proto::dfs::FileType;

use crate::support::cluster::{Cluster, EVENTUALLY, Setup, members, shared_turn};
use crate::support::load::list;
use crate::support::wait::until;

/// The log has several files, and none of them is removed.
fn setup() -> Setup {
    Setup {
        snapshot_threshold: 16,
        ..Setup::default()
    }
}

/// Starts three nodes, writes some files, and stops a follower. Its log has files between the oldest and the newest
/// one, and the newest one is not short.
async fn a_follower_is_down() -> (Cluster, usize, usize) {
    let (mut cluster, leader) = Cluster::led(setup()).await;
    let follower = cluster.others(leader)[0];
    let client = cluster.any_client().await;
    let mut count = 0;
    loop {
        let path = format!("/{count:03}");
        client.create(&path, FileType::File).await.unwrap();
        count += 1;
        if count >= 60 {
            cluster.level().await;
            let files = log_files(cluster.data_dir(follower));
            if files.len() > 2 && records(files.last().unwrap()).len() > 2000 {
                break;
            }
        }
    }
    cluster.kill(follower);
    (cluster, follower, count)
}

fn log_files(data: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(data.join("raft/log")).unwrap();
    let mut files: Vec<_> = entries.map(|entry| entry.unwrap().path()).collect();
    files.retain(|path| path.extension().is_some_and(|extension| extension == "wal"));
    files.sort();
    files
}

/// A file of the log without the zeros at its end.
fn records(file: &Path) -> Vec<u8> {
    let mut bytes = fs::read(file).unwrap();
    let zeros = bytes
        .iter()
        .rposition(|byte| *byte != 0)
        .map_or(0, |last| last + 1);
    // A record ends with four zeros and a checksum of four bytes. The checksum may end with zeros, too.
    let end = (zeros.max(8)..zeros + 4).find(|end| bytes[end - 8..end - 4] == [0; 4]);
    bytes.truncate(end.unwrap_or(zeros));
    bytes
}

/// Starts a node that must end by itself. Returns what it logged.
async fn refuses(cluster: &mut Cluster, n: usize) -> String {
    let before = cluster.log(n).len();
    cluster.start(n);
    let ended = until("the node ends by itself", EVENTUALLY, async || cluster.ended(n)).await;
    assert_eq!(ended.code(), Some(1));
    cluster.log(n)[before..].to_owned()
}

/// Damages this file and asserts that the node does not start and does not change the file. Then restores the file.
async fn is_refused(cluster: &mut Cluster, n: usize, file: &Path, damage: impl FnOnce(&mut Vec<u8>)) {
    let good = fs::read(file).unwrap();
    let mut bad = good.clone();
    damage(&mut bad);
    assert_ne!(bad, good);
    fs::write(file, &bad).unwrap();
    let said = refuses(cluster, n).await;
    assert!(said.contains(file.to_str().unwrap()), "{said}");
    assert!(said.contains("move its data directory away"), "{said}");
    assert_eq!(fs::read(file).unwrap(), bad, "it was changed");
    fs::write(file, good).unwrap();
}

#[tokio::test]
async fn a_node_with_a_damaged_log_starts_only_after_its_data_were_moved_away() {
    let _turn = shared_turn();
    let (mut cluster, n, count) = a_follower_is_down().await;
    let before = cluster.data_dir(n).to_owned();
    let files = log_files(&before);
    let [older, .., newest] = files.as_slice() else {
        panic!("the log has too few files: {files:?}");
    };
    for file in [older, newest] {
        let middle = records(file).len() / 2;
        is_refused(&mut cluster, n, file, |bytes| bytes[middle] ^= 1).await;
        is_refused(&mut cluster, n, file, |bytes| bytes[middle..middle + 300].fill(0)).await;
    }
    is_refused(&mut cluster, n, older, |bytes| bytes.truncate(bytes.len() - 3)).await;
    // Bytes that a reader without checks would read as a record that is longer than the file.
    let append = [0, 0, 0, 1];
    is_refused(&mut cluster, n, newest, |bytes| {
        let entries = bytes
            .windows(4)
            .enumerate()
            .filter(|(_, window)| *window == append);
        let at = entries.map(|(at, _)| at).nth(3).unwrap();
        // The fields are: type, term, node, index, kind, and then the length.
        let length = &mut bytes[at + 4 + 24 + 1];
        *length = 0x7f - u8::from(*length == 0x7f);
    })
    .await;
    let aside = before.join("aside");
    for file in [older, &files[1]] {
        fs::rename(file, &aside).unwrap();
        let said = refuses(&mut cluster, n).await;
        assert!(said.contains("move its data directory away"), "{said}");
        fs::rename(&aside, file).unwrap();
    }

    // The damage was the only fault: the node starts with the restored files. Now the damage stays.
    let mut bytes = fs::read(newest).unwrap();
    bytes[300] ^= 0x40;
    fs::write(newest, bytes).unwrap();
    refuses(&mut cluster, n).await;
    fs::rename(&before, before.with_extension("away")).unwrap();
    cluster.start(n);
    let name = cluster.node(n).name.clone();
    cluster
        .until_status(n, "votes as a new incarnation", |status| {
            members(status).get(&name) == Some(&(status.incarnation, true))
        })
        .await;
    cluster.complete().await;
    let leader = cluster.leader().await;
    let other = cluster.others(leader).into_iter().find(|other| *other != n);
    cluster.kill(other.unwrap_or(leader));
    let running = cluster.running();
    cluster.leader_of(&running).await;
    // When one of the other nodes is down, a write needs this node.
    let client = cluster.any_client().await;
    client.create("/with-it", FileType::File).await.unwrap();
    assert_eq!(list(&cluster, n, "/").await.len(), count + 1);
}

#[tokio::test]
async fn an_unfinished_write_at_the_end_of_the_log_is_removed() {
    let _turn = shared_turn();
    let (mut cluster, n, count) = a_follower_is_down().await;
    let data = cluster.data_dir(n).to_owned();
    let damages: [fn(&mut Vec<u8>); 4] = [
        |bytes| bytes.truncate(bytes.len() - 5),
        // The first sectors of a write are missing.
        |bytes| bytes.extend([0; 5000].iter().chain(&[7; 100])),
        // The first bytes of an entry, without the rest.
        |bytes| bytes.extend([0, 0, 0, 1, 0, 0, 0, 0, 0, 0]),
        |bytes| {
            bytes.extend([0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 7]);
            bytes.resize(bytes.len() + 2000, 0);
        },
    ];
    for (at, damage) in damages.into_iter().enumerate() {
        let newest = log_files(&data).pop().unwrap();
        let mut bytes = records(&newest);
        damage(&mut bytes);
        fs::write(&newest, &bytes).unwrap();
        let cuts = cluster.log(n).matches("a write that was not finished").count();
        cluster.start(n);
        cluster.level().await;
        assert_eq!(
            cluster.log(n).matches("a write that was not finished").count(),
            cuts + 1
        );
        let client = cluster.client(n).await;
        let path = format!("/more-{at}");
        client.create(&path, FileType::File).await.unwrap();
        assert_eq!(list(&cluster, n, "/").await.len(), count + 1 + at);
        cluster.kill(n);
    }
}

#[tokio::test]
async fn a_node_without_a_valid_identity_does_not_start() {
    let _turn = shared_turn();
    let (mut cluster, n, count) = a_follower_is_down().await;
    let data = cluster.data_dir(n).to_owned();
    let identity = data.join("raft/identity");
    let damages: [fn(&mut Vec<u8>); 4] = [
        |bytes| bytes.clear(),
        |bytes| bytes.truncate(bytes.len() / 2),
        |bytes| bytes.fill(0),
        // Changes one digit of the incarnation.
        |bytes| {
            let at = bytes.windows(12).position(|window| window == b"incarnation=");
            let digit = &mut bytes[at.unwrap() + 12];
            *digit = if *digit == b'1' { b'2' } else { b'1' };
        },
    ];
    for damage in damages {
        is_refused(&mut cluster, n, &identity, damage).await;
    }
    // When one of the two files is missing, the node could have forgotten a vote. So it must not start.
    for lost in [identity, data.join("raft/log")] {
        let aside = data.join("aside");
        fs::rename(&lost, &aside).unwrap();
        let said = refuses(&mut cluster, n).await;
        assert!(
            said.contains(lost.to_str().unwrap()) && said.contains("missing"),
            "{said}"
        );
        fs::rename(&aside, &lost).unwrap();
    }
    cluster.start(n);
    cluster.complete().await;
    assert_eq!(list(&cluster, n, "/").await.len(), count);
}
