//! Replicas that are reported as good and do not count, and heartbeats of processes that the leader does not know.

use minfs_state::domain::formats::WITH_BLOCK_CHECKSUMS;

use super::*;
use crate::sealer::seal_op;
use crate::testing::removal;

const ONE: BlockId = BlockId(1);
const DELETE: [DataServerCommand; 1] = [DataServerCommand::Delete(ONE)];

/// A leader in term 1 with one sealed block, which the DataServers `holders` report. None of them assembles blocks, so
/// they are old ones.
async fn leader_with_block(holders: &[u32]) -> Harness {
    let harness = Harness::new().with_three();
    let format = WITH_BLOCK_CHECKSUMS;
    harness.apply(UpkeepOp::RaiseFormat { format }.into());
    harness.store_block(&[1, 2, 3]);
    harness.apply(seal_op(&[(1, 7)]).into());
    harness.becomes(1, Role::Leader).await;
    for n in 1..=3 {
        harness
            .orders_for(n, if holders.contains(&n) { &[1] } else { &[] })
            .await;
    }
    harness
}

impl Harness {
    async fn discard(&self, holder: &str) -> Result<(), HeartbeatError> {
        self.actor
            .send(DiscardReplica {
                block: ONE,
                holder: holder.to_owned(),
            })
            .await
            .unwrap()
    }

    /// The DataServers whose replica counts as good.
    async fn good(&self) -> Vec<u32> {
        let reports = self.reports().await.into_iter();
        reports
            .filter(|report| report.blocks.contains(1))
            .map(|report| report.server.0)
            .collect()
    }
}

#[actix::test]
async fn a_discarded_replica_is_deleted_once_and_its_replacement_counts() {
    let harness = leader_with_block(&[1, 2, 3]).await;
    harness.discard("ds-2").await.unwrap();
    assert_eq!(harness.good().await, [1, 3]);
    assert_eq!(harness.orders_for(1, &[1]).await, []);
    assert_eq!(harness.orders_for(2, &[1]).await, DELETE);
    assert_eq!(harness.orders_for(2, &[1]).await, []);
    assert_eq!(harness.good().await, [1, 3]);

    harness.orders_for(2, &[]).await;
    assert_eq!(harness.orders_for(2, &[1]).await, []);
    assert_eq!(harness.good().await, [1, 2, 3]);
}

#[actix::test]
async fn the_last_good_replica_is_never_discarded() {
    let harness = leader_with_block(&[1, 2]).await;
    harness.discard("host-1:8001").await.unwrap();
    for holder in ["ds-2", "ds-9"] {
        std::assert_matches!(
            harness.discard(holder).await,
            Err(HeartbeatError::Refused(_)),
            "{holder}"
        );
    }
    assert_eq!(harness.orders_for(2, &[1]).await, []);
}

#[actix::test]
async fn a_discard_ends_with_its_term() {
    let harness = leader_with_block(&[1, 2, 3]).await;
    harness.discard("ds-2").await.unwrap();
    harness.becomes(2, Role::Follower).await;
    assert_eq!(harness.discard("ds-2").await, Err(HeartbeatError::NotLeader));
    harness.becomes(3, Role::Leader).await;
    assert_eq!(harness.orders_for(2, &[1]).await, []);
}

#[actix::test]
async fn the_copy_of_an_old_data_server_counts_only_after_it_was_read_back() {
    for is_right in [true, false] {
        let harness = leader_with_block(&[1, 3]).await;
        let unchecked = async || harness.actor.send(GetUncheckedCopies).await.unwrap();
        harness.fsck(1, &[1], Vec::new()).await;
        assert_eq!(harness.orders_for(2, &[]).await.len(), 1);
        assert_eq!(unchecked().await, []);

        harness.orders_for(2, &[1]).await;
        let replica = removal(2, ONE.0);
        assert_eq!(
            (unchecked().await, harness.good().await),
            (vec![replica], vec![1, 3])
        );

        harness
            .actor
            .send(CopyChecked { replica, is_right })
            .await
            .unwrap();
        assert_eq!(unchecked().await, []);
        assert_eq!(harness.good().await.contains(&2), is_right);
        assert_eq!(harness.orders_for(2, &[1]).await == DELETE, !is_right);
    }
}

#[actix::test]
async fn each_term_has_a_new_process_probed_once() {
    let harness = Harness::new().with_three();
    let needs_probe = async |process, is_probed| {
        let answer = harness
            .receive(HeartbeatReceived {
                process,
                is_probed,
                ..heartbeat(1, Vec::new())
            })
            .await;
        answer.is_err_and(|error| matches!(error, HeartbeatError::NewProcess(_)))
    };
    for term in [1, 2] {
        harness.becomes(term, Role::Leader).await;
        assert!(needs_probe(7, false).await);
        assert!(!needs_probe(7, true).await);
        assert!(!needs_probe(7, false).await);
        assert!(needs_probe(8, false).await);
    }
}
