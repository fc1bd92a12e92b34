//! Which DataServers the sealer must hear before it seals a block, according to the registry's reports.

use minfs_proto::data::reports::BlockChanges;
use minfs_state::domain::tables::ReadTables;

use super::*;
use crate::gateway::Locator;
use crate::sealer::search::reachable;
use crate::testing::move_replica;

/// A leader of three DataServers, with one block that repairs have moved from the first over the second to the third.
async fn leader_with_moved_block() -> Harness {
    let harness = leader_of(3).await;
    harness.store_block(&[1]);
    harness.apply(move_replica(1, 1, 2));
    harness.apply(move_replica(1, 2, 3));
    harness
}

/// Returns the addresses at which the sealer asks for the block, or `None` if their agreement is not enough.
async fn asked(harness: &Harness) -> Option<Vec<String>> {
    let reports = harness.actor.send(GetDataServerReports).await.unwrap();
    let found = harness.state.reader().read(|view| {
        let used = view.run_of(BlockId(1))?.unwrap();
        reachable(view, &mut Locator::new(view), &reports, &used, BlockId(1))
    });
    let found = found.unwrap();
    found.is_complete.then_some(found.block.locations)
}

#[actix::test]
async fn a_replica_is_asked_while_its_deletion_is_checked() {
    let harness = leader_with_moved_block().await;
    let both = ["host-2:8002", "host-3:8003"];
    for (sequence, gone, expected) in [(1, vec![1], &both[..]), (2, vec![], &both[1..])] {
        let changes = BlockChanges {
            sequence,
            gone,
            ..BlockChanges::default()
        };
        let mut report = heartbeat(2, vec![]);
        report.changes = Some((0, changes));
        harness.receive(report).await.unwrap();
        assert_eq!(asked(&harness).await.unwrap(), expected);
    }
}

#[actix::test]
async fn an_earlier_holder_that_does_not_run_is_awaited() {
    let harness = leader_with_moved_block().await;
    harness.apply(set_status(2, ServerStatus::Down));
    assert_eq!(asked(&harness).await, None);
    harness.receive(heartbeat(2, vec![1])).await.unwrap();
    assert_eq!(asked(&harness).await.unwrap().len(), 2);
    harness.actor.send(departure("ds-2", None)).await.unwrap();
    assert_eq!(asked(&harness).await, None);
}
