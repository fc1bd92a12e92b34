//! Tests of the Raft node actor without a cluster: openraft and the other nodes are replaced.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::{Duration, Instant};

use actix::prelude::*;
use futures::FutureExt;
use futures::future::LocalBoxFuture;
use minfs_proto::ids::{InodeId, ServerId};
use minfs_raft::types::{Batch, BatchOutcome, Node, NodeId};
use minfs_state::domain::command::{
    Applied, ClientOp, Command, Group, Op, Outcome, Refusal, RequestId, UpkeepOp,
};
use minfs_state::domain::state::Stamp;
use minfs_state::encoding::{BASE_FORMAT, FORMAT, OLDEST_FORMAT, decode_batch, digest};
use minfs_state::space::SpaceStatus;
use minfs_state::storage::testing::snapshot_of;
use tokio::sync::{mpsc, oneshot, watch};

use super::consensus::{Consensus, ReadIndexError, WriteError};
use super::messages::*;
use super::peers::{PeerError, Peers, ProposalResult};
use super::{RaftNodeActor, RaftNodeSettings};
use crate::raft_node::settings::ReadMode;
use crate::testing::{self, TestState};

/// A log entry that the actor writes, and the sender of its result.
struct Write {
    commands: Vec<Command>,
    result: oneshot::Sender<Result<BatchOutcome, WriteError>>,
}

/// Commands that the actor forwards to a leader, and the sender of the answers.
struct Forward {
    leader: String,
    commands: Vec<Command>,
    result: oneshot::Sender<Result<Vec<ProposalResult>, PeerError>>,
}

type ReadRound = oneshot::Sender<Result<u64, ReadIndexError>>;
type RemoteRound = oneshot::Sender<Result<u64, PeerError>>;

struct FakeConsensus {
    writes: mpsc::UnboundedSender<Write>,
    rounds: mpsc::UnboundedSender<ReadRound>,
}

impl Consensus for FakeConsensus {
    fn write(&self, batch: Batch) -> LocalBoxFuture<'static, Result<BatchOutcome, WriteError>> {
        let (result, answer) = oneshot::channel();
        let commands = decode_batch(&batch.0).unwrap();
        self.writes.send(Write { commands, result }).ok();
        async move {
            answer
                .await
                .unwrap_or_else(|_| Err(WriteError::Unknown("dropped".into())))
        }
        .boxed_local()
    }

    fn read_index(&self, _: bool, _: Duration) -> LocalBoxFuture<'static, Result<u64, ReadIndexError>> {
        let (result, answer) = oneshot::channel();
        self.rounds.send(result).ok();
        async move { answer.await.unwrap_or(Err(ReadIndexError::NotLeader)) }.boxed_local()
    }

    fn hand_over(&self, _: Duration, _: BTreeSet<NodeId>) -> LocalBoxFuture<'static, bool> {
        std::future::ready(true).boxed_local()
    }

    fn status(&self) -> RaftStatus {
        RaftStatus {
            role: Role::Learner,
            term: 0,
            ..testing::node_status(Vec::new()).raft
        }
    }
}

struct FakePeers {
    forwards: mpsc::UnboundedSender<Forward>,
    rounds: mpsc::UnboundedSender<RemoteRound>,
}

impl Peers for FakePeers {
    fn propose(
        &self,
        leader: &Leader,
        commands: Vec<Command>,
        _: Instant,
    ) -> LocalBoxFuture<'static, Result<Vec<ProposalResult>, PeerError>> {
        let (result, answer) = oneshot::channel();
        self.forwards
            .send(Forward {
                leader: leader.node.name.clone(),
                commands,
                result,
            })
            .ok();
        async move {
            answer
                .await
                .unwrap_or_else(|_| Err(PeerError("connection lost".into())))
        }
        .boxed_local()
    }

    fn read_index(&self, _: &Leader, _: Instant) -> LocalBoxFuture<'static, Result<u64, PeerError>> {
        let (result, answer) = oneshot::channel();
        self.rounds.send(result).ok();
        async move {
            answer
                .await
                .unwrap_or_else(|_| Err(PeerError("connection lost".into())))
        }
        .boxed_local()
    }

    fn cluster_id(&self) -> Option<String> {
        None
    }
}

/// The actor under test, and what it sends.
struct Fixture {
    node: Addr<RaftNodeActor>,
    writes: mpsc::UnboundedReceiver<Write>,
    rounds: mpsc::UnboundedReceiver<ReadRound>,
    forwards: mpsc::UnboundedReceiver<Forward>,
    remote_rounds: mpsc::UnboundedReceiver<RemoteRound>,
    applied: watch::Sender<Option<u64>>,
    format: watch::Sender<u32>,
    state: TestState,
}

async fn leading() -> Fixture {
    let fixture = fixture(ReadMode::Linearizable);
    fixture.lead(1).await;
    fixture
}

/// Pauses the clock: time passes only while the test and the actor both wait. So a busy machine lets no deadline pass early.
fn fixture(reads: ReadMode) -> Fixture {
    tokio::time::pause();
    let state = TestState::empty();
    let (writes_tx, writes) = mpsc::unbounded_channel();
    let (rounds_tx, rounds) = mpsc::unbounded_channel();
    let (forwards_tx, forwards) = mpsc::unbounded_channel();
    let (remote_tx, remote_rounds) = mpsc::unbounded_channel();
    let (applied, applied_rx) = watch::channel(None);
    let (format, format_rx) = watch::channel(FORMAT);
    let settings = RaftNodeSettings {
        name: "meta-1".into(),
        reads,
        max_waiting: 4,
        max_file_size: 1 << 40,
    };
    let node = RaftNodeActor::new(
        settings,
        Rc::new(FakeConsensus {
            writes: writes_tx,
            rounds: rounds_tx,
        }),
        Rc::new(FakePeers {
            forwards: forwards_tx,
            rounds: remote_tx,
        }),
        testing::planner(&state, 1),
        applied_rx,
        format_rx,
        SpaceStatus::with(u64::MAX, 0),
    )
    .start();
    Fixture {
        node,
        writes,
        rounds,
        forwards,
        remote_rounds,
        applied,
        format,
        state,
    }
}

fn leadership(term: u64, role: Role, leader: Option<&str>) -> LeadershipChanged {
    let leader = leader.map(|name| Leader {
        id: 7,
        node: Node {
            name: name.into(),
            ..Node::default()
        },
    });
    LeadershipChanged { term, role, leader }
}

impl Fixture {
    async fn lead(&self, term: u64) {
        self.node
            .send(leadership(term, Role::Leader, Some("meta-1")))
            .await
            .unwrap();
    }

    async fn follow(&self, term: u64, leader: Option<&str>) {
        self.node
            .send(leadership(term, Role::Follower, leader))
            .await
            .unwrap();
    }

    /// Sends a proposal, and returns its answer as a future.
    fn propose(&self, propose: Propose) -> LocalBoxFuture<'static, Result<Applied, ProposeError>> {
        let answer = self.node.send(propose);
        let (tx, rx) = oneshot::channel();
        actix::spawn(async move { tx.send(answer.await.unwrap()).ok() });
        async move { rx.await.unwrap() }.boxed_local()
    }

    fn read(&self, within: Duration) -> LocalBoxFuture<'static, Result<(), ReadError>> {
        let answer = self.node.send(AwaitRead {
            is_linearizable: false,
            deadline: crate::now() + within,
        });
        let (tx, rx) = oneshot::channel();
        actix::spawn(async move { tx.send(answer.await.unwrap()).ok() });
        async move { rx.await.unwrap() }.boxed_local()
    }
}

const LONG: Duration = Duration::from_secs(30);
const SHORT: Duration = Duration::from_millis(60);

fn proposal_of(op: Op) -> Propose {
    Propose {
        op,
        request_id: None,
        caller: Default::default(),
        deadline: crate::now() + LONG,
        forwarded: false,
    }
}

pub(super) fn create(path: &str) -> Propose {
    proposal_of(testing::create(path))
}

fn allocate(path: &str) -> Propose {
    proposal_of(testing::allocate(path, 1, None))
}

fn created(inode: u64) -> Applied {
    Ok(Outcome::Created {
        inode: InodeId(inode),
    })
}

fn paths(commands: &[Command]) -> Vec<String> {
    commands
        .iter()
        .map(|command| match &command.op {
            Op::Client(ClientOp::Create { target, .. } | ClientOp::Allocate { target, .. }) => {
                target.to_string()
            }
            other => panic!("unexpected {other:?}"),
        })
        .collect()
}

async fn next<T>(messages: &mut mpsc::UnboundedReceiver<T>) -> T {
    let message = tokio::time::timeout(LONG, messages.recv()).await;
    message.unwrap().unwrap()
}

#[actix::test]
async fn a_leader_adds_its_time_to_a_command_and_returns_the_outcome() {
    let mut fixture = leading().await;
    let answer = fixture.propose(create("/a"));
    let write = next(&mut fixture.writes).await;
    assert_eq!(paths(&write.commands), ["/a"]);
    assert!(
        write.commands[0].time_ms > 1_600_000_000_000,
        "the leader's clock"
    );
    assert_eq!(
        (&write.commands[0].request_id, write.commands[0].digest),
        (&None, 0),
        "a proposal that is not forwarded needs no request id"
    );
    write.result.send(Ok(BatchOutcome(vec![created(2)]))).unwrap();
    assert_eq!(answer.await, Ok(created(2)));
}

#[actix::test]
async fn commands_that_wait_together_share_a_log_entry() {
    let mut fixture = fixture(ReadMode::Linearizable);
    let answers: Vec<_> = ["/a", "/b", "/c"]
        .map(|path| fixture.propose(create(path)))
        .into();
    // The proposals wait because there is no leader. Then this node becomes the leader.
    fixture.node.send(GetStatus).await.unwrap();
    fixture.lead(1).await;
    let write = next(&mut fixture.writes).await;
    assert_eq!(
        paths(&write.commands),
        ["/a", "/b", "/c"],
        "in the order of their arrival"
    );
    write
        .result
        .send(Ok(BatchOutcome(vec![created(2), created(3), created(4)])))
        .unwrap();
    for (answer, inode) in answers.into_iter().zip([2, 3, 4]) {
        assert_eq!(answer.await, Ok(created(inode)), "each gets its own answer");
    }
}

#[actix::test]
async fn a_log_entry_ends_with_a_snapshot_so_that_a_backup_has_the_state_at_that_moment() {
    let mut fixture = fixture(ReadMode::Linearizable);
    let snapshot = proposal_of(snapshot_of("moment", Stamp::PRESENT));
    let _answers = [create("/a"), snapshot, create("/b")].map(|propose| fixture.propose(propose));
    fixture.node.send(GetStatus).await.unwrap();
    fixture.lead(1).await;
    let write = next(&mut fixture.writes).await;
    assert_eq!(write.commands.len(), 2);
    assert!(write.commands[1].op.creates_snapshot());
    let at = Stamp::default();
    let outcomes = vec![created(2), Ok(Outcome::SnapshotCreated { at })];
    write.result.send(Ok(BatchOutcome(outcomes))).unwrap();
    assert_eq!(paths(&next(&mut fixture.writes).await.commands), ["/b"]);
}

#[actix::test]
async fn without_a_leader_the_caller_gets_an_error_at_its_deadline_and_nothing_is_written() {
    let mut fixture = fixture(ReadMode::Linearizable);
    let proposal = Propose {
        deadline: crate::now() + SHORT,
        ..create("/a")
    };
    std::assert_matches!(fixture.propose(proposal).await, Err(ProposeError::Unavailable(_)));
    std::assert_matches!(fixture.read(SHORT).await, Err(ReadError::NoLeader(None)));
    fixture.lead(1).await;
    fixture.propose(create("/b")).now_or_never();
    let write = next(&mut fixture.writes).await;
    assert_eq!(
        paths(&write.commands),
        ["/b"],
        "the expired proposal is not written later"
    );
}

#[actix::test]
async fn the_outcome_is_unknown_if_a_log_entry_is_not_applied_in_time() {
    let mut fixture = leading().await;
    let answer = fixture.propose(Propose {
        deadline: crate::now() + SHORT,
        ..create("/a")
    });
    let _write = next(&mut fixture.writes).await;
    std::assert_matches!(answer.await, Err(ProposeError::Unknown(_)));
}

#[actix::test]
async fn a_discarded_log_entry_is_written_again_only_with_a_request_id() {
    let mut fixture = leading().await;
    let id = RequestId::new(b"again").unwrap();
    let with_id = fixture.propose(Propose {
        request_id: Some(id.clone()),
        ..create("/a")
    });
    let write = next(&mut fixture.writes).await;
    let without = fixture.propose(create("/b"));
    let other = next(&mut fixture.writes).await;
    write
        .result
        .send(Err(WriteError::Unknown("discarded".into())))
        .unwrap();
    other
        .result
        .send(Err(WriteError::Unknown("discarded".into())))
        .unwrap();
    assert_eq!(without.await, Err(ProposeError::Unknown("discarded".into())));
    let repeat = next(&mut fixture.writes).await;
    assert_eq!(paths(&repeat.commands), ["/a"]);
    assert_eq!(repeat.commands[0].request_id, Some(id));
    assert_eq!(repeat.commands[0].digest, digest(&create("/a").op));
    repeat.result.send(Ok(BatchOutcome(vec![created(2)]))).unwrap();
    assert_eq!(with_id.await, Ok(created(2)));
}

#[actix::test]
async fn a_proposal_goes_to_the_new_leader_if_this_node_lost_leadership() {
    let mut fixture = leading().await;
    let answer = fixture.propose(create("/a"));
    let write = next(&mut fixture.writes).await;
    write.result.send(Err(WriteError::NotLeader)).unwrap();
    fixture.follow(2, Some("meta-2")).await;
    let forward = next(&mut fixture.forwards).await;
    assert_eq!(
        (forward.leader.as_str(), paths(&forward.commands)),
        ("meta-2", vec!["/a".to_owned()])
    );
    forward.result.send(Ok(vec![Ok(created(2))])).unwrap();
    assert_eq!(answer.await, Ok(created(2)));
}

#[actix::test]
async fn a_follower_sends_a_proposal_again_to_the_next_leader_with_the_same_request_id() {
    let mut fixture = fixture(ReadMode::Linearizable);
    fixture.follow(1, Some("meta-2")).await;
    let answer = fixture.propose(create("/a"));
    let first = next(&mut fixture.forwards).await;
    let id = first.commands[0].request_id.clone();
    assert!(id.is_some(), "a forwarded proposal can be sent again");
    // The leader fails before it answers, and another node becomes the leader.
    fixture.follow(2, Some("meta-3")).await;
    let second = next(&mut fixture.forwards).await;
    assert_eq!(second.leader, "meta-3");
    assert_eq!(
        second.commands[0].request_id, id,
        "with the same id the repeat gets the first answer"
    );
    second.result.send(Ok(vec![Ok(created(2))])).unwrap();
    assert_eq!(answer.await, Ok(created(2)));
}

#[actix::test]
async fn the_outcome_is_unknown_if_the_connection_to_the_leader_fails_until_the_deadline() {
    let mut fixture = fixture(ReadMode::Linearizable);
    fixture.follow(1, Some("meta-2")).await;
    let answer = fixture.propose(Propose {
        deadline: crate::now() + Duration::from_millis(300),
        ..create("/a")
    });
    for _ in 0..2 {
        drop(next(&mut fixture.forwards).await.result);
    }
    let _unanswered = next(&mut fixture.forwards).await;
    std::assert_matches!(answer.await, Err(ProposeError::Unknown(_)));
}

#[actix::test]
async fn a_follower_returns_the_leaders_refusal() {
    let mut fixture = fixture(ReadMode::Linearizable);
    fixture.follow(1, Some("meta-2")).await;
    let answer = fixture.propose(allocate("/a"));
    let refusal = Refusal::from(minfs_proto::errors::refusals::too_few_healthy(3, 2));
    let forward = next(&mut fixture.forwards).await;
    forward
        .result
        .send(Ok(vec![Err(ProposeError::Refused(refusal.clone()))]))
        .unwrap();
    assert_eq!(answer.await, Err(ProposeError::Refused(refusal)));
}

#[actix::test]
async fn a_forwarded_request_is_not_forwarded_again() {
    let mut fixture = fixture(ReadMode::Linearizable);
    fixture.follow(3, Some("meta-2")).await;
    let answer = fixture
        .propose(Propose {
            forwarded: true,
            ..create("/a")
        })
        .await;
    let Err(ProposeError::NotLeader(Some(leader))) = answer else {
        panic!("{answer:?}")
    };
    assert_eq!(leader.node.name, "meta-2");
    let answer = fixture
        .node
        .send(GetReadIndex {
            deadline: crate::now() + LONG,
        })
        .await
        .unwrap();
    std::assert_matches!(answer, Err(ReadError::NoLeader(Some(_))));
    assert!(fixture.forwards.try_recv().is_err() && fixture.remote_rounds.try_recv().is_err());
}

#[actix::test]
async fn the_leader_plans_an_allocation_or_refuses_it() {
    let mut fixture = leading().await;
    let refusal = Refusal::from(minfs_proto::errors::refusals::too_few_healthy(1, 0));
    assert_eq!(
        fixture.propose(allocate("/a")).await,
        Err(ProposeError::Refused(refusal))
    );
    assert!(fixture.writes.try_recv().is_err(), "nothing is changed");
    fixture.state.apply(testing::register_data_server(1)).unwrap();
    let _answer = fixture.propose(allocate("/b"));
    let write = next(&mut fixture.writes).await;
    let Op::Client(ClientOp::Allocate { plan: Some(plan), .. }) = &write.commands[0].op else {
        panic!("{:?}", write.commands)
    };
    assert_eq!(plan.servers, [ServerId(1)]);
}

/// A shared placement lets the client send the blocks of all these files in one call.
#[actix::test]
async fn the_small_files_of_a_request_go_to_the_same_data_servers() {
    let mut fixture = leading().await;
    for n in 1..=5 {
        fixture.state.apply(testing::register_data_server(n)).unwrap();
    }
    let small = |count| vec![1; count];
    let mut first = Vec::new();
    for sizes in [small(3), small(33), vec![1, 8 << 20, 8 << 20, 1]] {
        let ops = sizes
            .iter()
            .map(|size| match testing::allocate("/f", *size, None) {
                Op::Client(op) => op,
                other => panic!("{other:?}"),
            });
        let ops = ops.collect();
        let _answer = fixture.propose(proposal_of(Op::Group(Group { ops, atomic: false })));
        let write = next(&mut fixture.writes).await;
        let ops = write.commands[0].op.client_ops().iter();
        let servers = ops.map(|op| match op {
            ClientOp::Allocate { plan: Some(plan), .. } => plan.servers[0].0,
            other => panic!("{other:?}"),
        });
        first.push(servers.collect::<Vec<_>>());
    }
    assert_eq!(first[0], [1; 3]);
    assert_eq!(first[1], [vec![2; 32], vec![3]].concat(), "not too many");
    assert_eq!(first[2], [4, 5, 1, 4], "large files are spread");
}

/// With too few DataServers in the plan, the delivery of the block could never complete.
#[actix::test]
async fn content_is_taken_only_if_enough_data_servers_can_take_it() {
    let mut fixture = fixture(ReadMode::Linearizable);
    fixture.lead(1).await;
    let put = |content: &'static [u8]| Propose {
        op: Op::Client(ClientOp::Put {
            target: testing::target("/f"),
            content: content.into(),
            checksums: Default::default(),
            attributes: Default::default(),
            condition: Default::default(),
            plan: None,
        }),
        ..create("/f")
    };
    fixture.state.apply(testing::register_data_server(1)).unwrap();
    let refused = fixture.propose(put(b"x")).await.unwrap_err().to_string();
    assert!(refused.contains("2 DataServers must store a block"), "{refused}");
    for (content, servers) in [(&b""[..], None), (b"x", Some(2))] {
        fixture.state.apply(testing::register_data_server(2)).unwrap();
        let _answer = fixture.propose(put(content));
        let write = next(&mut fixture.writes).await;
        match &write.commands[0].op {
            Op::Client(ClientOp::Put { plan, .. }) => {
                assert_eq!(plan.as_ref().map(|plan| plan.servers.len()), servers);
            }
            other => panic!("{other:?}"),
        }
    }
}

#[actix::test]
async fn a_command_that_some_member_cannot_read_is_refused() {
    let mut fixture = leading().await;
    let new = UpkeepOp::RaiseFormat { format: FORMAT + 1 };
    let refused = fixture.propose(proposal_of(new.into())).await.unwrap_err();
    assert!(refused.to_string().contains("upgrade the others"), "{refused}");
    assert!(fixture.writes.try_recv().is_err(), "nothing is changed");
}

#[actix::test]
async fn requests_wait_until_an_old_format_is_raised() {
    let mut fixture = fixture(ReadMode::Linearizable);
    fixture.format.send_replace(OLDEST_FORMAT);
    fixture.lead(1).await;
    let _answer = fixture.propose(create("/a"));
    // The clock is paused, so this read ends only when the actor has nothing left to do.
    assert!(fixture.read(SHORT).await.is_err());
    assert!(fixture.writes.try_recv().is_err());
    assert!(fixture.rounds.try_recv().is_err());

    fixture.format.send_replace(BASE_FORMAT);
    assert_eq!(paths(&next(&mut fixture.writes).await.commands), ["/a"]);
}

#[actix::test]
async fn with_old_data_and_an_outdated_peer_changes_are_refused_and_reads_are_served() {
    let mut fixture = fixture(ReadMode::Linearizable);
    fixture.format.send_replace(BASE_FORMAT - 1);
    fixture.applied.send_replace(Some(1));
    fixture.lead(1).await;
    let waiting = fixture.propose(create("/a"));
    let read = fixture.read(LONG);
    let outdated = OutdatedPeers(vec!["meta-2".into()]);
    fixture.node.send(outdated).await.unwrap();
    let why = waiting.await.unwrap_err().to_string();
    assert!(
        why.contains("meta-2 is older than") && why.contains("stop all servers"),
        "{why}"
    );
    let status = fixture.node.send(GetStatus).await.unwrap();
    assert_eq!(status.writes_refused.as_ref(), Some(&why));
    next(&mut fixture.rounds).await.send(Ok(1)).unwrap();
    assert_eq!(read.await, Ok(()));

    fixture.follow(2, Some("meta-2")).await;
    assert_eq!(fixture.propose(create("/b")).await.unwrap_err().to_string(), why);
    assert!(fixture.writes.try_recv().is_err());
    assert!(fixture.forwards.try_recv().is_err());
}

#[actix::test]
async fn an_outdated_peer_does_not_stop_a_cluster_whose_format_is_raised() {
    let mut fixture = leading().await;
    let outdated = OutdatedPeers(vec!["meta-2".into()]);
    fixture.node.send(outdated).await.unwrap();
    let _answer = fixture.propose(create("/a"));
    assert_eq!(paths(&next(&mut fixture.writes).await.commands), ["/a"]);
}

#[actix::test]
async fn a_refusal_does_not_claim_that_an_earlier_attempt_changed_nothing() {
    let mut fixture = fixture(ReadMode::Linearizable);
    fixture.follow(1, Some("meta-2")).await;
    let answer = fixture.propose(allocate("/a"));
    next(&mut fixture.forwards)
        .await
        .result
        .send(Err(PeerError("connection lost".into())))
        .unwrap();
    fixture.lead(2).await;
    assert_eq!(
        answer.await,
        Err(ProposeError::Unknown(
            "need 1 healthy DataServers, have 0".to_owned()
        ))
    );
}

#[actix::test]
async fn a_former_leader_removes_its_placement_before_it_forwards_an_allocation() {
    let mut fixture = fixture(ReadMode::Linearizable);
    fixture.state.apply(testing::register_data_server(1)).unwrap();
    fixture.lead(1).await;
    let _answer = fixture.propose(allocate("/a"));
    next(&mut fixture.writes)
        .await
        .result
        .send(Err(WriteError::NotLeader))
        .unwrap();
    fixture.follow(2, Some("meta-2")).await;
    let forward = next(&mut fixture.forwards).await;
    std::assert_matches!(
        forward.commands[0].op,
        Op::Client(ClientOp::Allocate { plan: None, .. }),
        "{:?}",
        forward.commands
    );
}

#[actix::test]
async fn requests_beyond_the_limit_are_rejected_at_once() {
    let fixture = fixture(ReadMode::Linearizable);
    let _waiting: Vec<_> = (0..4)
        .map(|i| fixture.propose(create(&format!("/{i}"))))
        .collect();
    let _reading: Vec<_> = (0..4).map(|_| fixture.read(LONG)).collect();
    fixture.node.send(GetStatus).await.unwrap();
    assert_eq!(
        fixture.propose(create("/more")).await,
        Err(ProposeError::Overloaded)
    );
    assert_eq!(fixture.read(LONG).await, Err(ReadError::Overloaded));
}

#[actix::test]
async fn reads_that_arrive_during_a_round_share_the_next_one() {
    let mut fixture = leading().await;
    let first = fixture.read(LONG);
    let round = fixture.rounds.recv().await.unwrap();
    let second = fixture.read(LONG);
    let third = fixture.read(LONG);
    fixture.node.send(GetStatus).await.unwrap();
    assert!(
        fixture.rounds.try_recv().is_err(),
        "the next round waits for this one"
    );
    fixture.applied.send(Some(9)).unwrap();
    round.send(Ok(5)).unwrap();
    assert_eq!(first.await, Ok(()));
    let round = fixture.rounds.recv().await.unwrap();
    round.send(Ok(9)).unwrap();
    assert_eq!((second.await, third.await), (Ok(()), Ok(())));
    assert!(fixture.rounds.try_recv().is_err(), "one round for both");
}

#[actix::test]
async fn a_read_waits_until_its_index_is_applied_here() {
    let mut fixture = fixture(ReadMode::Linearizable);
    fixture.follow(1, Some("meta-2")).await;
    let mut read = fixture.read(LONG);
    fixture.remote_rounds.recv().await.unwrap().send(Ok(12)).unwrap();
    fixture.applied.send(Some(11)).unwrap();
    fixture.node.send(GetStatus).await.unwrap();
    assert!(
        (&mut read).now_or_never().is_none(),
        "entry 12 is not applied yet"
    );
    fixture.applied.send(Some(12)).unwrap();
    assert_eq!(read.await, Ok(()));
}

#[actix::test]
async fn a_read_without_a_confirmation_fails_at_its_deadline() {
    let mut fixture = leading().await;
    let read = fixture.read(Duration::from_millis(150));
    let round = fixture.rounds.recv().await.unwrap();
    round
        .send(Err(ReadIndexError::NoQuorum("1 of 3".into())))
        .unwrap();
    fixture.rounds.recv().await.expect("it is tried again");
    std::assert_matches!(read.await, Err(ReadError::NoLeader(_)));
}

#[actix::test]
async fn local_reads_need_no_confirmation() {
    let mut fixture = fixture(ReadMode::Local);
    assert_eq!(fixture.read(LONG).await, Ok(()));
    assert!(fixture.rounds.try_recv().is_err());
}

/// Records the messages it gets.
struct Listener(Rc<RefCell<Vec<LeadershipChanged>>>);

impl Actor for Listener {
    type Context = Context<Self>;
}

impl Handler<LeadershipChanged> for Listener {
    type Result = ();

    fn handle(&mut self, now: LeadershipChanged, _: &mut Self::Context) {
        self.0.borrow_mut().push(now);
    }
}

#[actix::test]
async fn subscribers_are_told_at_once_and_on_every_change() {
    let fixture = fixture(ReadMode::Linearizable);
    let heard = Rc::new(RefCell::new(Vec::new()));
    let listener = Listener(heard.clone()).start();
    fixture.follow(1, None).await;
    fixture
        .node
        .send(Subscribe(listener.clone().recipient()))
        .await
        .unwrap();
    let gone = Listener(Rc::default()).start();
    fixture
        .node
        .send(Subscribe(gone.clone().recipient()))
        .await
        .unwrap();
    drop(gone);
    fixture.lead(2).await;
    fixture.lead(2).await;
    listener.send(leadership(99, Role::Learner, None)).await.unwrap();
    let heard: Vec<_> = heard.borrow().iter().map(|now| (now.term, now.role)).collect();
    assert_eq!(
        heard,
        [(1, Role::Follower), (2, Role::Leader), (99, Role::Learner)],
        "an unchanged leadership sends no message"
    );
}

#[test]
fn a_leadership_message_of_an_older_term_is_ignored() {
    let mut view = leadership(5, Role::Leader, Some("meta-1"));
    assert!(!view.accept(leadership(4, Role::Follower, Some("meta-2"))));
    assert_eq!(view.term, 5);
    assert!(view.is_leader());
    assert!(view.accept(leadership(5, Role::Follower, None)));
    assert!(view.accept(leadership(6, Role::Follower, Some("meta-2"))));
    assert_eq!(view.leader.unwrap().node.name, "meta-2");
}
