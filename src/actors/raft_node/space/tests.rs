//! When a leader without disk space rejects writes, and when it hands leadership over.

use std::rc::Rc;

use futures::FutureExt;
use futures::future::LocalBoxFuture;
use minfs_raft::types::{Batch, BatchOutcome, Node};
use minfs_state::domain::command::{Applied, Command, Outcome, UpkeepOp};
use minfs_state::domain::state::Stamp;
use minfs_state::encoding::FORMAT;
use minfs_state::space::LAST_BYTES;
use tokio::sync::{mpsc, oneshot, watch};

use super::super::RaftNodeSettings;
use super::super::consensus::{Consensus, ReadIndexError, WriteError};
use super::super::messages::*;
use super::super::peers::{PeerError, Peers, ProposalResult};
use super::super::tests::create;
use super::*;
use crate::raft_node::settings::ReadMode;
use crate::testing::{self, TestState};

const ME: NodeId = 1;

/// The status of a cluster whose members have these log positions. The first member is this node and leads. All
/// entries up to 10 are committed.
fn view(matched: &[u64]) -> RaftStatus {
    let member = |(at, matched): (usize, &u64)| MemberStatus {
        matched: Some(*matched),
        ..testing::member(at as NodeId + 1)
    };
    RaftStatus {
        incarnation: ME,
        role: Role::Leader,
        term: 1,
        leader: Some("meta-1".into()),
        last_log: Some(10),
        committed: Some(10),
        applied: Some(10),
        snapshot: None,
        purged: None,
        members: matched.iter().enumerate().map(member).collect(),
    }
}

fn enough_space() -> SpaceStatus {
    SpaceStatus::with(1000, 100)
}

fn low_space() -> SpaceStatus {
    SpaceStatus::with(99, 100)
}

/// The reports of peers; `true`: the peer has enough space.
fn reports(spaces: &[(NodeId, bool)]) -> PeerSpaceReports {
    let report = |(id, enough): &(NodeId, bool)| {
        let shortage = (!enough).then(|| "1.0 MiB free".to_owned());
        (
            *id,
            PeerSpace {
                shortage,
                takes_deletes: false,
            },
        )
    };
    PeerSpaceReports(spaces.iter().map(report).collect())
}

/// What a leader does that has just received these reports.
fn decision(own: SpaceStatus, matched: &[u64], peers: &[(NodeId, bool)]) -> SpaceDecision {
    let now = Instant::now();
    let mut space = ClusterSpace::new(own);
    space.set_leading(true, now);
    space.record(reports(peers), now);
    space.decide(&view(matched), now)
}

fn hand_over(unfit: &[NodeId]) -> SpaceDecision {
    SpaceDecision::HandOver {
        unfit: unfit.iter().copied().collect(),
    }
}

fn reason(decision: SpaceDecision) -> String {
    match decision {
        SpaceDecision::Reject(rejection) => rejection.reason,
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_leader_without_space_hands_over_to_a_node_with_space_and_all_committed_entries() {
    let all = [10, 10, 10];
    assert_eq!(
        decision(low_space(), &all, &[(2, true), (3, true)]),
        hand_over(&[])
    );
    assert_eq!(
        decision(low_space(), &[10, 9, 10], &[(2, true), (3, true)]),
        hand_over(&[2])
    );
    // Some other voter must have all committed entries, but the leader does not know yet which one.
    assert_eq!(
        decision(low_space(), &[10, 9, 9], &[(2, true), (3, true)]),
        SpaceDecision::Wait
    );
    let five = [10, 10, 10, 10, 10];
    let one_is_low = [(2, true), (3, false), (4, true), (5, true)];
    assert_eq!(decision(low_space(), &five, &one_is_low), hand_over(&[3]));
}

#[test]
fn deletes_pass_while_a_majority_has_its_last_bytes() {
    let takes_deletes = |free, matched: &[u64], peers: [bool; 2]| {
        let now = Instant::now();
        let mut space = ClusterSpace::new(SpaceStatus::with(free, 1 << 30));
        let report = |(id, takes_deletes)| {
            let shortage = Some("1.0 MiB free".to_owned());
            (
                id,
                PeerSpace {
                    shortage,
                    takes_deletes,
                },
            )
        };
        space.set_leading(true, now);
        space.record(PeerSpaceReports((2..).zip(peers).map(report).collect()), now);
        match space.decide(&view(matched), now) {
            SpaceDecision::Reject(rejection) => rejection.only_growth,
            other => panic!("{other:?}"),
        }
    };
    assert!(takes_deletes(LAST_BYTES, &[10, 10, 10], [true, false]));
    assert!(takes_deletes(2 << 30, &[10, 10, 10], [true, true]));
    assert!(!takes_deletes(LAST_BYTES - 1, &[10, 10, 10], [true, true]));
    assert!(!takes_deletes(LAST_BYTES, &[10, 10, 10], [false, false]));
    assert!(
        !takes_deletes(LAST_BYTES, &[10, 9, 10], [true, false]),
        "it cannot catch up"
    );
}

#[test]
fn a_leader_without_space_rejects_writes_if_nobody_can_take_over() {
    let all = [10, 10, 10];
    let message = reason(decision(low_space(), &all, &[(2, true), (3, false)]));
    assert!(message.starts_with("nothing was changed: "), "{message}");
    assert!(
        message.contains("in /data") && message.contains("meta-3: 1.0 MiB free"),
        "{message}"
    );
    reason(decision(low_space(), &all, &[(2, false), (3, false)]));
    reason(decision(low_space(), &[10], &[]));
}

#[test]
fn the_only_voter_takes_deletes_while_its_log_has_room() {
    for (free, voters, takes_deletes) in [
        (LAST_BYTES, 1, true),
        (LAST_BYTES - 1, 1, false),
        (LAST_BYTES, 2, false),
    ] {
        let own = SpaceStatus::with(free, 1 << 30);
        let SpaceDecision::Reject(rejection) = decision(own, &[10, 10][..voters], &[(2, false)]) else {
            panic!("writes are accepted");
        };
        assert!(rejection.applies_to(&testing::create("/a")));
        assert_eq!(!rejection.applies_to(&testing::delete("/a")), takes_deletes);
    }
}

#[test]
fn a_leader_with_space_accepts_writes_while_a_majority_has_space() {
    let all = [10, 10, 10];
    assert_eq!(
        decision(enough_space(), &all, &[(2, true), (3, true)]),
        SpaceDecision::Accept
    );
    assert_eq!(
        decision(enough_space(), &all, &[(2, true), (3, false)]),
        SpaceDecision::Accept
    );
    let message = reason(decision(enough_space(), &all, &[(2, false), (3, false)]));
    assert!(
        message.contains(
            "1 of 3 nodes have disk space, 2 are needed: meta-2: 1.0 MiB free; meta-3: 1.0 MiB free"
        ),
        "{message}"
    );
}

#[test]
fn a_silent_voter_counts_as_full_only_if_another_one_is_short_of_space() {
    let begun = Instant::now();
    let later = begun + REPORT_TIMEOUT;
    let all = view(&[10, 10, 10]);
    let mut space = ClusterSpace::new(enough_space());
    space.set_leading(true, begun);
    assert_eq!(
        space.decide(&all, later),
        SpaceDecision::Accept,
        "a lost majority is no shortage of space"
    );
    space.record(reports(&[(2, false)]), later);
    let message = reason(space.decide(&all, later));
    assert!(
        message.contains("meta-2: 1.0 MiB free; meta-3 does not answer"),
        "{message}"
    );

    // A new leader gives the voters time to report.
    let mut space = ClusterSpace::new(enough_space());
    space.set_leading(true, begun);
    space.record(reports(&[(2, false)]), begun);
    assert_eq!(space.decide(&all, begun), SpaceDecision::Accept);

    let mut space = ClusterSpace::new(low_space());
    space.set_leading(true, begun);
    assert_eq!(space.decide(&all, begun), SpaceDecision::Wait);
    reason(space.decide(&all, later));
    // Reports of an earlier term do not count.
    space.record(reports(&[(2, true), (3, true)]), begun);
    space.set_leading(true, begun);
    assert_eq!(space.decide(&all, begun), SpaceDecision::Wait);
}

#[test]
fn a_state_at_its_size_limit_rejects_only_commands_that_make_it_larger() {
    let mut full = enough_space();
    full.state_is_full = true;
    let SpaceDecision::Reject(rejection) = decision(full, &[10, 10, 10], &[(2, true), (3, true)]) else {
        panic!("nothing is rejected");
    };
    assert!(
        rejection.reason.contains("database.map_size"),
        "{}",
        rejection.reason
    );
    assert!(rejection.applies_to(&create("/a").op));
    assert!(!rejection.applies_to(&testing::delete("/a")));
    let reclaim = UpkeepOp::Reclaim {
        limit: 1,
        horizon: Stamp::PRESENT,
    };
    assert!(!rejection.applies_to(&Op::Upkeep(reclaim)));
}

// --- the actor ---

/// Answers writes at once. The test gets each request to hand leadership over, and answers it.
struct FakeConsensus {
    written: mpsc::UnboundedSender<()>,
    hand_overs: mpsc::UnboundedSender<(BTreeSet<NodeId>, oneshot::Sender<bool>)>,
}

impl Consensus for FakeConsensus {
    fn write(&self, _: Batch) -> LocalBoxFuture<'static, Result<BatchOutcome, WriteError>> {
        self.written.send(()).ok();
        std::future::ready(Ok(BatchOutcome(vec![Ok(Outcome::Deleted)]))).boxed_local()
    }

    fn read_index(&self, _: bool, _: Duration) -> LocalBoxFuture<'static, Result<u64, ReadIndexError>> {
        std::future::ready(Ok(10)).boxed_local()
    }

    fn hand_over(&self, _: Duration, unfit: BTreeSet<NodeId>) -> LocalBoxFuture<'static, bool> {
        let (done, answer) = oneshot::channel();
        self.hand_overs.send((unfit, done)).ok();
        async move { answer.await.unwrap_or(false) }.boxed_local()
    }

    fn status(&self) -> RaftStatus {
        view(&[10, 10, 10])
    }
}

/// The leader that a follower knows. It answers every proposal with this error.
struct FakePeers(ProposeError);

impl Peers for FakePeers {
    fn propose(
        &self,
        _: &Leader,
        commands: Vec<Command>,
        _: Instant,
    ) -> LocalBoxFuture<'static, Result<Vec<ProposalResult>, PeerError>> {
        std::future::ready(Ok(vec![Err(self.0.clone()); commands.len()])).boxed_local()
    }

    fn read_index(&self, _: &Leader, _: Instant) -> LocalBoxFuture<'static, Result<u64, PeerError>> {
        std::future::ready(Ok(10)).boxed_local()
    }

    fn cluster_id(&self) -> Option<String> {
        None
    }
}

struct Fixture {
    node: Addr<RaftNodeActor>,
    written: mpsc::UnboundedReceiver<()>,
    hand_overs: mpsc::UnboundedReceiver<(BTreeSet<NodeId>, oneshot::Sender<bool>)>,
    _applied: watch::Sender<Option<u64>>,
}

impl Fixture {
    /// Starts a leader or, if `leader_answer` is given, a follower whose leader returns that error.
    async fn start(leader_answer: Option<ProposeError>) -> Fixture {
        let (written_tx, written) = mpsc::unbounded_channel();
        let (hand_overs_tx, hand_overs) = mpsc::unbounded_channel();
        let (applied, applied_rx) = watch::channel(Some(10));
        let settings = RaftNodeSettings {
            name: "meta-1".into(),
            reads: ReadMode::Linearizable,
            max_waiting: 100,
            max_file_size: 1 << 40,
        };
        let role = match leader_answer {
            None => Role::Leader,
            Some(_) => Role::Follower,
        };
        let node = RaftNodeActor::new(
            settings,
            Rc::new(FakeConsensus {
                written: written_tx,
                hand_overs: hand_overs_tx,
            }),
            Rc::new(FakePeers(leader_answer.unwrap_or(ProposeError::Overloaded))),
            testing::planner(&TestState::empty(), 1),
            applied_rx,
            watch::channel(FORMAT).1,
            enough_space(),
        )
        .start();
        let leader = Leader {
            id: ME,
            node: Node::default(),
        };
        let leadership = LeadershipChanged {
            term: 1,
            role,
            leader: Some(leader),
        };
        node.send(leadership).await.unwrap();
        Fixture {
            node,
            written,
            hand_overs,
            _applied: applied,
        }
    }

    async fn measured(&self, space: SpaceStatus) {
        self.node.send(SpaceMeasured(space)).await.unwrap();
    }

    async fn peers(&self, spaces: &[(NodeId, bool)]) {
        self.node.send(reports(spaces)).await.unwrap();
    }

    async fn propose(&self, path: &str) -> Result<Applied, ProposeError> {
        self.node.send(create(path)).await.unwrap()
    }

    async fn refused(&self) -> String {
        match self.propose("/refused").await {
            Err(ProposeError::NoSpace(why)) => why,
            other => panic!("{other:?}"),
        }
    }

    async fn status(&self) -> NodeStatus {
        self.node.send(GetStatus).await.unwrap()
    }

    async fn read(&self) -> Result<(), ReadError> {
        let deadline = Instant::now() + Duration::from_secs(30);
        self.node
            .send(AwaitRead {
                deadline,
                is_linearizable: false,
            })
            .await
            .unwrap()
    }
}

#[actix::test]
async fn without_space_on_a_majority_writes_are_rejected_before_the_log_and_reads_work() {
    let mut fixture = Fixture::start(None).await;
    fixture.propose("/a").await.unwrap().unwrap();
    fixture.written.recv().await.unwrap();

    fixture.peers(&[(2, false), (3, false)]).await;
    fixture.measured(low_space()).await;
    let why = fixture.refused().await;
    assert!(fixture.written.try_recv().is_err(), "it is not in the log");
    assert_eq!(fixture.read().await, Ok(()));
    let status = fixture.status().await;
    assert_eq!(status.writes_refused, Some(why));
    assert_eq!(status.space, low_space());
    assert!(
        fixture.hand_overs.try_recv().is_err(),
        "no other node can take over"
    );

    fixture.measured(enough_space()).await;
    assert!(
        fixture.refused().await.contains("1 of 3"),
        "its own space is not enough"
    );
    fixture.peers(&[(2, true)]).await;
    fixture.propose("/b").await.unwrap().unwrap();
    assert_eq!(fixture.status().await.writes_refused, None);
}

#[actix::test]
async fn writes_wait_during_a_hand_over_and_then_go_to_the_new_leader() {
    let mut fixture = Fixture::start(None).await;
    fixture.peers(&[(2, true), (3, false)]).await;
    fixture.measured(low_space()).await;
    fixture.refused().await;
    fixture.peers(&[(3, true)]).await;
    let (unfit, done) = fixture.hand_overs.recv().await.unwrap();
    assert_eq!(unfit, BTreeSet::new());

    let waits = fixture.node.send(create("/waits"));
    let waits = actix::spawn(waits);
    fixture.measured(low_space()).await;
    assert!(!waits.is_finished());
    assert!(fixture.hand_overs.try_recv().is_err(), "one attempt at a time");
    let leadership = LeadershipChanged {
        term: 2,
        role: Role::Follower,
        leader: Some(Leader {
            id: 2,
            node: Node::default(),
        }),
    };
    fixture.node.send(leadership).await.unwrap();
    done.send(true).unwrap();
    // This is the answer of the new leader.
    assert_eq!(waits.await.unwrap().unwrap(), Err(ProposeError::Overloaded));
    assert!(fixture.written.try_recv().is_err());
}

#[actix::test]
async fn after_a_failed_hand_over_the_leader_rejects_writes_and_waits_before_the_next_attempt() {
    let mut fixture = Fixture::start(None).await;
    fixture.measured(low_space()).await;
    fixture.peers(&[(2, true), (3, true)]).await;
    let (_, done) = fixture.hand_overs.recv().await.unwrap();
    done.send(false).unwrap();
    assert!(fixture.refused().await.contains("did not take over"));
    fixture.measured(low_space()).await;
    assert!(fixture.hand_overs.try_recv().is_err());
    fixture.measured(enough_space()).await;
    fixture.propose("/a").await.unwrap().unwrap();
}

#[actix::test]
async fn a_follower_passes_on_the_leaders_answer_even_if_its_own_disk_is_low() {
    let answer = ProposeError::NoSpace("nothing was changed: x".into());
    let fixture = Fixture::start(Some(answer.clone())).await;
    assert_eq!(fixture.propose("/a").await, Err(answer.clone()));
    // A follower's own shortage is only reported to operators.
    fixture.measured(low_space()).await;
    assert_eq!(fixture.status().await.writes_refused, low_space().shortage());
    assert_eq!(fixture.propose("/a").await, Err(answer));
}
