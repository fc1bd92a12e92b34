//! The watch of the client.

use std::collections::BTreeSet;

use futures::{FutureExt, StreamExt};
use minfs_client::{Client, Kind, Options, Quota, Reason, Replace, Source, Watch};
use tokio::time::timeout;

use crate::support::cluster::{Cluster, EVENTUALLY, Setup, shared_turn};
use crate::support::wait::eventually;

/// The paths that exist, of those that change up to `last`.
async fn created_until(watch: &mut Watch, last: &str) -> BTreeSet<String> {
    let mut paths = BTreeSet::new();
    while !paths.contains(last) {
        let changes = timeout(EVENTUALLY, watch.next()).await.unwrap().unwrap().unwrap();
        paths.extend(
            changes
                .into_iter()
                .filter(|change| change.node.is_some())
                .map(|change| change.path),
        );
    }
    paths
}

/// A client that knows all nodes, and asks `first` first.
async fn beginning_at(cluster: &Cluster, first: usize) -> Client {
    let mut addresses: Vec<String> = cluster.servers().split(',').map(str::to_owned).collect();
    addresses.rotate_left(first);
    Client::connect(Source::Servers(addresses), Options::default())
        .await
        .unwrap()
}

#[tokio::test]
async fn a_watch_loses_no_change_in_a_failover() {
    let _turn = shared_turn();
    let mut cluster = Cluster::formed(Setup::default()).await;
    let client = cluster.any_client().await;
    client.create("/w", Kind::Directory).await.unwrap();
    client.create("/w/before", Kind::File).await.unwrap();
    let refused = client.watch("/w/before").await.unwrap_err();
    assert_eq!(refused.reason(), Some(Reason::NotADirectory));

    // The watch begins at the leader.
    let leader = cluster.leader().await;
    let watcher = beginning_at(&cluster, leader).await;
    let mut watch = watcher.watch("/w").await.unwrap();
    let begun = watch.moment();
    client.create("/w/first", Kind::File).await.unwrap();
    assert_eq!(
        created_until(&mut watch, "first").await,
        ["first".to_owned()].into()
    );
    assert!(watch.moment().number() > begun.number());

    cluster.kill(leader);
    client.rename("/w", "/renamed", Replace::No).await.unwrap();
    client.create("/outside", Kind::File).await.unwrap();
    let mut expected: BTreeSet<String> = (10..30).map(|n| n.to_string()).collect();
    for name in &expected {
        client
            .create(&format!("/renamed/{name}"), Kind::File)
            .await
            .unwrap();
    }
    assert_eq!(created_until(&mut watch, "29").await, expected);

    // After a restart a node does not know what changed before, so another one is asked.
    cluster.start(leader);
    cluster.level().await;
    let forgotten = cluster.client(leader).await.watch_after("/renamed", begun).await;
    assert_eq!(forgotten.unwrap_err().reason(), Some(Reason::ChangesExpired));
    let watcher = beginning_at(&cluster, leader).await;
    let mut again = watcher.watch_after("/renamed", begun).await.unwrap();
    expected.insert("first".to_owned());
    assert_eq!(created_until(&mut again, "29").await, expected);

    // A quota gives the directory no new version. The watch has changed its server, and still asks for such changes.
    client.create("/renamed/limited", Kind::Directory).await.unwrap();
    created_until(&mut watch, "limited").await;
    let mut entries = client
        .watch_entries_after("/renamed", watch.moment())
        .await
        .unwrap();
    let quota = Quota {
        files: Some(7),
        ..Quota::default()
    };
    client.set_quota("/renamed/limited", quota).await.unwrap();
    client.create("/renamed/next", Kind::File).await.unwrap();
    assert_eq!(
        Vec::from_iter(created_until(&mut watch, "next").await),
        ["limited", "next"]
    );
    assert_eq!(
        Vec::from_iter(created_until(&mut entries, "next").await),
        ["next"]
    );

    // Changes elsewhere move the moment on, and are no item.
    client.create("/elsewhere", Kind::File).await.unwrap();
    let last = client.stat("/elsewhere").await.unwrap().version;
    eventually("the watch has passed that change", async || {
        assert!(watch.next().now_or_never().is_none());
        watch.moment().number() >= last
    })
    .await;
}
