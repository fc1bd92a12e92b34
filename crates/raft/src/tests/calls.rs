//! Tests which calls from peers a node refuses, and how a node handles a peer's refusal.

use std::time::Duration;

use bytes::Bytes;
use minfs_proto::raft as pb;
use minfs_proto::raft::raft_service_client::RaftServiceClient;
use openraft::RaftNetworkFactory;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::RPCError;
use openraft::network::{RPCOption, RaftNetworkV2};
use openraft::raft::{AppendEntriesRequest, VoteRequest};
use tokio::net::TcpListener;
use tonic::metadata::MetadataMap;
use tonic::{Code, Request, Status};
use xxhash_rust::xxh3::xxh3_64;

use super::cluster::{LONG, TestNode, unfinished_snapshots};
use super::log_id;
use crate::channels::Channels;
use crate::convert::ToProto;
use crate::identity::ClusterId;
use crate::network::Network;
use crate::types::{LogId, TypeConfig, Vote};

fn stamped<T>(message: T, cluster: &str, from: &str, target: &str) -> Request<T> {
    let mut request = Request::new(message);
    let metadata: &mut MetadataMap = request.metadata_mut();
    metadata.insert("minfs-cluster", cluster.parse().unwrap());
    metadata.insert("minfs-from", from.parse().unwrap());
    metadata.insert("minfs-target", target.parse().unwrap());
    request
}

fn vote_request(term: u64) -> pb::VoteRequest {
    let vote = Vote::new(term, 1);
    VoteRequest::<TypeConfig>::new(vote, None).to_proto()
}

#[actix_rt::test]
async fn calls_for_another_cluster_or_incarnation_are_refused() {
    let ours = ClusterId::random();
    let node = TestNode::start("meta-1", Some(ours)).await;
    let cluster = ours.to_string();
    let target = node.id().to_string();
    let mut client = node.client().await;

    let other = ClusterId::random().to_string();
    let refused = client
        .vote(stamped(vote_request(5), &other, "1", &target))
        .await
        .unwrap_err();
    assert_eq!(refused.code(), Code::FailedPrecondition);
    assert!(
        refused.message().contains(&other) && refused.message().contains(&cluster),
        "{refused}"
    );

    let refused = client
        .pre_vote(stamped(vote_request(5), &cluster, "1", "77"))
        .await
        .unwrap_err();
    assert_eq!(refused.code(), Code::FailedPrecondition);
    assert!(
        refused.message().contains("incarnation 77") && refused.message().contains(&target),
        "{refused}"
    );

    // The other calls are checked too.
    let appends = futures::stream::iter(Vec::<pb::AppendRequest>::new());
    let chunks = futures::stream::iter(Vec::<pb::SnapshotChunk>::new());
    let transfer = pb::TransferLeaderRequest::default();
    let codes = [
        client
            .append_stream(stamped(appends, &other, "1", &target))
            .await
            .err(),
        client
            .install_snapshot(stamped(chunks, &other, "1", &target))
            .await
            .err(),
        client
            .transfer_leader(stamped(transfer, &other, "1", &target))
            .await
            .err(),
    ];
    for status in codes {
        assert_eq!(status.unwrap().code(), Code::FailedPrecondition);
    }

    let unsigned = client.vote(Request::new(vote_request(5))).await.unwrap_err();
    assert_eq!(unsigned.code(), Code::InvalidArgument);
    assert!(unsigned.message().contains("minfs-cluster"), "{unsigned}");
    let vote = node.raft.metrics().borrow_watched().vote;
    assert_eq!(vote.leader_id.term, 0, "a refused call changed the vote");

    client
        .vote(stamped(vote_request(5), &cluster, "1", &target))
        .await
        .unwrap();
    node.metrics("voted", |m| m.vote.leader_id.term == 5).await;
}

#[actix_rt::test]
async fn a_node_without_a_cluster_refuses_every_cluster() {
    let node = TestNode::start("meta-1", None).await;
    let cluster = ClusterId::random().to_string();
    let request = stamped(vote_request(5), &cluster, "1", &node.id().to_string());
    let refused = node.client().await.vote(request).await.unwrap_err();
    assert_eq!(refused.code(), Code::FailedPrecondition);
    assert!(refused.message().contains("in no cluster"), "{refused}");
}

#[actix_rt::test]
async fn a_refused_vote_request_is_an_error_and_no_vote() {
    let mine = TestNode::start("meta-1", Some(ClusterId::random())).await;
    let other = TestNode::start("meta-2", Some(ClusterId::random())).await;
    let mut network = Network::new(mine.identity.clone(), Channels::default());
    let mut peer = network.new_client(other.id(), &other.node).await;
    let vote = Vote::new(9, mine.id());
    for error in [
        peer.pre_vote(VoteRequest::new(vote, None), RPCOption::new(LONG))
            .await
            .unwrap_err(),
        peer.vote(VoteRequest::new(vote, None), RPCOption::new(LONG))
            .await
            .unwrap_err(),
    ] {
        std::assert_matches!(error, RPCError::Unreachable(_));
        assert!(error.to_string().contains("is in cluster"), "{error}");
    }
}

#[actix_rt::test]
async fn a_peer_that_does_not_respond_is_an_error() {
    let mine = TestNode::start("meta-1", Some(ClusterId::random())).await;
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap(); // accepts connections and sends nothing
    let raft_addr = silent.local_addr().unwrap().to_string();
    let node = super::node_at("silent", raft_addr);
    let mut network = Network::new(mine.identity.clone(), Channels::default());
    let mut peer = network.new_heartbeat_client(77, &node).await;
    let option = RPCOption::new(Duration::from_millis(100));
    let vote = Vote::new_committed(9, mine.id());
    peer.pre_vote(VoteRequest::new(vote, None), option.clone())
        .await
        .unwrap_err();
    let heartbeat = AppendEntriesRequest {
        vote,
        prev_log_id: None,
        entries: Vec::new(),
        leader_commit: None,
    };
    RaftNetworkV2::append_entries(&mut peer, heartbeat.clone(), option.clone())
        .await
        .unwrap_err();
    let mut peer = network.new_client(77, &node).await;
    let input = futures::stream::iter([heartbeat]);
    assert!(
        RaftNetworkV2::stream_append(&mut peer, input, option)
            .await
            .is_err()
    );

    drop(silent); // now it also refuses connections
    peer.vote(VoteRequest::new(vote, None), RPCOption::new(LONG))
        .await
        .unwrap_err();
}

struct Caller {
    client: RaftServiceClient<tonic::transport::Channel>,
    cluster: String,
    target: String,
}

impl Caller {
    async fn of(node: &TestNode, cluster: ClusterId) -> Caller {
        let cluster = cluster.to_string();
        let target = node.id().to_string();
        Caller {
            client: node.client().await,
            cluster,
            target,
        }
    }

    fn stamped<T>(&self, message: T) -> Request<T> {
        stamped(message, &self.cluster, "1", &self.target)
    }

    /// Sends one append request and returns its response.
    async fn append(&mut self, append: pb::AppendRequest) -> Result<pb::AppendResponse, Status> {
        let request = self.stamped(futures::stream::iter([append]));
        let mut answers = self.client.append_stream(request).await?.into_inner();
        Ok(answers.message().await?.expect("each request has a response"))
    }

    async fn snapshot(&mut self, chunks: Vec<pb::SnapshotChunk>) -> Result<pb::SnapshotResponse, Status> {
        let request = self.stamped(futures::stream::iter(chunks));
        Ok(self.client.install_snapshot(request).await?.into_inner())
    }
}

fn leader_vote(term: u64) -> Option<pb::Vote> {
    Some(Vote::new_committed(term, 1).to_proto())
}

fn entry(term: u64, index: u64) -> pb::Entry {
    pb::Entry {
        log_id: Some(log_id(term, 1, index).to_proto()),
        payload: None,
    }
}

#[actix_rt::test]
async fn invalid_requests_are_refused() {
    let cluster = ClusterId::random();
    let node = TestNode::start("meta-1", Some(cluster)).await;
    let mut caller = Caller::of(&node, cluster).await;

    let good = pb::AppendRequest {
        vote: leader_vote(2),
        entries: vec![entry(1, 0)],
        ..Default::default()
    };
    let with_entries = |entries| pb::AppendRequest {
        entries,
        ..good.clone()
    };
    let bad = [
        pb::AppendRequest {
            vote: None,
            ..good.clone()
        },
        with_entries(vec![entry(1, 1)]),
        with_entries(vec![entry(1, 0), entry(1, 2)]),
        with_entries(vec![entry(2, 0), entry(1, 1)]),
        with_entries(vec![entry(3, 0)]),
        with_entries(vec![pb::Entry::default()]),
        pb::AppendRequest {
            vote: leader_vote(u64::MAX),
            ..good.clone()
        },
        pb::AppendRequest {
            prev_log_id: Some(pb::LogId {
                leader: None,
                index: 1,
            }),
            ..good.clone()
        },
    ];
    for bad in bad {
        let refused = caller.append(bad.clone()).await.unwrap_err();
        assert_eq!(refused.code(), Code::InvalidArgument, "{bad:?}");

        // The valid request that precedes the invalid one is still answered.
        let request = caller.stamped(futures::stream::iter([good.clone(), bad.clone()]));
        let mut answers = caller.client.append_stream(request).await.unwrap().into_inner();
        let first = answers.message().await.unwrap().unwrap();
        std::assert_matches!(
            first.outcome,
            Some(pb::append_response::Outcome::PartialSuccess(_)),
            "{first:?}"
        );
        assert_eq!(
            answers.message().await.unwrap_err().code(),
            Code::InvalidArgument,
            "{bad:?}"
        );
    }
    let request = caller.stamped(pb::VoteRequest::default());
    assert_eq!(
        caller.client.vote(request).await.unwrap_err().code(),
        Code::InvalidArgument
    );
    assert!(node.raft.metrics().borrow_watched().running_state.is_ok());
}

#[actix_rt::test]
async fn terms_far_ahead_and_contradicting_logs_are_refused() {
    let cluster = ClusterId::random();
    let node = TestNode::start("meta-1", Some(cluster)).await;
    let mut caller = Caller::of(&node, cluster).await;
    let append = |term, prev: Option<LogId>, entries| pb::AppendRequest {
        clock_ms: 0,
        vote: leader_vote(term),
        prev_log_id: prev.map(ToProto::to_proto),
        entries,
        leader_commit: Some(log_id(1, 1, 1).to_proto()),
        crc32c: None,
    };
    let good = append(2, None, vec![entry(1, 0), entry(1, 1), entry(1, 2)]);
    caller.append(good.clone()).await.unwrap();
    node.metrics("committed", |m| m.local_committed == Some(log_id(1, 1, 1)))
        .await;
    for bad in [
        append(1 << 33, None, vec![]),
        append((1 << 63) - 1, None, vec![entry(1, 0)]),
        append(3, None, vec![entry(2, 0)]),
        append(3, Some(log_id(1, 1, 0)), vec![entry(3, 1)]),
        append(3, Some(log_id(2, 1, 1)), vec![entry(3, 2)]),
        append(3, Some(log_id(2, 1, 0)), vec![]),
    ] {
        let refused = caller.append(bad.clone()).await.unwrap_err();
        assert_eq!(refused.code(), Code::InvalidArgument, "{bad:?}");
    }
    for term in [1 << 33, (1 << 63) - 1] {
        let request = || caller.stamped(vote_request(term));
        let votes = [
            caller.client.clone().vote(request()).await,
            caller.client.clone().pre_vote(request()).await,
        ];
        for refused in votes {
            assert_eq!(refused.unwrap_err().code(), Code::InvalidArgument);
        }
        let refused = caller
            .snapshot(vec![header(term, Some(log_id(1, 1, 9).to_proto()), b"")])
            .await;
        assert_eq!(refused.unwrap_err().code(), Code::InvalidArgument);
    }
    // A new leader may repeat entries, and replace entries that are not committed.
    for valid in [good, append(3, Some(log_id(1, 1, 1)), vec![entry(3, 2)])] {
        caller.append(valid).await.unwrap();
    }
    assert_eq!(node.raft.metrics().borrow_watched().current_term, 3);
}

fn header(term: u64, last: Option<pb::LogId>, data: &[u8]) -> pb::SnapshotChunk {
    let meta = pb::SnapshotMeta {
        last_log_id: last,
        last_membership: Some(pb::StoredMembership {
            log_id: None,
            membership: Some(Default::default()),
        }),
        bytes: data.len() as u64,
        checksum: xxh3_64(data),
        version: 1,
        state_hash: Vec::new(),
    };
    let header = pb::SnapshotHeader {
        vote: leader_vote(term),
        meta: Some(meta),
    };
    pb::SnapshotChunk {
        content: Some(pb::snapshot_chunk::Content::Header(header)),
    }
}

/// The snapshot file of a state with one batch, `a`.
const ONE: &[u8] = b"\x03\x0a\x01a";

fn chunk(data: &'static [u8]) -> pb::SnapshotChunk {
    pb::SnapshotChunk {
        content: Some(pb::snapshot_chunk::Content::Data(Bytes::from_static(data))),
    }
}

#[actix_rt::test]
async fn invalid_snapshots_are_refused_and_leave_no_files() {
    let cluster = ClusterId::random();
    let node = TestNode::start("meta-1", Some(cluster)).await;
    let mut caller = Caller::of(&node, cluster).await;
    let append = pb::AppendRequest {
        vote: leader_vote(2),
        entries: vec![entry(1, 0), entry(1, 1), entry(1, 2)],
        leader_commit: Some(log_id(1, 1, 1).to_proto()),
        ..Default::default()
    };
    caller.append(append).await.unwrap();
    node.metrics("committed", |m| m.local_committed == Some(log_id(1, 1, 1)))
        .await;

    let at = |term, index| Some(log_id(term, 1, index).to_proto());
    let bad = [
        vec![],
        vec![chunk(ONE)],
        vec![header(2, at(1, 9), ONE), chunk(&ONE[..1])],
        vec![header(2, at(1, 9), ONE), chunk(&ONE[..1]), chunk(b"aaaa")],
        vec![header(2, at(1, 9), ONE), chunk(b"\x03\x0a\x01b")],
        vec![header(2, at(1, 9), ONE), header(2, at(1, 9), ONE)],
        vec![header(2, None, b"")],
        vec![header(2, at(3, 9), b"")], // from a later leader
        vec![header(2, at(2, 1), b"")], // another entry where one is committed
        vec![pb::SnapshotChunk { content: None }],
    ];
    for bad in bad {
        let refused = caller.snapshot(bad.clone()).await.unwrap_err();
        assert_eq!(refused.code(), Code::InvalidArgument, "{bad:?}");
        assert_eq!(
            unfinished_snapshots(node.dir.path()),
            Vec::<String>::new(),
            "{bad:?}"
        );
    }

    // A deposed leader gets the newer vote.
    let answer = caller.snapshot(vec![header(1, at(1, 9), ONE)]).await.unwrap();
    assert_eq!(answer.vote, leader_vote(2));

    // The node ignores an older snapshot and installs a newer one.
    caller
        .snapshot(vec![header(2, at(1, 0), ONE), chunk(ONE)])
        .await
        .unwrap();
    assert_eq!(node.batches().await, Vec::<Bytes>::new());
    caller
        .snapshot(vec![header(2, at(1, 9), ONE), chunk(&ONE[..1]), chunk(&ONE[1..])])
        .await
        .unwrap();
    assert_eq!(node.batches().await, ["a"]);
    assert_eq!(unfinished_snapshots(node.dir.path()), Vec::<String>::new());
}

#[actix_rt::test]
async fn a_follower_gives_up_its_lease_only_for_a_transfer_that_its_own_leader_has_asked_for() {
    let leader = Vote::new_committed(5, 2);
    let former_leader = Vote::new_committed(4, 3);
    for (transferred_by, is_granted) in [(Some(leader), true), (Some(former_leader), false), (None, false)] {
        let cluster = ClusterId::random();
        let node = TestNode::start("meta-1", Some(cluster)).await;
        let mut caller = Caller::of(&node, cluster).await;
        let mut client = node.client().await;
        let heartbeat = pb::AppendRequest {
            vote: Some(leader.to_proto()),
            ..pb::AppendRequest::default()
        };
        let began = std::time::Instant::now();
        caller.append(heartbeat).await.unwrap();
        node.metrics("it follows the leader", |now| now.vote == leader)
            .await;
        let request = pb::VoteRequest {
            transferred_by: transferred_by.map(ToProto::to_proto),
            ..vote_request(6)
        };
        let granted = client
            .vote(caller.stamped(request))
            .await
            .unwrap()
            .into_inner()
            .granted;
        // On a busy machine the lease may have ended meanwhile, and then every request is granted.
        let has_ended = began.elapsed() >= Duration::from_millis(node.raft.config().election_timeout_max);
        assert!(
            granted == is_granted || granted && has_ended,
            "{transferred_by:?}"
        );
    }
}
