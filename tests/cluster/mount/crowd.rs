//! Many simulated mounts at one leader: each is a real session with a connection of its own, without a kernel.

use std::time::{Duration, Instant};

use futures::future::join_all;
use futures::stream::{self, StreamExt};
use minfs_client::{Operation, Session};
use minfs_proto::dfs::FileType;
use minfs_proto::v1::lease::Action;
use minfs_proto::v1::{GiveBackLeases, Lease, TakeLease, Time};

use crate::support::cluster::{Cluster, Setup, shared_turn};

fn lease(action: Action) -> Operation {
    Operation::Lease(Lease { action: Some(action) })
}

/// Waits for so many granted renewals. Returns the longest time from sending one until the answer to the next.
async fn renew(session: &Session, count: usize) -> Duration {
    let mut renewals = session.renewals();
    let mut longest = Duration::ZERO;
    for _ in 0..count {
        let (sent, renewal) = renewals.borrow_and_update().clone().unwrap();
        assert!(renewal.is_granted);
        renewals.changed().await.unwrap();
        longest = longest.max(Session::clock() - sent);
    }
    longest
}

/// `MINFS_MOUNTS=1000` needs the release programs, and `ulimit -n 8192`.
#[tokio::test(flavor = "multi_thread")]
async fn one_change_recalls_a_lease_from_all_mounts() {
    let _turn = shared_turn();
    let count = std::env::var("MINFS_MOUNTS").map_or(20, |count| count.parse().unwrap());
    let mut cluster = Cluster::formed(Setup::default()).await;
    let client = cluster.any_client().await;
    let leader = cluster.leader().await;
    let mut directories = Vec::new();
    for path in (0..20).map(|n| format!("/{n}")) {
        client.create(&path, FileType::Directory).await.unwrap();
        directories.push(client.stat(&path).await.unwrap().inode);
    }
    let mount = async |_| {
        let session = Session::open(&cluster.client(leader).await).await.unwrap();
        let take = |&directory| {
            lease(Action::Take(TakeLease {
                directory,
                ..TakeLease::default()
            }))
        };
        for taken in Vec::from_iter(
            directories
                .iter()
                .map(|it| session.change(take(it), Time::default())),
        ) {
            taken.await.unwrap();
        }
        session
    };
    let sessions: Vec<_> = stream::iter(0..count)
        .map(mount)
        .buffer_unordered(16)
        .collect()
        .await;

    let began = Instant::now();
    let before = cluster.processor_time(leader);
    let oldest = join_all(sessions.iter().map(|it| renew(it, 2 + count / 50)))
        .await
        .into_iter()
        .max();
    let load = (cluster.processor_time(leader) - before).div_duration_f64(began.elapsed());

    let give_back = async |session: &Session| {
        let mut renewals = session.renewals();
        let recalled = renewals.wait_for(|it| it.as_ref().is_some_and(|(_, it)| !it.give_back.is_empty()));
        let directories = recalled.await.unwrap().clone().unwrap().1.give_back;
        session.tell(lease(Action::GiveBack(GiveBackLeases {
            directories,
            keeps_reading: false,
        })));
    };
    let began = Instant::now();
    let all = tokio::time::timeout(Duration::from_secs(30), join_all(sessions.iter().map(give_back)));
    let (created, recalled) = tokio::join!(client.create("/0/new", FileType::File), all);
    assert!(created.is_ok() && recalled.is_ok(), "{created:?}");
    println!(
        "{count} mounts: {load:.2} cores of the leader, terms used up to {oldest:?}, recalled in {:?}",
        began.elapsed()
    );
    let left = client
        .mounts()
        .await
        .unwrap()
        .into_iter()
        .map(|it| it.read_leases);
    assert_eq!(Vec::from_iter(left), vec![19; count], "none was revoked");
}
