//! The keys of a real cluster in a real etcd. Each node has a key, and exactly one node is marked as leader. The keys
//! come back after etcd has lost them. Metadata requests never wait for etcd.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use etcd_client::GetOptions;
use minfs_proto::dfs::FileType;
use serde_json::Value;

use crate::support::cluster::{Cluster, EVENTUALLY, FAILOVER, Setup, turn};
use crate::support::etcd::Etcd;
use crate::support::load::Load;
use crate::support::wait::until;

const NODES: &str = "/minfs/metaServer/nodes/";

/// The keys of the MetaServers: the last part of each key, and its value. `None` while etcd does not answer.
async fn keys(etcd: &Etcd) -> Option<BTreeMap<String, String>> {
    let mut client = etcd.client().await;
    let asked = client.get(NODES, Some(GetOptions::new().with_prefix()));
    let answer = tokio::time::timeout(Duration::from_secs(1), asked)
        .await
        .ok()?
        .ok()?;
    let pair = |pair: &etcd_client::KeyValue| {
        let name = pair.key_str().unwrap().strip_prefix(NODES).unwrap().to_owned();
        assert!(pair.lease() != 0, "{name} has no lease");
        (name, pair.value_str().unwrap().to_owned())
    };
    Some(answer.kvs().iter().map(pair).collect())
}

/// The nodes whose keys say that they lead.
fn claims(keys: &BTreeMap<String, String>) -> Vec<String> {
    let claims = |value: &str| {
        serde_json::from_str::<Value>(value).unwrap()["is_leader"]
            .as_bool()
            .unwrap()
    };
    keys.iter()
        .filter(|(_, value)| claims(value))
        .map(|(name, _)| name.clone())
        .collect()
}

/// Waits until etcd has the keys of exactly these nodes and names this leader.
async fn knows(etcd: &Etcd, cluster: &Cluster, nodes: &[usize], leader: usize) -> BTreeMap<String, String> {
    let mut names: Vec<_> = nodes.iter().map(|n| cluster.node(*n).name.clone()).collect();
    names.sort_unstable();
    let leader = cluster.node(leader).name.clone();
    until(
        &format!("etcd knows {names:?}, led by {leader}"),
        EVENTUALLY,
        async || {
            let keys = keys(etcd).await?;
            (keys.keys().eq(names.iter()) && claims(&keys) == [leader.as_str()]).then_some(keys)
        },
    )
    .await
}

fn setup(etcd: &Etcd) -> Setup {
    Setup {
        etcd: vec![etcd.endpoint()],
        ..Setup::default()
    }
}

#[tokio::test]
async fn etcd_has_a_key_for_each_node_and_one_leader() {
    let _turn = turn();
    let Some(etcd) = Etcd::start().await else { return };
    let (mut cluster, leader) = Cluster::led(setup(&etcd)).await;
    let known = knows(&etcd, &cluster, &cluster.all(), leader).await;
    for n in cluster.all() {
        let node = cluster.node(n);
        let value = &known[&node.name];
        // Old clients search the text of the value. So it has no spaces, and the fields are in this order.
        let begin = format!(
            r#"{{"id":"{}","addr":"{}","register_at":""#,
            node.name, node.grpc_addr
        );
        let rest = value
            .strip_prefix(&begin)
            .unwrap_or_else(|| panic!("{value} does not begin with {begin}"));
        let (registered, rest) = rest.split_once('"').unwrap();
        let registered = chrono::DateTime::parse_from_rfc3339(registered).unwrap();
        let age = chrono::Utc::now().signed_duration_since(registered);
        assert!((0..60).contains(&age.num_seconds()), "{value}");
        let expected = format!(r#","role":"metaServer","is_leader":{}"#, n == leader);
        let tail = rest
            .strip_prefix(&expected)
            .unwrap_or_else(|| panic!("{value} does not go on with {expected}"));
        assert!(tail == "}" || tail.starts_with(','), "{value}");
    }

    // After SIGKILL, etcd names the new leader before the lease of the old one has expired.
    let term = cluster.answers(leader).await.term;
    let killed = Instant::now();
    cluster.kill(leader);
    let rest = cluster.others(leader);
    let (new_leader, _) = cluster.new_leader(&rest, term).await;
    let keys_then = knows(&etcd, &cluster, &cluster.all(), new_leader).await;
    let took = killed.elapsed();
    println!("kill -9 of the leader: etcd names the new one, and it alone, after {took:.2?}");
    assert!(took <= FAILOVER, "etcd named the new leader only after {took:?}");
    assert!(
        keys_then.contains_key(&cluster.node(leader).name),
        "the dead leader's lease has not run out"
    );

    cluster.start(leader);
    cluster.complete().await;
    let leader = cluster.leader().await;
    knows(&etcd, &cluster, &cluster.all(), leader).await;

    // After SIGTERM, the node removes its key.
    assert!(cluster.terminate(leader).await.success());
    let gone = keys(&etcd).await.unwrap();
    assert!(!gone.contains_key(&cluster.node(leader).name), "{gone:?}");
    let rest = cluster.others(leader);
    let new_leader = cluster.leader_of(&rest).await;
    knows(&etcd, &cluster, &rest, new_leader).await;
}

#[tokio::test]
async fn metadata_requests_succeed_while_etcd_stops_and_starts() {
    let _turn = turn();
    // etcd does not run when the cluster starts.
    let Some(mut etcd) = Etcd::absent() else { return };
    let (mut cluster, leader) = Cluster::led(setup(&etcd)).await;
    cluster.create("/without", FileType::File).await;
    let load = Load::start(&cluster, "/load", &cluster.all(), 2).await;
    load.goes_on_through(&cluster.all(), 20).await;
    etcd.run().await;
    knows(&etcd, &cluster, &cluster.all(), leader).await;
    // etcd is killed and starts again: first with its data, then without.
    for wiped in [false, true] {
        etcd.kill();
        load.goes_on_through(&cluster.all(), 20).await;
        if wiped {
            etcd.wipe();
        }
        etcd.run().await;
        knows(&etcd, &cluster, &cluster.all(), leader).await;
        load.goes_on_through(&cluster.all(), 20).await;
    }
    assert_eq!(cluster.leader().await, leader, "the leader must not change");
    let done = load.stop().await;
    std::assert_matches!(done.book.failed[..], [], "requests have failed");
    done.is_seen_through(&cluster, &cluster.all()).await;
}
