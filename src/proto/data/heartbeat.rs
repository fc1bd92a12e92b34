//! The message `HeartbeatRequest`, which keeps the block report encoded.
//!
//! A block report can contain 100,000 ids, arrives every few seconds, and is usually the same as before.
//! Decoding the ids is most of the cost of a heartbeat, so the receiver decodes them only if the report has
//! changed. `build.rs` replaces the generated message with this one, and `crate::dfs` exports it.
//!
//! prost cannot do this. Its `repeated uint64` always decodes the ids, which took a quarter of the leader's
//! time with a thousand DataServers. Its `bytes` for the same field keeps
//! only the last part of a split list and refuses an unpacked list, but protobuf allows both.

use bytes::{Buf, BufMut, Bytes};
use prost::encoding::{
    DecodeContext, WireType, bool, decode_varint, encode_key, encode_varint, encoded_len_varint, key_len,
    string, uint64,
};
use prost::{DecodeError, Message};
use xxhash_rust::xxh3::Xxh3Default;

use crate::errors::causes::FailureKind;

/// `dfs_project.HeartbeatRequest` of `metaserver.proto`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HeartbeatRequest {
    /// The id of the DataServer.
    pub data_server_id: String,
    /// The advertised address, `host:port`.
    pub data_server_addr: String,
    /// The number of good blocks.
    pub block_count: u64,
    /// The DataServer's free space, in bytes.
    pub free_space: u64,
    /// The ids of the good blocks.
    pub block_ids_report: BlockIds,
    /// The DataServer's total space, in bytes.
    pub total_capacity: u64,
    /// The cluster that the blocks belong to. Empty if it is unknown.
    pub cluster_id: String,
    /// Whether the DataServer is stopping, or its connection has ended. Such a message contains no block report. The
    /// DataServer gets no new blocks until its next heartbeat.
    pub leaving: bool,
    /// The id of the connection on which the heartbeat arrived, or 0 if it is not set. The receiving MetaServer fills
    /// it in.
    pub connection: u64,
    /// The DataServer's failure domain, for example a rack, or an empty string if it has none.
    pub zone: String,
    /// The reason why the disk accepts no blocks, or an empty string if it works. After a failure, the report lists the
    /// blocks that are still readable.
    pub disk_failure: String,
    /// Whether the data directory is empty and no cluster has accepted it yet. Such a heartbeat does not register the
    /// DataServer. A successful response means that the cluster accepts the directory.
    pub blank: bool,
    /// Whether the DataServer can serve patched blocks, by assembling them from their extents (byte ranges of stored
    /// blocks).
    pub assembles: bool,
    /// A random id that changes at each start, or 0 if it is not set. It distinguishes a DataServer from a clone that
    /// advertises the same address.
    pub process: u64,
}

fn is_set<T: Default + PartialEq>(value: &T) -> bool {
    *value != T::default()
}

/// Implements `Message` from the tag, the name and the codec of each field. As in proto3, a default value is not sent.
macro_rules! fields {
    ($($tag:literal $name:ident: $codec:ident,)*) => {
        impl Message for HeartbeatRequest {
            fn encode_raw(&self, buf: &mut impl BufMut) {
                $(if is_set(&self.$name) {
                    $codec::encode($tag, &self.$name, buf);
                })*
            }

            fn merge_field(&mut self, tag: u32, wire: WireType, buf: &mut impl Buf, ctx: DecodeContext) -> Merged {
                let (merged, name) = match tag {
                    $($tag => ($codec::merge(wire, &mut self.$name, buf, ctx), stringify!($name)),)*
                    _ => return prost::encoding::skip_field(wire, tag, buf, ctx),
                };
                merged.map_err(|mut error| {
                    error.push("HeartbeatRequest", name);
                    error
                })
            }

            fn encoded_len(&self) -> usize {
                0 $(+ if is_set(&self.$name) { $codec::encoded_len($tag, &self.$name) } else { 0 })*
            }

            fn clear(&mut self) {
                *self = HeartbeatRequest::default();
            }
        }
    };
}

type Merged = Result<(), DecodeError>;

fields! {
    1 data_server_id: string,
    2 data_server_addr: string,
    3 block_count: uint64,
    4 free_space: uint64,
    5 block_ids_report: BlockIds,
    6 total_capacity: uint64,
    8 cluster_id: string,
    9 leaving: bool,
    10 connection: uint64,
    11 zone: string,
    12 disk_failure: string,
    13 blank: bool,
    14 assembles: bool,
    15 process: uint64,
}

/// An encoded `repeated uint64`. Two lists are equal if their ids have the same encoding, however the lists
/// were split.
///
/// Invariant: both parts consist of complete varints of at most 64 bits.
#[derive(Clone, Debug, Default)]
pub struct BlockIds {
    /// The first packed list. It shares the bytes of the received message and is usually the whole list.
    packed: Bytes,
    /// The rest of the list: a sender may split a list or send it unpacked.
    more: Vec<u8>,
}

impl BlockIds {
    /// Decodes the ids, in the order in which they were sent.
    pub fn numbers(&self) -> Vec<u64> {
        let ends = |bytes: &[u8]| bytes.iter().filter(|byte| **byte < 0x80).count();
        let mut numbers = Vec::with_capacity(ends(&self.packed) + ends(&self.more));
        for mut part in [&self.packed[..], &self.more] {
            while let Ok(number) = decode_varint(&mut part) {
                numbers.push(number);
            }
        }
        numbers
    }

    /// A digest of the list. Two different lists have the same digest with a probability of 2⁻¹²⁸, unless
    /// somebody constructs such a pair (xxh3 is not a cryptographic hash).
    pub fn digest(&self) -> u128 {
        let mut hash = Xxh3Default::new();
        hash.update(&self.packed);
        hash.update(&self.more);
        hash.digest128()
    }

    /// The size of the encoded list, in bytes.
    pub fn encoded_bytes(&self) -> usize {
        self.packed.len() + self.more.len()
    }

    fn bytes(&self) -> impl Iterator<Item = &u8> {
        self.packed.iter().chain(&self.more)
    }

    fn encode(tag: u32, ids: &Self, buf: &mut impl BufMut) {
        encode_key(tag, WireType::LengthDelimited, buf);
        encode_varint(ids.encoded_bytes() as u64, buf);
        buf.put_slice(&ids.packed);
        buf.put_slice(&ids.more);
    }

    fn encoded_len(tag: u32, ids: &Self) -> usize {
        key_len(tag) + encoded_len_varint(ids.encoded_bytes() as u64) + ids.encoded_bytes()
    }

    fn merge(wire_type: WireType, ids: &mut Self, buf: &mut impl Buf, ctx: DecodeContext) -> Merged {
        if wire_type == WireType::LengthDelimited && ids.encoded_bytes() == 0 {
            let mut packed = Bytes::new();
            prost::encoding::bytes::merge(wire_type, &mut packed, buf, ctx)?;
            check(&packed)?;
            ids.packed = packed;
            return Ok(());
        }
        let mut numbers = Vec::new();
        uint64::merge_repeated(wire_type, &mut numbers, buf, ctx)?;
        for number in numbers {
            encode_varint(number, &mut ids.more);
        }
        Ok(())
    }
}

impl PartialEq for BlockIds {
    fn eq(&self, other: &Self) -> bool {
        self.encoded_bytes() == other.encoded_bytes() && self.bytes().eq(other.bytes())
    }
}

impl Eq for BlockIds {}

impl FromIterator<u64> for BlockIds {
    fn from_iter<I: IntoIterator<Item = u64>>(numbers: I) -> Self {
        let mut packed = Vec::new();
        for number in numbers {
            encode_varint(number, &mut packed);
        }
        BlockIds {
            packed: packed.into(),
            more: Vec::new(),
        }
    }
}

impl From<Vec<u64>> for BlockIds {
    fn from(numbers: Vec<u64>) -> Self {
        numbers.into_iter().collect()
    }
}

/// Checks that `bytes` consists of complete varints of at most 64 bits.
fn check(mut bytes: &[u8]) -> Result<(), DecodeError> {
    // A varint that is too long has at least nine consecutive bytes with the continuation bit. In whatever
    // way they are spread over words of eight bytes, five of them are at the end of one word or at the
    // beginning of the next. This test costs a small part of the decoding time, and ids below 2³⁵ never have
    // five such bytes.
    const FIRST_FIVE: u64 = 0x80_8080_8080;
    const LAST_FIVE: u64 = FIRST_FIVE << 24;
    let may_be_long = |word: u64| word & FIRST_FIVE == FIRST_FIVE || word & LAST_FIVE == LAST_FIVE;
    let (words, rest) = bytes.as_chunks::<8>();
    let mut last_word = [0; 8];
    last_word[..rest.len()].copy_from_slice(rest);
    let mut words = words.iter().chain([&last_word]);
    let cut_short = bytes.last().is_some_and(|last| *last >= 0x80);
    if cut_short || words.any(|word| may_be_long(u64::from_le_bytes(*word))) {
        while bytes.has_remaining() {
            decode_varint(&mut bytes)?;
        }
    }
    Ok(())
}

/// The error message of a MetaServer whose state is older than the position that a DataServer sends in
/// [`SERVED`](crate::transport::metadata::SERVED).
pub const LACKS_SERVED_STATE: &str = "this DataServer has served a state of the cluster that the MetaServer lacks, and does not obey it. \
    The MetaServer runs on an old data directory. If newer ones exist, stop it and use those. If none exists, stop it, run \
    `metaserver recover`, and start it (docs/guides/copies.md)";

/// The first word of the health-check service name that [`original_service`] builds to detect a cloned DataServer. The
/// DataServer that was cloned also sets this metadata key in its response.
pub const ORIGINAL: &str = "minfs.original";

/// Builds the service name for a health check that detects a cloned DataServer. Only a different process with the same
/// DataServer `id` confirms this check. If one does, the `process` at `addr` is a clone.
pub fn original_service(cluster: &str, id: &str, process: u64, addr: &str) -> String {
    let cluster = crate::cluster::cluster_id::without_epoch(cluster);
    format!("{ORIGINAL} {cluster} {id} {process} {addr}")
}

/// Builds the error message for the DataServer at `refused`, whose `id` is already in use at the address `holder`.
/// DataServers parse it with [`holder_of_id`].
pub fn id_conflict(id: &str, holder: &str, refused: &str) -> String {
    format!(
        "two DataServers claim the id {id}, at {holder} and at {refused}: the one at {refused} is refused"
    )
}

/// Builds the error message for a DataServer that reports from the new address `refused`, and must wait until its old
/// address `holder` has timed out. It is used when there is no evidence that a DataServer still runs at `holder`.
pub fn id_awaited(id: &str, holder: &str, refused: &str) -> String {
    format!(
        "DataServer {id} was last at {holder} and now reports from {refused}: it waits until the former address has timed out"
    )
}

/// Extracts the address of the DataServer that holds `id` from a message of [`id_conflict`] or [`id_awaited`].
pub fn holder_of_id<'r>(id: &str, refusal: &'r str) -> Option<&'r str> {
    match FailureKind::of_text(tonic::Code::FailedPrecondition, refusal)? {
        FailureKind::IdInUse { id: claimed, holder } if claimed == id => Some(holder),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// The message that prost generates from `metaserver.proto`.
    #[derive(Clone, PartialEq, Message)]
    struct Generated {
        #[prost(string, tag = "1")]
        data_server_id: String,
        #[prost(string, tag = "2")]
        data_server_addr: String,
        #[prost(uint64, tag = "3")]
        block_count: u64,
        #[prost(uint64, tag = "4")]
        free_space: u64,
        #[prost(uint64, repeated, tag = "5")]
        block_ids_report: Vec<u64>,
        #[prost(uint64, tag = "6")]
        total_capacity: u64,
        #[prost(string, tag = "8")]
        cluster_id: String,
        #[prost(bool, tag = "9")]
        leaving: bool,
        #[prost(uint64, tag = "10")]
        connection: u64,
        #[prost(string, tag = "11")]
        zone: String,
        #[prost(string, tag = "12")]
        disk_failure: String,
        #[prost(bool, tag = "13")]
        blank: bool,
        #[prost(bool, tag = "14")]
        assembles: bool,
        #[prost(uint64, tag = "15")]
        process: u64,
    }

    impl From<HeartbeatRequest> for Generated {
        fn from(heartbeat: HeartbeatRequest) -> Self {
            Generated {
                data_server_id: heartbeat.data_server_id,
                data_server_addr: heartbeat.data_server_addr,
                block_count: heartbeat.block_count,
                free_space: heartbeat.free_space,
                block_ids_report: heartbeat.block_ids_report.numbers(),
                total_capacity: heartbeat.total_capacity,
                cluster_id: heartbeat.cluster_id,
                leaving: heartbeat.leaving,
                connection: heartbeat.connection,
                zone: heartbeat.zone,
                disk_failure: heartbeat.disk_failure,
                blank: heartbeat.blank,
                assembles: heartbeat.assembles,
                process: heartbeat.process,
            }
        }
    }

    fn agree(bytes: &[u8]) {
        let ours = HeartbeatRequest::decode(bytes);
        match Generated::decode(bytes) {
            Ok(generated) => {
                let ours = ours.unwrap();
                let again = ours.encode_to_vec();
                assert_eq!(ours.encoded_len(), again.len());
                assert_eq!(Generated::decode(&again[..]).unwrap(), generated, "{bytes:02x?}");
                let once_more = HeartbeatRequest::decode(&again[..]).unwrap();
                assert_eq!(once_more, ours, "{bytes:02x?}");
                assert_eq!(
                    once_more.block_ids_report.digest(),
                    ours.block_ids_report.digest()
                );
                assert_eq!(Generated::from(ours), generated, "{bytes:02x?}");
            }
            Err(_) => assert!(ours.is_err(), "{bytes:02x?}"),
        }
    }

    /// A message with one packed list.
    fn packed(list: &[u8]) -> Vec<u8> {
        let mut message = vec![0x2a];
        encode_varint(list.len() as u64, &mut message);
        message.extend(list);
        message
    }

    #[test]
    fn split_and_unpacked_lists_are_accepted() {
        for (message, numbers) in [
            (&b""[..], &[][..]),
            (b"\x28\x01\x28\xac\x02", &[1, 300]),
            (b"\x2a\x03\x01\xac\x02\x28\x07", &[1, 300, 7]),
            (b"\x28\x07\x2a\x03\x01\xac\x02", &[7, 1, 300]),
            (b"\x2a\x00\x2a\x01\x05\x2a\x02\x04\x03", &[5, 4, 3]),
        ] {
            let heartbeat = HeartbeatRequest::decode(message).unwrap();
            assert_eq!(heartbeat.block_ids_report.numbers(), numbers);
            agree(message);
        }
    }

    #[test]
    fn an_invalid_varint_is_refused_at_every_position() {
        let too_long = [&[0xff; 10][..], &[1]].concat();
        let too_large = [&[0xff; 9][..], &[2]].concat();
        let largest = [&[0xff; 9][..], &[1]].concat();
        for before in 0..20 {
            for behind in 0..20 {
                for (number, good) in [(&too_long, false), (&too_large, false), (&largest, true)] {
                    let list = [&vec![5; before][..], number, &vec![6; behind]].concat();
                    let message = packed(&list);
                    assert_eq!(
                        HeartbeatRequest::decode(&message[..]).is_ok(),
                        good,
                        "{list:02x?}"
                    );
                    agree(&message);
                }
            }
        }
        let cut_short = packed(&[1, 2, 0x80]);
        let error = HeartbeatRequest::decode(&cut_short[..]).unwrap_err().to_string();
        assert!(error.contains("HeartbeatRequest.block_ids_report"), "{error}");
        // A second list does not continue the incomplete varint of the first one.
        agree(&[cut_short, packed(&[1])].concat());
    }

    #[test]
    fn equal_lists_have_equal_digests() {
        let digest = |numbers: &[u64]| BlockIds::from(numbers.to_vec()).digest();
        assert_eq!(digest(&[1, 300]), digest(&[1, 300]));
        assert_ne!(digest(&[1, 300]), digest(&[300, 1]));
        assert_ne!(digest(&[1, 300]), digest(&[1, 300, 300]));
        assert_ne!(digest(&[]), digest(&[0]));
        let unpacked = HeartbeatRequest::decode(&b"\x28\x01\x28\xac\x02"[..]).unwrap();
        assert_eq!(unpacked.block_ids_report.digest(), digest(&[1, 300]));
    }

    proptest! {
        #[test]
        fn encoding_and_decoding_match_the_generated_code(
            id in ".{0,3}", addr in ".{0,3}",
            count in any::<u64>(), free in 0..3u64, total in 0..3u64,
            shift in prop::collection::vec((any::<u64>(), 0..64u32), 0..20),
            cluster_id in ".{0,3}", leaving in any::<bool>(), connection in 0..300u64, zone in ".{0,3}",
            disk_failure in ".{0,3}", blank in any::<bool>(), assembles in any::<bool>(), process in 0..300u64,
        ) {
            let generated = Generated {
                data_server_id: id,
                data_server_addr: addr,
                block_count: count,
                free_space: free,
                block_ids_report: shift.iter().map(|(number, by)| number >> by).collect(),
                total_capacity: total,
                cluster_id,
                leaving,
                connection,
                zone,
                disk_failure,
                blank,
                assembles,
                process,
            };
            let bytes = generated.encode_to_vec();
            let ours = HeartbeatRequest::decode(&bytes[..]).unwrap();
            prop_assert_eq!(ours.encode_to_vec(), bytes);
            prop_assert_eq!(Generated::from(ours), generated);
        }

        #[test]
        fn invalid_messages_are_refused_like_in_the_generated_code(
            list in prop::collection::vec(prop_oneof![Just(0xffu8), Just(0x80), any::<u8>()], 0..40),
            rest in prop::collection::vec(any::<u8>(), 0..8),
        ) {
            let mut message = packed(&list);
            message.extend(rest);
            agree(&message);
        }
    }
}
