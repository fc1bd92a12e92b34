//! Replication on one stream to a follower whose responses the test sends.

use std::sync::Mutex;
use std::time::Duration;

use futures::StreamExt;
use minfs_proto::raft as pb;
use openraft::RaftNetworkFactory;
use openraft::errors::RPCError;
use openraft::network::{RPCOption, RaftNetworkV2};
use openraft::raft::AppendEntriesRequest;
use tempfile::TempDir;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::{ReceiverStream, UnboundedReceiverStream};
use tonic::{Status, Streaming};

use super::follower::{FakeFollower, Responses, serve};
use super::{batch, log_id};
use crate::channels::Channels;
use crate::convert::ToProto;
use crate::identity::{ClusterId, Identity};
use crate::network::{Network, PeerClient};
use crate::pipeline::{Commits, MAX_REQUESTS};
use crate::types::{TypeConfig, Vote};

type Answers = mpsc::Sender<Result<pb::AppendResponse, Status>>;

/// Serves one stream. It passes the requests to the test and sends the responses of the test.
struct Follower {
    received: Mutex<Option<mpsc::UnboundedSender<pb::AppendRequest>>>,
    answers: Mutex<Option<mpsc::Receiver<Result<pb::AppendResponse, Status>>>>,
}

impl FakeFollower for Follower {
    fn respond(&self, mut requests: Streaming<pb::AppendRequest>) -> Responses {
        let received = self.received.lock().unwrap().take().unwrap();
        let answers = self.answers.lock().unwrap().take().unwrap();
        tokio::spawn(async move {
            while let Ok(Some(request)) = requests.message().await {
                received.send(request).ok();
            }
        });
        ReceiverStream::new(answers).boxed()
    }
}

struct Scene {
    _dir: TempDir,
    peer: PeerClient,
    seen: mpsc::UnboundedReceiver<pb::AppendRequest>,
    answers: Answers,
}

async fn scene() -> Scene {
    let dir = TempDir::new().unwrap();
    let identity = Identity::open(dir.path(), "meta-1").unwrap();
    identity.claim(ClusterId::random()).unwrap();
    let (received, seen) = mpsc::unbounded_channel();
    let (answers, to_leader) = mpsc::channel(1000);
    let follower = Follower {
        received: Mutex::new(Some(received)),
        answers: Mutex::new(Some(to_leader)),
    };

    let node = serve("follower", follower).await;
    let peer = Network::new(identity, Channels::default())
        .with_response_timeout(Duration::from_secs(1))
        .new_client(2, &node)
        .await;
    Scene {
        _dir: dir,
        peer,
        seen,
        answers,
    }
}

fn request(index: u64, bytes: usize) -> AppendEntriesRequest<TypeConfig> {
    AppendEntriesRequest {
        vote: Vote::new_committed(1, 1),
        prev_log_id: index.checked_sub(1).map(|index| log_id(1, 1, index)),
        entries: vec![batch(index, vec![0; bytes])],
        leader_commit: None,
    }
}

fn matching(index: u64) -> Result<pb::AppendResponse, Status> {
    let outcome = pb::append_response::Outcome::PartialSuccess(log_id(1, 1, index).to_proto());
    Ok(pb::AppendResponse {
        clock_ms: 0,
        outcome: Some(outcome),
    })
}

fn option() -> RPCOption {
    RPCOption::new(Duration::from_secs(20))
}

#[actix_rt::test]
async fn requests_wait_only_when_too_many_are_under_way() {
    let mut scene = scene().await;
    let input = futures::stream::iter((0..200).map(|index| request(index, 10)));
    let mut results = scene.peer.stream_append(input, option()).await.unwrap();

    // The largest allowed number of requests arrives before any response, and not one more.
    let mut arrived = 0;
    let more = loop {
        tokio::select! {
            biased;
            request = scene.seen.recv() => {
                request.unwrap();
                arrived += 1;
                if arrived == MAX_REQUESTS as u64 {
                    // One response allows one further request.
                    assert!(scene.seen.try_recv().is_err());
                    scene.answers.send(matching(0)).await.unwrap();
                }
            }
            result = results.next() => break result,
        }
    };
    assert_eq!(more.unwrap().unwrap().unwrap(), Some(log_id(1, 1, 0)));
    assert_eq!(arrived, MAX_REQUESTS as u64);
    for index in 1..MAX_REQUESTS as u64 {
        scene.answers.send(matching(index)).await.unwrap();
    }
    let mut expected = 1;
    while expected < 200 {
        tokio::select! {
            Some(_) = scene.seen.recv() => {
                scene.answers.send(matching(arrived)).await.unwrap();
                arrived += 1;
            }
            result = results.next() => {
                assert_eq!(result.unwrap().unwrap().unwrap(), Some(log_id(1, 1, expected)));
                expected += 1;
            }
        }
    }
    drop(scene.answers);
    assert!(results.next().await.is_none());
}

#[actix_rt::test]
async fn the_bytes_under_way_are_limited() {
    let mut scene = scene().await;
    let (sender, input) = mpsc::unbounded_channel();
    for index in 0..10 {
        sender.send(request(index, 5 << 20)).unwrap();
    }
    let input = Box::pin(UnboundedReceiverStream::new(input));
    let mut results = scene.peer.stream_append(input, option()).await.unwrap();
    let mut arrived = 0;
    while arrived < 2 {
        tokio::select! {
            request = scene.seen.recv() => { request.unwrap(); arrived += 1; }
            result = results.next() => panic!("{result:?}"),
        }
    }
    scene.answers.send(matching(0)).await.unwrap();
    results.next().await.unwrap().unwrap().unwrap();
    assert!(
        scene.seen.try_recv().is_err(),
        "a third request is under way with 10 MiB"
    );
}

/// A request without entries that commits the entry at `index`.
fn commit(index: u64) -> AppendEntriesRequest<TypeConfig> {
    AppendEntriesRequest {
        prev_log_id: Some(log_id(1, 1, index)),
        entries: Vec::new(),
        leader_commit: Some(log_id(1, 1, index)),
        ..request(index + 1, 0)
    }
}

#[actix_rt::test]
async fn a_commit_index_is_merged_into_the_next_request_with_entries() {
    let mut scene = scene().await;
    let input = [request(0, 1), commit(0), commit(0), request(1, 1), commit(1)];
    let input = Box::pin(futures::stream::iter(input).chain(futures::stream::pending()));
    let mut results = scene.peer.stream_append(input, option()).await.unwrap();
    let mut seen = Vec::new();
    // No entries follow the last commit index. It is sent after a delay.
    while seen.len() < 3 {
        tokio::select! {
            request = scene.seen.recv() => seen.push(request.unwrap().entries.len()),
            result = results.next() => panic!("{result:?}"),
        }
    }
    assert_eq!(seen, [1, 1, 0]);
    for index in [0, 1, 1] {
        scene.answers.send(matching(index)).await.unwrap();
    }
    for index in [0, 1, 1] {
        let result = results.next().await.unwrap().unwrap();
        assert_eq!(result.unwrap(), Some(log_id(1, 1, index)));
    }
}

#[test]
fn followers_learn_the_commit_index_now_and_then_while_entries_come() {
    let mut commits = Commits::default();
    let begun = Instant::now();
    let mut told_after = |ms: u64, bytes: usize, request: AppendEntriesRequest<TypeConfig>| {
        let mut request = AppendEntriesRequest {
            leader_commit: Some(log_id(1, 1, 0)),
            ..request
        };
        commits.limit(&mut request, bytes, begun + Duration::from_millis(ms));
        request.leader_commit.is_some()
    };
    for (ms, bytes, expected) in [
        (0, 1, true),
        (1, 1, false),
        (9, 1, false),
        (10, 1, true),
        (19, 1, false),
        (30, 40_000, true),
        (31, 1, true), // there is much to apply
        (32, 1, false),
    ] {
        assert_eq!(told_after(ms, bytes, request(1, 1)), expected, "after {ms} ms");
    }
    let without_entries = told_after(33, 0, commit(1));
    assert!(without_entries, "it has no other content");
    assert!(!told_after(42, 1, request(2, 1)));
}

#[actix_rt::test]
async fn a_delayed_commit_index_is_sent_before_the_stream_ends() {
    let mut scene = scene().await;
    let input = futures::stream::iter([request(0, 1), commit(0)]);
    let mut results = scene.peer.stream_append(input, option()).await.unwrap();
    for index in [0, 0] {
        tokio::select! {
            request = scene.seen.recv() => drop(request.unwrap()),
            result = results.next() => panic!("{result:?}"),
        }
        scene.answers.send(matching(index)).await.unwrap();
    }
    drop(scene.answers);
    for _ in 0..2 {
        let result = results.next().await.unwrap().unwrap();
        assert_eq!(result.unwrap(), Some(log_id(1, 1, 0)));
    }
    assert!(results.next().await.is_none());
}

#[actix_rt::test]
async fn a_follower_that_stops_responding_is_a_timeout() {
    let mut scene = scene().await;
    let input = futures::stream::iter([request(0, 1)]).chain(futures::stream::pending());
    let option = RPCOption::new(Duration::from_millis(400));
    let mut results = RaftNetworkV2::stream_append(&mut scene.peer, input, option)
        .await
        .unwrap();
    let result = results.next().await.unwrap();
    std::assert_matches!(result, Err(RPCError::Timeout(_)));
    assert!(results.next().await.is_none());
}

#[actix_rt::test]
async fn a_response_without_a_request_ends_the_stream() {
    let mut scene = scene().await;
    scene.answers.send(matching(0)).await.unwrap();
    let input = Box::pin(futures::stream::pending());
    let mut results = scene.peer.stream_append(input, option()).await.unwrap();
    let result = results.next().await.unwrap();
    std::assert_matches!(result, Err(RPCError::Unreachable(_)));
}

#[actix_rt::test]
async fn dropping_the_results_drops_the_requests() {
    let mut scene = scene().await;
    let (sender, input) = mpsc::unbounded_channel();
    sender.send(request(0, 1)).unwrap();
    let input = Box::pin(UnboundedReceiverStream::new(input));
    let mut results = scene.peer.stream_append(input, option()).await.unwrap();
    tokio::select! {
        request = scene.seen.recv() => drop(request.unwrap()),
        result = results.next() => panic!("{result:?}"),
    }
    drop(results);
    assert!(sender.is_closed(), "the transport still owns openraft's requests");
    assert!(
        scene.seen.recv().await.is_none(),
        "the follower still waits for requests"
    );
}
