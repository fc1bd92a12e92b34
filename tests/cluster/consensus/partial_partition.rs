//! Of five nodes, only one reaches a majority. The old leader reaches this node but no majority. It must not prevent
//! the election of this node (openraft#2080).

use minfs_proto::dfs::FileType;

use crate::support::cluster::{Cluster, Setup, shared_turn};
use crate::support::network::Network;

#[tokio::test]
async fn the_one_node_that_reaches_a_majority_is_elected() {
    let _turn = shared_turn();
    let Some(network) = Network::new(5) else { return };
    let (mut cluster, leader) = Cluster::led(Setup {
        places: network.places(),
        ..Setup::with_nodes(5)
    })
    .await;
    let term = cluster.answers(leader).await.term;
    let hub = cluster.others(leader)[0];
    let rim = cluster.others(hub);
    for from in &rim {
        for to in rim.iter().filter(|to| *to != from) {
            network.lose(*from, *to);
        }
    }
    cluster.new_leader(&[hub], term).await;
    let client = cluster.client(hub).await;
    client.create("/partitioned", FileType::File).await.unwrap();
    // The new leader's log reaches all nodes.
    cluster.level().await;

    network.heal_all();
    cluster.complete().await;
    let client = cluster.any_client().await;
    client.create("/healed", FileType::File).await.unwrap();
    cluster.level().await;
}
