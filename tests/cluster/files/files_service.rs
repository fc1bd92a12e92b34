//! The service `minfs.v1.FileSystem` of a real cluster: names, attributes and the past. A client that knows only the
//! `.proto` file can do all of this.

use futures::TryStreamExt;
use minfs_proto::v1::file_system_client::FileSystemClient;
use minfs_proto::v1::operation::Operation as Op;
use minfs_proto::v1::operation_result::Result as Done;
use minfs_proto::v1::*;
use tonic::Code;
use tonic::transport::Channel;

use crate::support::cluster::{Cluster, Setup, shared_turn};
use crate::support::requests;

fn target(path: &str) -> Option<Target> {
    Some(path.into())
}

fn create(path: &str, kind: Kind) -> Op {
    Op::Create(Create {
        target: target(path),
        kind: kind.into(),
        link_to: match kind {
            Kind::Symlink => "a/notes".to_owned(),
            Kind::File | Kind::Directory => String::new(),
        },
        attributes: None,
    })
}

fn delete(path: &str) -> Op {
    Op::Delete(Delete {
        target: target(path),
        recursive: true,
    })
}

fn rename(from: &str, to: &str, replace: Replace) -> Op {
    Op::Rename(Rename {
        from: target(from),
        to: target(to),
        replace: replace.into(),
    })
}

fn restore(path: &str) -> Op {
    Op::Restore(Restore {
        from: target(path),
        to: None,
    })
}

fn copy(from: &str, at: u64, to: &str) -> Op {
    Op::Copy(Copy {
        from: target(from),
        at,
        to: target(to),
        ..Copy::default()
    })
}

/// A client of one node.
struct Files(FileSystemClient<Channel>);

impl Files {
    async fn group(&mut self, operations: Vec<Op>, atomic: bool) -> Result<Vec<Done>, (Code, String)> {
        let mut request = requests::change(operations);
        request.atomic = atomic;
        let answer = self.0.change(request).await;
        let answer = answer.map_err(|status| (status.code(), status.message().to_owned()))?;
        let results = answer.into_inner().results.into_iter();
        Ok(results.map(|result| result.result.unwrap()).collect())
    }

    async fn change(&mut self, operation: Op) -> Result<Done, (Code, String)> {
        let mut results = self.group(vec![operation], false).await?;
        assert_eq!(results.len(), 1);
        Ok(results.remove(0))
    }

    async fn locate_each(&mut self, paths: &[&str]) -> Result<Vec<Result<LocateResponse, Code>>, Code> {
        let files = paths.iter().map(|path| LocateRequest {
            target: target(path),
            ..LocateRequest::default()
        });
        let request = LocateEachRequest {
            files: files.collect(),
        };
        let answer = self
            .0
            .locate_each(request)
            .await
            .map_err(|status| status.code())?;
        let results = answer.into_inner().results.into_iter();
        let results = results.map(|result| match result.result.unwrap() {
            locate_result::Result::Located(located) => Ok(located),
            locate_result::Result::Refusal(refusal) => Err(Code::from_i32(refusal.code as i32)),
        });
        Ok(results.collect())
    }

    async fn stat(&mut self, path: &str, at: u64) -> Result<Node, Code> {
        let request = StatRequest {
            target: target(path),
            at,
            keep_link: true,
            inode: 0,
        };
        let answer = self.0.stat(request).await;
        answer
            .map(tonic::Response::into_inner)
            .map_err(|status| status.code())
    }

    async fn names(&mut self, path: &str, at: u64) -> Vec<String> {
        let request = ListRequest {
            target: target(path),
            at,
            ..ListRequest::default()
        };
        let pages = self.0.list(request).await.unwrap().into_inner();
        let pages: Vec<ListPage> = pages.try_collect().await.unwrap();
        let nodes = pages.into_iter().flat_map(|page| page.nodes);
        nodes.map(|node| node.name).collect()
    }

    async fn history(&mut self, path: &str, deleted: bool) -> Vec<(String, Change)> {
        let request = HistoryRequest {
            target: target(path),
            deleted,
            newest: 0,
        };
        let pages = self.0.history(request).await.unwrap().into_inner();
        let pages: Vec<HistoryPage> = pages.try_collect().await.unwrap();
        let versions = pages.into_iter().flat_map(|page| page.versions);
        let ended = versions.filter(|version| version.until != 0);
        ended
            .map(|version| (version.node.as_ref().unwrap().name.clone(), version.ended_by()))
            .collect()
    }
}

#[tokio::test]
async fn a_tree_is_changed_wrecked_and_brought_back() {
    let _turn = shared_turn();
    let (cluster, leader) = Cluster::led(Setup::default()).await;
    // Any node serves everything.
    let follower = cluster.others(leader)[0];
    let mut files = Files(FileSystemClient::new(cluster.channel(follower)));

    for (path, kind) in [
        ("/tree", Kind::Directory),
        ("/tree/a", Kind::Directory),
        ("/tree/a/notes", Kind::File),
        ("/tree/link", Kind::Symlink),
    ] {
        files.change(create(path, kind)).await.unwrap();
    }
    let link = files.stat("/tree/link", 0).await.unwrap();
    assert_eq!((link.kind(), link.link_to.as_str()), (Kind::Symlink, "a/notes"));
    assert_eq!(link.mode, 0o777);
    let tree = files.stat("/tree", 0).await.unwrap();
    assert_eq!((tree.files, tree.kind()), (3, Kind::Directory));

    // A moment to come back to.
    let snapshot = Op::CreateSnapshot(CreateSnapshot {
        name: "before".to_owned(),
        at: 0,
    });
    let Done::SnapshotCreated(SnapshotCreated { at }) = files.change(snapshot).await.unwrap() else {
        panic!("another answer");
    };

    // A client that holds a directory open keeps it when it is renamed.
    let held = files.stat("/tree/a", 0).await.unwrap().inode;
    files
        .change(rename("/tree/a", "/tree/b", Replace::No))
        .await
        .unwrap();
    files.change(create("/tree/a", Kind::File)).await.unwrap();
    let below = Op::Create(Create {
        target: Some(Target {
            directory: held,
            path: "more".to_owned(),
        }),
        ..Create::default()
    });
    files.change(below).await.unwrap();
    assert_eq!(files.names("/tree/b", 0).await, ["more", "notes"]);
    files.change(delete("/tree")).await.unwrap();
    assert_eq!(files.stat("/tree", 0).await, Err(Code::NotFound));
    assert_eq!(files.names("/", 0).await, [""; 0]);
    assert_eq!(
        files.history("/", true).await,
        [("tree".to_owned(), Change::Deleted)]
    );

    // The past is as it was.
    assert_eq!(files.names("/tree", at).await, ["a", "link"]);
    assert_eq!(files.names("/tree/a", at).await, ["notes"]);

    // One step brings the whole tree back, as it was when it was deleted.
    let Done::Restored(Restored { complete, .. }) = files.change(restore("/tree")).await.unwrap() else {
        panic!("another answer");
    };
    assert!(complete);
    assert_eq!(files.names("/tree", 0).await, ["a", "b", "link"]);
    assert_eq!(files.names("/tree/b", 0).await, ["more", "notes"]);

    // All or none.
    let both = vec![delete("/tree/a"), create("/tree/b", Kind::File)];
    let refused = files.group(both.clone(), true).await.unwrap_err();
    assert_eq!(
        refused,
        (Code::AlreadyExists, "already exists: /tree/b".to_owned())
    );
    assert!(files.stat("/tree/a", 0).await.is_ok());
    let results = files.group(both, false).await.unwrap();
    std::assert_matches!(results[..], [Done::Done(_), Done::Refusal(_)], "{results:?}");
    assert_eq!(files.stat("/tree/a", 0).await, Err(Code::NotFound));

    // What was there earlier can be copied from the past.
    files.change(copy("/tree/a/notes", at, "/notes")).await.unwrap();
    assert_eq!(files.names("/", 0).await, ["notes", "tree"]);
    let history = files.history("/tree/a", false).await;
    assert_eq!(history.last(), Some(&("a".to_owned(), Change::Deleted)));
}

#[tokio::test]
async fn each_mistake_gets_its_answer() {
    let _turn = shared_turn();
    let (cluster, leader) = Cluster::led(Setup::default()).await;
    let mut files = Files(FileSystemClient::new(cluster.channel(leader)));
    for (path, kind) in [
        ("/d", Kind::Directory),
        ("/d/e", Kind::Directory),
        ("/d/e/f", Kind::File),
        ("/f", Kind::File),
    ] {
        files.change(create(path, kind)).await.unwrap();
    }
    let with_mode = |mode| {
        Op::SetAttributes(SetAttributes {
            target: target("/f"),
            attributes: Some(AttributeChange {
                mode: Some(mode),
                ..AttributeChange::default()
            }),
        })
    };
    let quota = |files| {
        Op::SetRules(SetRules {
            target: target("/d/e"),
            quota: Some(Quota {
                bytes: None,
                files: Some(files),
            }),
            keeps_versions: None,
        })
    };
    let allocate = |path: &str, size| {
        Op::Allocate(Allocate {
            target: target(path),
            size,
            ..Allocate::default()
        })
    };
    let finalize = |inode, first_block| {
        Op::Finalize(Finalize {
            target: target("/f"),
            inode,
            first_block,
            ..Finalize::default()
        })
    };
    let delete_forever = |path: &str| {
        Op::DeleteForever(DeleteForever {
            target: target(path),
            recursive: true,
        })
    };
    let compose = |path: &str, parts| {
        Op::Compose(Compose {
            target: target(path),
            parts,
            ..Compose::default()
        })
    };
    let blocks_of = |path: &str| {
        let file = target(path);
        Part {
            part: Some(part::Part::File(FilePart {
                file,
                ..FilePart::default()
            })),
        }
    };
    let written = |inode, first_block| {
        let size = 1;
        Part {
            part: Some(part::Part::Write(WritePart {
                inode,
                first_block,
                size,
            })),
        }
    };
    files.change(quota(1)).await.unwrap();
    use Code::*;
    for (operation, code, message) in [
        (create("/f", Kind::File), AlreadyExists, "already exists: /f"),
        (
            create("/x/y", Kind::File),
            NotFound,
            "parent directory not found: /x",
        ),
        (
            create("/f/y", Kind::File),
            FailedPrecondition,
            "not a directory: /f",
        ),
        (
            create("/d/e/g", Kind::File),
            FailedPrecondition,
            "quota exceeded: /d/e may have 1 files",
        ),
        (delete("/x"), NotFound, "not found: /x"),
        (delete("/"), InvalidArgument, "the root cannot be deleted: /"),
        (rename("/x", "/y", Replace::No), NotFound, "not found: /x"),
        (
            rename("/f", "/d", Replace::No),
            AlreadyExists,
            "already exists: /d",
        ),
        (
            rename("/f", "/d", Replace::Yes),
            FailedPrecondition,
            "is a directory: /d",
        ),
        (
            rename("/d", "/f", Replace::Yes),
            FailedPrecondition,
            "not a directory: /f",
        ),
        (rename("/f", "/x", Replace::Exchange), NotFound, "not found: /x"),
        (
            rename("/d", "/d/e/d", Replace::No),
            InvalidArgument,
            "a directory cannot be moved into itself: /d to /d/e/d",
        ),
        (
            rename("/", "/x", Replace::No),
            InvalidArgument,
            "the root cannot be renamed: /",
        ),
        (with_mode(0o10000), InvalidArgument, "mode 10000 is beyond 7777"),
        (restore("/never"), NotFound, "nothing was deleted: /never"),
        (copy("/never", 0, "/x"), NotFound, "not found: /never"),
        (copy("/f", 0, "/d"), AlreadyExists, "already exists: /d"),
        (
            Op::DeleteSnapshot(DeleteSnapshot { name: "s".into() }),
            NotFound,
            "snapshot not found: s",
        ),
        (delete_forever("/x"), NotFound, "not found: /x"),
        (
            delete_forever("/"),
            InvalidArgument,
            "the root cannot be deleted: /",
        ),
        (
            compose("/x", vec![blocks_of("/never")]),
            NotFound,
            "not found: /never",
        ),
        (
            compose("/x", vec![blocks_of("/d")]),
            FailedPrecondition,
            "is a directory: /d",
        ),
        (compose("/d", vec![]), FailedPrecondition, "is a directory: /d"),
        (
            compose("/x/y", vec![]),
            NotFound,
            "parent directory not found: /x",
        ),
        (
            compose("/x", vec![Part::default()]),
            InvalidArgument,
            "a part is empty: /x",
        ),
        (
            compose("/f", vec![written(9, 7)]),
            NotFound,
            "no staged write of inode 9 begins with block 7: /f",
        ),
        (
            compose("/f", vec![written(0, 7)]),
            InvalidArgument,
            "inode must not be 0: /f",
        ),
        (
            allocate("/f", 0),
            InvalidArgument,
            "a write needs a size of more than 0 bytes: /f",
        ),
        (
            allocate("/new", 1),
            FailedPrecondition,
            "need 2 healthy DataServers, have 0",
        ),
        (finalize(0, 1), InvalidArgument, "inode must not be 0: /f"),
        (finalize(9, 0), InvalidArgument, "first_block must not be 0: /f"),
        (
            finalize(9, 7),
            NotFound,
            "no staged write of inode 9 begins with block 7: /f",
        ),
    ] {
        let refused = files.change(operation.clone()).await;
        assert_eq!(refused, Err((code, message.to_owned())), "{operation:?}");
        assert_ne!(Reason::of(code, message), Some(Reason::Other), "{message}");
    }
    assert_eq!(
        files.group(Vec::new(), false).await.unwrap_err().0,
        InvalidArgument
    );
    assert_eq!(files.names("/d", 0).await, ["e"], "nothing has changed");

    // Several files are located at once. Each has an answer of its own.
    let paths = ["/f", "/d", "/missing", "/d/e/f"];
    let located = files.locate_each(&paths).await.unwrap();
    let codes = located
        .into_iter()
        .map(|located| located.map_or_else(|code| code, |_| Ok));
    assert_eq!(codes.collect::<Vec<_>>(), [Ok, FailedPrecondition, NotFound, Ok]);
    for count in [0, 1001] {
        assert_eq!(files.locate_each(&vec!["/f"; count]).await, Err(InvalidArgument));
    }
}

#[tokio::test]
async fn a_watch_sees_every_change_below_its_directory_also_at_another_node() {
    let _turn = shared_turn();
    let (mut cluster, leader) = Cluster::led(Setup::default()).await;
    let others = cluster.others(leader);
    let mut files = Files(FileSystemClient::new(cluster.channel(leader)));
    for path in ["/w", "/w/a", "/other"] {
        files.change(create(path, Kind::Directory)).await.unwrap();
    }
    let request = |after| WatchRequest {
        target: target("/w"),
        after,
        ..WatchRequest::default()
    };
    let mut at_one = FileSystemClient::new(cluster.channel(others[0]));
    let mut watch = at_one.watch(request(0)).await.unwrap().into_inner();
    let begun = watch.message().await.unwrap().unwrap();
    assert_eq!(begun.changes, []);

    files.change(create("/other/x", Kind::File)).await.unwrap();
    files.change(create("/w/a/f", Kind::File)).await.unwrap();
    files.change(rename("/w/a", "/w/b", Replace::No)).await.unwrap();
    files.change(delete("/w/b/f")).await.unwrap();
    files.change(create("/w/end", Kind::File)).await.unwrap();
    // What a client knows after all pages: the names that exist and those that do not.
    async fn follow(watch: &mut tonic::Streaming<WatchPage>) -> std::collections::BTreeMap<String, bool> {
        let mut known = std::collections::BTreeMap::new();
        while known.get("end") != Some(&true) {
            let page = watch.message().await.unwrap().unwrap();
            known.extend(
                page.changes
                    .into_iter()
                    .map(|change| (change.path, change.node.is_some())),
            );
        }
        known
    }
    let known = follow(&mut watch).await;
    let expect = |known: &std::collections::BTreeMap<String, bool>| {
        assert_eq!(
            (known.get("a"), known.get("b")),
            (Some(&false), Some(&true)),
            "{known:?}"
        );
        assert_eq!(known.get("b/f"), Some(&false), "{known:?}");
        assert!(!known.keys().any(|path| path.contains('x')), "{known:?}");
    };
    expect(&known);

    // Another node continues where this one was.
    let mut at_another = FileSystemClient::new(cluster.channel(others[1]));
    let mut watch = at_another.watch(request(begun.stamp)).await.unwrap().into_inner();
    expect(&follow(&mut watch).await);

    // After a restart a node does not know what changed before.
    cluster.terminate(others[1]).await;
    cluster.start(others[1]);
    cluster.level().await;
    let mut restarted = FileSystemClient::new(cluster.channel(others[1]));
    let refused = restarted.watch(request(begun.stamp)).await.unwrap_err();
    assert_eq!(refused.code(), Code::FailedPrecondition, "{refused:?}");
}

#[tokio::test]
async fn a_refusal_has_its_reason_on_the_wire_also_when_it_is_repeated() {
    let _turn = shared_turn();
    let (cluster, leader) = Cluster::led(Setup::default()).await;
    let mut files = Files(FileSystemClient::new(cluster.channel(cluster.others(leader)[0])));
    // A name that reads like another refusal.
    let file = "/d/quota exceeded: f is inode 1 now, not 2";
    let link = Op::Create(Create {
        target: target("/loop"),
        kind: Kind::Symlink.into(),
        link_to: "loop".to_owned(),
        attributes: None,
    });
    let tree = vec![create("/d", Kind::Directory), create(file, Kind::File), link];
    files.group(tree, true).await.unwrap();
    let remove_directory = Op::Delete(Delete {
        target: target("/d"),
        recursive: false,
    });
    let require = Op::Require(Require {
        target: target(file),
        version: 1,
    });
    let cases = [
        (create("/d", Kind::File), Reason::AlreadyExists),
        (delete("/x"), Reason::NotFound),
        (create("/x/y", Kind::File), Reason::ParentNotFound),
        (create(&format!("{file}/y"), Kind::File), Reason::NotADirectory),
        (create("/loop/y", Kind::File), Reason::TooManyLinks),
        (rename(file, "/d", Replace::Yes), Reason::IsADirectory),
        (rename("/d", "/d/e", Replace::No), Reason::IntoItself),
        (remove_directory, Reason::NotEmpty),
        (require, Reason::ConditionFailed),
    ];
    let trailer = |status: tonic::Status| {
        let word = status.metadata().get("minfs-reason").unwrap();
        word.to_str().unwrap().to_owned()
    };
    for (operation, reason) in &cases {
        // The second answer is the stored one.
        for _ in 0..2 {
            let request = requests::with_id(&reason.word(), requests::change([operation.clone()]));
            assert_eq!(trailer(files.0.change(request).await.unwrap_err()), reason.word());
        }
    }
    let (operations, reasons): (Vec<_>, Vec<_>) = cases.into_iter().unzip();
    let results = files.group(operations, false).await.unwrap();
    let given = results.iter().map(|result| match result {
        Done::Refusal(refusal) => refusal.reason(),
        other => panic!("{other:?}"),
    });
    assert_eq!(given.collect::<Vec<_>>(), reasons);

    let too_long = format!("/{}", "x".repeat(256));
    for (path, word) in [("/d", "is_a_directory"), (&too_long, "name_too_long")] {
        let request = LocateRequest {
            target: target(path),
            ..LocateRequest::default()
        };
        assert_eq!(trailer(files.0.locate(request).await.unwrap_err()), word);
    }
}
