// A program that uses the whole API of `minfs-client` as release 0.3.0 has it, `testing` aside. It is compiled and never run.
//
// Do not change a line: if it does not compile, the programs of users do not either. A release only adds lines.
//
// Structs are built with all their fields, and enums are matched without a wildcard, so a new field or variant fails, too.
// Messages and their `oneof`s are the exception, because protobuf lets them grow.

use std::collections::BTreeMap;
use std::fmt::{Debug, Display};
use std::fs::Metadata;
use std::hash::Hash;
use std::io::{self, Read, Write};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use futures::stream::{BoxStream, Stream};
use minfs_client::files::{
    self, Begun, Content, Fetched, Files, Opened, Progress, Stored, TransferError, TransferOptions, Written,
    attributes_of, md5_of, time_of,
};
use minfs_client::proto::address::InvalidAddress;
use minfs_client::proto::admin::{
    ChangeMembersRequest, CheckFilesRequest, CheckFilesResponse, CheckStopRequest, CheckStopResponse,
    GetKeyResponse, GetNodeStatusResponse, GetUpkeepResponse, StateSummary, User, VerifyStateResponse,
    change_data_server_request, user_change,
};
use minfs_client::proto::dfs::{
    ClusterInfo, FileType, GetLeaderResponse, GetReplicationInfoResponse, HeartbeatRequest,
    HeartbeatResponse, MetaServerMsg,
};
use minfs_client::proto::v1::{
    self, Allocated, Block, Compose, Condition, Finalize, ListObjectsRequest, ListObjectsResponse,
    ListSnapshotsResponse, LocateResponse, Restored,
};
use minfs_client::{
    AttributeChange, Client, Error, Kind, MAX_OPERATIONS, Moment, NewKey, Node, Operation, Options, Outcome,
    Pages, Quota, Replace, Result, Source, StateStream, Target, Token, TokenLimit, Version, host_port,
};
use minfs_security::{Mode, NotAToken, Settings, Tls, TlsError, TokenError};
use tonic::Code;

/// A value of exactly this type.
pub(super) fn any<T>() -> T {
    unreachable!("this program is never run")
}

/// Takes a future with this output that may move between threads.
pub(super) fn gives<T>(_: impl Future<Output = T> + Send) {}

/// The same for a future that the release does not let move.
fn gives_here<T>(_: impl Future<Output = T>) {}

macro_rules! implements {
    ($type:ty: $($traits:tt)+) => {{
        fn check<T: $($traits)+>() {}
        check::<$type>();
    }};
}
pub(super) use implements;

fn connections() {
    implements!(Options: Debug + Clone + Default + Send + Sync);
    let _ = Options {
        timeout: any::<Duration>(),
        attempt_timeout: any::<Duration>(),
        legacy_server: any::<bool>(),
        pinned: any::<bool>(),
        user: any::<String>(),
        token: any::<Option<Token>>(),
        tls: any::<Tls>(),
    };
    implements!(Client: Debug + Clone + Send + Sync);
    gives::<Result<Client>>(Client::connect(any::<Source>(), any::<Options>()));
    let _: Duration = Client::timeout(any::<&Client>());
    let _: Client = Client::with_timeout(any::<&Client>(), any::<Duration>());
    let _: Vec<String> = Client::addresses(any::<&Client>());
    let _: Client = Client::at(any::<&Client>(), any::<Moment>());
    let _: Client = Client::acting_for(any::<&Client>(), any::<&str>());
    let _: Moment = Client::moment(any::<&Client>());
    let _: &Options = Client::options(any::<&Client>());
    implements!(Source: Debug + Clone + PartialEq + Eq + Send + Sync);
    let _ = Source::Servers(any::<Vec<String>>());
    let _ = Source::Etcd(any::<Vec<String>>());
    match any::<Source>() {
        Source::Servers(_) | Source::Etcd(_) => (),
    }
    let _: Result<Source, Error> = Source::servers(any::<&str>());
    let _: Result<Source, Error> = Source::etcd(any::<&str>());
    implements!(Moment: Debug + Clone + Copy + Default + PartialEq + Eq + Hash + Send + Sync);
    let _: Moment = Moment::PRESENT;
    let _: Moment = Moment::time(any::<i64>());
    let _: Moment = Moment::of_change(any::<u64>());
    let _: Moment = Moment::before(any::<Moment>());
    let _: i64 = Moment::unix_ms(any::<Moment>());
    let _: u64 = Moment::number(any::<Moment>());
    let _: Tls = Tls::off();
    let _: Result<Tls, TlsError> = Tls::open(&Settings {
        tls: any::<Mode>(),
        dir: any::<PathBuf>(),
    });
    match any::<&Tls>().mode() {
        Mode::Off | Mode::Optional | Mode::Required => (),
    }
}

fn errors() {
    implements!(Error: Debug + Clone + PartialEq + Eq + std::error::Error + Send + Sync);
    let _ = Error::NotFound(any::<String>());
    let _ = Error::AlreadyExists(any::<String>());
    let _ = Error::InvalidArgument(any::<String>());
    let _ = Error::FailedPrecondition(any::<String>());
    let _ = Error::Denied(any::<String>());
    let _ = Error::Unavailable(any::<String>());
    let _ = Error::OutcomeUnknown(any::<String>());
    let _ = Error::Server {
        code: any::<Code>(),
        message: any::<String>(),
    };
    let _ = Error::Address(any::<InvalidAddress>());
    match any::<Error>() {
        Error::NotFound(_)
        | Error::AlreadyExists(_)
        | Error::InvalidArgument(_)
        | Error::FailedPrecondition(_)
        | Error::Denied(_)
        | Error::Unavailable(_)
        | Error::OutcomeUnknown(_)
        | Error::Server { .. }
        | Error::Address(_) => (),
    }
    let _: &'static str = Error::kind(any::<&Error>());
    let _: bool = Error::is_user_mistake(any::<&Error>());
    implements!(TransferError: Debug + std::error::Error + Send + Sync);
    let _ = TransferError::Meta(any::<Error>());
    let _ = TransferError::Local {
        path: any::<PathBuf>(),
        source: any::<io::Error>(),
    };
    let _ = TransferError::DataServers(any::<String>());
    let _ = TransferError::Changed(any::<String>());
    let _ = TransferError::Damaged(any::<String>());
    match any::<TransferError>() {
        TransferError::Meta(_)
        | TransferError::Local { .. }
        | TransferError::DataServers(_)
        | TransferError::Changed(_)
        | TransferError::Damaged(_) => (),
    }
    implements!(Error: From<InvalidAddress>);
    implements!(TransferError: From<Error>);
    let _: std::result::Result<u8, Error> = any::<Result<u8>>();
}

fn changes<T: Into<Target> + Send, K: Into<Kind> + Send>() {
    let _: usize = MAX_OPERATIONS;
    gives::<Result<Outcome>>(Client::change(any::<&Client>(), any::<Operation>()));
    gives::<Result<Vec<Result<Outcome>>>>(Client::change_each(any::<&Client>(), any::<Vec<Operation>>()));
    gives::<Result<Vec<Outcome>>>(Client::change_all(any::<&Client>(), any::<Vec<Operation>>()));
    gives::<Result<()>>(Client::create(any::<&Client>(), any::<T>(), any::<K>()));
    gives::<Result<()>>(Client::create_link(any::<&Client>(), any::<T>(), any::<&str>()));
    gives::<Result<Vec<String>>>(Client::create_with_parents(any::<&Client>(), any::<&str>()));
    gives::<Result<()>>(Client::delete(any::<&Client>(), any::<T>(), any::<bool>()));
    gives::<Result<()>>(Client::rename(
        any::<&Client>(),
        any::<T>(),
        any::<T>(),
        any::<Replace>(),
    ));
    gives::<Result<()>>(Client::set_attributes(
        any::<&Client>(),
        any::<T>(),
        any::<AttributeChange>(),
    ));
    gives::<Result<()>>(Client::set_quota(any::<&Client>(), any::<T>(), any::<Quota>()));
    gives::<Result<()>>(Client::set_replicas(any::<&Client>(), any::<T>(), any::<u32>()));
    gives::<Result<()>>(Client::copy(
        any::<&Client>(),
        any::<T>(),
        any::<T>(),
        any::<bool>(),
    ));
    gives::<Result<Allocated>>(Client::allocate(any::<&Client>(), any::<T>(), any::<u64>()));
    gives::<Result<Allocated>>(Client::allocate_behind(
        any::<&Client>(),
        any::<T>(),
        any::<u64>(),
        any::<u64>(),
    ));
    gives::<Result<u64>>(Client::finalize(
        any::<&Client>(),
        any::<T>(),
        any::<&Allocated>(),
        any::<Finalize>(),
    ));
    gives::<Result<u64>>(Client::compose(any::<&Client>(), any::<T>(), any::<Compose>()));
    gives::<Result<()>>(Client::join(any::<&Client>(), any::<&[Target]>(), any::<T>()));
    gives::<Result<()>>(Client::delete_forever(
        any::<&Client>(),
        any::<T>(),
        any::<bool>(),
    ));
    gives::<Result<Restored>>(Client::restore(
        any::<&Client>(),
        any::<T>(),
        any::<Option<Target>>(),
    ));
    gives::<Result<Moment>>(Client::create_snapshot(any::<&Client>(), any::<&str>()));
    gives::<Result<()>>(Client::delete_snapshot(any::<&Client>(), any::<&str>()));
    const { assert!(MAX_OPERATIONS >= 1000) };
}

fn reads<T: Into<Target> + Send>() {
    gives::<Result<Node>>(Client::stat(any::<&Client>(), any::<T>()));
    gives::<Result<Node>>(Client::stat_link(any::<&Client>(), any::<T>()));
    gives::<Result<Vec<Node>>>(Client::list(any::<&Client>(), any::<T>()));
    let _: Result<Pages> = Client::pages(any::<&Client>(), any::<T>(), any::<&str>());
    gives::<Result<LocateResponse>>(Client::locate(any::<&Client>(), any::<T>()));
    gives::<Result<Block>>(Client::renew_ticket(any::<&Client>(), any::<&Block>()));
    gives::<Result<Vec<Result<LocateResponse>>>>(Client::locate_each(any::<&Client>(), any::<Vec<Target>>()));
    gives::<Result<Vec<Version>>>(Client::history(any::<&Client>(), any::<T>()));
    gives::<Result<Vec<Version>>>(Client::deleted(any::<&Client>(), any::<T>()));
    gives::<Result<ListObjectsResponse>>(Client::list_objects(
        any::<&Client>(),
        any::<ListObjectsRequest>(),
    ));
    gives::<Result<ListSnapshotsResponse>>(Client::snapshots(any::<&Client>()));
    implements!(Pages: Debug + Send);
    gives::<Result<Option<Vec<Node>>>>(Pages::next(any::<&mut Pages>()));
}

fn servers() {
    implements!(StateStream: Send);
    let _ = StateStream {
        summary: any::<StateSummary>(),
        records: any::<BoxStream<'static, Result<Bytes>>>(),
    };
    gives::<Result<ClusterInfo>>(Client::cluster_info(any::<&Client>()));
    gives::<Result<GetReplicationInfoResponse>>(Client::replication_info(any::<&Client>(), any::<&str>()));
    gives::<Result<HeartbeatResponse>>(Client::heartbeat(any::<&Client>(), any::<HeartbeatRequest>()));
    gives::<Result<GetLeaderResponse>>(Client::leader(any::<&Client>()));
    gives::<()>(Client::prefer_leader(any::<&Client>()));
    gives::<Result<GetNodeStatusResponse>>(Client::node_status(
        any::<&Client>(),
        any::<&str>(),
        any::<Duration>(),
    ));
    gives::<Result<VerifyStateResponse>>(Client::verify_state(
        any::<&Client>(),
        any::<&str>(),
        any::<bool>(),
        any::<Duration>(),
    ));
    gives::<Result<StateStream>>(Client::read_state(any::<&Client>()));
    gives::<Result<CheckFilesResponse>>(Client::check_files(any::<&Client>(), any::<CheckFilesRequest>()));
    gives::<Result<GetUpkeepResponse>>(Client::upkeep(any::<&Client>()));
    gives::<Result<u64>>(Client::allow_mass_delete(any::<&Client>()));
    gives::<Result<()>>(Client::admit_data_server(any::<&Client>(), any::<&str>()));
    gives::<Result<()>>(Client::change_members(
        any::<&Client>(),
        any::<ChangeMembersRequest>(),
    ));
    gives::<Result<String>>(Client::change_data_server(
        any::<&Client>(),
        any::<&str>(),
        any::<change_data_server_request::Change>(),
    ));
    gives::<Result<CheckStopResponse>>(Client::check_stop(any::<&Client>(), any::<CheckStopRequest>()));
    let _: String = host_port(any::<&MetaServerMsg>());
}

fn users() {
    implements!(NewKey: Clone + PartialEq + Eq + Debug + Send + Sync);
    let _ = NewKey {
        id: any::<String>(),
        secret: any::<String>(),
    };
    gives::<Result<()>>(Client::change_user(
        any::<&Client>(),
        any::<&str>(),
        any::<user_change::Change>(),
    ));
    gives::<Result<Vec<User>>>(Client::users(any::<&Client>()));
    gives::<Result<NewKey>>(Client::add_key(any::<&Client>(), any::<&str>()));
    gives::<Result<(Token, String)>>(Client::add_token(any::<&Client>(), any::<&str>()));
    gives::<Result<GetKeyResponse>>(Client::key(any::<&Client>(), any::<&str>()));
    implements!(TokenLimit: Clone + Debug + PartialEq + Eq + Display + FromStr + Send + Sync);
    let _ = TokenLimit::Below(any::<String>());
    let _ = TokenLimit::Until(any::<i64>());
    match any::<TokenLimit>() {
        TokenLimit::Below(_) | TokenLimit::ReadOnly | TokenLimit::Until(_) => (),
    }
    implements!(Token: Clone + PartialEq + Eq + Display + Debug + FromStr + Send + Sync);
    let _: Token = Token::new(any::<&str>(), any::<&str>(), any::<&str>());
    let _: Token = Token::narrow(any::<Token>(), any::<TokenLimit>());
    let _: &str = Token::user(any::<&Token>());
    let _: &str = Token::key(any::<&Token>());
    let _: &[TokenLimit] = Token::limits(any::<&Token>());
    let _: bool = Token::is_made_with(any::<&Token>(), any::<&str>());
    let _: Result<Option<Token>, TokenError> = Token::from_environment();
    implements!(NotAToken: Clone + Copy + Debug + PartialEq + Eq + std::error::Error + Send + Sync);
}

fn contents<P: Into<PathBuf>>() {
    implements!(Content: Debug + Send);
    let _ = Content {
        source: any::<files::Source>(),
        is_in_memory: any::<bool>(),
        size: any::<Option<u64>>(),
        name: any::<PathBuf>(),
        md5: any::<Option<String>>(),
        attributes: any::<AttributeChange>(),
        condition: any::<Option<Condition>>(),
    };
    let _: Content = Content::new(any::<files::Source>(), any::<Option<u64>>(), any::<P>());
    gives::<Result<Content, TransferError>>(Content::open(any::<&Path>()));
    gives::<Result<String, TransferError>>(md5_of(any::<&Path>()));
    let _: AttributeChange = attributes_of(any::<&Metadata>());
    let _: SystemTime = time_of(any::<i64>());
    implements!(TransferOptions: Debug + Clone + Default + Send + Sync);
    let _ = TransferOptions {
        jobs: any::<usize>(),
        job_bytes: any::<u64>(),
        stall: any::<Duration>(),
        pause: any::<Duration>(),
        read_back: any::<bool>(),
    };
    implements!(Files: Debug + Clone + Send + Sync);
    let _: Files = Files::new(any::<Client>(), any::<TransferOptions>());
    let _: &Client = Files::client(any::<&Files>());
    let _: Files = Files::with_client(any::<&Files>(), any::<Client>());
    let _: Files = Files::with_own_permits(any::<&Files>());
    let _: bool = Files::is_short_of_memory(any::<&Files>());
    let _: files::Source = any::<Box<dyn Read + Send>>();
    let _: Progress<'_> = any::<&(dyn Fn(i64) + Sync)>();
}

fn writes() {
    implements!(Stored: Debug + Clone + PartialEq + Eq + Send + Sync);
    let _ = Stored {
        size: any::<u64>(),
        md5: any::<String>(),
        under_replicated_blocks: any::<u64>(),
    };
    gives_here::<Result<Stored, TransferError>>(Files::put(
        any::<&Files>(),
        any::<Content>(),
        any::<&str>(),
        any::<Progress<'_>>(),
    ));
    gives::<Result<u64>>(Files::finish(
        any::<&Files>(),
        any::<&str>(),
        any::<&Written>(),
        any::<AttributeChange>(),
        any::<Option<Condition>>(),
    ));
    gives_here::<Result<u64, TransferError>>(Files::append(
        any::<&Files>(),
        any::<Content>(),
        any::<&str>(),
        any::<Progress<'_>>(),
    ));
    gives_here::<Result<u64, TransferError>>(Files::write_at(
        any::<&Files>(),
        any::<Content>(),
        any::<&str>(),
        any::<u64>(),
        any::<Progress<'_>>(),
    ));
    gives_here::<Result<(), TransferError>>(Files::truncate(any::<&Files>(), any::<&str>(), any::<u64>()));
    gives_here::<Result<Stored, TransferError>>(Files::copy(
        any::<&Files>(),
        any::<&Files>(),
        any::<&str>(),
        any::<&str>(),
        any::<Progress<'_>>(),
    ));
    gives_here::<Result<bool, TransferError>>(Files::rewrite(any::<&Files>(), any::<&str>()));
    gives_here::<Result<Option<bool>, TransferError>>(Files::is_copy(
        any::<&Files>(),
        any::<&str>(),
        any::<&Files>(),
        any::<&str>(),
        any::<Progress<'_>>(),
    ));
}

fn writes_in_steps<S: Stream<Item = Result<Bytes, E>> + Unpin + Send, E: From<TransferError> + Send>() {
    implements!(Begun: Debug + Send + Sync);
    gives::<Result<Begun>>(Files::begin(any::<&Files>(), any::<&str>(), any::<u64>()));
    let _: Option<Begun> = Files::begin_small(any::<&Files>(), any::<u64>());
    gives::<Result<Written, E>>(Files::write_stream(any::<&Files>(), any::<Begun>(), any::<S>()));
    implements!(Written: Debug + Default + Send + Sync);
    let _: u64 = Written::size(any::<&Written>());
    let _: &str = Written::md5(any::<&Written>());
    let _: u32 = Written::crc32c(any::<&Written>());
    let _: bool = Written::is_small(any::<&Written>());
    gives::<Result<usize, TransferError>>(Files::store(
        any::<&Files>(),
        any::<&Block>(),
        any::<u32>(),
        any::<Bytes>(),
    ));
}

fn downloads<W: Write + Send + 'static>() {
    implements!(Fetched: Debug + Clone + PartialEq + Eq + Send + Sync);
    let _ = Fetched {
        size: any::<u64>(),
        md5: any::<String>(),
        verified: any::<bool>(),
    };
    gives_here::<Result<Fetched, TransferError>>(Files::get(
        any::<&Files>(),
        any::<&str>(),
        any::<&Path>(),
        any::<Progress<'_>>(),
    ));
    gives_here::<Result<Fetched, TransferError>>(Files::read_to(
        any::<&Files>(),
        any::<&str>(),
        any::<W>(),
        any::<&Path>(),
        any::<Progress<'_>>(),
    ));
    gives::<Result<Node, Error>>(Files::stat_file(any::<&Files>(), any::<&str>()));
    implements!(Opened: Debug + Send + Sync);
    let _: &Node = Opened::node(any::<&Opened>());
    let _: &[Block] = Opened::blocks(any::<&Opened>());
    gives::<Result<Opened, TransferError>>(Files::open(any::<&Files>(), any::<&str>()));
    let _: BoxStream<'static, Result<Bytes, TransferError>> =
        Files::stream(any::<&Files>(), any::<&Opened>(), any::<Range<u64>>());
}

// The fields of all other messages are in tests/golden/release/protos.txt.
fn messages() {
    let _ = Target {
        directory: any::<u64>(),
        path: any::<String>(),
        ..Default::default()
    };
    let _ = Quota {
        bytes: any::<Option<u64>>(),
        files: any::<Option<u64>>(),
        ..Default::default()
    };
    let _ = AttributeChange {
        mode: any::<Option<u32>>(),
        uid: any::<Option<u32>>(),
        gid: any::<Option<u32>>(),
        mtime_ms: any::<Option<i64>>(),
        set_extended: any::<BTreeMap<String, Vec<u8>>>(),
        remove_extended: any::<Vec<String>>(),
        ..Default::default()
    };
    let _ = Node {
        name: any::<String>(),
        inode: any::<u64>(),
        kind: any::<i32>(),
        size: any::<u64>(),
        mtime_ms: any::<i64>(),
        mode: any::<u32>(),
        uid: any::<u32>(),
        gid: any::<u32>(),
        extended: any::<BTreeMap<String, Vec<u8>>>(),
        md5: any::<String>(),
        link_to: any::<String>(),
        version: any::<u64>(),
        files: any::<u64>(),
        quota: any::<Option<Quota>>(),
        keeps_versions: any::<bool>(),
        crc32c: any::<Option<u32>>(),
        ..Default::default()
    };
    let _ = Version {
        node: any::<Option<Node>>(),
        until: any::<u64>(),
        ended_by: any::<i32>(),
        caller: any::<String>(),
        ..Default::default()
    };
    let _ = Block {
        ticket: any::<Bytes>(),
        content: any::<Bytes>(),
        ..Default::default()
    };
    let _ = v1::Put {
        content: any::<Bytes>(),
        ..Default::default()
    };
    let _: Kind = any::<&Node>().kind();
    let _: v1::Change = any::<&Version>().ended_by();
    let _: Condition = Condition::MISSING;
}

fn traits_of_messages() {
    implements!(Target: Clone + Debug + Default + PartialEq + Send + Sync + Eq + Hash + From<&'static str> + From<&'static String>);
    implements!(Quota: Clone + Debug + Default + PartialEq + Send + Sync + Copy + Eq);
    implements!(Condition: Clone + Debug + Default + PartialEq + Send + Sync + Copy + Eq);
    implements!(AttributeChange: Clone + Debug + Default + PartialEq + Send + Sync);
    implements!(Node: Clone + Debug + Default + PartialEq + Send + Sync);
    implements!(Version: Clone + Debug + Default + PartialEq + Send + Sync);
    implements!(Kind: Clone + Debug + Default + PartialEq + Send + Sync + Copy + Ord + Hash + From<FileType> + TryFrom<i32> + Into<i32>);
    implements!(Replace: Clone + Debug + Default + PartialEq + Send + Sync + Copy + Ord + Hash + TryFrom<i32> + Into<i32>);
    implements!(Operation: Clone + Debug + PartialEq + Send + Sync);
    implements!(Outcome: Clone + Debug + PartialEq + Send + Sync);
}

fn variants_of_messages() {
    match any::<Kind>() {
        Kind::File | Kind::Directory | Kind::Symlink => (),
    }
    match any::<Replace>() {
        Replace::No | Replace::Yes | Replace::Exchange => (),
    }
    let _ = Operation::Create(any::<v1::Create>());
    let _ = Operation::Delete(any::<v1::Delete>());
    let _ = Operation::Rename(any::<v1::Rename>());
    let _ = Operation::SetAttributes(any::<v1::SetAttributes>());
    let _ = Operation::SetRules(any::<v1::SetRules>());
    let _ = Operation::Copy(any::<v1::Copy>());
    let _ = Operation::Restore(any::<v1::Restore>());
    let _ = Operation::CreateSnapshot(any::<v1::CreateSnapshot>());
    let _ = Operation::DeleteSnapshot(any::<v1::DeleteSnapshot>());
    let _ = Operation::Allocate(any::<v1::Allocate>());
    let _ = Operation::Finalize(any::<Finalize>());
    let _ = Operation::Compose(any::<Compose>());
    let _ = Operation::DeleteForever(any::<v1::DeleteForever>());
    let _ = Operation::ForgetChange(any::<v1::ForgetChange>());
    let _ = Operation::SetReplicas(any::<v1::SetReplicas>());
    let _ = Operation::Put(any::<v1::Put>());
    let _ = Operation::Require(any::<v1::Require>());
    let _ = Outcome::Refusal(any::<v1::Refusal>());
    let _ = Outcome::Done(any::<v1::Done>());
    let _ = Outcome::Created(any::<v1::Created>());
    let _ = Outcome::Restored(any::<Restored>());
    let _ = Outcome::Allocated(any::<Allocated>());
    let _ = Outcome::Finalized(any::<v1::Finalized>());
    let _ = Outcome::SnapshotCreated(any::<v1::SnapshotCreated>());
}
