//! Copies by a user who is no administrator, and so may not make snapshots.

use minfs_client::{Kind, Moment};
use minfs_proto::admin::Right;
use minfs_security::Role;

use crate::support::blocks::DataServers;
use crate::support::cluster::{Cluster, Setup, shared_turn};
use crate::support::minfs::done;

#[tokio::test]
async fn a_user_copies_the_present_or_the_moment_that_it_names() {
    let _turn = shared_turn();
    let mut cluster = Cluster::new(Setup::unreplicated());
    let _data = DataServers::secured(&mut cluster, 1, &[(Role::User, "anna")]).await;
    let admin = cluster.any_client().await;
    admin.create_with_parents("/home/anna/t/early").await.unwrap();
    cluster.add_user("anna", "/home/anna", Right::Write).await;
    admin.create_snapshot("then").await.unwrap();
    admin.create("/home/anna/t/late", Kind::File).await.unwrap();
    let late = admin.stat("/home/anna/t/late").await.unwrap();
    let last = admin.last_change("/home/anna").await.unwrap();
    assert_eq!(last, Moment::of_change(late.version));

    let certificate = cluster.security_dir("anna");
    let anna = |line: &str| {
        let secured = [
            "--tls",
            "required",
            "--security-dir",
            certificate.to_str().unwrap(),
        ];
        done(
            &cluster.servers(),
            &secured.into_iter().chain(line.split(' ')).collect::<Vec<_>>(),
        )
    };
    anna("cp -r --at then minfs:/home/anna/t minfs:/home/anna/then");
    anna("sync --delete minfs:/home/anna/t minfs:/home/anna/now");
    assert_eq!(anna("ls /home/anna/then"), "early\n");
    assert_eq!(anna("ls /home/anna/now"), "early\nlate\n");
}
