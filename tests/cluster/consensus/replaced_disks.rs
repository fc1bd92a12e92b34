//! Two of three nodes get new disks while the third node is off, and all nodes start with `--bootstrap`, as unit
//! files do. The two nodes must not form a second, empty cluster, and the third node's data must not change.

use std::fs;

use minfs_proto::admin::Role;
use minfs_proto::dfs::FileType;
use tonic::Code;

use crate::support::cluster::{Cluster, Setup, shared_turn};
use crate::support::load::list;
use crate::support::requests;

/// Asserts that nodes without data take no writes and belong to no cluster.
async fn stay_blank(cluster: &mut Cluster, nodes: &[usize]) {
    for n in nodes {
        let status = cluster.answers(*n).await;
        assert_eq!(
            (status.role(), &status.leader, status.cluster_id.as_str()),
            (Role::Learner, &None, ""),
            "{status:?}"
        );
        let create = requests::create("/lost", FileType::File);
        let refused = cluster.raw(*n).create_node(create).await.unwrap_err();
        assert_eq!(refused.code(), Code::Unavailable, "{refused:?}");
    }
}

#[tokio::test]
async fn two_nodes_with_new_disks_do_not_form_a_second_cluster() {
    let _turn = shared_turn();
    let mut cluster = Cluster::new(Setup::default());
    let [a, b, c] = [0, 1, 2];
    for n in cluster.all() {
        cluster.bootstrap(n);
    }
    cluster.complete().await;
    let client = cluster.any_client().await;
    client.create("/precious", FileType::File).await.unwrap();
    cluster.level().await;
    let before = cluster.answers(c).await;
    for n in [c, b, a] {
        cluster.terminate(n).await;
    }
    let old_disk = cluster.dir().join("old-disk");
    fs::rename(cluster.data_dir(a), &old_disk).unwrap();
    cluster.wipe(b);

    // The third node is off. The others wait for it and log that.
    cluster.bootstrap(a);
    cluster.bootstrap(b);
    let missing = format!("this node has no data: waiting for {}", cluster.node(c).name);
    for n in [a, b] {
        cluster.logged(n, &missing).await;
    }
    stay_blank(&mut cluster, &[a, b]).await;

    // The third node starts. Its data do not change, and every node logs the problem.
    cluster.bootstrap(c);
    let has_data = format!(
        "{} has data of cluster {}",
        cluster.node(c).name,
        before.cluster_id
    );
    for n in [a, b] {
        cluster.logged(n, &has_data).await;
    }
    cluster.logged(c, "lost their data").await;
    let log = cluster.log(c);
    let lost = log.lines().find(|line| line.contains("lost their data")).unwrap();
    assert!(
        [a, b].iter().all(|n| lost.contains(&cluster.node(*n).name)),
        "{lost}"
    );
    stay_blank(&mut cluster, &[a, b]).await;
    let after = cluster.answers(c).await;
    assert_eq!(
        (&after.cluster_id, after.incarnation),
        (&before.cluster_id, before.incarnation)
    );
    assert!(after.last_log_index >= before.last_log_index, "{after:?}");

    // With `reads: local`, the node shows its data, as its log says.
    let config = fs::read_to_string(cluster.dir().join("config.yaml")).unwrap();
    let local = config.replace("reads: linearizable", "reads: local");
    assert_ne!(config, local);
    fs::write(cluster.dir().join("local.yaml"), local).unwrap();
    cluster.terminate(c).await;
    cluster.start_with(c, "local.yaml", &["--bootstrap"]);
    assert_eq!(list(&cluster, c, "/").await, ["/precious"]);

    // One of the old disks is back. Two of three voters are a majority, and the last node receives the data from
    // them.
    cluster.terminate(a).await;
    fs::remove_dir_all(cluster.data_dir(a)).unwrap();
    fs::rename(&old_disk, cluster.data_dir(a)).unwrap();
    cluster.bootstrap(a);
    cluster.complete().await;
    for n in cluster.all() {
        assert_eq!(list(&cluster, n, "/").await, ["/precious"]);
    }
}
