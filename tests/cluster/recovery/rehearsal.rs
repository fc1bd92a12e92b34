//! A cluster is restored while its original still runs, and the original's DataServer can reach both.

use std::fs;

use minfs_client::Error;
use tokio::sync::watch;

use super::restored::restore;
use super::{file, put_files, text};
use crate::support::blocks::DataServers;
use crate::support::cluster::{Cluster, Setup, shared_turn};
use crate::support::minfs::{done, got};
use crate::support::wait::eventually;

fn single() -> Setup {
    Setup {
        cluster: "{ default_replication: 1 }",
        ..Setup::with_nodes(1)
    }
}

#[tokio::test]
async fn a_data_server_stays_with_the_original_while_that_answers() {
    let _turn = shared_turn();
    let mut live = Cluster::formed(single()).await;
    let mut data = DataServers::started(&live, 1).await;
    let place = live.dir().join("backups");
    fs::create_dir(&place).unwrap();
    done(&live.servers(), &["backup", "create", place.to_str().unwrap()]);
    let newer = put_files(&data, &live.servers(), "newer", 1);
    let own = live.answers(0).await.cluster_id;

    // The restore refuses while it can reach the original.
    live.kill(0);
    data.kill(0);
    let mut rehearsal = Cluster::new(single());
    let restored = restore(&rehearsal, &rehearsal.node(0).name, rehearsal.data_dir(0), &place);
    assert!(restored.status.success(), "{}", text(&restored));
    for cluster in [&mut live, &mut rehearsal] {
        cluster.start(0);
        cluster.leader().await;
    }
    data.report_to(format!("{},{}", rehearsal.servers(), live.servers()));
    data.start(0);
    eventually("it has met the rehearsal", async || {
        data.log(0).contains("is ignored")
    })
    .await;
    data.alive(&live.any_client().await, 1).await;
    assert!(got(&live.servers(), "/newer-0") == file("newer", 0));

    // The rehearsal would call the newer blocks unused.
    let (_position, served) = watch::channel(format!("{own} 0 0 -"));
    let client = rehearsal.any_client().await.for_data_server(served);
    let client = client.with_timeout(std::time::Duration::from_millis(500));
    let sizes = client.block_sizes_for("", Vec::from_iter(newer)).await;
    std::assert_matches!(sizes, Err(Error::Unavailable(_)));

    live.kill(0);
    let followed = || fs::read_to_string(data.data_dir(0).join("cluster")).unwrap();
    eventually("it follows the restored cluster", async || {
        followed().trim() != own
    })
    .await;
}
