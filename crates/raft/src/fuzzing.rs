//! The fuzz target for messages of peers and records of the log. See `minfs::fuzzing`.

use std::path::Path;

use minfs_proto::raft as pb;
use openraft::raft::{AppendEntriesRequest, TransferLeaderRequest, VoteRequest, VoteResponse};
use prost::Message;

use super::convert::{FromProto, Span, ToProto, append_result, snapshot_from_meta};
pub use super::log_store::fuzzing::log_tail;
use super::log_store::record::Record;
use super::types::{LogId, StoredMembership, TypeConfig, Vote};

/// Decodes `data` as a message of a peer or a record of the log. The first byte chooses the type.
pub fn peer_messages(data: &[u8]) {
    let Some((kind, message)) = data.split_first() else {
        return;
    };
    match kind % 11 {
        0 => converted::<pb::AppendRequest, AppendEntriesRequest<TypeConfig>>(message),
        1 => converted::<pb::VoteRequest, VoteRequest<TypeConfig>>(message),
        2 => converted::<pb::VoteResponse, VoteResponse<TypeConfig>>(message),
        3 => converted::<pb::TransferLeaderRequest, TransferLeaderRequest<TypeConfig>>(message),
        4 => converted::<pb::Vote, Vote>(message),
        5 => {
            // `to_proto` takes a reference here, unlike the other types.
            if let Some(stored) = pb::StoredMembership::decode(message)
                .ok()
                .and_then(|message| StoredMembership::from_proto(message).ok())
            {
                let again = StoredMembership::from_proto(stored.to_proto());
                assert_eq!(again.as_ref(), Ok(&stored));
            }
        }
        6 => {
            if let Ok(meta) = pb::SnapshotMeta::decode(message)
                && let Ok(snapshot) = snapshot_from_meta(meta, Path::new("/").to_owned())
            {
                let encoded = snapshot.to_proto();
                let again = snapshot_from_meta(encoded.clone(), Path::new("/").to_owned());
                let again = again.expect("an encoded value can be decoded");
                assert!(again.to_proto() == encoded);
            }
        }
        7 => append_response(message),
        _ => record(message),
    }
}

/// Checks that a protobuf message survives the conversion into openraft's type and back.
fn converted<M, T>(message: &[u8])
where
    M: Message + Default + PartialEq + Clone,
    T: FromProto<M> + ToProto<Proto = M>,
{
    let Ok(Ok(accepted)) = M::decode(message).map(T::from_proto) else {
        return;
    };
    let message = accepted.to_proto();
    let again = T::from_proto(message.clone()).expect("an encoded value can be decoded");
    assert!(again.to_proto() == message);
}

/// Checks that decoding never accepts a response that acknowledges entries which were not sent.
fn append_response(message: &[u8]) {
    let id = |index| LogId {
        leader_id: super::types::LeaderId { term: 3, node_id: 1 },
        index,
    };
    let span = Span {
        prev: Some(id(5)),
        last: Some(id(9)),
    };
    if let Ok(response) = pb::AppendResponse::decode(message)
        && let Ok(Ok(matching)) = append_result(response, span)
    {
        assert!(matching >= span.prev && matching <= span.last);
    }
}

/// Checks that a log record survives decoding and encoding. A valid checksum is appended first, because the fuzzer
/// could not guess it.
fn record(bytes: &[u8]) {
    let checksum = u64::from(crc_fast::crc32_iso_hdlc(bytes)).to_be_bytes();
    if let Ok((record, _)) = Record::decode(&[bytes, &checksum].concat().into()) {
        let mut written = Vec::new();
        record.encode(&mut written);
        let length = written.len();
        assert_eq!(Record::decode(&written.into()), Ok((record, length)));
    }
}
