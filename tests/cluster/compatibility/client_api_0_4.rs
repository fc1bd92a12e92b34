//! What release 0.4.0 adds to `client_api.rs`, by the same rules. Do not change a line.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::fmt::{Debug, Display};
use std::fs::File;
use std::io;
use std::num::NonZeroU64;
use std::ops::{AsyncFn, Range};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::{BoxStream, Stream};
use minfs_client::files::{
    Appended, Begun, BlockPlace, Committed, Content, Destination, Fetched, Files, LocalPath, Opened, Patch,
    Preserve, Progress, Staged, Stored, TransferError, Verified, Verifier, WriteOptions, Writer,
};
use minfs_client::keys::{AccessKey, ClusterKeys, Key, Keys, OneKey};
use minfs_client::proto::address::InvalidAddress;
use minfs_client::proto::admin::{
    BlockProblem, BlockSize, CheckFilesRequest, CheckFilesResponse, DataServerUpkeep, FileCounts,
    FileProblem, GetNodeStatusResponse, GetUpkeepResponse, Grant, ListBackupsResponse, LocateBlocksRequest,
    Mount, PlaceLostBlocksRequest, ReadStateRequest, Role, StateSummary, StoredBlocks,
};
use minfs_client::proto::v1;
use minfs_client::proto::v1::operation::Operation;
use minfs_client::proto::v1::{
    AttributeChange, Block, ByteRange, ChangedPath, Condition, Handle, ListObjectsRequest, ListPage,
    ListVersionsResponse, Node, ObjectVersion, Reason, Refusal, Target, Time, operation_result,
};
use minfs_client::view::{
    Advice, CheckPages, ClusterView, DataServer, DataServerState, FailureDomain, FileCheck, FileHealth,
    FileReport, Health, Member, MemberState, MetaServer, ServerGroup, Statuses, StopRisk, Verdict,
};
use minfs_client::{
    Client, ClusterSettings, Error, LocalDataServer, Moment, Pages, Result, Session, StatePieces, Watch,
    files, keys, names, view,
};
use serde::Serialize;
use tokio::io::{AsyncRead, AsyncSeek, AsyncWrite};
use tokio::sync::watch::Receiver;

use super::client_api::{any, gives, implements};

/// Takes a future that the release does not let move between threads.
fn gives_here<T>(_: impl Future<Output = T>) {}

fn files_content() {
    gives::<Result<Content, TransferError>>(Content::open_local(any::<&LocalPath>(), any::<bool>()));
}

fn files() {
    gives::<Result<String, TransferError>>(files::md5_of_local(any::<&LocalPath>()));
    gives::<()>(files::writes_given_up());
}

fn files_transfer_error() {
    let _: Option<Reason> = TransferError::reason(any::<&TransferError>());
    let _: bool = TransferError::may_pass(any::<&TransferError>());
    implements!(io::Error: From<TransferError>);
    implements!(TransferError: From<Error>);
}

fn files_local_path<A: Into<PathBuf>>() {
    let _: LocalPath = LocalPath::new(any::<A>());
    let _: LocalPath = LocalPath::entry(any::<&Path>());
    let _: io::Result<LocalPath> = LocalPath::held(any::<LocalPath>());
    let _: LocalPath = LocalPath::join(any::<&LocalPath>(), any::<&OsStr>());
    let _: PathBuf = LocalPath::path(any::<&LocalPath>());
    let _: bool = LocalPath::is_root(any::<&LocalPath>());
    let _: io::Result<(OwnedFd, &OsStr)> = LocalPath::open_parent(any::<&LocalPath>());
    let _: io::Result<File> = LocalPath::open(any::<&LocalPath>());
    implements!(LocalPath: Clone + Send + Sync + Debug);
}

fn files_block_place() {
    implements!(BlockPlace: Clone + Copy + Eq + PartialEq + Send + Sync + Debug);
    let _: u64 = any::<BlockPlace>().id;
    let _: u64 = any::<BlockPlace>().offset;
    let _: u64 = any::<BlockPlace>().size;
    let _: usize = any::<BlockPlace>().extents;
    let _: bool = any::<BlockPlace>().is_hole;
}

fn files_opened() {
    gives::<Result<Option<BlockPlace>, TransferError>>(Opened::block_at(any::<&Opened>(), any::<u64>()));
    let _: bool = Opened::needs_rewrite(any::<&Opened>());
    gives::<Result<Bytes, TransferError>>(Opened::read_at(any::<&Opened>(), any::<u64>(), any::<usize>()));
    let _: BoxStream<'static, Result<Bytes, TransferError>> =
        Opened::stream(any::<&Opened>(), any::<Range<u64>>());
    gives::<Result<Option<u64>, TransferError>>(Opened::seek_hole(
        any::<&Opened>(),
        any::<u64>(),
        any::<bool>(),
    ));
    gives::<Result<Option<Range<u64>>, TransferError>>(Opened::whole_blocks(
        any::<&Opened>(),
        any::<&Range<u64>>(),
    ));
    implements!(Opened: Unpin + AsyncRead + AsyncSeek);
}

fn files_verified() {
    implements!(Verified: Clone + Default + Eq + PartialEq + Send + Sync + Debug);
    let _: bool = any::<Verified>().has_checksum;
    let _: Vec<(u64, String)> = any::<Verified>().damaged_replicas;
    let _: u64 = any::<Verified>().unread_replicas;
}

fn files_verifier<A: AsyncFn(u64, u64) + Send>() {
    let _: Verifier = Verifier::new(any::<Files>());
    gives_here::<Result<Verified, TransferError>>(Verifier::verify(
        any::<&Verifier>(),
        any::<Target>(),
        any::<Moment>(),
        any::<&str>(),
        any::<A>(),
    ));
    implements!(Verifier: Send + Sync + Debug);
}

fn files_preserve() {
    implements!(Preserve: Clone + Copy + Eq + PartialEq + Send + Sync + Debug);
    let _ = Preserve::Time;
    let _ = Preserve::Mode;
    let _ = Preserve::Owner;
}

fn files_appended() {
    let _: u64 = Appended::size(any::<&Appended>());
    gives::<Result<u64, TransferError>>(Appended::finish(any::<Appended>(), any::<AttributeChange>()));
    implements!(Appended: Send + Sync + Debug);
}

fn files_committed() {
    implements!(Stored: From<Committed>);
    implements!(Committed: Clone + Eq + PartialEq + Send + Sync + Debug);
    let _: u64 = any::<Committed>().version;
    let _: u64 = any::<Committed>().size;
    let _: Option<String> = any::<Committed>().md5;
    let _: u64 = any::<Committed>().under_replicated_blocks;
}

fn files_destination() {
    let _: Destination = Destination::path(any::<&str>());
    let _: Destination = Destination::entry(any::<Target>(), any::<Option<&Node>>());
    implements!(Destination: Clone + Send + Sync + Debug);
}

fn files_patch() {
    implements!(Patch: Default + Send + Sync + Debug);
    let _ = Patch {
        write: any::<v1::Write>(),
        content: any::<Vec<(u64, Bytes)>>(),
        appends: any::<bool>(),
        block_size: any::<u64>(),
        time: any::<Time>(),
        ahead_in: any::<Option<u64>>(),
    };
}

fn files_staged() {
    implements!(Staged: Default + Send + Sync + Debug);
}

fn files_stored() {
    implements!(Stored: From<Committed>);
}

fn files_write_options() {
    implements!(WriteOptions: Clone + Default + Send + Sync + Debug);
    let _ = WriteOptions {
        size: any::<Option<u64>>(),
        attributes: any::<AttributeChange>(),
        condition: any::<Option<Condition>>(),
    };
}

fn files_writer() {
    let _: u64 = Writer::size(any::<&Writer>());
    gives::<Result<(), TransferError>>(Writer::write_at(
        any::<&mut Writer>(),
        any::<u64>(),
        any::<&[u8]>(),
    ));
    gives::<Result<(), TransferError>>(Writer::set_len(any::<&mut Writer>(), any::<u64>()));
    gives::<Result<Committed, TransferError>>(Writer::commit(any::<Writer>()));
    implements!(Writer: Send + Sync + Unpin + Debug + AsyncSeek + AsyncWrite);
}

fn files_methods<
    A: io::Write + Send + 'static,
    B: Into<Target> + Send,
    C: FnOnce(u64) -> u64 + Send,
    D: From<TransferError> + Send,
    E: Stream<Item = Result<Bytes, D>> + Unpin + Send,
>() {
    let _: BoxFuture<'static, Result<(Vec<Bytes>, u32), TransferError>> =
        Files::load(any::<Arc<Files>>(), any::<Block>());
    let _: Files = Files::with_rate(any::<&Files>(), any::<NonZeroU64>());
    gives::<Result<Fetched, TransferError>>(Files::get(
        any::<&Files>(),
        any::<&str>(),
        any::<&Path>(),
        any::<Progress<'_>>(),
    ));
    gives::<Result<Fetched, TransferError>>(Files::get_to(
        any::<&Files>(),
        any::<&str>(),
        any::<&LocalPath>(),
        any::<Preserve>(),
        any::<Progress<'_>>(),
    ));
    gives::<Result<Fetched, TransferError>>(Files::read_to(
        any::<&Files>(),
        any::<&str>(),
        any::<A>(),
        any::<&Path>(),
        any::<Progress<'_>>(),
    ));
    gives::<Result<Opened, TransferError>>(Files::open(any::<&Files>(), any::<B>()));
    gives::<Result<Opened, TransferError>>(Files::open_paged(any::<&Files>(), any::<B>()));
    gives::<Result<Opened, TransferError>>(Files::open_handle(any::<&Files>(), any::<Handle>()));
    gives::<Result<Opened, TransferError>>(Files::open_range(
        any::<&Files>(),
        any::<B>(),
        any::<ByteRange>(),
    ));
    let _: BoxFuture<'static, Result<Bytes, TransferError>> =
        Files::read_block(any::<&Files>(), any::<&Block>(), any::<Range<u64>>());
    gives::<Result<Stored, TransferError>>(Files::copy(
        any::<&Files>(),
        any::<&Files>(),
        any::<&str>(),
        any::<&str>(),
        any::<Progress<'_>>(),
    ));
    gives::<Result<Stored, TransferError>>(Files::copy_to(
        any::<&Files>(),
        any::<&Files>(),
        any::<&str>(),
        any::<&Destination>(),
        any::<Progress<'_>>(),
    ));
    gives::<Result<bool, TransferError>>(Files::rewrite(any::<&Files>(), any::<&str>()));
    gives::<Result<Option<bool>, TransferError>>(Files::is_copy(
        any::<&Files>(),
        any::<&str>(),
        any::<&Files>(),
        any::<&str>(),
        any::<Progress<'_>>(),
    ));
    gives::<Result<u64, TransferError>>(Files::append(
        any::<&Files>(),
        any::<Content>(),
        any::<&str>(),
        any::<Progress<'_>>(),
    ));
    gives::<Result<u64, TransferError>>(Files::write_at(
        any::<&Files>(),
        any::<Content>(),
        any::<&str>(),
        any::<u64>(),
        any::<Progress<'_>>(),
    ));
    gives::<Result<(), TransferError>>(Files::truncate(any::<&Files>(), any::<&str>(), any::<u64>()));
    gives::<Result<u64, TransferError>>(Files::resize(
        any::<&Files>(),
        any::<&str>(),
        any::<C>(),
        any::<Progress<'_>>(),
    ));
    let _: BoxFuture<'_, Result<Staged, TransferError>> = Files::stage(any::<&Files>(), any::<&Patch>());
    let _: BoxFuture<'_, Result<v1::Written, TransferError>> = Files::commit_patch(
        any::<&Files>(),
        any::<&Session>(),
        any::<&Patch>(),
        any::<Staged>(),
    );
    gives::<Result<Stored, TransferError>>(Files::put(
        any::<&Files>(),
        any::<Content>(),
        any::<&str>(),
        any::<Progress<'_>>(),
    ));
    let _: BoxFuture<'_, Result<Stored, TransferError>> = Files::put_to(
        any::<&Files>(),
        any::<Content>(),
        any::<&Destination>(),
        any::<Progress<'_>>(),
    );
    let _: BoxFuture<'_, Result<Begun>> =
        Files::begin_sized(any::<&Files>(), any::<&str>(), any::<Option<u64>>());
    gives::<Result<u64>>(Files::finish_with(
        any::<&Files>(),
        any::<&str>(),
        any::<&files::Written>(),
        any::<AttributeChange>(),
        any::<Option<Condition>>(),
        any::<Option<Operation>>(),
    ));
    gives::<Result<Appended, D>>(Files::append_stream(
        any::<&Files>(),
        any::<(&str, u64)>(),
        any::<Option<u64>>(),
        any::<E>(),
    ));
    gives::<Result<Writer, TransferError>>(Files::create(any::<&Files>(), any::<B>(), any::<WriteOptions>()));
    gives::<Result<Writer, TransferError>>(Files::edit(any::<&Files>(), any::<B>(), any::<WriteOptions>()));
    let _: Files = Files::with_share(any::<&Files>(), any::<usize>());
}

fn keys_key() {
    implements!(Key: Clone + Eq + PartialEq + Send + Sync + Debug);
    let _ = Key {
        secret: any::<String>(),
        user: any::<String>(),
    };
}

fn keys_keys() {
    let _: BoxFuture<'_, Result<Option<Key>>> = Keys::find(any::<&dyn Keys>(), any::<&str>());
    #[derive(Debug)]
    struct Own;
    impl Keys for Own {
        fn find<'k>(&'k self, _: &'k str) -> BoxFuture<'k, Result<Option<Key>>> {
            any()
        }
    }
}

fn keys_one_key() {
    let _: OneKey = OneKey::new(any::<&str>(), any::<&str>(), any::<&str>());
    let _: Option<OneKey> = OneKey::from_environment();
    implements!(OneKey: Clone + Send + Sync + Keys + Debug);
}

fn keys() {
    let _: [&str; 2] = keys::VARIABLES;
    let _: [&str; 2] = keys::MINIO_VARIABLES;
}

fn keys_access_key() {
    let _: Result<Option<AccessKey>, String> = AccessKey::from_variables(any::<[&str; 2]>());
    let _: Result<AccessKey, String> = AccessKey::from_text(any::<&str>());
    implements!(AccessKey: Clone + Eq + PartialEq + Send + Sync + Debug);
    let _ = AccessKey {
        id: any::<String>(),
        secret: any::<String>(),
    };
}

fn keys_cluster_keys<A: IntoIterator<Item = OneKey>>() {
    let _: ClusterKeys = ClusterKeys::new(any::<&Client>(), any::<Option<OneKey>>());
    let _: ClusterKeys = ClusterKeys::and(any::<ClusterKeys>(), any::<A>());
    implements!(ClusterKeys: Send + Sync + Keys);
}

fn names() {
    let _: String = names::escape(any::<&OsStr>());
    let _: OsString = names::unescape(any::<&str>());
    let _: String = names::escape_typed(any::<&OsStr>());
}

fn view_advice() {
    let _: Vec<Advice> = Advice::for_upkeep(any::<&GetUpkeepResponse>());
    implements!(Advice: Clone + Eq + PartialEq + Send + Sync + Serialize + Debug + Display);
    let _ = Advice::Conflict {
        description: any::<String>(),
    };
    let _ = Advice::NotAdmitted {
        id: any::<String>(),
        address: any::<String>(),
        blocks: any::<u64>(),
    };
    let _ = Advice::EmptyDirectory {
        id: any::<String>(),
        address: any::<String>(),
    };
    let _ = Advice::DiskFailed {
        id: any::<String>(),
        address: any::<String>(),
        why: any::<String>(),
    };
    let _ = Advice::Open {
        meta_servers: any::<Vec<String>>(),
    };
    let _ = Advice::OldClients {
        networks: any::<Vec<String>>(),
        user: any::<String>(),
    };
    let _ = Advice::OldDataServers {
        ids: any::<Vec<String>>(),
    };
    let _ = Advice::WaitingForReports;
    let _ = Advice::ForeignBlocks { blocks: any::<u64>() };
    let _ = Advice::HeldBack {
        deletes: any::<u64>(),
        data_servers: any::<usize>(),
    };
}

fn view_data_server() {
    implements!(DataServer: Clone + From<&'static DataServerUpkeep> + Send + Sync + Serialize + Debug);
    let _: String = any::<DataServer>().id;
    let _: String = any::<DataServer>().address;
    let _: String = any::<DataServer>().zone;
    let _: DataServerState = any::<DataServer>().state;
    let _: bool = any::<DataServer>().alive;
    let _: Option<String> = any::<DataServer>().disk_failure;
    let _: u64 = any::<DataServer>().blocks;
    let _: u64 = any::<DataServer>().block_bytes;
    let _: u64 = any::<DataServer>().free_bytes;
    let _: f64 = any::<DataServer>().used_percent;
}

fn view_data_server_state() {
    implements!(DataServerState: Clone + Copy + Eq + PartialEq + Send + Sync + Serialize + Debug);
    let _ = DataServerState::Maintenance {
        left_ms: any::<u64>(),
    };
    match any::<DataServerState>() {
        DataServerState::EmptyDirectory
        | DataServerState::DiskFailed
        | DataServerState::Drained
        | DataServerState::Draining
        | DataServerState::Maintenance { .. }
        | DataServerState::Alive
        | DataServerState::Down
        | DataServerState::Silent => (),
    }
}

fn view_check_pages() {
    let _: CheckPages = CheckPages::new(any::<CheckFilesRequest>());
    let _: BoxFuture<'_, Result<Option<(CheckFilesResponse, bool)>>> =
        CheckPages::next(any::<&mut CheckPages>(), any::<&Client>());
    implements!(CheckPages: Send + Sync + Debug);
}

fn view_file_check() {
    let _: FileCounts = FileCheck::all(any::<&FileCheck>());
    let _: u64 = FileCheck::problems_left_out(any::<&FileCheck>());
    let _: Verdict = FileCheck::verdict(any::<&FileCheck>());
    implements!(FileCheck: Clone + Default + Send + Sync + Serialize + Debug);
    let _: FileCounts = any::<FileCheck>().counts;
    let _: FileCounts = any::<FileCheck>().kept;
    let _: Vec<FileReport> = any::<FileCheck>().problems;
}

fn view_file_health() {
    implements!(FileHealth: Clone + Copy + Eq + PartialEq + Send + Sync + Serialize + Debug);
    match any::<FileHealth>() {
        FileHealth::Healthy
        | FileHealth::UnderReplicated
        | FileHealth::Missing
        | FileHealth::OverReplicated
        | FileHealth::Unreported => (),
    }
}

fn view_file_report() {
    implements!(FileReport: Clone + From<&'static FileProblem> + Send + Sync + Serialize + Debug);
    let _: String = any::<FileReport>().path;
    let _: Option<String> = any::<FileReport>().snapshot;
    let _: Option<String> = any::<FileReport>().version;
    let _: u64 = any::<FileReport>().inode;
    let _: i64 = any::<FileReport>().size;
    let _: u32 = any::<FileReport>().expected_replicas;
    let _: FileHealth = any::<FileReport>().state;
    let _: u64 = any::<FileReport>().bad_blocks;
    let _: Vec<BlockProblem> = any::<FileReport>().blocks;
}

fn view() {
    let _: &str = view::IF_BLOCKS_ARE_LOST;
    let _: BoxFuture<'_, Result<FileCheck>> =
        view::check_files(any::<&Client>(), any::<&str>(), any::<u32>());
    let _: Duration = view::NODE_TIMEOUT;
    let _: BoxFuture<'_, Result<Vec<StopRisk>>> = view::check_stop(any::<&Client>(), any::<&[String]>());
    let _: BoxFuture<'_, ClusterView> = view::cluster(any::<&Client>());
}

fn view_verdict() {
    let _: Verdict = Verdict::of_content(any::<u64>(), any::<u64>(), any::<u64>());
    let _: bool = Verdict::is_healthy(any::<Verdict>());
    implements!(Verdict: Clone + Copy + Eq + Ord + PartialEq + PartialOrd + Send + Sync + Serialize + Debug + Display);
    let _ = Verdict::Missing(any::<u64>());
    let _ = Verdict::Damaged(any::<u64>());
    match any::<Verdict>() {
        Verdict::Healthy
        | Verdict::Unreported
        | Verdict::Degraded
        | Verdict::Missing(..)
        | Verdict::Damaged(..) => (),
    }
}

fn view_member() {
    implements!(Member: Clone + Send + Sync + Serialize + Debug);
    let _: String = any::<Member>().name;
    let _: MemberState = any::<Member>().state;
    let _: bool = any::<Member>().voter;
    let _: String = any::<Member>().grpc;
    let _: String = any::<Member>().raft;
    let _: Option<String> = any::<Member>().release;
}

fn view_member_state() {
    implements!(MemberState: Clone + Copy + Eq + PartialEq + Send + Sync + Serialize + Debug);
    match any::<MemberState>() {
        MemberState::Leader | MemberState::Voter | MemberState::Learner | MemberState::Leaving => (),
    }
}

fn view_meta_server() {
    let _: bool = MetaServer::is_healthy(any::<&MetaServer>());
    implements!(MetaServer: Clone + Send + Sync + Serialize + Debug);
    let _: Option<String> = any::<MetaServer>().name;
    let _: Option<Role> = any::<MetaServer>().role;
    let _: String = any::<MetaServer>().grpc;
    let _: Option<String> = any::<MetaServer>().raft;
    let _: Option<u64> = any::<MetaServer>().term;
    let _: Option<u64> = any::<MetaServer>().applied;
    let _: Option<u64> = any::<MetaServer>().lag;
    let _: Option<String> = any::<MetaServer>().incarnation;
    let _: Option<bool> = any::<MetaServer>().voter;
    let _: bool = any::<MetaServer>().reachable;
    let _: Option<u64> = any::<MetaServer>().free_space;
    let _: Option<String> = any::<MetaServer>().writes_refused;
    let _: Option<String> = any::<MetaServer>().problem;
}

fn view_statuses() {
    let _: BoxFuture<'_, ()> = Statuses::ask(any::<&mut Statuses>(), any::<&Client>(), any::<Vec<String>>());
    let _: BoxFuture<'_, Statuses> = Statuses::of_members(any::<&Client>(), any::<Option<Statuses>>());
    let _: BoxFuture<'_, (Statuses, Result<()>)> = Statuses::of_cluster(any::<&Client>());
    let _: &dyn Iterator<Item = &GetNodeStatusResponse> = &Statuses::answered(any::<&Statuses>());
    let _: Option<&GetNodeStatusResponse> = Statuses::leader(any::<&Statuses>());
    let _: Result<Vec<Member>> = Statuses::members(any::<&Statuses>());
    let _: Vec<MetaServer> = Statuses::meta_servers(any::<&Statuses>());
    implements!(Statuses: Clone + Default + Send + Sync + Debug);
}

fn view_failure_domain() {
    implements!(FailureDomain: Clone + Copy + Eq + PartialEq + Send + Sync + Debug);
    let _ = FailureDomain::Host;
    let _ = FailureDomain::Zone;
}

fn view_server_group() {
    let _: BoxFuture<'_, Result<ServerGroup>> =
        ServerGroup::find(any::<&Client>(), any::<FailureDomain>(), any::<&[String]>());
    let _: Vec<String> = ServerGroup::names(any::<&ServerGroup>());
    implements!(ServerGroup: Clone + Default + Send + Sync + Serialize + Debug);
    let _: BTreeSet<String> = any::<ServerGroup>().meta_servers;
    let _: Vec<DataServerUpkeep> = any::<ServerGroup>().data_servers;
}

fn view_stop_risk() {
    implements!(StopRisk: Clone + Eq + PartialEq + Send + Sync + Serialize + Debug + Display);
    let _ = StopRisk::Reported {
        description: any::<String>(),
    };
    let _ = StopRisk::Unreadable {
        blocks: any::<u64>(),
        servers: any::<usize>(),
    };
    let _ = StopRisk::SingleReplica { blocks: any::<u64>() };
}

fn view_cluster_view() {
    implements!(ClusterView: Clone + Send + Sync + Serialize + Debug);
    let _: Option<String> = any::<ClusterView>().cluster_id;
    let _: Option<String> = any::<ClusterView>().leader;
    let _: Health = any::<ClusterView>().health;
    let _: Vec<MetaServer> = any::<ClusterView>().meta_servers;
    let _: Option<Vec<DataServer>> = any::<ClusterView>().data_servers;
    let _: u64 = any::<ClusterView>().relocations;
    let _: Vec<Advice> = any::<ClusterView>().advice;
}

fn view_health() {
    implements!(Health: Clone + Eq + PartialEq + Send + Sync + Serialize + Debug);
    let _ = Health::Unavailable(any::<Error>());
    match any::<Health>() {
        Health::Healthy | Health::Degraded | Health::Unavailable(..) => (),
    }
}

#[allow(unused_qualifications)] // These paths are exports, too.
fn root() {
    let _: StatePieces = any::<BoxStream<'static, Result<(Bytes, Vec<StoredBlocks>)>>>();
    let _: minfs_client::view::Role;
    let _: minfs_client::ByteRange;
    let _: minfs_client::ChangedPath;
    let _: minfs_client::Reason;
}

fn client<A: Into<Target> + Send, B: Fn(&Target, &Node) + Send + Sync + 'static>() {
    let _: BoxFuture<'_, Result<(StateSummary, StatePieces)>> =
        Client::read_state_with(any::<&Client>(), any::<ReadStateRequest>());
    gives::<Result<Vec<Block>>>(Client::locate_blocks(
        any::<&Client>(),
        any::<LocateBlocksRequest>(),
    ));
    gives::<Result<Vec<u64>>>(Client::place_lost_blocks(
        any::<&Client>(),
        any::<PlaceLostBlocksRequest>(),
    ));
    gives::<Result<ListBackupsResponse>>(Client::backups(any::<&Client>()));
    let _: Client = Client::with_rights_by_policy(any::<&Client>(), any::<&[Grant]>());
    let _: Client = Client::with_local(any::<&Client>(), any::<Arc<dyn LocalDataServer>>());
    let _: Client = Client::linearizable(any::<&Client>());
    let _: Client = Client::for_mount(any::<&Client>());
    gives::<Result<Vec<Mount>>>(Client::mounts(any::<&Client>()));
    gives::<Result<()>>(Client::end_mount(any::<&Client>(), any::<u64>()));
    let _: BoxFuture<'_, Result<String>> =
        Client::metrics(any::<&Client>(), any::<&str>(), any::<Duration>());
    gives::<Result<Vec<BlockSize>>>(Client::block_sizes(any::<&Client>(), any::<Vec<u64>>()));
    gives::<Result<Node>>(Client::stat_handle(any::<&Client>(), any::<Handle>()));
    gives::<Result<Block>>(Client::locate_patched(
        any::<&Client>(),
        any::<u64>(),
        any::<Bytes>(),
    ));
    gives::<Result<ListVersionsResponse>>(Client::list_versions(
        any::<&Client>(),
        any::<ListObjectsRequest>(),
    ));
    gives::<Result<ObjectVersion>>(Client::stat_version(
        any::<&Client>(),
        any::<A>(),
        any::<&str>(),
        any::<&str>(),
    ));
    let _: Client = Client::on_stand_in(any::<&Client>(), any::<B>());
    gives::<Result<Watch>>(Client::watch(any::<&Client>(), any::<A>()));
    gives::<Result<Watch>>(Client::watch_after(any::<&Client>(), any::<A>(), any::<Moment>()));
    gives::<Result<Moment>>(Client::last_change(any::<&Client>(), any::<A>()));
}

fn error() {
    let _: Option<Reason> = Error::reason(any::<&Error>());
    implements!(TransferError: From<Error>);
    implements!(Error: From<InvalidAddress> + From<Refusal>);
}

fn local_data_server() {
    let _: &str = LocalDataServer::address(any::<&dyn LocalDataServer>());
    let _: Option<(u64, Vec<Bytes>)> =
        LocalDataServer::read_cached(any::<&dyn LocalDataServer>(), any::<u64>(), any::<&Range<u64>>());
    let _: BoxFuture<'_, bool> =
        LocalDataServer::write(any::<&dyn LocalDataServer>(), any::<u64>(), any::<Bytes>());
    #[derive(Debug)]
    struct Own;
    impl LocalDataServer for Own {
        fn address(&self) -> &str {
            any()
        }
        fn read_cached(&self, _: u64, _: &Range<u64>) -> Option<(u64, Vec<Bytes>)> {
            any()
        }
        fn write(&self, _: u64, _: Bytes) -> BoxFuture<'_, bool> {
            any()
        }
    }
}

fn moment() {
    let _: Moment = Moment::of_version(any::<u64>());
    let _: Option<Moment> = Moment::stand_in(any::<Moment>(), any::<&Node>());
}

fn pages() {
    let _: Pages = Pages::after(any::<Pages>(), any::<&str>(), any::<u32>());
    let _: BoxFuture<'_, Result<Option<ListPage>>> = Pages::next_page(any::<&mut Pages>());
    implements!(Pages: Sync);
}

fn cluster_settings() {
    implements!(ClusterSettings: Clone + Copy + Send + Sync + Debug);
    let _: u64 = any::<ClusterSettings>().block_size;
    let _: u32 = any::<ClusterSettings>().replication;
    let _: u64 = any::<ClusterSettings>().max_file_size;
}

fn session() {
    gives::<Result<Session>>(Session::open(any::<&Client>()));
    let _: Duration = Session::clock();
    let _: Receiver<Option<(Duration, minfs_leases::Renewal)>> = Session::renewals(any::<&Session>());
    let _: u64 = Session::id(any::<&Session>());
    let _: ClusterSettings = Session::settings(any::<&Session>());
    let _: bool = Session::has_ended(any::<&Session>());
    gives::<()>(Session::ended(any::<&Session>()));
    let _: BoxFuture<'static, Result<operation_result::Result>> =
        Session::change(any::<&Session>(), any::<Operation>(), any::<Time>());
    let _: BoxFuture<'static, Result<operation_result::Result>> =
        Session::change_once(any::<&Session>(), any::<Operation>(), any::<Time>());
    gives::<()>(Session::pause(any::<Instant>()));
    Session::tell(any::<&Session>(), any::<Operation>());
    let _: bool = Session::has_room(any::<&Session>());
    let _: u64 = Session::write_behind(
        any::<&Session>(),
        any::<Operation>(),
        any::<Time>(),
        any::<Option<(Files, Patch)>>(),
    );
    let _: u64 = Session::committed(any::<&Session>());
    gives::<bool>(Session::barrier(any::<&Session>(), any::<u64>()));
    Session::acknowledge(any::<&Session>(), any::<Instant>());
    gives::<()>(Session::close(any::<&Session>()));
    implements!(Session: Clone + Send + Sync + Debug);
}

fn watch() {
    let _: Moment = Watch::moment(any::<&Watch>());
    implements!(Watch: Send + Unpin + Stream<Item = Result<Vec<ChangedPath>, Error>> + Debug);
}
