//! What release 0.4.0 adds to `proto_api.rs`, by the same rules. Do not change a line.

use std::fmt::{Debug, Display};
use std::net::IpAddr;
use std::ops::Range;
use std::path::{Path, PathBuf};

use minfs_client::proto::blocks::{ReadResult, WriteResult};
use minfs_client::proto::dfs::FileType;
use minfs_client::proto::etcd::{KeepAlive, Watch};
use minfs_client::proto::heartbeat::{BlockIds, HeartbeatRequest};
use minfs_client::proto::ids::BlockId;
use minfs_client::proto::path::CleanPath;
use minfs_client::proto::pem::{Block, Content};
use minfs_client::proto::v1::{ByteRange, Kind, Reason, Refusal, Target};
use minfs_client::proto::{
    address, admin, blocks, cluster_id, direct_reads, home, ids, limits, metadata, object_keys, pem,
    refusals, text_file,
};
use tonic::{Code, Status};

use super::client_api::{any, implements};

fn address() {
    let _: IpAddr = address::localhost();
}

fn cluster_id() {
    let _: u64 = cluster_id::FIRST_UNIQUE_EPOCH;
    let _: bool = cluster_id::may_be_later_epoch(any::<&str>(), any::<&str>());
    let _: &str = cluster_id::without_epoch(any::<&str>());
}

fn direct_reads() {
    let _: usize = direct_reads::RANGED;
    let _: u64 = direct_reads::MAX_EXACT;
    let _: Option<Vec<u8>> = direct_reads::range_request(any::<u64>(), any::<&Range<u64>>(), any::<&[u8]>());
}

fn etcd() {
    implements!(Watch: Sync + Unpin);
    implements!(KeepAlive: Sync);
}

fn heartbeat() {
    let _: String = any::<HeartbeatRequest>().disk_failure;
    let _: bool = any::<HeartbeatRequest>().blank;
    let _: bool = any::<HeartbeatRequest>().assembles;
    implements!(BlockIds: From<Vec<u64>>);
}

fn home<A: AsRef<Path>>() {
    let _: PathBuf = home::expand(any::<A>());
}

fn ids() {
    let _: bool = BlockId::is_patched(any::<BlockId>());
    let _: u64 = ids::PATCHED_FROM;
}

fn limits() {
    let _: usize = limits::MAX_OPERATIONS;
    let _: u64 = limits::MAX_DEPTH;
    let _: usize = limits::MAX_PIECES;
    let _: u64 = limits::MAX_ALLOCATED_BLOCKS;
    let _: u64 = limits::STREAM_PART;
    let _: u64 = limits::STREAM_START;
    let _: usize = limits::MAX_EXTENTS;
    let _: usize = limits::MAX_RANGES;
    let _: usize = limits::MAX_NAMES;
    let _: usize = limits::MAX_ACCESS_BYTES;
    let _: u32 = limits::MAX_RETENTION_YEARS;
    let _: usize = limits::MAX_DESCRIPTION;
}

fn metadata() {
    let _: &str = metadata::PAGED;
    let _: &str = metadata::LINEARIZABLE;
    let _: &str = metadata::SESSION;
    let _: &str = metadata::REASON;
    let _: &str = metadata::MEMBER_OF;
    let _: &str = metadata::ANONYMOUS;
    let _: &str = metadata::BY_POLICY;
    let _: usize = metadata::MAX_BY_POLICY;
}

fn object_keys() {
    let _: &str = object_keys::FOLDER;
    let _: &str = object_keys::VERSIONING;
    let _: &str = object_keys::LIFECYCLE;
    let _: bool = object_keys::expires_versions(any::<&[u8]>());
    let _: &str = object_keys::ATTRIBUTES;
    let _: [&str; 2] = object_keys::CHANGING_FIELDS;
    let _: &str = object_keys::MARKED;
    let _: &str = object_keys::NULL;
    let _: String = object_keys::version_id(any::<u64>());
    let _: Option<u64> = object_keys::stamp_of(any::<&str>());
    let _: Range<u64> = object_keys::VERSION_MOMENTS;
    let _: bool = object_keys::is_bucket_name(any::<&str>());
    let _: Option<String> = object_keys::key_of(any::<&str>());
}

fn path<A: IntoIterator<Item = &'static str>>() {
    let _: CleanPath = CleanPath::descendant(any::<&CleanPath>(), any::<A>());
}

fn pem() {
    implements!(Content: Clone + Copy + Eq + PartialEq + Send + Sync + Debug);
    match any::<Content>() {
        Content::Certificates | Content::Chain | Content::Key | Content::Lists => (),
    }
    let _: String = Block::to_pem(any::<&Block>());
    implements!(Block: Clone + Eq + PartialEq + Send + Sync);
    let _: Vec<u8> = any::<Block>().der;
    let _: Result<Vec<Block>, String> = pem::parse(any::<&[u8]>(), any::<Content>());
}

fn refusals<A: Display>() {
    let _: Refusal = refusals::parent_not_found(any::<A>());
    let _: Refusal = refusals::no_staged_write(any::<A>(), any::<A>(), any::<A>());
    let _: Refusal = refusals::stale_handle(any::<A>(), any::<A>());
    let _: Refusal = refusals::path_too_long(any::<A>());
    let _: Refusal = refusals::name_too_long(any::<A>());
    let _: Refusal = refusals::moved_into_itself(any::<A>(), any::<A>());
    let _: Refusal = refusals::beyond_largest_file(any::<A>(), any::<A>(), any::<A>());
    let _: Refusal = refusals::not_a_directory(any::<A>());
    let _: Refusal = refusals::is_a_directory(any::<A>());
    let _: Refusal = refusals::not_a_file(any::<A>());
    let _: Refusal = refusals::directory_change_forgotten(any::<A>());
    let _: Refusal = refusals::directory_is_there(any::<A>());
    let _: Refusal = refusals::needs_recursion(any::<A>());
    let _: Refusal = refusals::not_empty(any::<A>());
    let _: Refusal = refusals::exchanged_into_itself(any::<A>());
    let _: Refusal = refusals::too_many_links(any::<A>());
    let _: Refusal = refusals::quota_exceeded(any::<A>(), any::<A>(), any::<A>());
    let _: Refusal = refusals::quota_reserved(any::<A>(), any::<A>(), any::<A>(), any::<A>());
    let _: Refusal = refusals::beyond_quota(any::<A>(), any::<A>());
    let _: Refusal = refusals::other_version_required(any::<A>());
    let _: Refusal = refusals::other_version_written(any::<A>());
    let _: Refusal = refusals::keeps_being_replaced(any::<A>());
    let _: Refusal = refusals::past_expired(any::<A>(), any::<A>());
    let _: Refusal = refusals::before_cluster(any::<A>());
    let _: Refusal = refusals::changes_expired(any::<A>());
    let _: Refusal = refusals::too_many_pieces(any::<A>(), any::<A>());
    let _: Refusal = refusals::file_too_large(any::<A>());
    let _: Refusal = refusals::attributes_too_large(any::<A>(), any::<A>());
    let _: Refusal = refusals::other_inode(any::<A>(), any::<A>(), any::<A>());
    let _: Refusal = refusals::staged_for_other_file(any::<A>(), any::<A>(), any::<A>(), any::<A>());
    let _: Refusal = refusals::beyond_allocation(any::<A>(), any::<A>(), any::<A>());
    let _: Refusal = refusals::no_open_write(any::<A>(), any::<A>(), any::<A>());
    let _: Refusal = refusals::uneven_blocks(any::<A>());
    let _: Refusal = refusals::not_whole_blocks(any::<A>());
    let _: Refusal = refusals::patched_in_place(any::<A>());
    let _: Refusal = refusals::nobody_assembles(any::<A>());
    let _: Refusal = refusals::fragmented(any::<A>(), any::<A>());
    let _: Refusal = refusals::session_ended(any::<A>());
    let _: Refusal = refusals::leased();
    let _: Refusal = refusals::too_many_names(any::<A>(), any::<A>());
    let _: Refusal = refusals::link_to_directory(any::<A>());
    let _: Refusal = refusals::link_with_versioning(any::<A>());
    let _: Refusal = refusals::has_no_content(any::<A>());
    let _: Refusal = refusals::locked(any::<A>());
    let _: Refusal = refusals::locked_below(any::<A>());
    let _: Refusal = refusals::retention_stays(any::<A>());
    let _: Refusal = refusals::no_object_lock(any::<A>());
    let _: Refusal = refusals::lock_needs_versioning(any::<A>());
    let _: Refusal = refusals::too_few_healthy(any::<A>(), any::<A>());
    let _: Refusal = refusals::data_servers_unknown(any::<A>());
    let _: Refusal = refusals::too_few_with_space(any::<A>(), any::<A>(), any::<A>(), any::<A>());
    let _: Refusal = refusals::space_is_held(any::<A>(), any::<A>(), any::<A>(), any::<A>(), any::<A>());
    let _: Refusal = refusals::disks_full(any::<A>());
    let _: Refusal = refusals::too_few_for_inline(any::<A>(), any::<A>());
    let _: Refusal = refusals::no_inline_write();
    let _: Refusal = refusals::too_much_inline();
    let _: Refusal = refusals::format_not_raised();
    let _: Refusal = refusals::versions_not_ready(any::<A>());
    let _: Refusal = refusals::too_many_open_writes(any::<A>(), any::<A>());
    let _: Refusal = refusals::too_many_snapshots(any::<A>(), any::<A>());
    let _: Refusal = refusals::too_many_of_user(any::<A>(), any::<A>(), any::<A>());
    let _: Refusal = refusals::too_many_sessions(any::<A>());
    let _: Refusal = refusals::too_many_of_session(any::<A>(), any::<A>());
    let _: Refusal = refusals::no_lease();
    let _: Refusal = refusals::too_deep(any::<A>(), any::<A>());
    let _: Refusal = refusals::too_much_work();
    let _: Refusal = refusals::too_many_bytes();
    let _: Refusal = refusals::no_inode_numbers();
    let _: Refusal = refusals::no_block_numbers();
    let _: Refusal = refusals::last_administrator(any::<A>());
    let _: Option<String> = refusals::held_by(any::<&[String]>());
}

fn text_file() {
    let _: std::io::Result<String> = text_file::read(any::<&Path>());
    let _: Result<String, &'static str> = text_file::decode(any::<&[u8]>());
}

fn dfs() {
    implements!(Kind: From<FileType>);
}

fn v1() {
    let _ = Target::from(any::<&dyn AsRef<str>>());
    let _: Refusal = Refusal::new(any::<Code>(), any::<String>());
    let _: Code = Refusal::status_code(any::<&Refusal>());
    implements!(Status: From<Refusal>);
    let _: Range<u64> = ByteRange::within(any::<&ByteRange>(), any::<u64>());
    implements!(ByteRange: From<Range<u64>>);
    implements!(Kind: From<FileType>);
    let _: Option<Reason> = Reason::of(any::<Code>(), any::<&str>());
    let _: String = Reason::word(any::<Reason>());
}

fn blocks() {
    implements!(WriteResult: From<Status>);
    implements!(ReadResult: From<Status>);
    let _: usize = blocks::PAGE_BLOCKS;
    let _: Range<u64> = blocks::chunks_of(any::<&Range<u64>>(), any::<u64>());
}

fn admin() {
    let _: usize = admin::MAX_BLOCK_SIZES;
    let _: usize = admin::MAX_LOCATED;
    let _: u64 = admin::MAX_PLACED;
}
