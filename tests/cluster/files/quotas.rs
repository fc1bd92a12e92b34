//! Quotas with the real client and real servers, and a request that needs several log entries.

use std::io::{self, Read};

use minfs_client::files::{Content, Files, TransferError, TransferOptions};
use minfs_client::{Operation, Reason};
use minfs_proto::dfs::FileType;
use minfs_proto::v1::{self, Quota, file_system_client::FileSystemClient};

use crate::files::large_files::one_node;
use crate::support::claims::{claim, repeat};
use crate::support::cluster::{connect, shared_turn};
use crate::support::requests;

const MIB: u64 = 1 << 20;

#[tokio::test(flavor = "multi_thread")]
async fn a_put_gets_the_room_that_a_quota_has_and_gives_back_what_it_does_not_use() {
    let _turn = shared_turn();
    let (cluster, _data_servers) = one_node().await;
    let client = cluster.any_client().await;
    client.create("/q", FileType::Directory).await.unwrap();
    let bytes = Some(20 * MIB);
    let files = None;
    client.set_quota("/q", Quota { bytes, files }).await.unwrap();
    let files = Files::new(client.clone(), TransferOptions::default());
    let put = async |path: &str, has: u64, announced: Option<u64>| {
        let content = Content::new(Box::new(io::repeat(7).take(has)), announced, "test");
        files.put(content, path, &|_| ()).await.map(|stored| stored.size)
    };
    let is_quota =
        |error| matches!(error, TransferError::Meta(error) if error.reason() == Some(Reason::QuotaExceeded));

    // These are refused before any content is read.
    for size in [20 * MIB + 1, 1 << 30] {
        assert!(is_quota(put("/q/f", 0, Some(size)).await.unwrap_err()));
    }
    let failed = put("/q/f", MIB, Some(20 * MIB)).await.unwrap_err();
    assert!(!is_quota(failed), "the content ends too early");
    assert!(is_quota(put("/q/f", 21 * MIB, None).await.unwrap_err()));
    assert_eq!(put("/q/f", 20 * MIB, None).await.unwrap(), 20 * MIB);
    assert_eq!(put("/q/f", 19 * MIB, Some(19 * MIB)).await.unwrap(), 19 * MIB);
    assert!(is_quota(put("/q/g", 2 * MIB, Some(2 * MIB)).await.unwrap_err()));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_of_much_work_gets_all_its_results_and_so_does_its_repeat() {
    let _turn = shared_turn();
    let (cluster, _data_servers) = one_node().await;
    let client = cluster.any_client().await;
    claim(&client, "/byte", 1).await;
    repeat(&client, "/byte", 1000, "/some").await;
    repeat(&client, "/some", 10, "/pieces").await;
    // About 8 of these fit into a log entry.
    let copy = |n| v1::Operation {
        operation: Some(Operation::Copy(v1::Copy {
            from: Some("/pieces".into()),
            to: Some(format!("/copy-{n}").as_str().into()),
            ..v1::Copy::default()
        })),
    };
    let mut service = FileSystemClient::new(connect(&cluster.node(0).grpc_addr));
    let mut send = async || {
        let operations = (0..60).map(copy).collect();
        let atomic = false;
        let request = requests::with_id("copies", v1::ChangeRequest { operations, atomic });
        service.change(request).await.unwrap().into_inner().results
    };
    let results = send().await;
    let is_created = |result: &&v1::OperationResult| {
        matches!(result.result, Some(v1::operation_result::Result::Created(_)))
    };
    assert_eq!(results.iter().filter(is_created).count(), 60);
    assert_eq!(send().await, results);
}
