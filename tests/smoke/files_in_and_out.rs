//! Files are written and read back without a change: one file of each important size, and fifty files at the same
//! time. The blocks are spread evenly: each one on three of four DataServers. An overwritten file leaves no blocks.

use std::path::PathBuf;

use tempfile::TempDir;

use crate::support::blocks::{DataServers, content, impatient};
use crate::support::cluster::{Cluster, EVENTUALLY, Setup, shared_turn, turn};
use crate::support::minfs::{done, ended, got, minfs, put};
use crate::support::wait::until;

const KIB: usize = 1 << 10;
const MIB: usize = 1 << 20;
const BLOCK: usize = 4 * MIB;

/// Files with known content, on a local disk.
struct Local {
    dir: TempDir,
    files: Vec<(String, Vec<u8>)>,
}

impl Local {
    fn of(sizes: impl IntoIterator<Item = usize>) -> Local {
        let dir = tempfile::tempdir().unwrap();
        let mut files = Vec::new();
        for (n, size) in sizes.into_iter().enumerate() {
            let name = format!("file-{n}-{size}");
            let bytes = content(n as u64 + 1, size);
            std::fs::write(dir.path().join(&name), &bytes).unwrap();
            files.push((name, bytes));
        }
        Local { dir, files }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }
}

#[tokio::test]
async fn files_of_every_size_are_read_back_unchanged() {
    let _turn = shared_turn();
    let cluster = Cluster::formed(impatient()).await;
    let _data = DataServers::started(&cluster, 4).await;
    let servers = cluster.servers();
    let local = Local::of([100 * MIB, 10 * MIB, 512 * KIB, 1, 0, BLOCK, 2 * BLOCK]);
    for (name, bytes) in &local.files {
        let remote = format!("/{name}");
        put(&servers, &local.path(name), &remote);
        assert!(got(&servers, &remote) == *bytes, "{name} came out different");
        let located = cluster.any_client().await.locate(&remote).await.unwrap();
        let stat = located.node.unwrap();
        assert_eq!(stat.size as usize, bytes.len(), "{name}");
        let replicas = located.blocks.iter().map(|block| block.locations.len());
        assert_eq!(replicas.sum::<usize>(), 3 * bytes.len().div_ceil(BLOCK), "{name}");
    }
}

#[tokio::test]
async fn fifty_concurrent_puts_spread_their_blocks_evenly_and_overwriting_leaves_no_blocks() {
    // Time matters here: a put avoids slow DataServers, and what it cannot abandon stays for the write lease.
    // So the load must neither stall the disks nor cause an election, and no DataServer may be declared lost.
    let _turn = turn();
    let cluster = Cluster::formed(Setup {
        in_memory: true,
        election_timeout: "5s",
        cluster: "{ heartbeat_timeout: 6s }",
        ..impatient()
    })
    .await;
    let mut data = DataServers::started(&cluster, 4).await;
    let servers = cluster.servers();
    let sizes = [512 * KIB, 1, 0, BLOCK, 2 * BLOCK, BLOCK + 1, 64 * KIB, 10 * MIB];
    let local = Local::of(sizes.into_iter().cycle().take(50));

    let puts: Vec<_> = local
        .files
        .iter()
        .map(|(name, _)| {
            let from = local.path(name);
            let to = format!("/{name}");
            let child = minfs(&servers, &["put", from.to_str().unwrap(), &to]).spawn();
            (name, child.unwrap())
        })
        .collect();
    for (name, child) in puts {
        let output = ended(child, name);
        assert!(output.status.success(), "put {name}: {output:?}");
    }
    let out = tempfile::tempdir().unwrap();
    let gets: Vec<_> = local
        .files
        .iter()
        .map(|(name, _)| {
            let from = format!("/{name}");
            let to = out.path().join(name);
            let child = minfs(&servers, &["get", &from, to.to_str().unwrap()]).spawn();
            (name, child.unwrap())
        })
        .collect();
    for (name, child) in gets {
        let output = ended(child, name);
        assert!(output.status.success(), "get {name}: {output:?}");
    }
    for (name, bytes) in &local.files {
        assert!(
            std::fs::read(out.path().join(name)).unwrap() == *bytes,
            "{name} came out different"
        );
    }

    let client = cluster.any_client().await;
    let counts = data.healthy(&client, EVENTUALLY).await;
    assert_eq!(counts.files, 50);
    let blocks: usize = local
        .files
        .iter()
        .map(|(_, bytes)| bytes.len().div_ceil(BLOCK))
        .sum();
    // A put moves a block elsewhere if its DataServers do not answer for a second, which leaves garbage for a while.
    until(
        "the disks have three replicas of every block of the files, and no other",
        3 * EVENTUALLY,
        async || {
            let replicas = data.replicas();
            (replicas.len() == blocks && replicas.values().all(|holders| holders.len() == 3)).then_some(())
        },
    )
    .await;
    let held: Vec<usize> = (0..data.len()).map(|n| data.blocks(n).len()).collect();
    let least = held.iter().min().unwrap();
    let most = held.iter().max().unwrap();
    assert!(
        most - least <= blocks / 5,
        "{blocks} blocks are not spread evenly: {held:?}"
    );

    // Each file is overwritten with one byte. The other blocks of the longer content must be deleted.
    let short = Local::of([1]);
    let (name, _) = &short.files[0];
    for (long, _) in &local.files {
        put(&servers, &short.path(name), &format!("/{long}"));
    }
    until("one block a file is left", 3 * EVENTUALLY, async || {
        let replicas = data.replicas();
        let three = replicas.values().all(|holders| holders.len() == 3);
        (replicas.len() == 50 && three).then_some(())
    })
    .await;
    assert_eq!(got(&servers, &format!("/{}", local.files[0].0)), short.files[0].1);

    done(&servers, &["rm", "-r", &format!("/{}", local.files[0].0)]);
    until("the deleted file's block is gone", 3 * EVENTUALLY, async || {
        (data.replicas().len() == 49).then_some(())
    })
    .await;
}
