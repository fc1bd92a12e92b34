//! Tests delivery with the test DataServers of the client crate, and a real state on disk.

use std::ops::Range;

use minfs_client::testing::{DataFault, DataServer};
use minfs_client::{Options, Source};
use minfs_state::domain::command::{ClientOp, Op};
use minfs_state::domain::state::ALL_OWN;
use minfs_state::storage::testing::plan_of;
use tonic::Code;

use super::*;
use crate::raft_node::messages::Role;
use crate::testing::{Probe, TestState, role, target};

/// A state with these DataServers, numbered from 1 on.
struct Rig {
    state: TestState,
    data: Vec<DataServer>,
    raft: Probe<Propose>,
    deliveries: Deliveries,
}

impl Rig {
    async fn new(count: usize) -> Rig {
        let state = TestState::empty();
        let log = state.clone();
        let raft = Probe::new(move |proposal: &Propose| Ok(log.apply(proposal.op.clone())));
        let client = Client::connect(Source::servers("127.0.0.1:1").unwrap(), Options::default());
        let options = TransferOptions {
            jobs: 64,
            pause: Duration::from_millis(1),
            ..TransferOptions::default()
        };
        let deliveries = Deliveries {
            state: state.reader(),
            tickets: TicketOffice::closed(),
            files: Files::new(client.await.unwrap(), options),
            proposer: Proposer::new(raft.recipient()),
            kept_bytes: u64::MAX,
            failures: LogThrottle::default(),
        };
        let mut rig = Rig {
            state,
            data: Vec::new(),
            raft,
            deliveries,
        };
        (0..count).for_each(|_| rig.add(ALL_OWN));
        rig
    }

    /// Adds a DataServer that takes blocks from this number on.
    fn add(&mut self, own_from: Option<BlockId>) {
        let server = DataServer::start();
        let register = UpkeepOp::RegisterDataServer {
            id: format!("ds-{}", self.data.len()),
            addr: server.addr.clone(),
            own_from,
        };
        self.state.apply(register.into()).unwrap();
        self.data.push(server);
    }

    /// Writes small files, which the DataServers 1 and 2 shall get.
    fn put(&self, names: Range<u32>) {
        self.put_on(names, [1, 2]);
    }

    fn put_on(&self, names: Range<u32>, servers: [u32; 2]) {
        for n in names {
            let put = ClientOp::Put {
                target: target(&format!("/f{n}")),
                content: n.to_string().into(),
                checksums: Default::default(),
                attributes: Default::default(),
                condition: Default::default(),
                plan: Some(plan_of(100, 2, &servers)),
            };
            self.state.apply(Op::Client(put)).unwrap();
        }
    }

    /// How many blocks wait for DataServers, and how many contents there are.
    fn waiting(&self) -> (usize, usize) {
        let read = self.state.reader().read(|view| {
            let contents: Vec<_> = view.contents_from(BlockId(0))?.collect::<Result<_, _>>()?;
            let mut waiting = 0;
            for (block, _) in &contents {
                waiting += usize::from(
                    view.run(*block)?
                        .is_some_and(|used| used.storage() == Storage::Inline),
                );
            }
            Ok((waiting, contents.len()))
        });
        read.unwrap()
    }

    fn held(&self) -> Vec<usize> {
        self.data.iter().map(|server| server.blocks().len()).collect()
    }
}

#[actix::test]
async fn the_actor_delivers_only_while_this_node_leads() {
    let mut rig = Rig::new(3).await;
    let client = rig.deliveries.files.client().clone();
    let actor = DeliveryActor::new(
        rig.state.reader(),
        TicketOffice::closed(),
        client,
        rig.raft.recipient(),
    )
    .start();
    rig.put(0..1);
    actor.send(role(1, Role::Leader)).await.unwrap();
    let recorded = UpkeepOp::RecordDelivery {
        delivered: vec![BlockId(1)],
        dropped: Vec::new(),
    };
    assert_eq!(rig.raft.next().await.op, recorded.into());
    assert_eq!(rig.held(), [1, 1, 0]);

    actor.send(role(2, Role::Follower)).await.unwrap();
    rig.put(1..2);
    // On the paused clock, a delivery would either be recorded, or time out and choose the third DataServer.
    tokio::time::pause();
    tokio::time::sleep(100 * STALL).await;
    assert_eq!(rig.raft.so_far().await.len(), 0);
    assert_eq!(rig.held(), [1, 1, 0]);
}

#[actix::test]
async fn many_blocks_share_calls_and_one_command() {
    let mut rig = Rig::new(3).await;
    rig.put(0..40);
    assert_eq!(rig.waiting(), (40, 40));
    let mut position = DeliveryPosition::default();
    assert_eq!(rig.deliveries.next(&mut position).await.unwrap(), BUSY_INTERVAL);
    assert_eq!((rig.held(), rig.waiting()), (vec![40, 40, 0], (0, 40)));
    assert_eq!(rig.data[0].blocks()[&1], "0");
    assert!(rig.data[0].calls().len() < 4, "{:?}", rig.data[0].calls());
    assert_eq!(rig.raft.so_far().await.len(), 1);

    rig.deliveries.next(&mut position).await.unwrap();
    assert_eq!(rig.raft.so_far().await.len(), 0, "there is nothing to do");
    rig.put(40..41);
    assert_eq!(rig.deliveries.next(&mut position).await.unwrap(), INTERVAL);
    assert_eq!((rig.held(), rig.waiting()), (vec![41, 41, 0], (0, 41)));

    // Inline content that was delivered may be dropped, oldest first.
    rig.put(41..42);
    rig.deliveries.kept_bytes = 0;
    rig.deliveries.next(&mut position).await.unwrap();
    assert_eq!(rig.waiting(), (0, 1));
}

#[actix::test]
async fn a_block_that_its_data_servers_refuse_goes_to_others() {
    let rig = Rig::new(4).await;
    for full in &rig.data[..2] {
        full.fail_always(DataFault::Refuse(Code::ResourceExhausted));
    }
    rig.put(0..1);
    let mut position = DeliveryPosition::default();
    for _ in 0..50 {
        rig.deliveries.next(&mut position).await.unwrap();
        if rig.waiting() == (0, 1) {
            break;
        }
        assert_eq!(rig.waiting(), (1, 1), "the content is kept until then");
    }
    assert_eq!(rig.held(), [0, 0, 1, 1]);
}

#[actix::test]
async fn nothing_is_lost_while_no_data_server_answers() {
    let rig = Rig::new(2).await;
    for server in &rig.data {
        server.fail_always(DataFault::Refuse(Code::Unavailable));
    }
    rig.put(0..3);
    let mut position = DeliveryPosition::default();
    let pause = rig.deliveries.next(&mut position).await.unwrap();
    assert_eq!((pause, rig.waiting()), (PAUSE, (3, 3)));
    rig.data.iter().for_each(DataServer::forget_faults);
    rig.deliveries.next(&mut position).await.unwrap();
    assert_eq!((rig.held(), rig.waiting()), (vec![3, 3], (0, 3)));
}

#[actix::test]
async fn later_blocks_do_not_wait_for_one_that_nobody_takes() {
    let mut rig = Rig::new(2).await;
    for server in &rig.data {
        server.fail_always(DataFault::Refuse(Code::Unavailable));
    }
    // These two DataServers accept only blocks from number 2 on, so they cannot store the first block.
    (0..2).for_each(|_| rig.add(Some(BlockId(2))));
    rig.put(0..1);
    rig.put_on(1..MAX_RECORDS as u32 + 10, [3, 4]);
    let mut position = DeliveryPosition::default();
    for pause in [Duration::ZERO, PAUSE] {
        assert_eq!(rig.deliveries.next(&mut position).await.unwrap(), pause);
    }
    assert_eq!(rig.waiting().0, 1);
}
