//! Anonymous access, bucket policies, ACLs and object lock, through a gateway and beside it.

use std::time::Duration;

use minfs_client::Operation;
use minfs_client::files::{Files, TransferOptions};
use minfs_proto::admin::Right;
use minfs_proto::dfs::data_server_service_client::DataServerServiceClient;
use minfs_proto::objects::object_keys::VERSIONING;
use minfs_proto::v1::{BucketLock, ConfigureBucket, RetentionMode};
use minfs_security::Role;
use tonic::Code;

use crate::s3::gateway::{cluster_of, python};
use crate::support::blocks::delete_request;
use crate::support::blocks::{DataServers, content};
use crate::support::cluster::{Cluster, Setup, shared_turn};
use crate::support::minfs::extended;
use crate::support::minfs::{done, got, put};
use crate::support::process::run_ok;
use crate::support::s3_gateway::Gateway;

const MINFS: &str = env!("CARGO_BIN_EXE_minfs");

#[tokio::test(flavor = "multi_thread")]
async fn policies_acls_and_customers_keys_decide_beside_the_grants_of_a_secured_cluster() {
    let _turn = shared_turn();
    let mut cluster = Cluster::new(Setup::with_nodes(1));
    let _data_servers = DataServers::secured(&mut cluster, 2, &[(Role::Gateway, "gateway")]).await;
    let admin = cluster.any_client().await;
    let dir = cluster.security_dir("gateway");
    let environment = [("MINFS_SECURITY_DIR", dir.to_str().unwrap())];
    let gateway = Gateway::start_with(
        &cluster.servers(),
        &["--trusted-proxy", "127.0.0.1,::1"],
        &environment,
    );
    let Some(mut command) = python(&gateway, "tests/s3/access.py") else {
        return;
    };
    for (user, path, right) in [
        ("anna", "/", Right::Administer),
        ("bert", "/elsewhere", Right::Write),
        ("carl", "/", Right::Write),
    ] {
        cluster.add_user(user, path, right).await;
        let key = admin.add_key(user).await.unwrap();
        command.env(format!("KEY_OF_{user}"), format!("{}:{}", key.id, key.secret));
        if user == "anna" {
            command.envs([
                ("AWS_ACCESS_KEY_ID", key.id),
                ("AWS_SECRET_ACCESS_KEY", key.secret),
            ]);
        }
    }
    command.envs([("MINFS", MINFS), ("MINFS_SERVER", &cluster.servers())]);
    command.env("MINFS_SECURITY_DIR", cluster.security_dir("admin"));
    run_ok(
        command
            .arg(&gateway.endpoint)
            .env("AWS_CA_BUNDLE", dir.join("ca.pem")),
    );
    let mut encryption = python(&gateway, "tests/s3/encryption.py").unwrap();
    encryption.envs(
        command
            .get_envs()
            .filter_map(|(name, value)| Some((name, value?))),
    );
    run_ok(encryption.arg(&gateway.endpoint));
}

#[tokio::test(flavor = "multi_thread")]
async fn object_lock_binds_every_door_of_an_open_cluster() {
    let _turn = shared_turn();
    let (cluster, _data_servers) = cluster_of(1).await;
    let gateway = Gateway::start(&cluster.servers(), &[]);
    if let Some(mut command) = python(&gateway, "tests/s3/locks.py") {
        command.envs([("MINFS", MINFS), ("MINFS_SERVER", &cluster.servers())]);
        run_ok(command.arg(&gateway.endpoint));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_data_servers_of_an_open_cluster_keep_the_blocks_of_a_locked_version() {
    let _turn = shared_turn();
    let (cluster, _data_servers) = cluster_of(1).await;
    let servers = cluster.servers();
    let client = cluster.any_client().await;
    done(&servers, &["mkdir", "/b"]);
    let versioning = extended(VERSIONING, "Enabled".into());
    client.set_attributes("/b", versioning).await.unwrap();
    let configure = Operation::ConfigureBucket(ConfigureBucket {
        bucket: Some("/b".into()),
        access: None,
        object_lock: Some(BucketLock {
            mode: RetentionMode::Compliance.into(),
            days: 1,
            years: 0,
        }),
    });
    client.change(configure).await.unwrap();
    let local = tempfile::NamedTempFile::new().unwrap();
    let bytes = content(1, 400_000);
    std::fs::write(&local, &bytes).unwrap();
    put(&servers, local.path(), "/b/file");

    let mut block = client.locate("/b/file").await.unwrap().blocks.remove(0);
    // Otherwise the client refuses the other content before a DataServer sees it.
    block.crc32c = None;
    let options = TransferOptions {
        pause: Duration::ZERO,
        ..TransferOptions::default()
    };
    let other = content(2, bytes.len()).into();
    let refusal = Files::new(client, options)
        .store(&block, 1, other)
        .await
        .unwrap_err();
    assert!(refusal.to_string().contains("has other content"), "{refusal}");
    for address in &block.locations {
        let mut server = DataServerServiceClient::connect(format!("http://{address}"))
            .await
            .unwrap();
        let request = delete_request(block.id);
        assert_eq!(
            server.delete_block(request).await.unwrap_err().code(),
            Code::PermissionDenied
        );
    }
    assert!(got(&servers, "/b/file") == bytes);
}
