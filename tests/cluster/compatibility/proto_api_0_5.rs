//! What release 0.5.0 adds to `proto_api.rs`, by the same rules. Do not change a line.

use std::fmt::{Debug, Display};
use std::hash::Hash;
use std::ops::RangeInclusive;
use std::str::FromStr;

use minfs_client::proto::admin::{
    CodingProgress, Encryption, GetErasureCodingResponse, Redundancy, ReportBlocksRequest,
    ReportBlocksResponse, StoredBlocks,
};
use minfs_client::proto::dfs::HeartbeatResponse;
use minfs_client::proto::heartbeat::{BlockIds, HeartbeatRequest};
use minfs_client::proto::ids::{BlockId, ServerId};
use minfs_client::proto::reports::BlockChanges;
use minfs_client::proto::shards::{Scheme, Shard};
use minfs_client::proto::v1::Refusal;
use minfs_client::proto::{
    cluster_id, heartbeat, limits, metadata, modes, object_keys, refusals, reports, shards,
};
use serde::Serialize;

use super::client_api::{any, implements};

fn cluster_id() {
    let _: (&str, u64) = cluster_id::split(any::<&str>());
}

fn heartbeat() {
    let _: u64 = any::<HeartbeatRequest>().process;
    let _: usize = BlockIds::encoded_bytes(any::<&BlockIds>());
    let _: &str = heartbeat::LACKS_SERVED_STATE;
    let _: &str = heartbeat::ORIGINAL;
    let _: String = heartbeat::original_service(any::<&str>(), any::<&str>(), any::<u64>(), any::<&str>());
    let _: String = heartbeat::id_conflict(any::<&str>(), any::<&str>(), any::<&str>());
    let _: String = heartbeat::id_awaited(any::<&str>(), any::<&str>(), any::<&str>());
    let _: Option<&str> = heartbeat::holder_of_id(any::<&str>(), any::<&str>());
}

fn ids() {
    let _: ServerId = ServerId::NONE;
    let _: Option<Shard> = BlockId::shard(any::<BlockId>());
    let _: BlockId = BlockId::whole(any::<BlockId>());
    let _: bool = BlockId::is_valid(any::<BlockId>());
}

fn limits() {
    let _: usize = limits::MAX_WIDE_EXTENTS;
    let _: usize = limits::MAX_LAYERS;
    let _: i64 = limits::MAX_CLOCK_SKEW_MS;
    let _: usize = limits::MAX_USER_NAME_BYTES;
    let _: usize = limits::MAX_GRANTS;
    let _: usize = limits::MAX_KEYS;
    let _: usize = limits::MAX_GROUPS;
    let _: Result<(), String> = limits::check_user_name(any::<&str>());
    let _: Result<(), String> = limits::check_key_id(any::<&str>());
    let _: Result<(), String> = limits::check_secret(any::<&str>());
}

fn metadata() {
    let _: &str = metadata::SERVED;
    let _: &str = metadata::LEASE;
    let _: &str = metadata::BY_KEY;
    let _: &str = metadata::HEARTBEATS;
}

fn modes<A: IntoIterator<Item = (&'static String, &'static Vec<u8>)>>() {
    let _: &str = modes::ACCESS_ACL;
    let _: &str = modes::CAPABILITY;
    let _: u32 = modes::without_acl(any::<u32>(), any::<&[u8]>());
    let _: u32 = modes::plain_mode(any::<u32>(), any::<A>());
    let _: u32 = modes::without_setuid(any::<u32>());
}

fn object_keys() {
    let _: &str = object_keys::CORS;
    let _: &str = object_keys::BUCKET_TAGS;
    let _: &str = object_keys::NOTIFICATION;
    let _: [&str; 5] = object_keys::BUCKET_SETTINGS;
    let _: &[u8] = object_keys::RESTORING;
    let _: &str = object_keys::PART_SIZES;
    let _: bool = object_keys::is_sealed(any::<&[u8]>());
}

fn refusals<A: Display>() {
    let _: tonic::Code = any::<refusals::Code>();
    let _: Refusal = refusals::unexpected_inode(any::<A>());
    let _: Refusal = refusals::lock_revoked(any::<A>());
    let _: Refusal = refusals::other_mode(any::<A>());
    let _: Refusal = refusals::no_attribute(any::<A>(), any::<A>());
    let _: Refusal = refusals::overwritten_in_place(any::<A>());
    let _: Refusal = refusals::no_room_for_metadata(any::<A>());
}

fn reports() {
    let _: usize = reports::MAX_BLOCKS;
    let _: usize = reports::MAX_BYTES;
    let _: u64 = reports::digest_of(any::<u64>(), any::<bool>());
    implements!(BlockChanges: Clone + Default + Eq + PartialEq + Send + Sync + Debug);
    let _ = BlockChanges {
        sequence: any::<u64>(),
        good: any::<Vec<u64>>(),
        corrupt: any::<Vec<u64>>(),
        gone: any::<Vec<u64>>(),
        page: any::<Option<RangeInclusive<u64>>>(),
        digest: any::<u64>(),
        held: any::<Option<RangeInclusive<u64>>>(),
    };
}

fn shards() {
    let _: u64 = shards::CODED_BELOW;
    let _: u64 = shards::MAX_CODED_BYTES;
    implements!(Shard: Clone + Copy + Eq + PartialEq + Send + Sync + Debug);
    let _ = Shard {
        block: any::<BlockId>(),
        scheme: any::<Scheme>(),
        index: any::<usize>(),
    };
}

fn shards_scheme() {
    let _: Option<Scheme> = Scheme::all().next();
    let _: usize = Scheme::data(any::<Scheme>());
    let _: usize = Scheme::parity(any::<Scheme>());
    let _: usize = Scheme::width(any::<Scheme>());
    let _: u32 = Scheme::number(any::<Scheme>());
    let _: Option<Scheme> = Scheme::from_number(any::<u32>());
    let _: u64 = Scheme::part_bytes(any::<Scheme>(), any::<u64>());
    let _: u64 = Scheme::shard_bytes(any::<Scheme>(), any::<u64>());
    let _: BlockId = Scheme::shard(any::<Scheme>(), any::<BlockId>(), any::<usize>());
    implements!(Scheme: Clone + Copy + Eq + PartialEq + Ord + PartialOrd + Hash + Send + Sync + Debug);
    implements!(Scheme: Display + FromStr<Err = String>);
}

fn admin() {
    let _: i64 = StoredBlocks::INLINE_MS;
    let _: bool = StoredBlocks::is_inline(any::<i64>());
    let _: ReportBlocksRequest = ReportBlocksRequest::new(any::<&HeartbeatRequest>(), any::<&BlockChanges>());
    let _: Option<(HeartbeatRequest, BlockChanges)> =
        ReportBlocksRequest::into_parts(any::<ReportBlocksRequest>());
    let _: Option<HeartbeatResponse> = ReportBlocksResponse::heartbeat(any::<&ReportBlocksResponse>());
    implements!(CodingProgress: Serialize);
    implements!(Encryption: Serialize);
    implements!(GetErasureCodingResponse: Serialize);
    implements!(Redundancy: Serialize);
}
