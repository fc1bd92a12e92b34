//! Users of a secured cluster of real processes: their rights hold on every node, at once.

use minfs_client::files::{Content, Files, TransferOptions};
use minfs_client::{Client, Error, Operation, Options, Source, Token, TokenLimit};
use minfs_proto::admin::Right;
use minfs_proto::admin::user_change::Change;
use minfs_proto::dfs::FileType;
use minfs_proto::v1::{Compose, Target};
use minfs_security::{Mode, Role};

use crate::support::blocks::{DataServers, content, impatient};
use crate::support::cluster::{Cluster, EVENTUALLY, shared_turn};
use crate::support::requests::whole_file;
use crate::support::wait::eventually;

/// A client of one node, with the certificate of a user, and perhaps a token.
async fn client_of(cluster: &Cluster, n: usize, user: &str, token: Option<Token>) -> Client {
    let options = Options {
        timeout: EVENTUALLY,
        pinned: true,
        tls: cluster.tls_of(user, Mode::Required),
        token,
        ..Options::default()
    };
    let source = Source::servers(&cluster.node(n).grpc_addr).unwrap();
    Client::connect(source, options).await.unwrap()
}

async fn put(files: &Files, path: &str, bytes: &[u8]) {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), bytes).unwrap();
    let from = Content::open(file.path()).await.unwrap();
    files.put(from, path, &|_| ()).await.unwrap();
}

#[tokio::test]
async fn rights_hold_on_every_node_at_once() {
    let _turn = shared_turn();
    let mut cluster = Cluster::new(impatient());
    let users = [(Role::User, "anna"), (Role::User, "guest")];
    let _data_servers = DataServers::secured(&mut cluster, 3, &users).await;
    let admin = cluster.any_client().await;

    // The first administrator may do everything, also before all nodes know what users are.
    for directory in ["/a", "/secret"] {
        admin.create(directory, FileType::Directory).await.unwrap();
    }
    cluster.add_user("anna", "/a", Right::Write).await;
    let (token, key) = admin.add_token("anna").await.unwrap();
    let reads = token.clone().narrow(TokenLimit::ReadOnly);
    for n in cluster.all() {
        let anna = client_of(&cluster, n, "anna", None).await;
        anna.create(&format!("/a/{n}"), FileType::Directory)
            .await
            .unwrap();
        let denied = anna.create(&format!("/secret/{n}"), FileType::Directory).await;
        std::assert_matches!(denied, Err(Error::Denied(_)));
        std::assert_matches!(anna.list("/secret").await, Err(Error::Denied(_)));
        std::assert_matches!(anna.upkeep().await, Err(Error::Denied(_)));

        // Whoever has the token is anna, as far as the token goes.
        std::assert_matches!(
            client_of(&cluster, n, "guest", None).await.list("/a").await,
            Err(Error::Denied(_))
        );
        let guest = client_of(&cluster, n, "guest", Some(reads.clone())).await;
        guest.list("/a").await.unwrap();
        std::assert_matches!(guest.delete("/a/0", false).await, Err(Error::Denied(_)));
    }

    // The content of files, also of those that a DataServer must write anew.
    let anna = client_of(&cluster, 1, "anna", None).await;
    let files = Files::new(anna.clone(), TransferOptions::default());
    let parts = [content(1, 3_000), content(2, 500_000)];
    for (bytes, path) in parts.iter().zip(["/a/one", "/a/two"]) {
        put(&files, path, bytes).await;
    }
    let joined = Operation::Compose(Compose {
        target: Some(Target::from("/a/joined")),
        parts: vec![whole_file("/a/one"), whole_file("/a/two")],
        ..Compose::default()
    });
    anna.change(joined).await.unwrap();
    eventually("the file has blocks of one size", async || {
        let located = anna.locate("/a/joined").await.unwrap();
        !located.needs_rewrite
    })
    .await;
    let copy = tempfile::tempdir().unwrap();
    let copy = copy.path().join("copy");
    files.get("/a/joined", &copy, &|_| ()).await.unwrap();
    assert!(std::fs::read(copy).unwrap() == parts.concat());

    // What is taken away is gone on all nodes, also for clients that are connected.
    let mut guests = Vec::new();
    for n in cluster.all() {
        let guest = client_of(&cluster, n, "guest", Some(reads.clone())).await;
        guest.list("/a").await.unwrap();
        guests.push(guest);
    }
    admin.change_user("anna", Change::DeleteKey(key)).await.unwrap();
    for guest in guests {
        std::assert_matches!(guest.list("/a").await, Err(Error::Denied(_)));
    }
    admin
        .change_user("anna", Change::Revoke("/a".to_owned()))
        .await
        .unwrap();
    for n in cluster.all() {
        let anna = client_of(&cluster, n, "anna", None).await;
        std::assert_matches!(anna.list("/a").await, Err(Error::Denied(_)));
    }
}
