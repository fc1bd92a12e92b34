//! The read index of a real leader whose followers the test controls.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use minfs_proto::raft as pb;
use openraft::raft::AppendEntriesRequest;
use tokio::sync::watch;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::Streaming;

use super::cluster::{LONG, TestNode};
use super::follower::{FakeFollower, Responses, serve};
use crate::convert::{AppendOutcome, FromProto, Span};
use crate::identity::ClusterId;
use crate::types::{EntryPayload, TypeConfig};

#[derive(Default)]
struct Progress {
    /// Whether the follower has received an entry with commands. After that it answers nothing, as if another node had
    /// become the leader.
    has_entry: bool,
    /// Whether the delayed response to that entry has been released to the leader.
    is_delivered: bool,
    /// Whether the follower has been told that the entry is committed.
    has_commit: bool,
}

/// A follower that grants every vote, and whose last response is delayed.
#[derive(Clone, Default)]
struct Follower(Arc<watch::Sender<Progress>>);

impl Follower {
    async fn until(&self, fact: impl Fn(&Progress) -> bool) {
        self.0.subscribe().wait_for(fact).await.unwrap();
    }

    fn deliver(&self) {
        self.0.send_modify(|progress| progress.is_delivered = true);
    }

    async fn answer(self, request: AppendEntriesRequest<TypeConfig>) -> Option<pb::AppendResponse> {
        let response = AppendOutcome::from(Ok(Span::of(&request).last)).0;
        if self.0.borrow().has_entry {
            let commits = request.leader_commit.is_some_and(|id| id.index > 1);
            self.0.send_modify(|progress| progress.has_commit |= commits);
            return None;
        }
        let mut payloads = request.entries.iter().map(|entry| &entry.payload);
        if payloads.any(|payload| matches!(payload, EntryPayload::Normal(_))) {
            self.0.send_modify(|progress| progress.has_entry = true);
            self.until(|progress| progress.is_delivered).await;
        }
        Some(response)
    }
}

impl FakeFollower for Follower {
    fn respond(&self, mut requests: Streaming<pb::AppendRequest>) -> Responses {
        let follower = self.clone();
        let (answers, in_order) = tokio::sync::mpsc::unbounded_channel();
        tokio::spawn(async move {
            while let Ok(Some(request)) = requests.message().await {
                let request = FromProto::from_proto(request).unwrap();
                answers.send(tokio::spawn(follower.clone().answer(request))).ok();
            }
        });
        let answers = UnboundedReceiverStream::new(in_order).filter_map(async |answer| answer.await.ok()?);
        answers.map(Ok).boxed()
    }
}

/// Simulates a suspended leader that wakes up: old responses are waiting in its sockets, while another node already
/// leads.
#[actix_rt::test]
async fn responses_to_requests_from_before_a_read_do_not_confirm_it() {
    let leader = TestNode::start("leader", Some(ClusterId::random())).await;
    let first = Follower::default();
    let second = Follower::default();
    let members = BTreeMap::from([
        (leader.id(), leader.node.clone()),
        (1, serve("first", first.clone()).await),
        (2, serve("second", second.clone()).await),
    ]);
    leader.raft.initialize(members).await.unwrap();
    leader.applied(1).await;
    let read = |lease, timeout| leader.confirmations.read_index(&leader.raft, lease, timeout);
    assert_eq!(read(false, LONG).await, Ok(1));
    assert_eq!(read(true, LONG).await, Ok(1));

    let scene = async {
        first.until(|progress| progress.has_entry).await;
        second.until(|progress| progress.has_entry).await;
        let old_responses_arrive = async {
            // openraft handles messages in order, so it has received the read when this call returns.
            leader.raft.with_raft_state(|_| ()).await.unwrap();
            first.deliver();
            second.until(|progress| progress.has_commit).await;
            second.deliver();
            std::future::pending().await
        };
        tokio::select! {
            biased;
            index = read(false, Duration::from_millis(500)) => index,
            index = old_responses_arrive => index,
        }
    };
    let write = async {
        leader.write("commands").await;
        std::future::pending().await
    };
    let index = tokio::select! {
        index = tokio::time::timeout(LONG, scene) => index.unwrap(),
        index = write => index,
    };
    assert!(index.is_err(), "{index:?}");
}
