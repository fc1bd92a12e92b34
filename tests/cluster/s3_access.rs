//! Anonymous access, bucket policies, ACLs and object lock, through a gateway and beside it.

use minfs_proto::admin::Right;
use minfs_security::Role;

use crate::s3::{cluster_of, python, succeeds};
use crate::support::blocks::DataServers;
use crate::support::cluster::{Cluster, Setup, shared_turn};
use crate::support::s3_gateway::Gateway;
use crate::support::wait::until_newest_format;

const MINFS: &str = env!("CARGO_BIN_EXE_minfs");

#[tokio::test(flavor = "multi_thread")]
async fn policies_and_acls_decide_beside_the_grants_of_a_secured_cluster() {
    let _turn = shared_turn();
    let mut cluster = Cluster::new(Setup {
        nodes: 1,
        ..Setup::default()
    });
    let _data_servers = DataServers::secured(&mut cluster, 2, &[(Role::Gateway, "gateway")]).await;
    let admin = cluster.any_client().await;
    until_newest_format(&admin).await;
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
    succeeds(
        command
            .arg(&gateway.endpoint)
            .env("AWS_CA_BUNDLE", dir.join("ca.pem")),
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn object_lock_binds_every_door_of_an_open_cluster() {
    let _turn = shared_turn();
    let (cluster, _data_servers) = cluster_of(1).await;
    let gateway = Gateway::start(&cluster.servers(), &[]);
    if let Some(mut command) = python(&gateway, "tests/s3/locks.py") {
        command.envs([("MINFS", MINFS), ("MINFS_SERVER", &cluster.servers())]);
        succeeds(command.arg(&gateway.endpoint));
    }
}
