//! Tests which orders are sent to DataServers, and when.

use proptest::prelude::*;

use super::removals::{MAX_PER_ANSWER, REPEAT_AFTER};
use super::*;
use crate::testing::removal;

const BLOCK: u64 = 4 << 20;
const MS: Duration = Duration::from_millis(1);

fn server(number: u32) -> ServerId {
    ServerId(number)
}

fn repair(block: u64, to: u32, from: &[u32]) -> Repair {
    Repair {
        block: BlockId(block),
        to: server(to),
        from: from.iter().copied().map(ServerId).collect(),
        bytes: BLOCK,
        is_relocation: false,
    }
}

fn copy(block: u64, from: u32) -> DataServerCommand {
    DataServerCommand::Copy {
        block: BlockId(block),
        from: format!("host-{from}:8000"),
    }
}

fn delete(block: u64) -> DataServerCommand {
    DataServerCommand::Delete(BlockId(block))
}

fn live(number: u32, blocks: &[u64], corrupt: &[u64]) -> (ServerId, LiveServer) {
    let live = LiveServer {
        addr: format!("host-{number}:8000"),
        blocks: blocks.into(),
        corrupt: corrupt.into(),
    };
    (server(number), live)
}

/// The orders under test, the live DataServers, and the time.
struct Harness {
    orders: Orders,
    live_servers: LiveServers,
    now: Instant,
}

impl Harness {
    /// At most `max_copying` full blocks are copied at once.
    fn new(max_copying: u64, live_servers: impl IntoIterator<Item = (ServerId, LiveServer)>) -> Self {
        Harness {
            orders: Orders::new(max_copying * BLOCK, BLOCK),
            live_servers: live_servers.into_iter().collect(),
            now: Instant::now(),
        }
    }

    fn repair(&mut self, repairs: Vec<Repair>, surplus: Vec<Removal>) {
        self.orders.repair(repairs, surplus, &self.live_servers, self.now);
    }

    /// A heartbeat with the same report as before.
    fn heartbeat(&mut self, number: u32) -> Vec<DataServerCommand> {
        self.orders.hand_out(server(number), &self.live_servers, self.now)
    }

    /// A heartbeat with another report. Also returns how many copies have arrived.
    fn report(&mut self, number: u32, blocks: &[u64]) -> (usize, Vec<DataServerCommand>) {
        self.live_servers.extend([live(number, blocks, &[])]);
        let arrived = self.orders.reported(server(number), &blocks.into());
        (arrived, self.heartbeat(number))
    }

    /// Copies running and waiting, removals waiting.
    fn counts(&self) -> (usize, usize, usize) {
        let counts = self.orders.counts(self.now);
        (
            counts.repairs_running,
            counts.repairs_waiting,
            counts.removals_waiting,
        )
    }
}

#[test]
fn a_copy_is_ordered_once_and_ends_when_its_target_reports_the_block() {
    let mut harness = Harness::new(100, [live(1, &[7], &[]), live(2, &[], &[])]);
    harness.repair(vec![repair(7, 2, &[1])], vec![]);
    assert_eq!(harness.counts(), (0, 1, 0));
    assert_eq!(harness.heartbeat(1), [], "the source gets no order");
    assert_eq!(harness.heartbeat(2), [copy(7, 1)]);
    assert_eq!(harness.heartbeat(2), []);
    assert_eq!(harness.counts(), (1, 0, 0));
    harness.repair(vec![repair(7, 2, &[1])], vec![]);
    assert_eq!(harness.heartbeat(2), [], "the copy is under way");
    assert_eq!(harness.report(2, &[7]), (1, vec![]));
    assert_eq!(harness.counts(), (0, 0, 0));
    assert_eq!(harness.report(2, &[7, 8]), (0, vec![]), "block 8 was not ordered");
}

#[test]
fn only_the_next_plan_repeats_an_expired_copy() {
    let mut harness = Harness::new(1, [live(1, &[7], &[]), live(2, &[], &[])]);
    harness.repair(vec![repair(7, 2, &[1])], vec![]);
    harness.heartbeat(2);
    harness.now += COPY_TIMEOUT - MS;
    assert_eq!(harness.counts().0, 1);
    harness.repair(vec![repair(7, 2, &[1])], vec![]);
    assert_eq!(harness.heartbeat(2), []);
    harness.now += MS;
    assert_eq!(harness.counts().0, 0);
    assert_eq!(harness.heartbeat(2), []);
    harness.repair(vec![repair(7, 2, &[1])], vec![]);
    assert_eq!(harness.heartbeat(2), [copy(7, 1)]);
}

#[test]
fn a_disk_that_has_failed_is_the_last_source() {
    let mut harness = Harness::new(1, [live(1, &[7], &[]), live(2, &[], &[]), live(3, &[7], &[])]);
    for source in [1, 3] {
        harness.repair(vec![repair(7, 2, &[1, 3])], vec![]);
        assert_eq!(harness.heartbeat(2), [copy(7, source)]);
        harness.orders.disk_failed(ServerId(1));
    }
}

#[test]
fn the_total_of_copies_is_bounded_and_urgent_ones_keep_their_places() {
    let mut harness = Harness::new(
        2,
        [live(1, &[1, 2, 3, 4], &[]), live(2, &[], &[]), live(3, &[], &[])],
    );
    let plan = || {
        vec![
            repair(1, 2, &[1]),
            repair(2, 3, &[1]),
            repair(3, 3, &[1]),
            repair(4, 2, &[1]),
        ]
    };
    harness.repair(plan(), vec![]);
    assert_eq!(
        harness.heartbeat(3),
        [copy(2, 1)],
        "block 1 is more urgent than block 3"
    );
    assert_eq!(harness.heartbeat(2), [copy(1, 1)]);
    assert_eq!(
        (harness.heartbeat(3), harness.heartbeat(2)),
        (vec![], vec![]),
        "two at once"
    );
    assert_eq!(
        harness.report(2, &[1]),
        (1, vec![]),
        "the free place belongs to block 3"
    );
    assert_eq!(harness.heartbeat(3), [copy(3, 1)]);

    // No capacity is reserved for copies to DataServers that are not alive.
    let mut harness = Harness::new(1, [live(1, &[1, 2], &[]), live(3, &[], &[])]);
    harness.repair(plan(), vec![]);
    assert_eq!(harness.heartbeat(3), [copy(2, 1)]);
}

#[test]
fn a_heartbeat_looks_only_at_the_first_copies_for_others() {
    let blocks: Vec<u64> = (1..=1000).collect();
    let mut harness = Harness::new(20, [live(1, &blocks, &[]), live(2, &[], &[]), live(3, &[], &[])]);
    // If capacity were reserved for all copies to DataServer 2, none would be left.
    let small = |block: &u64| Repair {
        bytes: 1,
        ..repair(*block, if *block == 1000 { 3 } else { 2 }, &[1])
    };
    harness.repair(blocks.iter().map(small).collect(), vec![]);
    assert_eq!(harness.heartbeat(3), [copy(1000, 1)]);
}

#[test]
fn copies_to_each_server_and_from_each_are_bounded() {
    let most = (MAX_BYTES_PER_SERVER / BLOCK) as usize;
    let many = most as u64 + 1;
    let blocks: Vec<u64> = (1..=many).collect();
    let mut harness = Harness::new(
        1000,
        [
            live(1, &blocks, &[]),
            live(2, &blocks, &[]),
            live(3, &[], &[]),
            live(4, &[], &[]),
        ],
    );
    let to_3 = |from: &[u32]| blocks.iter().map(|&block| repair(block, 3, from)).collect();
    harness.repair(to_3(&[1, 2]), vec![]);
    let first: Vec<_> = blocks[..most].iter().map(|&block| copy(block, 1)).collect();
    assert_eq!(harness.heartbeat(3), first, "the best source, up to its bound");
    assert_eq!(harness.counts(), (most, 1, 0));

    harness.repair(vec![repair(many, 4, &[1])], vec![]);
    assert_eq!(harness.heartbeat(4), [], "the only source is at its bound");
    harness.repair(vec![repair(many, 4, &[1, 2])], vec![]);
    assert_eq!(harness.heartbeat(4), [copy(many, 2)]);
}

#[test]
fn a_thousand_small_blocks_go_out_at_once_and_do_not_overtake_large_ones() {
    let blocks: Vec<u64> = (1..=5_000).collect();
    let mut harness = Harness::new(
        100,
        [
            live(1, &blocks, &[]),
            live(2, &[], &[]),
            live(3, &blocks, &[]),
            live(4, &[], &[]),
        ],
    );
    let small = |block| Repair {
        bytes: 4096,
        ..repair(block, if block % 2 == 0 { 2 } else { 4 }, &[1, 3])
    };
    harness.repair(blocks.iter().copied().map(small).collect(), vec![]);
    let mut held = [(2, Vec::new()), (4, Vec::new())];
    let mut rounds = 0;
    while harness.counts() != (0, 0, 0) {
        for (server, blocks) in &mut held {
            let (_, told) = harness.report(*server, blocks);
            assert!(told.len() <= 1024);
            blocks.extend(told.iter().map(|command| match command {
                DataServerCommand::Copy { block, .. } => block.0,
                other => panic!("{other:?}"),
            }));
        }
        rounds += 1;
    }
    // The last round of heartbeats only reports the final copies. A limit of 16 copies per answer would need 158
    // rounds.
    assert!(rounds <= 5, "{rounds} heartbeats of each");

    // There is room for one full block.
    let mut harness = Harness::new(1, [live(1, &[1, 2, 3], &[]), live(2, &[], &[])]);
    let of = |block, bytes| Repair {
        bytes,
        ..repair(block, 2, &[1])
    };
    harness.repair(vec![of(1, 1), of(2, 1 << 30), of(3, 1)], vec![]);
    assert_eq!(harness.heartbeat(2), [copy(1, 1)]);
    assert_eq!(
        harness.report(2, &[1]),
        (1, vec![copy(2, 1)]),
        "a block larger than the bound is copied, too"
    );
    assert_eq!(harness.report(2, &[1, 2]), (1, vec![copy(3, 1)]));
}

#[test]
fn a_source_is_alive_and_has_the_block() {
    let mut harness = Harness::new(100, [live(2, &[8], &[7]), live(3, &[7], &[]), live(4, &[], &[])]);
    harness.repair(vec![repair(7, 4, &[1, 2, 3]), repair(8, 4, &[1])], vec![]);
    assert_eq!(
        harness.heartbeat(4),
        [copy(7, 3)],
        "server 1 is not alive, server 2 has block 7 damaged; none has block 8"
    );
    assert_eq!(harness.counts(), (1, 1, 0));
    harness.live_servers.extend([live(1, &[8], &[])]);
    assert_eq!(harness.heartbeat(4), [copy(8, 1)]);
    harness.repair(vec![repair(9, 4, &[])], vec![]);
    assert_eq!(harness.heartbeat(4), [DataServerCommand::Rebuild(BlockId(9))]);
}

#[test]
fn a_block_is_copied_if_the_target_has_it_damaged_but_not_if_it_has_it() {
    let mut harness = Harness::new(100, [live(1, &[7, 8], &[]), live(2, &[7], &[8])]);
    harness.repair(vec![repair(7, 2, &[1]), repair(8, 2, &[1])], vec![]);
    assert_eq!(harness.heartbeat(2), [copy(8, 1)]);
    assert_eq!(harness.counts(), (1, 0, 0));
}

#[test]
fn a_server_that_is_not_alive_gets_no_orders() {
    let mut harness = Harness::new(100, [live(1, &[7], &[])]);
    harness.repair(vec![repair(7, 2, &[1])], vec![removal(2, 9)]);
    harness.orders.remove_garbage(vec![removal(2, 10)]);
    assert_eq!(harness.heartbeat(2), []);
    assert_eq!(harness.counts(), (0, 1, 2), "all orders wait");
}

#[test]
fn a_plan_with_another_target_waits_for_the_copy_under_way() {
    let mut harness = Harness::new(100, [live(1, &[7], &[]), live(2, &[], &[]), live(3, &[], &[])]);
    harness.repair(vec![repair(7, 2, &[1])], vec![]);
    harness.heartbeat(2);
    harness.repair(vec![repair(7, 3, &[1])], vec![]);
    assert_eq!(harness.heartbeat(3), [], "server 2 already gets the block");
    harness.repair(vec![repair(7, 3, &[1]), repair(7, 4, &[1])], vec![]);
    assert_eq!(harness.counts(), (1, 1, 0), "a second replica is missing, too");
    harness.live_servers.remove(&server(2));
    harness.repair(vec![repair(7, 3, &[1])], vec![]);
    assert_eq!(harness.heartbeat(3), [copy(7, 1)], "server 2 is not alive");
}

#[test]
fn a_new_plan_replaces_the_last_one_of_the_same_kind() {
    let mut harness = Harness::new(100, [live(1, &[1, 2, 3, 4, 5], &[]), live(2, &[], &[])]);
    harness.repair(vec![repair(1, 2, &[1])], vec![removal(1, 3)]);
    harness.orders.remove_garbage(vec![removal(1, 4)]);
    harness.repair(vec![repair(2, 2, &[1])], vec![removal(1, 5)]);
    assert_eq!(harness.heartbeat(1), [delete(4), delete(5)]);
    assert_eq!(harness.heartbeat(2), [copy(2, 1)]);
    harness.orders.remove_garbage(vec![]);
    harness.repair(vec![], vec![]);
    assert_eq!((harness.heartbeat(1), harness.counts()), (vec![], (1, 0, 0)));
}

#[test]
fn a_replica_that_is_surplus_and_garbage_is_removed_once() {
    let mut harness = Harness::new(100, [live(1, &[3], &[])]);
    harness.repair(vec![], vec![removal(1, 3)]);
    harness.orders.remove_garbage(vec![removal(1, 3)]);
    assert_eq!(harness.heartbeat(1), [delete(3)]);
}

#[test]
fn a_removal_is_repeated_while_the_report_shows_the_block() {
    let mut harness = Harness::new(100, [live(1, &[3], &[4])]);
    harness
        .orders
        .remove_garbage(vec![removal(1, 3), removal(1, 4), removal(1, 5), removal(2, 3)]);
    assert_eq!(harness.counts(), (0, 0, 4));
    assert_eq!(harness.heartbeat(1), [delete(3), delete(4)], "damaged ones, too");
    assert_eq!(harness.counts(), (0, 0, 1), "server 1 does not have block 5");
    assert!(harness.orders.has_ordered_removal(server(1), BlockId(3)));
    assert!(!harness.orders.has_ordered_removal(server(2), BlockId(3)));

    harness.now += REPEAT_AFTER - MS;
    assert_eq!(harness.heartbeat(1), [], "the DataServer still has time");
    harness.now += MS;
    assert_eq!(harness.report(1, &[3]), (0, vec![delete(3)]), "block 4 is gone");
    harness.orders.remove_garbage(vec![removal(1, 3)]);
    assert!(
        harness.orders.has_ordered_removal(server(1), BlockId(3)),
        "the new plan keeps that it was sent"
    );
    assert_eq!(
        harness.heartbeat(1),
        [delete(3)],
        "a new plan orders it again at once"
    );
    assert_eq!(harness.report(1, &[]), (0, vec![]));
    assert_eq!(harness.report(1, &[3]), (0, vec![]), "the removal is forgotten");
}

#[test]
fn one_answer_has_a_bounded_number_of_removals_of_both_kinds() {
    let portion = MAX_PER_ANSWER as u64;
    let blocks: Vec<u64> = (1..=portion * 2 + 5).collect();
    let mut harness = Harness::new(100, [live(1, &blocks, &[])]);
    let all: Vec<_> = blocks.iter().map(|&block| removal(1, block)).collect();
    let (surplus, garbage) = all.split_at(10);
    harness.repair(vec![], surplus.to_vec());
    harness.orders.remove_garbage(garbage.to_vec());
    let mut seen = Vec::new();
    for expected in [MAX_PER_ANSWER, MAX_PER_ANSWER, 5, 0] {
        let commands = harness.heartbeat(1);
        assert_eq!(commands.len(), expected);
        seen.extend(commands);
    }
    let each_once: Vec<_> = blocks.iter().map(|&block| delete(block)).collect();
    assert_eq!(seen, each_once);
}

#[test]
fn of_a_copy_and_a_removal_the_later_plan_counts() {
    let mut harness = Harness::new(100, [live(1, &[7, 8], &[]), live(2, &[], &[7])]);
    harness.orders.remove_garbage(vec![removal(2, 7)]);
    harness.repair(vec![repair(7, 2, &[1])], vec![removal(2, 7)]);
    assert_eq!(
        harness.heartbeat(2),
        [copy(7, 1)],
        "within one plan, the copy counts"
    );

    harness.orders.remove_garbage(vec![removal(2, 7), removal(2, 8)]);
    assert_eq!(harness.counts(), (0, 0, 2), "the copy under way is cancelled");
    assert_eq!(harness.heartbeat(2), [delete(7)]);
    harness.repair(vec![repair(8, 2, &[1])], vec![]);
    harness.repair(vec![], vec![removal(2, 8)]);
    assert_eq!(harness.report(2, &[8]), (0, vec![delete(8)]));
}

#[test]
fn surplus_is_not_removed_after_a_loss() {
    let mut harness = Harness::new(100, [live(1, &[3, 4], &[])]);
    harness.repair(vec![], vec![removal(1, 3)]);
    harness.orders.remove_garbage(vec![removal(1, 4)]);
    harness.orders.drop_surplus();
    assert_eq!(harness.heartbeat(1), [delete(4)], "garbage stays garbage");
}

#[test]
fn waiting_orders_are_bounded() {
    let mut harness = Harness::new(100, [live(1, &[], &[])]);
    let beyond = MAX_WAITING as u64 + 5;
    let repairs = (1..=beyond).map(|block| repair(block, 1, &[2])).collect();
    let removals = |from: u64| {
        let blocks = from..=from + removals::MAX_WAITING as u64 + 5;
        blocks.map(|block| removal(1, block)).collect::<Vec<_>>()
    };
    harness.repair(repairs, removals(beyond + 1));
    harness.orders.remove_garbage(removals(1_000_000));
    assert_eq!(
        harness.counts(),
        (0, MAX_WAITING, 2 * removals::MAX_WAITING),
        "the most urgent ones"
    );
}

#[derive(Clone, Debug)]
enum Step {
    Repair(Vec<(u64, u32)>, Vec<(u32, u64)>),
    Garbage(Vec<(u32, u64)>),
    Heartbeat(u32, Vec<u64>),
    Wait(u64),
    Fail(u32),
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let block = 0..12u64;
    let server = 1..6u32;
    let removals = prop::collection::vec((server.clone(), block.clone()), 0..12);
    let repairs = prop::collection::vec((block.clone(), server.clone()), 0..30);
    let step = prop_oneof![
        2 => (repairs, removals.clone()).prop_map(|(repairs, surplus)| Step::Repair(repairs, surplus)),
        1 => removals.prop_map(Step::Garbage),
        5 => (server.clone(), prop::collection::btree_set(block, 0..12))
            .prop_map(|(server, blocks)| Step::Heartbeat(server, blocks.into_iter().collect())),
        1 => (0..90_000u64).prop_map(Step::Wait),
        1 => server.prop_map(Step::Fail),
    ];
    prop::collection::vec(step, 1..60)
}

proptest! {
    /// With any plans: the bounds hold, no block is copied to a DataServer that has it or removed from one that does
    /// not, and no answer names a block twice.
    #[test]
    fn every_answer_follows_the_rules(steps in steps()) {
        let most = 4;
        let mut harness = Harness::new(most, []);
        for step in steps {
            match step {
                Step::Repair(repairs, surplus) => harness.repair(
                    repairs.into_iter().map(|(block, to)| repair(block, to, &[1, 2, 3, 4, 5])).collect(),
                    surplus.into_iter().map(|(server, block)| removal(server, block)).collect(),
                ),
                Step::Garbage(replicas) => {
                    let replicas = replicas.into_iter().map(|(server, block)| removal(server, block));
                    harness.orders.remove_garbage(replicas.collect());
                }
                Step::Wait(ms) => harness.now += Duration::from_millis(ms),
                Step::Fail(number) => drop(harness.live_servers.remove(&server(number))),
                Step::Heartbeat(number, blocks) => {
                    let (_, commands) = harness.report(number, &blocks);
                    let mut named = BTreeSet::new();
                    for command in commands {
                        match command {
                            DataServerCommand::Delete(block) => {
                                prop_assert!(blocks.contains(&block.0));
                                prop_assert!(named.insert(block), "{} twice", block);
                            }
                            DataServerCommand::Copy { block, from } => {
                                prop_assert!(!blocks.contains(&block.0));
                                prop_assert!(named.insert(block), "{} twice", block);
                                let mut holders = harness.live_servers.values();
                                prop_assert!(holders.any(|holder| holder.addr == from && holder.has(block)));
                            }
                            other => panic!("{other:?} is not planned here"),
                        }
                    }
                }
            }
            prop_assert!(harness.orders.copying.len() as u64 <= most);
            let running = &harness.orders.copying;
            prop_assert!(harness.orders.waiting.iter().all(|next| !running.contains_key(&(next.to, next.block))));
        }
    }
}

#[test]
fn relocations_come_last_and_at_a_rate() {
    // The rate is one block per second, and the copies for two seconds are ordered in advance.
    let held: Vec<u64> = (1..=20).collect();
    let mut harness = Harness::new(100, [live(1, &held, &[]), live(2, &[], &[])]);
    let relocation = |block| Repair {
        is_relocation: true,
        ..repair(block, 2, &[1])
    };
    let plan = |blocks: std::ops::RangeInclusive<u64>| blocks.map(relocation).collect::<Vec<_>>();
    harness.repair([vec![repair(20, 2, &[1])], plan(1..=9)].concat(), vec![]);
    assert_eq!(harness.heartbeat(2), [copy(20, 1), copy(1, 1), copy(2, 1)]);
    assert_eq!(harness.heartbeat(2), []);
    harness.now += Duration::from_secs(1);
    assert_eq!(harness.heartbeat(2), [copy(3, 1)]);
    let (arrived, _) = harness.report(2, &[1, 2, 3, 20]);
    assert_eq!(arrived, 1, "a relocation that has arrived calls for no upkeep");
    harness.now += Duration::from_mins(1);
    assert_eq!(harness.heartbeat(2).len(), 2);
}

#[test]
fn a_copy_to_a_failed_disk_does_not_delay_the_next_one() {
    let mut harness = Harness::new(100, [live(1, &[7], &[]), live(2, &[], &[]), live(3, &[], &[])]);
    harness.repair(vec![repair(7, 2, &[1])], vec![]);
    assert_eq!(harness.heartbeat(2), [copy(7, 1)]);
    harness.orders.disk_failed(server(2));
    harness.repair(vec![repair(7, 3, &[1])], vec![]);
    assert_eq!(harness.heartbeat(3), [copy(7, 1)]);
}
