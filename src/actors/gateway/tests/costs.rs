//! Large answers come in pages, and one user leaves room for the others.

use futures::StreamExt;
use minfs_proto::v1::file_system_client::FileSystemClient;
use minfs_proto::v1::operation::Operation;
use minfs_proto::v1::{self, ChangeRequest};
use prost::Message;

use super::*;

/// Returns an operation that creates a file with attributes of the maximum size.
fn fat(path: &str) -> Operation {
    Operation::Create(v1::Create {
        target: Some(path.into()),
        attributes: Some(v1::AttributeChange {
            set_extended: [("user.fat".to_owned(), vec![7; 65_000])].into(),
            ..Default::default()
        }),
        ..Default::default()
    })
}

async fn change(files: &mut FileSystemClient<Channel>, operations: impl Iterator<Item = Operation>) {
    let operations = operations.map(|operation| v1::Operation {
        operation: Some(operation),
    });
    let request = ChangeRequest {
        operations: operations.collect(),
        atomic: true,
    };
    files.change(request).await.unwrap();
}

#[actix::test]
async fn empty_pages_of_a_listing_do_not_come_in_bursts() {
    let rig = Rig::leading().await;
    let mut files = FileSystemClient::new(rig.channel.clone());
    change(&mut files, [fat("/old")].into_iter()).await;
    let stat = v1::StatRequest {
        target: Some("/old".into()),
        ..Default::default()
    };
    let at = files.stat(stat).await.unwrap().into_inner().version;
    let create = |number| {
        Operation::Create(v1::Create {
            target: Some(format!("/{number}").as_str().into()),
            ..Default::default()
        })
    };
    change(&mut files, (0..200).map(create)).await;

    // Each page examines one name. The client shares the server's thread, so it reads whenever the server yields.
    let list = v1::ListRequest {
        target: Some("/".into()),
        at,
        limit: 1,
        ..Default::default()
    };
    let pages = files.list(list).await.unwrap().into_inner();
    let bursts: Vec<_> = pages.ready_chunks(200).map(|burst| burst.len()).collect().await;
    assert!(bursts.len() > 20, "{bursts:?}");
}

#[actix::test]
async fn entries_with_large_attributes_come_in_pages_that_every_client_accepts() {
    const MOST: usize = (1 << 20) + (65 << 10);
    let rig = Rig::leading().await;
    let mut files = FileSystemClient::new(rig.channel.clone());
    let target = || Some("/".into());
    let watch = v1::WatchRequest {
        target: target(),
        ..v1::WatchRequest::default()
    };
    let mut watch = files.watch(watch).await.unwrap().into_inner();
    let names: Vec<String> = (100..250).map(|n| n.to_string()).collect();
    for some in names.chunks(15) {
        change(&mut files, some.iter().map(|name| fat(&format!("/{name}")))).await;
    }

    let mut watched = Vec::new();
    let mut last_stamp = 0;
    while watched.len() < names.len() {
        let page = watch.message().await.unwrap().unwrap();
        assert!(page.encoded_len() < MOST / 3 && page.stamp >= last_stamp);
        last_stamp = page.stamp;
        watched.extend(
            page.changes
                .into_iter()
                .map(|change| change.path)
                .filter(|path| !path.is_empty()),
        );
    }
    assert_eq!(watched, names);

    let list = list_request(target());
    let mut pages = files.list(list).await.unwrap().into_inner();
    let mut listed = Vec::new();
    while let Some(page) = pages.message().await.unwrap() {
        assert!(page.encoded_len() < MOST);
        listed.extend(page.nodes.into_iter().map(|node| node.name));
    }
    assert_eq!(listed, names);

    let file = locate_request(Some("/100".into()));
    let each = v1::LocateEachRequest {
        files: vec![file; 1000],
    };
    let located = files.locate_each(each).await.unwrap().into_inner();
    assert!(!located.results.is_empty() && located.encoded_len() < MOST);

    let delete = |name: &String| {
        Operation::Delete(v1::Delete {
            target: Some(format!("/{name}").as_str().into()),
            recursive: false,
        })
    };
    change(&mut files, names.iter().map(delete)).await;
    let history = v1::HistoryRequest {
        target: target(),
        deleted: true,
        newest: 0,
    };
    let mut pages = files.history(history).await.unwrap().into_inner();
    let mut deleted = Vec::new();
    while let Some(page) = pages.message().await.unwrap() {
        assert!(page.encoded_len() < MOST);
        deleted.extend(
            page.versions
                .into_iter()
                .map(|version| version.node.unwrap().name),
        );
    }
    assert_eq!(deleted, names);
}

#[actix::test]
async fn the_newest_versions_come_in_one_page_and_tell_what_a_deleted_directory_has() {
    use crate::testing::{create, delete, mkdir};

    let rig = Rig::leading().await;
    let mut files = FileSystemClient::new(rig.channel.clone());
    let emptied = || [mkdir("/d"), create("/d/f"), delete("/d/f"), delete("/d")];
    let mut ops: Vec<Op> = (0..100).flat_map(|_| emptied()).collect();
    ops.extend([mkdir("/d"), create("/d/f"), delete("/d"), mkdir("/d")]);
    rig.with(move |neighbour, _| drop(neighbour.apply_ops(ops))).await;
    let mut answers = Vec::new();
    for newest in [1, 3, 0, 1000] {
        let request = v1::HistoryRequest {
            target: Some("/d".into()),
            deleted: false,
            newest,
        };
        let mut pages = files.history(request).await.unwrap().into_inner();
        let mut answer: Vec<Vec<Option<u64>>> = Vec::new();
        while let Some(page) = pages.message().await.unwrap() {
            answer.push(page.versions.iter().map(|it| it.deleted_files).collect());
        }
        answers.push(answer);
    }
    assert_eq!(answers[0], vec![vec![None::<u64>]]);
    assert_eq!(answers[1], vec![vec![Some(0_u64), Some(1), None]]);
    assert_eq!(answers[2].concat().len(), 102);
    assert_eq!(answers[2], answers[3]);
}

#[actix::test]
async fn a_user_who_fills_the_server_does_not_keep_another_out() {
    let rig = Rig::leading().await;
    let gate = Arc::new(Semaphore::new(0));
    rig.with(move |neighbour, _| neighbour.on_read = Script::Hold(gate))
        .await;
    let stat = |user: &str| {
        let mut request = tonic::Request::new(GetNodeInfoRequest { path: "/".into() });
        set_header(&mut request, "test-identity", &format!("user {user}"));
        let mut client = rig.client.clone();
        actix::spawn(async move { client.get_node_info(request).await })
    };
    let mut waiting = Vec::new();
    for (user, admitted) in [("anna", 64), ("bob", 4)] {
        waiting.extend((0..admitted).map(|_| stat(user)));
        until("the reads wait", async || {
            rig.with(|neighbour, _| neighbour.reads.len()).await == waiting.len()
        })
        .await;
        assert_eq!(refused(stat(user).await.unwrap()).0, Code::ResourceExhausted);
    }
}
