//! While there is no leader, every request gets an answer within its time limit. The answer is an error that names
//! the reason. The health service reports that the node does not serve.

use std::time::{Duration, Instant};

use futures::future::{BoxFuture, FutureExt, join_all};
use minfs_proto::dfs::{
    FileType, GetClusterInfoRequest, GetLeaderRequest, GetNodeInfoRequest, GetReplicationInfoRequest,
    HeartbeatRequest, ListDirectoryRequest,
};
use tonic::{Code, Status};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

use crate::support::cluster::{Cluster, Setup, turn};
use crate::support::data_servers::Fleet;
use crate::support::load::list;
use crate::support::requests;
use crate::support::wait::eventually;

/// The server's time limit of 5 s, and some extra time for a busy machine.
const BOUND: Duration = Duration::from_millis(5500);

async fn health(cluster: &Cluster, n: usize) -> ServingStatus {
    let mut client = HealthClient::new(cluster.channel(n));
    let request = HealthCheckRequest {
        service: String::new(),
    };
    client.check(request).await.unwrap().into_inner().status()
}

async fn becomes(cluster: &Cluster, n: usize, wanted: ServingStatus) {
    eventually(&format!("node {n} is {wanted:?}"), async || {
        health(cluster, n).await == wanted
    })
    .await;
}

/// Sends one request of each kind to the node, all at the same time. Returns each answer and the time until it.
async fn answers(cluster: &Cluster, n: usize) -> Vec<(&'static str, Duration, Result<(), Status>)> {
    let path = || "/file".to_owned();
    type Asked = BoxFuture<'static, Result<(), Status>>;
    macro_rules! ask {
        ($rpc:ident, $request:expr) => {{
            let mut client = cluster.raw(n);
            (
                stringify!($rpc),
                async move { client.$rpc($request).await.map(drop) }.boxed() as Asked,
            )
        }};
    }
    let asked = [
        ask!(create_node, requests::create("/new", FileType::File)),
        ask!(delete_node, requests::delete(&path(), false)),
        ask!(get_block_locations, requests::locations(&path(), 0)),
        ask!(get_block_locations, requests::locations(&path(), 1 << 20)),
        ask!(finalize_write, requests::finalize(&path(), 2, 0, "")),
        ask!(get_node_info, GetNodeInfoRequest { path: path() }),
        ask!(list_directory, ListDirectoryRequest { path: "/".to_owned() }),
        ask!(get_replication_info, GetReplicationInfoRequest { path: path() }),
        ask!(get_cluster_info, GetClusterInfoRequest {}),
        ask!(
            heartbeat,
            HeartbeatRequest {
                data_server_id: "ds-new".to_owned(),
                data_server_addr: "0.0.0.0:8099".to_owned(),
                ..HeartbeatRequest::default()
            }
        ),
    ];
    join_all(asked.into_iter().map(|(rpc, answer)| async move {
        let begun = Instant::now();
        // Twice the limit: a request without an answer must not block the test.
        let answer = tokio::time::timeout(2 * BOUND, answer).await;
        let answer = answer.unwrap_or_else(|_| Err(Status::unknown("the test gave up")));
        (rpc, begun.elapsed(), answer)
    }))
    .await
}

async fn says_no_in_time(cluster: &Cluster, n: usize) {
    for (rpc, took, answer) in answers(cluster, n).await {
        assert!(
            took <= BOUND,
            "{rpc} was answered only after {took:?}: {answer:?}"
        );
        match (rpc, answer) {
            // The node may answer these requests from its own memory.
            ("get_cluster_info" | "heartbeat", Ok(())) => {}
            (_, Ok(())) => panic!("{rpc} succeeded without a majority"),
            (_, Err(status)) => {
                let said = matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded);
                assert!(said, "{rpc}: {status:?}");
            }
        }
    }
}

/// Asserts that `GetLeader` names no leader soon after the lease has expired, and that it then answers at once.
async fn knows_no_leader(cluster: &Cluster, n: usize) {
    eventually(&format!("node {n} knows no leader"), async || {
        let begun = Instant::now();
        let answer = cluster
            .raw(n)
            .get_leader(GetLeaderRequest {})
            .await
            .unwrap()
            .into_inner();
        let at_once = begun.elapsed() < Duration::from_millis(500);
        answer.leader.is_none() && at_once
    })
    .await;
}

/// Kills all nodes except one, and sends requests to that one. Then the other nodes start again.
async fn left_alone(leader_is_left: bool) {
    let mut cluster = Cluster::formed(Setup::default()).await;
    let fleet = Fleet::start(&cluster, 3).await;
    let client = cluster.any_client().await;
    client.create("/file", FileType::File).await.unwrap();
    let leader = cluster.leader().await;
    let left = if leader_is_left {
        leader
    } else {
        cluster.others(leader)[0]
    };
    for n in cluster.all() {
        becomes(&cluster, n, ServingStatus::Serving).await;
    }
    fleet.stop().await;
    let rest = cluster.others(left);
    for n in &rest {
        cluster.kill(*n);
    }
    let killed = Instant::now();
    // The requests are sent while the node still names the old leader, and again when it names none.
    let early = says_no_in_time(&cluster, left);
    let finds_out = async {
        knows_no_leader(&cluster, left).await;
        let no_leader = killed.elapsed();
        becomes(&cluster, left, ServingStatus::NotServing).await;
        (no_leader, killed.elapsed())
    };
    let ((), (no_leader, not_serving)) = tokio::join!(early, finds_out);
    println!(
        "left alone (it led: {leader_is_left}): no leader after {no_leader:.1?}, not serving after {not_serving:.1?}"
    );
    says_no_in_time(&cluster, left).await;

    cluster.start_each(rest);
    cluster.complete().await;
    becomes(&cluster, left, ServingStatus::Serving).await;
    let client = cluster.client(left).await;
    client.create("/again", FileType::File).await.unwrap();
    // An unacknowledged change may have happened, but then completely and on all nodes.
    cluster.level().await;
    for n in cluster.all() {
        assert_eq!(
            list(&cluster, n, "/").await,
            list(&cluster, left, "/").await,
            "node {n} differs"
        );
    }
}

#[tokio::test]
async fn a_follower_without_a_majority_answers_in_time() {
    let _turn = turn();
    left_alone(false).await;
}

#[tokio::test]
async fn a_leader_without_a_majority_answers_in_time() {
    let _turn = turn();
    left_alone(true).await;
}
