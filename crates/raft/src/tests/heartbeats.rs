//! The stream of heartbeats to a follower that counts its streams.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::StreamExt;
use minfs_proto::raft as pb;
use openraft::RaftNetworkFactory;
use openraft::network::{RPCOption, RaftNetworkV2};
use openraft::raft::AppendEntriesRequest;
use tempfile::TempDir;
use tonic::Streaming;

use super::follower::{FakeFollower, Responses, serve};
use super::log_id;
use crate::channels::Channels;
use crate::identity::{ClusterId, Identity};
use crate::network::{Network, PeerClient};
use crate::types::{TypeConfig, Vote};

/// What the follower does with a heartbeat. The test sends it as the leader's commit index.
const ANSWER: u64 = 0;
const ANSWER_AND_CLOSE: u64 = 1;
const DO_NOT_ANSWER: u64 = 2;

#[derive(Clone, Default)]
struct Follower {
    streams: Arc<AtomicUsize>,
}

impl FakeFollower for Follower {
    fn respond(&self, requests: Streaming<pb::AppendRequest>) -> Responses {
        self.streams.fetch_add(1, Ordering::Relaxed);
        let answers = futures::stream::unfold(Some(requests), |requests| async move {
            let mut requests = requests?;
            let request = requests.message().await.ok()??;
            let answer = Ok(pb::AppendResponse {
                clock_ms: 0,
                outcome: Some(pb::append_response::Outcome::Success(true)),
            });
            match request.leader_commit.unwrap().index {
                ANSWER => Some((answer, Some(requests))),
                ANSWER_AND_CLOSE => Some((answer, None)),
                _ => std::future::pending().await,
            }
        });
        answers.boxed()
    }
}

async fn heartbeat(peer: &mut PeerClient, action: u64, timeout: Duration) -> bool {
    let request: AppendEntriesRequest<TypeConfig> = AppendEntriesRequest {
        vote: Vote::new_committed(1, 1),
        prev_log_id: Some(log_id(1, 1, 5)),
        entries: Vec::new(),
        leader_commit: Some(log_id(1, 1, action)),
    };
    let answer = RaftNetworkV2::append_entries(peer, request, RPCOption::new(timeout)).await;
    matches!(answer, Ok(Ok(matching)) if matching == Some(log_id(1, 1, 5)))
}

#[actix_rt::test]
async fn heartbeats_use_one_stream_until_it_closes_or_one_is_not_answered() {
    let dir = TempDir::new().unwrap();
    let identity = Identity::open(dir.path(), "meta-1").unwrap();
    identity.claim(ClusterId::random()).unwrap();
    let follower = Follower::default();
    let streams = || follower.streams.load(Ordering::Relaxed);
    let node = serve("follower", follower.clone()).await;
    let mut network = Network::new(identity, Channels::default());
    let mut peer = network.new_heartbeat_client(2, &node).await;
    let long = Duration::from_secs(20);
    let short = Duration::from_millis(50);

    for _ in 0..3 {
        assert!(heartbeat(&mut peer, ANSWER, long).await);
    }
    assert_eq!(streams(), 1);

    // After the stream has closed, the next heartbeat opens another one and succeeds.
    assert!(heartbeat(&mut peer, ANSWER_AND_CLOSE, long).await);
    assert!(heartbeat(&mut peer, ANSWER, long).await);
    assert_eq!(streams(), 2);

    // After a heartbeat without a response, the next one uses another stream.
    assert!(!heartbeat(&mut peer, DO_NOT_ANSWER, short).await);
    assert!(heartbeat(&mut peer, ANSWER, long).await);
    assert_eq!(streams(), 3);
}
