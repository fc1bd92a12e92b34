//! A DataServer that knows neither encryption nor tickets works in a secured cluster, if the operator names it.

use minfs_proto::admin::reports_client::ReportsClient;
use minfs_proto::admin::{ReportBlocksRequest, Right};
use minfs_proto::data::reports::BlockChanges;
use minfs_proto::dfs::HeartbeatRequest;
use minfs_proto::dfs::meta_server_service_client::MetaServerServiceClient;
use minfs_security::transport::old_clients::address_for_old_clients;
use minfs_security::{Mode, Role};
use tonic::Code;

use crate::support::blocks::{DataServers, content, impatient, read_block};
use crate::support::cluster::{Cluster, EVENTUALLY, Setup, connect, shared_turn};
use crate::support::minfs::done;
use crate::support::requests;
use crate::support::wait::until;

#[tokio::test]
async fn it_takes_serves_and_repairs_blocks_and_gets_no_keys() {
    let _turn = shared_turn();
    let mut cluster = Cluster::new(Setup {
        nodes: 1,
        cluster: "{ default_replication: 2 }",
        ..impatient()
    });
    cluster.certify(&[(Role::DataServer, "ds-0")]);
    cluster.secure_with_old_clients(Mode::Required, "[127.0.0.0/8]");
    cluster.form().await;
    cluster.add_user("legacy", "/", Right::Read).await;
    let old_port = address_for_old_clients(&cluster.servers());
    let mut data = DataServers::new(old_port.clone(), 2);
    let admin = cluster.any_client().await;
    data.start_with(1, &["--id", "ds-old", "--heartbeat-interval", "1s"]);
    data.alive(&admin, 1).await;
    data.report_to(cluster.servers());
    data.start_secured(0, &cluster, Mode::Required, &["--legacy-networks", "127.0.0.0/8"]);
    data.alive(&admin, 2).await;

    let certificate = cluster.security_dir("admin");
    let minfs = |arguments: &[&str]| {
        done(
            &cluster.servers(),
            &[&["--security-dir", certificate.to_str().unwrap()], arguments].concat(),
        )
    };
    let said = minfs(&["cluster"]);
    assert!(
        said.contains("OLD DATASERVERS: ds-old.") && said.contains("OLD CLIENTS: everybody in 127.0.0.0/8"),
        "{said}"
    );
    let local = cluster.dir().join("local");
    let bytes = content(1, 300_000);
    std::fs::write(&local, &bytes).unwrap();
    minfs(&["put", local.to_str().unwrap(), "/file"]);

    // Each of them copies a lost block from the other.
    for n in 0..2 {
        data.healthy(&admin, EVENTUALLY).await;
        std::fs::remove_file(data.blocks(n).pop_first().unwrap().1).unwrap();
        until("the block is back", EVENTUALLY, async || {
            data.blocks(n).pop_first()
        })
        .await;
    }

    let mut old_client = MetaServerServiceClient::new(connect(&old_port));
    let located = old_client
        .get_block_locations(requests::locations("/file", 0))
        .await;
    let block = located.unwrap().into_inner().block_locations.remove(0);
    assert_eq!(block.locations.len(), 2);
    for addr in &block.locations {
        assert!(
            read_block(addr, block.block_id).await.as_ref() == Ok(&bytes),
            "an old client reads at {addr}"
        );
    }

    data.kill(0);
    std::fs::remove_file(&local).unwrap();
    minfs(&["get", "/file", local.to_str().unwrap()]);
    assert!(std::fs::read(&local).unwrap() == bytes);

    let beat = |id: &str| HeartbeatRequest {
        data_server_id: id.to_owned(),
        data_server_addr: data.addr(1),
        ..Default::default()
    };
    assert_eq!(
        old_client
            .heartbeat(beat("ds-old"))
            .await
            .unwrap()
            .into_inner()
            .ticket_keys,
        []
    );
    let mut reports = ReportsClient::new(connect(&old_port));
    let report = |id: &str| ReportBlocksRequest::new(&beat(id), &BlockChanges::default());
    let answer = reports
        .report_blocks(report("ds-old"))
        .await
        .unwrap()
        .into_inner();
    assert_eq!(answer.heartbeat().unwrap().ticket_keys, []);
    for id in ["ds-0", "ds-other"] {
        let refused = reports.report_blocks(report(id)).await.unwrap_err();
        assert_eq!(refused.code(), Code::PermissionDenied);
        assert_eq!(
            old_client.heartbeat(beat(id)).await.unwrap_err().code(),
            Code::PermissionDenied
        );
    }
}
