//! Conversion to messages of `raft.proto` and back.

use std::collections::BTreeMap;
use std::path::PathBuf;

use minfs_proto::raft as pb;
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, TransferLeaderRequest, VoteRequest, VoteResponse,
};

use super::{batch, log_id};
use crate::convert::{
    AppendOutcome, DecodeError, FromProto, Span, ToProto, append_result, snapshot_from_meta,
};
use crate::ports::{Snapshot, SnapshotData};
use crate::types::{
    Entry, EntryPayload, LogId, Membership, Node, SnapshotMeta, StoredMembership, TypeConfig, Vote,
};

fn node(name: &str) -> Node {
    Node {
        name: name.into(),
        raft_addr: format!("{name}:1"),
        grpc_addr: format!("{name}:2"),
        ..Node::default()
    }
}

fn joint() -> Membership {
    let nodes = BTreeMap::from([(1, node("a")), (2, node("b")), (3, node("c"))]);
    Membership::new(vec![[1, 2].into(), [2].into()], nodes).unwrap()
}

#[test]
fn append_requests_survive_encoding() {
    let request = AppendEntriesRequest::<TypeConfig> {
        vote: Vote::new_committed(4, 2),
        prev_log_id: Some(log_id(1, 1, 6)),
        entries: vec![
            batch(7, "seven"),
            Entry {
                log_id: log_id(2, 3, 8),
                payload: EntryPayload::Blank,
            },
            Entry {
                log_id: log_id(4, 2, 9),
                payload: EntryPayload::Membership(joint()),
            },
        ],
        leader_commit: Some(log_id(1, 1, 5)),
    };
    let message = request.clone().to_proto();
    let back = AppendEntriesRequest::<TypeConfig>::from_proto(message).unwrap();
    assert_eq!(format!("{back:?}"), format!("{request:?}"));
    assert_eq!(
        Span::of(&back),
        Span {
            prev: Some(log_id(1, 1, 6)),
            last: Some(log_id(4, 2, 9))
        }
    );
}

#[test]
fn votes_and_leadership_transfers_survive_encoding() {
    let vote = Vote::new(4, u64::MAX);
    let mut request = VoteRequest::<TypeConfig>::new(vote, Some(log_id(3, 2, 1)));
    request.leadership_transfer_from = Some(Vote::new_committed(1, 2));
    assert_eq!(VoteRequest::from_proto(request.clone().to_proto()), Ok(request));

    let response = VoteResponse::<TypeConfig>::new(vote, None, true);
    assert_eq!(
        VoteResponse::from_proto(response.clone().to_proto()),
        Ok(response)
    );

    let transfer = TransferLeaderRequest::<TypeConfig>::new(vote, 7, Some(log_id(3, 2, 1)));
    let message = transfer.clone().to_proto();
    assert_eq!(TransferLeaderRequest::from_proto(message), Ok(transfer));
}

#[test]
fn append_responses_survive_encoding_unless_they_are_impossible() {
    let higher = Vote::new(9, 1);
    let span = |prev: Option<u64>, last: Option<u64>| Span {
        prev: prev.map(|index| log_id(1, 1, index)),
        last: last.map(|index| log_id(1, 1, index)),
    };
    let encoded_and_decoded =
        |result: AppendResult<TypeConfig>, span| append_result(AppendOutcome::from(result).0, span);
    let at = |index| log_id(1, 1, index);
    let conflict = |index| AppendError::Conflict {
        log_id: at(index),
        hint: None,
    };

    for (result, span) in [
        (Ok(Some(at(5))), span(Some(3), Some(5))),
        (Ok(Some(at(4))), span(Some(3), Some(5))),
        (Ok(None), span(None, None)),
        (Err(conflict(3)), span(Some(3), Some(5))),
        (Err(AppendError::HigherVote(higher)), span(None, Some(5))),
    ] {
        assert_eq!(encoded_and_decoded(result.clone(), span), Ok(result));
    }
    for (result, span) in [
        (Ok(Some(at(6))), span(Some(3), Some(5))),
        (Ok(Some(at(2))), span(Some(3), Some(5))),
        (Err(conflict(3)), span(None, Some(5))),
    ] {
        std::assert_matches!(encoded_and_decoded(result, span), Err(DecodeError::Mismatch(_)));
    }
}

#[test]
fn descriptions_of_snapshots_survive_encoding() {
    let path = PathBuf::from("/somewhere");
    for (log, membership) in [(None, Membership::default()), (Some(log_id(2, 1, 9)), joint())] {
        let snapshot = Snapshot {
            meta: SnapshotMeta {
                last_log_id: log,
                last_membership: StoredMembership::new(log, membership),
            },
            data: SnapshotData {
                path: path.clone(),
                bytes: 5,
                checksum: u64::MAX,
                version: 3,
                state_hash: vec![7; 16],
            },
        };
        let back = snapshot_from_meta(snapshot.to_proto(), path.clone()).unwrap();
        assert_eq!((back.meta, back.data), (snapshot.meta, snapshot.data));
    }
    let nothing = snapshot_from_meta(pb::SnapshotMeta::default(), path).unwrap_err();
    assert_eq!(nothing.to_string(), "SnapshotMeta lacks its last_membership");
}

#[test]
fn invalid_memberships_are_refused() {
    let config = |voters: &[u64]| pb::membership::Config {
        voters: voters.to_vec(),
    };
    for configs in [vec![config(&[])], vec![config(&[1])]] {
        let membership = pb::Membership {
            configs,
            nodes: Default::default(),
        };
        std::assert_matches!(
            Membership::from_proto(membership),
            Err(DecodeError::Membership(_))
        );
    }
}

#[test]
fn terms_and_indexes_near_overflow_are_refused() {
    let leader = Some(pb::LeaderId { term: 1, node: 1 });
    let error = LogId::from_proto(pb::LogId {
        leader,
        index: u64::MAX,
    })
    .unwrap_err();
    assert_eq!(
        error,
        DecodeError::OutOfRange {
            what: "index",
            value: u64::MAX
        }
    );
    let leader = Some(pb::LeaderId {
        term: 1 << 63,
        node: 1,
    });
    let error = Vote::from_proto(pb::Vote {
        leader,
        committed: true,
    })
    .unwrap_err();
    assert_eq!(
        error,
        DecodeError::OutOfRange {
            what: "term",
            value: 1 << 63
        }
    );
}
