//! The client's operations on names.

use minfs_client::{AttributeChange, Error, Kind, Moment, Operation, Options, Quota, Replace, proto};

use crate::servers::{Cluster, connect};

#[tokio::test]
async fn every_operation_reaches_the_server() {
    let cluster = Cluster::shared();
    let client = connect(&cluster.addr, Options::default()).await;

    client.create("/a", Kind::Directory).await.unwrap();
    client.create("/a/f", Kind::File).await.unwrap();
    client.create_link("/a/l", "f").await.unwrap();
    let attributes = AttributeChange {
        mode: Some(0o600),
        mtime_ms: Some(-7),
        ..AttributeChange::default()
    };
    client.set_attributes("/a/l", attributes).await.unwrap();
    let file = client.stat("/a/l").await.unwrap();
    assert_eq!(
        (file.name.as_str(), file.mode, file.mtime_ms),
        ("f", 0o600, -7),
        "a link is followed"
    );
    assert_eq!(client.stat_link("/a/l").await.unwrap().link_to, "f");
    let quota = Quota {
        bytes: Some(5),
        files: None,
    };
    client.set_quota("/a", quota).await.unwrap();
    assert_eq!(client.stat("/a").await.unwrap().quota, Some(quota));
    client.copy("/a/f", "/g", false).await.unwrap();
    client.rename("/g", "/a/f", Replace::Yes).await.unwrap();
    assert_eq!(cluster.paths(), ["/a", "/a/f", "/a/l"]);
    client.replication_info("").await.unwrap();
    client.cluster_info().await.unwrap();
}

#[tokio::test]
async fn the_past_is_read_and_brought_back() {
    let cluster = Cluster::own(|_| ());
    let options = Options {
        user: "änna".to_owned(),
        ..Options::default()
    };
    let client = connect(&cluster.addr, options).await;
    client.create("/a", Kind::Directory).await.unwrap();
    client.create("/a/f", Kind::File).await.unwrap();
    let kept = client.create_snapshot("before").await.unwrap();
    client.delete("/a", true).await.unwrap();
    std::assert_matches!(client.list("/a").await, Err(Error::NotFound(_)));

    let then = client.at(kept);
    assert_eq!(then.list("/a").await.unwrap()[0].name, "f");
    assert_eq!(then.stat("/a/f").await.unwrap().kind(), Kind::File);
    let gone = client.deleted("/").await.unwrap();
    assert_eq!(gone.len(), 1);
    assert_eq!(gone[0].caller, "\\u{e4}nna@127.0.0.1", "metadata are ASCII");
    let deletion = Moment::of_change(gone[0].until);
    assert!(client.at(deletion).stat("/a").await.is_err());
    assert!(client.at(deletion.before()).stat("/a").await.is_ok());
    then.copy("/a/f", "/g", false).await.unwrap();
    let restored = client.restore("/a", None).await.unwrap();
    assert_eq!(
        (restored.at, restored.complete),
        (deletion.before().number(), true)
    );
    assert_eq!(cluster.paths(), ["/a", "/a/f", "/g"]);
    assert_eq!(client.history("/a").await.unwrap().len(), 2);

    let snapshots = client.snapshots().await.unwrap().snapshots;
    assert_eq!(
        (snapshots.len(), snapshots[0].at, snapshots[0].name.as_str()),
        (1, kept.number(), "before")
    );
    client.delete_snapshot("before").await.unwrap();
    std::assert_matches!(client.delete_snapshot("before").await, Err(Error::NotFound(_)));
}

#[tokio::test]
async fn many_changes_in_one_request_happen_each_or_all() {
    let cluster = Cluster::shared();
    let client = connect(&cluster.addr, Options::default()).await;
    let delete = |path: &str| {
        Operation::Delete(proto::v1::Delete {
            target: Some(path.into()),
            recursive: false,
        })
    };
    cluster.put("/a", Kind::File);
    cluster.put("/b", Kind::File);
    let before = cluster.count("Change").await;
    let all = vec![delete("/a"), delete("/x"), delete("/b")];
    let refused = client.change_all(all.clone()).await.unwrap_err();
    assert_eq!(refused, Error::NotFound("not found: /x".into()));
    assert_eq!(cluster.paths(), ["/a", "/b"]);
    let each = client.change_each(all).await.unwrap();
    assert_eq!(
        each.iter().map(Result::is_ok).collect::<Vec<_>>(),
        [true, false, true]
    );
    assert_eq!(each[1], Err(refused));
    assert_eq!(cluster.paths(), [""; 0]);
    assert_eq!(cluster.count("Change").await, before + 2);
}

#[tokio::test]
async fn user_errors_are_returned_without_a_retry() {
    let cluster = Cluster::shared();
    let client = connect(&cluster.addr, Options::default()).await;
    client.create("/f", Kind::File).await.unwrap();
    let before = cluster.count("").await;

    std::assert_matches!(client.stat("/x").await, Err(Error::NotFound(_)));
    std::assert_matches!(
        client.create("/f", Kind::File).await,
        Err(Error::AlreadyExists(_))
    );
    std::assert_matches!(
        client.create("f", Kind::File).await,
        Err(Error::InvalidArgument(_))
    );
    std::assert_matches!(
        client.create("/f/g", Kind::File).await,
        Err(Error::FailedPrecondition(_))
    );
    assert_eq!(
        cluster.count("").await,
        before + 3,
        "nothing was asked twice, and the relative path not at all"
    );
}

#[tokio::test]
async fn missing_parents_are_created() {
    let cluster = Cluster::shared();
    let client = connect(&cluster.addr, Options::default()).await;
    let before = cluster.count("Change").await;
    assert_eq!(
        client.create_with_parents("/a/b/c/").await.unwrap(),
        ["/a", "/a/b", "/a/b/c"]
    );
    assert_eq!(cluster.count("Change").await, before + 1, "one request");
    assert_eq!(client.create_with_parents("/a/b/d").await.unwrap(), ["/a/b/d"]);
    assert_eq!(client.create_with_parents("/a/b/d").await.unwrap(), [""; 0]);
    assert_eq!(client.create_with_parents("/").await.unwrap(), [""; 0]);
    cluster.put("/a/f", Kind::File);
    std::assert_matches!(
        client.create_with_parents("/a/f").await,
        Err(Error::AlreadyExists(_))
    );
    std::assert_matches!(
        client.create_with_parents("/a/f/g").await,
        Err(Error::FailedPrecondition(_))
    );
    std::assert_matches!(
        client.create_with_parents("a/b").await,
        Err(Error::InvalidArgument(_))
    );
}
