//! Repeated requests: with a request id, and without one, as the deployed clients send them.

use minfs_proto::dfs::meta_server_service_client::MetaServerServiceClient;
use minfs_proto::dfs::{CreateNodeRequest, DeleteNodeRequest, FileType, GetNodeInfoRequest};
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::support::cluster::{Cluster, EVENTUALLY, Setup, shared_turn};
use crate::support::data_servers::Fleet;
use crate::support::requests::{self, block_ids, with_id};
use crate::support::wait::until;

type Meta = MetaServerServiceClient<Channel>;

fn create(path: &str) -> CreateNodeRequest {
    requests::create(path, FileType::File)
}

fn delete(path: &str) -> DeleteNodeRequest {
    requests::delete(path, false)
}

async fn exists(meta: &mut Meta, path: &str) -> bool {
    let path = path.to_owned();
    meta.get_node_info(GetNodeInfoRequest { path }).await.is_ok()
}

fn code<T>(answer: Result<T, Status>) -> Code {
    answer.err().map_or(Code::Ok, |status| status.code())
}

#[tokio::test]
async fn without_a_request_id_only_the_original_client_gets_the_saved_success() {
    let _turn = shared_turn();
    let (mut cluster, leader) = Cluster::led(Setup::default()).await;
    let follower = cluster.others(leader)[0];
    let mut first = cluster.raw(follower);
    first.create_node(create("/lock")).await.unwrap();
    first.create_node(create("/gone")).await.unwrap();
    first.delete_node(delete("/gone")).await.unwrap();

    // The server cannot know any more whether the first client has its answers. Both clients have the same address.
    cluster.kill(follower);
    let mut second = cluster.raw(leader);
    assert_eq!(
        code(second.create_node(create("/lock")).await),
        Code::AlreadyExists
    );
    assert_eq!(code(second.delete_node(delete("/gone")).await), Code::NotFound);
}

/// The answers to the four changes of one file, from create to delete. Each change has its own request id.
async fn life(meta: &mut Meta, ids: &str, inode: Option<u64>) -> (Code, u64, Vec<u64>, Code, Code) {
    let path = "/named".to_owned();
    let created = meta
        .create_node(with_id(&format!("{ids}-create"), create(&path)))
        .await;
    let allocate = requests::locations(&path, 3 * (4 << 20));
    let allocated = meta
        .get_block_locations(with_id(&format!("{ids}-allocate"), allocate))
        .await;
    let allocated = allocated.unwrap().into_inner();
    let finalize = requests::finalize(&path, inode.unwrap_or(allocated.inode), 100, "md5");
    let finalized = meta
        .finalize_write(with_id(&format!("{ids}-finalize"), finalize))
        .await;
    let deleted = meta
        .delete_node(with_id(&format!("{ids}-delete"), delete(&path)))
        .await;
    let blocks = block_ids(&allocated);
    (
        code(created),
        allocated.inode,
        blocks,
        code(finalized),
        code(deleted),
    )
}

#[tokio::test]
async fn a_repeat_with_an_id_gets_the_first_answer_across_failovers_and_snapshots() {
    let _turn = shared_turn();
    let setup = Setup::with_snapshots("200ms", 40);
    let (mut cluster, leader) = Cluster::led(setup).await;
    let follower = cluster.others(leader)[0];
    let fleet = Fleet::start(&cluster, 4).await;
    let first = life(&mut cluster.raw(follower), "one", None).await;
    assert_eq!((first.0, first.3, first.4), (Code::Ok, Code::Ok, Code::Ok));
    assert_eq!(first.2.len(), 3);
    let refused = delete("/never");
    let answer = cluster
        .raw(leader)
        .delete_node(with_id("refused", refused.clone()))
        .await;
    assert_eq!(code(answer), Code::NotFound);
    cluster.raw(leader).create_node(create("/never")).await.unwrap();

    // Without the saved answers, these requests would fail or give other numbers.
    assert_eq!(life(&mut cluster.raw(leader), "one", Some(first.1)).await, first);

    // After a failover.
    cluster.kill(leader);
    let heir = cluster.leader().await;
    assert_eq!(life(&mut cluster.raw(heir), "one", Some(first.1)).await, first);

    // On a leader that got its state from a snapshot: the node that was killed, with a new disk.
    cluster.wipe(leader);
    let mut meta = cluster.raw(heir);
    let mut n = 0;
    until(
        "a snapshot has replaced the log of that time",
        EVENTUALLY,
        async || {
            meta.create_node(create(&format!("/{n:04}"))).await.unwrap();
            n += 1;
            let purged = cluster.status(heir).await?.purged_index?;
            (purged > 60).then_some(())
        },
    )
    .await;
    cluster.start(leader);
    cluster.complete().await;
    // A leader that stops hands over to the node that has the most of its log.
    let leads = cluster.leader().await;
    let third = cluster.others(leader).into_iter().find(|n| *n != leads).unwrap();
    cluster.pause(third);
    cluster.raw(leads).create_node(create("/ahead")).await.unwrap();
    assert!(cluster.terminate(leads).await.success());
    cluster.resume(third);
    cluster.start(leads);
    cluster.complete().await;
    assert_eq!(
        cluster.leader().await,
        leader,
        "the refilled node did not become leader"
    );
    let answers = life(&mut cluster.raw(leader), "one", Some(first.1)).await;
    assert_eq!(answers, first);
    let answer = cluster.raw(leader).delete_node(with_id("refused", refused)).await;
    assert_eq!(
        code(answer),
        Code::NotFound,
        "a refusal is saved like every other answer"
    );

    // Reuse the id of an earlier create, first for a delete and then for a different create. The server refuses both
    // requests and changes nothing.
    let mut meta = cluster.raw(leader);
    let answer = meta.delete_node(with_id("one-create", delete("/never"))).await;
    assert_eq!(code(answer), Code::InvalidArgument);
    let answer = meta.create_node(with_id("one-create", create("/another"))).await;
    assert_eq!(code(answer), Code::InvalidArgument);
    assert!(!exists(&mut meta, "/another").await);
    let long = with_id(&"x".repeat(65), delete("/never"));
    let answer = cluster.raw(leader).delete_node(long).await;
    assert_eq!(code(answer), Code::InvalidArgument);
    assert!(exists(&mut cluster.raw(leader), "/never").await);
    fleet.stop().await;
}

#[tokio::test]
async fn repeated_allocations_and_finalizations_succeed_without_a_request_id() {
    let _turn = shared_turn();
    let (cluster, leader) = Cluster::led(Setup::default()).await;
    let fleet = Fleet::start(&cluster, 4).await;
    let mut meta = cluster.raw(leader);
    let allocate = requests::locations("/file", 100);
    let first = meta
        .get_block_locations(allocate.clone())
        .await
        .unwrap()
        .into_inner();
    let again = meta.get_block_locations(allocate).await.unwrap().into_inner();
    assert_eq!(again, first, "the allocation is open, so it is returned");
    let finalize = requests::finalize("/file", again.inode, 100, "md5");
    for _ in 0..2 {
        meta.finalize_write(finalize.clone()).await.unwrap();
    }
    fleet.stop().await;
}
