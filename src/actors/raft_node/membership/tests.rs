//! Tests of the rules that form a cluster and keep its membership. They need no cluster, only Raft's metrics.

use std::collections::BTreeSet;
use std::sync::Arc;

use minfs_raft::types::{LeaderId, LogId, Membership as RaftMembership, StoredMembership};
use tempfile::TempDir;

use super::forming::{FormingStep, lost_voters, next_step};
use super::requests::{check_addition, check_stop, removal};
use super::*;

fn peer(name: &str) -> Peer {
    Peer {
        id: name.into(),
        raft_addr: format!("{name}:1"),
        grpc_addr: format!("{name}:2"),
    }
}

fn found(name: &str, incarnation: NodeId) -> FoundPeer {
    FoundPeer {
        peer: peer(name),
        incarnation,
        cluster: None,
        format: FORMAT,
        bootstrap: false,
        blank: false,
        excludes_me: false,
        lacks_encryption: None,
        space: PeerSpace::default(),
    }
}

fn log_id(index: u64) -> LogId {
    LogId {
        leader_id: LeaderId { term: 1, node_id: 1 },
        index,
    }
}

/// The metrics of a leader. Members are (incarnation, name, voter); `matched` are the log positions of the others.
fn metrics(
    members: &[(NodeId, &str, bool)],
    committed: u64,
    matched: &[(NodeId, u64)],
) -> RaftMetrics<TypeConfig> {
    let voters: BTreeSet<_> = members
        .iter()
        .filter(|member| member.2)
        .map(|member| member.0)
        .collect();
    let nodes: BTreeMap<_, _> = members
        .iter()
        .map(|(id, name, _)| (*id, node_of(&peer(name))))
        .collect();
    let membership = RaftMembership::new(vec![voters], nodes).unwrap();
    let mut metrics = RaftMetrics::new_initial(members[0].0);
    metrics.membership_config = Arc::new(StoredMembership::new(Some(log_id(1)), membership));
    metrics.local_committed = Some(log_id(committed));
    metrics.replication = Some(
        matched
            .iter()
            .map(|(id, index)| (*id, Some(log_id(*index))))
            .collect(),
    );
    metrics
}

#[test]
fn a_complete_membership_is_not_changed() {
    let metrics = metrics(&[(1, "a", true), (2, "b", true)], 9, &[(2, 9)]);
    assert_eq!(
        next_change(
            &metrics,
            &[found("b", 2), found("a", 1)],
            &mut MembershipProgress::default()
        ),
        None
    );
}

#[test]
fn a_wiped_node_becomes_a_learner_and_then_replaces_its_old_incarnation() {
    let mut progress = MembershipProgress::default();
    let found = [found("b", 20), found("a", 1), found("c", 3)];
    let before = [(1, "a", true), (2, "b", true), (3, "c", true)];
    let change = next_change(&metrics(&before, 9, &[]), &found, &mut progress);
    assert_eq!(change, Some(MembershipStep::AddLearner(20, node_of(&peer("b")))));

    let filling = [(1, "a", true), (2, "b", true), (3, "c", true), (20, "b", false)];
    assert_eq!(
        next_change(&metrics(&filling, 9, &[(20, 3)]), &found, &mut progress),
        None,
        "the first check only sets the target"
    );
    assert_eq!(
        next_change(&metrics(&filling, 12, &[(20, 8)]), &found, &mut progress),
        None,
        "behind its target of 9"
    );
    let change = next_change(&metrics(&filling, 15, &[(20, 12)]), &found, &mut progress);
    let voters = BTreeSet::from([1, 3, 20]);
    assert_eq!(
        change,
        Some(MembershipStep::Promote {
            id: 20,
            name: "b".into(),
            voters
        })
    );
}

#[test]
fn learners_of_old_incarnations_are_removed() {
    let members = [(1, "a", true), (2, "b", true), (20, "b", false), (21, "b", false)];
    let mut progress = MembershipProgress {
        targets: BTreeMap::from([(21, 0)]),
        ..MembershipProgress::default()
    };
    let change = next_change(&metrics(&members, 9, &[(21, 0)]), &[found("b", 2)], &mut progress);
    assert_eq!(
        change,
        Some(MembershipStep::RemoveLearners(BTreeSet::from([20, 21])))
    );
}

fn raise(format: u32, absent: &[&str]) -> Option<MembershipStep> {
    let absent = absent.iter().map(ToString::to_string).collect();
    Some(MembershipStep::RaiseFormat { format, absent })
}

#[test]
fn the_format_is_raised_when_every_member_can_read_a_newer_one() {
    let metrics = metrics(&[(1, "a", true), (2, "b", true), (3, "c", false)], 9, &[]);
    let raised = |found: &[FoundPeer], now| raise_format(&metrics, found, now, false);
    let mut all = [found("a", 1), found("b", 2), found("c", 3)];
    assert_eq!(raised(&all, FORMAT - 1), raise(FORMAT, &[]));
    assert_eq!(raised(&all, FORMAT), None);
    assert_eq!(raised(&all[..2], FORMAT - 1), None, "c may have an older release");
    all[2].format = FORMAT + 1;
    assert_eq!(raised(&all, FORMAT), None, "this leader cannot read it");
    all[1].format = FORMAT - 1;
    assert_eq!(raised(&all, FORMAT - 1), None);
}

#[test]
fn old_data_are_raised_as_soon_as_a_majority_answers() {
    let metrics = metrics(&[(1, "a", true), (2, "b", true), (3, "c", true)], 9, &[]);
    let all = [found("a", 1), found("b", 2), found("c", 3)];
    assert_eq!(raise_to_base(&metrics, &all, false), raise(FORMAT, &[]));
    assert_eq!(
        raise_to_base(&metrics, &all[..2], false),
        raise(BASE_FORMAT, &["c"])
    );
    assert_eq!(raise_to_base(&metrics, &all[..1], false), None);
    let refilled = [found("a", 1), found("b", 20)];
    assert_eq!(raise_to_base(&metrics, &refilled, false), None, "b does not vote");
    assert_eq!(raise_to_base(&metrics, &all[..1], true), raise(FORMAT, &[]));
}

#[test]
fn a_member_that_does_not_answer_stays_a_member() {
    let members = [(1, "a", true), (2, "b", true), (3, "c", true)];
    assert_eq!(
        next_change(
            &metrics(&members, 9, &[]),
            &[found("a", 1)],
            &mut MembershipProgress::default()
        ),
        None
    );
}

#[test]
fn an_unfinished_membership_change_is_finished_first() {
    let mut metrics = metrics(&[(1, "a", true), (2, "b", true), (20, "b", true)], 9, &[]);
    let old = BTreeSet::from([1, 2]);
    let new = BTreeSet::from([1, 20]);
    let nodes: BTreeMap<_, _> = metrics
        .membership_config
        .membership()
        .nodes()
        .map(|(id, node)| (*id, node.clone()))
        .collect();
    let joint = RaftMembership::new(vec![old, new.clone()], nodes).unwrap();
    metrics.membership_config = Arc::new(StoredMembership::new(Some(log_id(2)), joint));
    let change = next_change(&metrics, &[found("c", 3)], &mut MembershipProgress::default());
    assert_eq!(change, Some(MembershipStep::FinishJoint(new)));
}

#[test]
fn the_new_address_of_a_member_is_recorded() {
    let mut moved = found("b", 2);
    moved.peer.raft_addr = "elsewhere:1".into();
    let change = next_change(
        &metrics(&[(1, "a", true), (2, "b", true)], 9, &[]),
        &[moved.clone()],
        &mut MembershipProgress::default(),
    );
    assert_eq!(
        change,
        Some(MembershipStep::SetNodes(BTreeMap::from([(2, moved.node())])))
    );
}

/// Returns a copy of `metrics` in which the member `id` is marked as `leaving`.
fn decided(metrics: &RaftMetrics<TypeConfig>, id: NodeId, leaving: Leaving) -> RaftMetrics<TypeConfig> {
    let mut metrics = metrics.clone();
    let membership = metrics.membership_config.membership();
    let nodes = membership.nodes().map(|(id, node)| (*id, node.clone()));
    let mut nodes: BTreeMap<_, _> = nodes.collect();
    nodes.get_mut(&id).unwrap().leaving = leaving;
    let membership = RaftMembership::new(membership.get_joint_config().clone(), nodes).unwrap();
    metrics.membership_config = Arc::new(StoredMembership::new(Some(log_id(1)), membership));
    metrics
}

#[test]
fn a_removed_voter_becomes_a_learner_and_its_record_stays_while_it_answers() {
    let voters = metrics(&[(1, "a", true), (2, "b", true), (3, "c", true)], 9, &[]);
    let leaves = decided(&voters, 3, Leaving::Now);
    let all = [found("a", 1), found("b", 2), found("c", 3)];
    let mut progress = MembershipProgress::default();
    let demote = MembershipStep::Demote {
        name: "c".into(),
        voters: BTreeSet::from([1, 2]),
    };
    assert_eq!(next_change(&leaves, &all, &mut progress), Some(demote));
    assert_eq!(
        next_change(&leaves, &[found("a", 1), found("c", 3)], &mut progress),
        None,
        "b does not answer, so c is needed"
    );

    let learner = metrics(&[(1, "a", true), (2, "b", true), (3, "c", false)], 9, &[(3, 9)]);
    let learner = decided(&learner, 3, Leaving::Now);
    for _ in 0..2 {
        assert_eq!(next_change(&learner, &all, &mut progress), None);
    }
    let long_ago = Instant::now().checked_sub(Duration::from_mins(1)).unwrap();
    progress.answered.insert(3, long_ago);
    assert_eq!(
        next_change(&learner, &all[..2], &mut progress),
        Some(MembershipStep::RemoveLearners(BTreeSet::from([3])))
    );
}

#[test]
fn a_leader_that_leaves_hands_over_to_a_node_that_stays() {
    let voters = metrics(&[(1, "a", true), (2, "b", true), (3, "c", true)], 9, &[]);
    let leaves = decided(&decided(&voters, 1, Leaving::Now), 3, Leaving::Now);
    let hand_over = MembershipStep::HandOver {
        leaving: BTreeSet::from([1, 3]),
    };
    let all = [found("a", 1), found("b", 2), found("c", 3)];
    assert_eq!(
        next_change(&leaves, &all, &mut MembershipProgress::default()),
        Some(hand_over)
    );
}

#[test]
fn a_new_node_takes_the_place_of_another_one_in_one_change() {
    let filling = [(1, "a", true), (2, "b", true), (3, "c", true), (4, "d", false)];
    let replaced = decided(
        &metrics(&filling, 9, &[(4, 9)]),
        3,
        Leaving::ReplacedBy("d".into()),
    );
    let mut progress = MembershipProgress {
        targets: BTreeMap::from([(4, 9)]),
        ..MembershipProgress::default()
    };
    let found = [found("a", 1), found("b", 2), found("d", 4)];
    let promote = MembershipStep::Promote {
        id: 4,
        name: "d".into(),
        voters: BTreeSet::from([1, 2, 4]),
    };
    assert_eq!(next_change(&replaced, &found, &mut progress), Some(promote));
}

#[test]
fn a_node_that_is_no_member_is_not_added_by_itself() {
    let two = metrics(&[(1, "a", true), (2, "b", true)], 9, &[]);
    let found = [found("c", 3), found("a", 1), found("b", 2)];
    assert_eq!(
        next_change(&two, &found, &mut MembershipProgress::default()),
        None
    );
}

#[test]
fn a_removal_that_breaks_the_majority_is_refused() {
    let three = metrics(&[(1, "a", true), (2, "b", true), (3, "c", true)], 9, &[]);
    let without_b = [found("a", 1), found("c", 3)];
    let refused = removal(&three, &without_b, "c").unwrap_err();
    assert!(
        refused.message.contains("start b (b:1) first"),
        "{}",
        refused.message
    );
    assert!(check_stop(&three, &without_b, &["c"]).is_err());
    assert!(
        check_stop(&three, &without_b, &["b"]).is_ok(),
        "it is stopped already"
    );
    assert!(removal(&three, &without_b, "b").unwrap().is_some());
    assert!(
        removal(&three, &without_b, "x")
            .unwrap_err()
            .message
            .contains("a, b, c")
    );
    let one = metrics(&[(1, "a", true)], 9, &[]);
    assert!(
        removal(&one, &without_b, "a")
            .unwrap_err()
            .message
            .contains("the only")
    );
    let leaves = decided(&three, 3, Leaving::Now);
    assert_eq!(removal(&leaves, &without_b, "c"), Ok(None), "a repeated request");
}

#[test]
fn a_node_that_cannot_become_a_member_is_refused() {
    let two = metrics(&[(1, "a", true), (2, "b", true)], 9, &[]);
    let cluster = ClusterId::random();
    let new = FoundPeer {
        blank: true,
        ..found("c", 3)
    };
    assert_eq!(check_addition(&two, cluster, FORMAT, &new), Ok(()));
    let refused = |change: &dyn Fn(&mut FoundPeer), why: &str| {
        let mut new = new.clone();
        change(&mut new);
        let refusal = check_addition(&two, cluster, FORMAT, &new).unwrap_err();
        assert!(refusal.message.contains(why), "{}", refusal.message);
    };
    refused(&|new| new.blank = false, "delete its data directory");
    refused(&|new| new.format = FORMAT - 1, "cannot read the state");
    refused(
        &|new| new.cluster = Some(ClusterId::random()),
        "belongs to cluster",
    );
    refused(&|new| new.peer.id = "a".into(), "name of a member");
    refused(&|new| new.peer.grpc_addr = "b:2".into(), "same address");
    refused(
        &|new| new.peer.raft_addr = "localhost:7".into(),
        "cannot reach each other",
    );
}

/// Blank nodes that answer.
fn blank(names: &[&str]) -> Vec<FoundPeer> {
    let ids = 10..;
    let blank = |(name, id): (&&str, _)| FoundPeer {
        blank: true,
        ..found(name, id)
    };
    names.iter().zip(ids).map(blank).collect()
}

#[test]
fn a_cluster_is_formed_only_when_all_nodes_answer_and_all_are_blank() {
    let dir = TempDir::new().unwrap();
    let me = Identity::open(dir.path(), "b").unwrap();
    let configured = ["a", "b", "c"].map(peer);
    let step = |bootstrap, found: &[FoundPeer]| next_step(&me, bootstrap, &configured, found);
    let waits = |step, why: &str| match step {
        FormingStep::Wait(said) => assert!(said.contains(why), "{said}"),
        FormingStep::Form(cluster) => panic!("forms {cluster} instead of: {why}"),
    };

    waits(step(true, &[]), "waiting for a (a:1), c (c:1)");
    waits(step(true, &blank(&["c"])), "waiting for a (a:1).");
    std::assert_matches!(step(true, &blank(&["a", "c"])), FormingStep::Form(_));
    waits(step(false, &blank(&["a", "c"])), "with --bootstrap");
    std::assert_matches!(
        next_step(&me, true, &configured[1..2], &[]),
        FormingStep::Form(_),
        "a cluster of one node"
    );

    let mut others = blank(&["a", "c"]);
    others[1].bootstrap = true;
    std::assert_matches!(step(true, &others), FormingStep::Form(_), "b comes before c");
    waits(step(false, &others), "waiting for c to form");
    others[0].bootstrap = true;
    waits(step(true, &others), "waiting for a to form");

    let mut others = blank(&["a", "c"]);
    let cluster = ClusterId::random();
    (others[1].blank, others[1].cluster) = (false, Some(cluster));
    waits(step(true, &others), &format!("c has data of cluster {cluster}"));
    waits(step(true, &others[1..]), "c has data");
}

#[test]
fn an_interrupted_attempt_to_form_a_cluster_continues_with_the_same_id() {
    let dir = TempDir::new().unwrap();
    let me = Identity::open(dir.path(), "b").unwrap();
    let configured = ["a", "b", "c"].map(peer);
    let cluster = ClusterId::random();
    let mut others = blank(&["a", "c"]);
    others[0].cluster = Some(cluster);
    assert_eq!(
        next_step(&me, true, &configured, &others),
        FormingStep::Form(cluster)
    );
    me.claim(cluster).unwrap();
    assert_eq!(
        next_step(&me, true, &configured, &others),
        FormingStep::Form(cluster)
    );
    others[1].cluster = Some(ClusterId::random());
    std::assert_matches!(next_step(&me, true, &configured, &others), FormingStep::Wait(_));
}

#[test]
fn voters_that_lost_their_data_are_reported_if_they_are_a_majority() {
    let members = [(1, "a", true), (2, "b", true), (3, "c", true)];
    let metrics = metrics(&members, 9, &[]);
    let lost = |found: &[FoundPeer]| lost_voters(&metrics, found);
    assert_eq!(lost(&[]), None);
    assert_eq!(lost(&[found("b", 2), found("c", 30)]), None);
    let names = vec!["b".to_owned(), "c".to_owned()];
    assert_eq!(lost(&[found("b", 20), found("c", 30)]), Some(names));
}
