//! Tests the sealer with probes for the Raft node and the registry, on a paused clock. The only block has inline content,
//! so no DataServer is asked.

use actix::Addr;
use minfs_client::testing::{Cluster, Server};
use minfs_client::{Options, Source};
use minfs_state::domain::command::{ClientOp, Op};
use minfs_state::domain::formats::FORMAT;
use minfs_state::domain::state::Checksums;
use minfs_state::storage::testing::plan_of;

use super::*;
use crate::data_servers::messages::Removal;
use crate::raft_node::messages::Role;
use crate::testing::{Probe, TestState, register_data_server, removal, report, role, target};

const CONTENT: &str = "content";

/// The actor under test, and its surroundings.
struct Harness {
    raft: Probe<Propose>,
    unchecked: Probe<GetUncheckedCopies>,
    checked: Probe<CopyChecked>,
    actor: Addr<SealerActor>,
    _state: TestState,
    _meta_server: Server,
}

impl Harness {
    /// Starts the sealer on a state with one unsealed block. The registry lists `copies` as unchecked.
    async fn new(copies: Vec<Removal>) -> Harness {
        let state = TestState::empty();
        for server in 1..=2 {
            state.apply(register_data_server(server)).unwrap();
        }
        let put = ClientOp::Put {
            target: target("/file"),
            content: CONTENT.into(),
            checksums: Checksums {
                md5: String::new(),
                crc32c: Some(crc32c::crc32c(CONTENT.as_bytes())),
            },
            attributes: Default::default(),
            condition: Default::default(),
            plan: Some(plan_of(100, 2, &[1, 2])),
        };
        // The oldest format has no checksums of blocks, so the block stays unsealed.
        state.apply(Op::Client(put)).unwrap();
        let format = FORMAT;
        state.apply(UpkeepOp::RaiseFormat { format }.into()).unwrap();

        let log = state.clone();
        let raft = Probe::new(move |proposal: &Propose| Ok(log.apply(proposal.op.clone())));
        let reports = Probe::new(|_: &GetDataServerReports| DataServerReports {
            complete: true,
            generation: 1,
            servers: vec![report(1), report(2)],
            ..DataServerReports::default()
        });
        let unchecked = Probe::new(move |_: &GetUncheckedCopies| copies.clone());
        let checked = Probe::new(|_: &CopyChecked| ());
        let neighbours = SealerNeighbours {
            propose: raft.recipient(),
            reports: reports.recipient(),
            unchecked: unchecked.recipient(),
            checked: checked.recipient(),
        };
        let (_, meta_server) = Cluster::served();
        let source = Source::servers(&meta_server.addr).unwrap();
        let client = Client::connect(source, Options::default()).await.unwrap();
        let actor = SealerActor::new(state.reader(), TicketOffice::closed(), client, neighbours).start();
        tokio::time::pause();
        Harness {
            raft,
            unchecked,
            checked,
            actor,
            _state: state,
            _meta_server: meta_server,
        }
    }

    /// Tells the actor its role, and returns how many rounds it then makes in the time for three.
    async fn rounds_as(&mut self, term: u64, now: Role) -> usize {
        self.actor.send(role(term, now)).await.unwrap();
        sleep(INTERVAL * 3 + INTERVAL / 10).await;
        self.unchecked.so_far().await.len()
    }
}

#[actix::test]
async fn only_the_leader_seals_a_block_and_does_so_once() {
    let mut harness = Harness::new(Vec::new()).await;
    harness.rounds_as(1, Role::Follower).await;
    assert_eq!(harness.raft.so_far().await.len(), 0);

    harness.rounds_as(2, Role::Leader).await;
    let proposed = Vec::from_iter(harness.raft.so_far().await.into_iter().map(|it| it.op));
    let crc32c = crc32c::crc32c(CONTENT.as_bytes());
    assert_eq!(proposed, [seal_op(&[(1, crc32c)]).into()]);
}

#[actix::test]
async fn the_work_runs_once_in_each_term_that_this_node_leads() {
    let mut harness = Harness::new(Vec::new()).await;
    for (term, now, rounds, why) in [
        (1, Role::Candidate, 0, "this node does not lead yet"),
        (1, Role::Leader, 3, "this node leads"),
        (1, Role::Leader, 3, "the same news starts nothing"),
        (2, Role::Leader, 3, "the work of the first term has ended"),
        (1, Role::Follower, 3, "news of an older term is ignored"),
        (2, Role::Follower, 0, "this node has stepped down"),
        (3, Role::Leader, 3, "this node leads again"),
    ] {
        assert_eq!(harness.rounds_as(term, now).await, rounds, "{why}");
    }
}

#[actix::test]
async fn the_copy_of_a_block_that_no_file_uses_is_not_read_back() {
    let replica = removal(1, 99);
    let mut harness = Harness::new(vec![replica]).await;
    harness.actor.send(role(1, Role::Leader)).await.unwrap();
    let checked = harness.checked.next().await;
    assert_eq!(checked.replica, replica);
    assert!(checked.is_right);
}
