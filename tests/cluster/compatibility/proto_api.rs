//! The same as `client_api.rs` for what `minfs_client::proto` has besides messages. Do not change a line.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt::{Debug, Display};
use std::hash::Hash;
use std::io;
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use minfs_client::proto::address::InvalidAddress;
use minfs_client::proto::{self, Rpc, blocks, channel, cluster_id, codec, direct_reads, metadata};
use prost::Message;
use tonic::Status;
use tonic::codegen::http::HeaderMap;
use tonic::transport::Endpoint;

use super::client_api::{any, gives, implements};

fn addresses() {
    use proto::address::{HostPort, parse_list};

    implements!(InvalidAddress: Clone + Debug + PartialEq + Eq + std::error::Error + Send + Sync);
    let _ = InvalidAddress(any::<String>());
    implements!(HostPort<'static>: Clone + Copy + Debug + PartialEq + Eq + Send + Sync);
    let _ = HostPort {
        host: any::<&str>(),
        port: any::<u16>(),
    };
    let _: Option<HostPort<'_>> = HostPort::split(any::<&str>());
    let _: Result<HostPort<'_>, InvalidAddress> = HostPort::parse(any::<&str>());
    let _: Option<IpAddr> = HostPort::ip(any::<&HostPort<'_>>());
    let _: bool = HostPort::is_unspecified(any::<&HostPort<'_>>());
    let _: bool = HostPort::is_loopback(any::<&HostPort<'_>>());
    let _: IpAddr = HostPort::listen_ip(any::<&HostPort<'_>>());
    let _: Result<Vec<String>, InvalidAddress> = parse_list(any::<&str>());
    let _: u32 = channel::MAX_FRAME;
    let _: Result<Endpoint, InvalidAddress> = channel::endpoint(any::<&str>());
}

fn paths() {
    use proto::path::{CleanPath, InvalidPath, MAX_NAME_BYTES, MAX_PATH_BYTES};

    implements!(InvalidPath: Clone + Debug + PartialEq + Eq + std::error::Error + Send + Sync);
    let _ = InvalidPath(any::<String>());
    implements!(CleanPath: Clone + PartialEq + Eq + PartialOrd + Ord + Hash + Display + Debug + Send + Sync);
    let _: usize = MAX_PATH_BYTES;
    let _: usize = MAX_NAME_BYTES;
    let _: CleanPath = CleanPath::root();
    let _: Result<CleanPath, InvalidPath> = CleanPath::parse(any::<&str>());
    let _: &str = CleanPath::as_str(any::<&CleanPath>());
    let _: bool = CleanPath::is_root(any::<&CleanPath>());
    let _: Option<&str> = CleanPath::names(any::<&CleanPath>()).next();
    let _: Option<(CleanPath, &str)> = CleanPath::split_last(any::<&CleanPath>());
    let _: CleanPath = CleanPath::child(any::<&CleanPath>(), any::<&str>());
    let _: String = CleanPath::child_text(any::<&CleanPath>(), any::<&str>());
}

fn object_keys() {
    use proto::object_keys::{
        IMPLICIT, ITSELF, MAX_KEY_BYTES, Meaning, UPLOADS, is_reserved, names_of, path_of, push_part,
    };

    let _: usize = MAX_KEY_BYTES;
    let _: &str = ITSELF;
    let _: &str = UPLOADS;
    let _: &str = IMPLICIT;
    implements!(Meaning<'static>: Clone + Copy + Debug + PartialEq + Eq + Send + Sync);
    let _ = Meaning::Part(any::<&str>());
    let _ = Meaning::Beginning(any::<&str>());
    match any::<Meaning<'_>>() {
        Meaning::Part(_) | Meaning::Beginning(_) | Meaning::Itself | Meaning::Uploads => (),
    }
    let _: Meaning<'_> = Meaning::of(any::<&str>());
    let _: bool = is_reserved(any::<&str>());
    push_part(any::<&mut String>(), any::<&str>());
    let _: String = path_of(any::<&str>());
    let _: Vec<Cow<'_, str>> = names_of(any::<&str>());
}

fn etcd() {
    use proto::etcd::{
        DATA_SERVERS, EtcdError, KeepAlive, Key, KeyEvent, Link, Listing, META_SERVERS, Watch, Write,
        connect_options,
    };

    let _: &str = META_SERVERS;
    let _: &str = DATA_SERVERS;
    let _: io::Result<etcd_client::ConnectOptions> = connect_options(any::<Option<&Path>>());
    implements!(Key: Clone + Debug + PartialEq + Eq + Send + Sync);
    let _ = Key {
        name: any::<Vec<u8>>(),
        value: any::<Vec<u8>>(),
        mod_revision: any::<i64>(),
        lease: any::<i64>(),
    };
    implements!(KeyEvent: Clone + Debug + PartialEq + Eq + Send + Sync);
    let _ = KeyEvent::Put(any::<Key>());
    let _ = KeyEvent::Deleted {
        name: any::<Vec<u8>>(),
        mod_revision: any::<i64>(),
    };
    match any::<KeyEvent>() {
        KeyEvent::Put(_) | KeyEvent::Deleted { .. } => (),
    }
    implements!(Write: Clone + Debug + PartialEq + Eq + Send + Sync);
    let _ = Write {
        key: any::<Vec<u8>>(),
        value: any::<String>(),
        seen: any::<i64>(),
        lease: any::<Option<i64>>(),
    };
    implements!(Listing: Debug + Send + Sync);
    let _ = Listing {
        keys: any::<Vec<Key>>(),
        revision: any::<i64>(),
    };
    implements!(Link: Send + Sync);
    gives::<Result<Link, EtcdError>>(Link::connect(
        any::<&str>(),
        any::<Option<&Path>>(),
        any::<Duration>(),
    ));
    gives::<Result<Listing, EtcdError>>(Link::list(any::<&Link>(), any::<&str>()));
    gives::<Result<Option<Key>, EtcdError>>(Link::get(any::<&Link>(), any::<&str>()));
    gives::<Result<(), EtcdError>>(Link::put(
        any::<&Link>(),
        any::<&str>(),
        any::<&str>(),
        any::<i64>(),
    ));
    gives::<Result<Watch, EtcdError>>(Link::watch(any::<&Link>(), any::<&str>(), any::<i64>()));
    gives::<Result<i64, EtcdError>>(Link::grant(any::<&Link>(), any::<Duration>()));
    gives::<Result<(), EtcdError>>(Link::revoke(any::<&Link>(), any::<i64>()));
    gives::<Result<KeepAlive, EtcdError>>(Link::keep_alive(any::<&Link>(), any::<i64>()));
    gives::<Result<Option<i64>, EtcdError>>(Link::commit(
        any::<&Link>(),
        any::<&str>(),
        any::<i64>(),
        any::<&mut Vec<Write>>(),
    ));
    implements!(Watch: Send);
    gives::<Result<Vec<KeyEvent>, EtcdError>>(Watch::next(any::<&mut Watch>()));
    implements!(KeepAlive: Send);
    gives::<Result<bool, EtcdError>>(KeepAlive::renew(any::<&mut KeepAlive>()));
    match any::<EtcdError>() {
        EtcdError::Timeout { .. } | EtcdError::Failed { .. } | EtcdError::WatchEnded { .. } => (),
    }
    implements!(EtcdError: std::error::Error + Send + Sync);
}

fn heartbeats() {
    use proto::heartbeat::{BlockIds, HeartbeatRequest};

    implements!(HeartbeatRequest: Clone + Debug + Default + PartialEq + Eq + Message + Send + Sync);
    let _ = HeartbeatRequest {
        data_server_id: any::<String>(),
        data_server_addr: any::<String>(),
        block_count: any::<u64>(),
        free_space: any::<u64>(),
        block_ids_report: any::<BlockIds>(),
        total_capacity: any::<u64>(),
        corrupt_block_ids: any::<Vec<u64>>(),
        cluster_id: any::<String>(),
        leaving: any::<bool>(),
        connection: any::<u64>(),
        zone: any::<String>(),
        ..Default::default()
    };
    implements!(BlockIds: Clone + Debug + Default + PartialEq + Eq + FromIterator<u64> + From<Vec<u64>> + Send + Sync);
    let _: Vec<u64> = BlockIds::numbers(any::<&BlockIds>());
    let _: u128 = BlockIds::digest(any::<&BlockIds>());
}

fn old_servers() {
    use proto::old_servers::OldServers;

    implements!(OldServers: Clone + Debug + Default + Send + Sync);
    OldServers::add(any::<&OldServers>(), any::<&str>());
    let _: bool = OldServers::contains(any::<&OldServers>(), any::<&str>());
}

fn state_hashes() {
    use proto::state_hash::{Hashes, StateHash, record_hash};

    implements!(StateHash: Clone + Copy + Default + PartialEq + Eq + PartialOrd + Ord + Display + Debug + Send + Sync);
    let _ = StateHash(any::<u128>());
    let _: [u8; 16] = StateHash::to_bytes(any::<StateHash>());
    let _: Option<StateHash> = StateHash::from_bytes(any::<&[u8]>());
    let _: u128 = record_hash(any::<u8>(), any::<&[u8]>(), any::<&[u8]>(), any::<&mut Vec<u8>>());
    let _: Hashes = any::<BTreeMap<u64, StateHash>>();
}

fn ids() {
    use proto::ids::{BlockId, ID_LIMIT, InodeId, ServerId};

    let _ = InodeId(any::<u64>());
    implements!(InodeId: Copy + Debug + Default + Display + Ord + Hash + Send + Sync);
    let _ = BlockId(any::<u64>());
    implements!(BlockId: Copy + Debug + Default + Display + Ord + Hash + Send + Sync);
    let _ = ServerId(any::<u32>());
    implements!(ServerId: Copy + Debug + Default + Display + Ord + Hash + Send + Sync);
    let _: InodeId = InodeId::NONE;
    let _: InodeId = InodeId::ROOT;
    let _: u64 = ID_LIMIT;
    let _: bool = cluster_id::is_later_epoch(any::<&str>(), any::<&str>());
}

fn file_counts() {
    use proto::admin::FileCounts;

    FileCounts::add(any::<&mut FileCounts>(), any::<&FileCounts>());
    let _: bool = FileCounts::is_healthy(any::<&FileCounts>());
    let _: u64 = FileCounts::unhealthy(any::<&FileCounts>());
}

fn calls() {
    let _: &str = metadata::REQUEST_ID;
    let _: &str = metadata::USER;
    let _: &str = metadata::TOKEN;
    let _: &str = metadata::PROCESS;
    let _: &str = metadata::LEADER;
    let _: &str = metadata::FORWARDED;
    let _: &str = metadata::PEER;
    let _: &str = metadata::CLUSTER;
    let _: &str = metadata::FROM;
    let _: &str = metadata::TARGET;
    let _: &str = metadata::GATEWAY_ITSELF;
    let _: Option<Duration> = proto::grpc_timeout(any::<&HeaderMap>());
    let _: Status = codec::refused(any::<Bytes>(), any::<&prost::DecodeError>());
    implements!(codec::ContractCodec<(), ()>: Copy + Default + tonic::codec::Codec<Encoder = codec::ContractEncoder<()>, Decoder = codec::ContractDecoder<()>>);
    let _: &[&[u8]] = &proto::DESCRIPTORS;
    let _: &[Rpc] = &Rpc::ALL;
    let _: Option<Rpc> = Rpc::at(any::<&str>());
    implements!(Rpc: Copy + Debug + Eq + Hash);
}

fn block_transfers() {
    let _: usize = blocks::CHUNK;
    let _: usize = blocks::MAX_BLOCKS;
    let _: usize = blocks::MAX_BLOCK_BYTES;
    let _: usize = blocks::MAX_BYTES;
    let _: usize = blocks::QUORUM;
    let _: usize = blocks::MAX_INLINE_BYTES;
    let _: [u8; 24] = direct_reads::PREFACE;
    let _: u64 = direct_reads::REFUSED;
    let _: usize = direct_reads::HEAD;
    let _: usize = direct_reads::MAX_TICKET;
    let _: Option<Vec<u8>> = direct_reads::request(any::<u64>(), any::<&[u8]>());
    let _: (u64, usize) = direct_reads::head(any::<[u8; direct_reads::HEAD]>());
    implements!(blocks::WriteResult: From<Status>);
    implements!(blocks::ReadResult: From<Status>);
}
