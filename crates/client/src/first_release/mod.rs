//! The client API of the first release (7fa99fd), which existing programs import as `minfs::client`. Begin with
//! `Client`.
//!
//! Each item is a thin wrapper around the current client, and unchanged items are re-exported. Never add a field or
//! variant here: programs build these structs with literals, and match these enums exhaustively.
#![allow(missing_docs, deprecated)]

pub mod files;

use std::ops::Deref;
use std::time::Duration;

pub use minfs_etcd::META_SERVERS as NODES;
use minfs_proto::Rpc;
use minfs_proto::admin::{
    CheckFilesRequest, CheckFilesResponse, GetNodeStatusResponse, GetUpkeepResponse, VerifyStateResponse,
};
use minfs_proto::dfs::{
    ClusterInfo, CreateNodeRequest, FileType, FinalizeWriteRequest, GetBlockLocationsRequest,
    GetBlockLocationsResponse, GetLeaderResponse, GetNodeInfoRequest, GetReplicationInfoResponse,
    HeartbeatRequest, HeartbeatResponse, ListDirectoryRequest, StatInfo,
};
use tonic::Code;

use crate::client::missing_content;
pub use crate::host_port;
use crate::retry::OperationKind;
use crate::rpc;

pub type Result<T, E = Error> = std::result::Result<T, E>;

/// The first release's version of [`crate::Error`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("{0}")]
    NotFound(String),
    #[error("{0}")]
    AlreadyExists(String),
    #[error("{0}")]
    InvalidArgument(String),
    #[error("{0}")]
    FailedPrecondition(String),
    #[error("{0}")]
    Unavailable(String),
    #[error("{0}")]
    OutcomeUnknown(String),
    #[error("server error {code:?}: {message}")]
    Server { code: Code, message: String },
    #[error("not an address of the form host:port: {0:?}")]
    Address(String),
}

impl From<crate::Error> for Error {
    fn from(error: crate::Error) -> Self {
        match error {
            crate::Error::NotFound(message) => Error::NotFound(message),
            crate::Error::AlreadyExists(message) => Error::AlreadyExists(message),
            crate::Error::InvalidArgument(message) => Error::InvalidArgument(message),
            crate::Error::FailedPrecondition(message) => Error::FailedPrecondition(message),
            crate::Error::Unavailable(message) => Error::Unavailable(message),
            crate::Error::OutcomeUnknown(message) => Error::OutcomeUnknown(message),
            crate::Error::Server { code, message } => Error::Server { code, message },
            crate::Error::Denied(message) => Error::Server {
                code: Code::PermissionDenied,
                message,
            },
            crate::Error::Address(address) => Error::Address(address.0),
        }
    }
}

impl Error {
    pub fn kind(&self) -> &'static str {
        match self {
            Error::NotFound(_) => "not_found",
            Error::AlreadyExists(_) => "already_exists",
            Error::InvalidArgument(_) => "invalid_argument",
            Error::FailedPrecondition(_) => "failed_precondition",
            Error::Unavailable(_) => "unavailable",
            Error::OutcomeUnknown(_) => "outcome_unknown",
            Error::Server { .. } => "server",
            Error::Address(_) => "usage",
        }
    }

    pub fn is_user_mistake(&self) -> bool {
        matches!(
            self,
            Error::NotFound(_)
                | Error::AlreadyExists(_)
                | Error::InvalidArgument(_)
                | Error::FailedPrecondition(_)
        )
    }
}

/// The first release's version of [`crate::Source`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Source {
    Servers(Vec<String>),
    Etcd(Vec<String>),
}

impl Source {
    pub fn servers(list: &str) -> Result<Self> {
        addresses(list).map(Source::Servers)
    }

    pub fn etcd(list: &str) -> Result<Self> {
        addresses(list).map(Source::Etcd)
    }
}

fn addresses(list: &str) -> Result<Vec<String>> {
    minfs_proto::address::parse_list(list).map_err(|invalid| Error::Address(invalid.0))
}

/// The first release's version of [`crate::Options`].
#[derive(Debug, Clone)]
pub struct Options {
    pub timeout: Duration,
    pub attempt_timeout: Duration,
    pub pinned: bool,
}

impl Default for Options {
    fn default() -> Self {
        let crate::Options {
            timeout,
            attempt_timeout,
            pinned,
            ..
        } = crate::Options::default();
        Options {
            timeout,
            attempt_timeout,
            pinned,
        }
    }
}

/// A wrapper around [`crate::Client`] with the method signatures of the first release. Newer methods are available
/// through `Deref`. For a secured cluster, create a [`crate::Client`] and convert it with `From`.
#[derive(Debug, Clone)]
pub struct Client(crate::Client);

impl From<crate::Client> for Client {
    fn from(client: crate::Client) -> Self {
        Client(client)
    }
}

impl Deref for Client {
    type Target = crate::Client;

    fn deref(&self) -> &crate::Client {
        &self.0
    }
}

/// Defines wrappers for the methods that differ from the current client only in their error type.
macro_rules! same {
    ($($name:ident($($argument:ident: $type:ty),*) -> $answer:ty;)*) => {$(
        pub async fn $name(&self, $($argument: $type),*) -> Result<$answer> {
            Ok(self.0.$name($($argument),*).await?)
        }
    )*};
}

impl Client {
    pub async fn connect(source: Source, options: Options) -> Result<Self> {
        let source = match source {
            Source::Servers(addresses) => crate::Source::Servers(addresses),
            Source::Etcd(endpoints) => crate::Source::Etcd(endpoints),
        };
        let Options {
            timeout,
            attempt_timeout,
            pinned,
        } = options;
        let options = crate::Options {
            timeout,
            attempt_timeout,
            pinned,
            ..crate::Options::default()
        };
        Ok(Client(crate::Client::connect(source, options).await?))
    }

    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Client(self.0.with_timeout(timeout))
    }

    same! {
        create_with_parents(path: &str) -> Vec<String>;
        delete(path: &str, recursive: bool) -> ();
        cluster_info() -> ClusterInfo;
        replication_info(path: &str) -> GetReplicationInfoResponse;
        heartbeat(beat: HeartbeatRequest) -> HeartbeatResponse;
        check_files(request: CheckFilesRequest) -> CheckFilesResponse;
        upkeep() -> GetUpkeepResponse;
        allow_mass_delete() -> u64;
        leader() -> GetLeaderResponse;
        node_status(addr: &str, limit: Duration) -> GetNodeStatusResponse;
        verify_state(addr: &str, begin: bool, limit: Duration) -> VerifyStateResponse;
    }

    pub async fn create(&self, path: &str, kind: FileType) -> Result<()> {
        let request = CreateNodeRequest {
            path: path.to_owned(),
            r#type: kind.into(),
        };
        rpc::create_node(self, request).await?;
        Ok(())
    }

    pub async fn stat(&self, path: &str) -> Result<StatInfo> {
        let request = GetNodeInfoRequest {
            path: path.to_owned(),
        };
        let answer = rpc::get_node_info(self, request).await?;
        Ok(answer.stat_info.ok_or_else(|| missing_content("GetNodeInfo"))?)
    }

    pub async fn list(&self, path: &str) -> Result<Vec<StatInfo>> {
        let request = ListDirectoryRequest {
            path: path.to_owned(),
        };
        Ok(rpc::list_directory(self, request).await?.nodes)
    }

    /// The blocks of a file, in order.
    pub async fn block_locations(&self, path: &str) -> Result<GetBlockLocationsResponse> {
        self.blocks(OperationKind::Read, path, 0, false).await
    }

    /// Allocates new blocks for a file. [`Self::finalize`] makes them the file's content.
    pub async fn allocate(&self, path: &str, size: i64) -> Result<GetBlockLocationsResponse> {
        self.blocks(OperationKind::Write, path, size, false).await
    }

    /// Allocates new blocks for a file that stays invisible until [`Self::finalize_staged`].
    pub async fn stage(&self, path: &str, size: i64) -> Result<GetBlockLocationsResponse> {
        self.blocks(OperationKind::Write, path, size, true).await
    }

    async fn blocks(
        &self,
        kind: OperationKind,
        path: &str,
        size: i64,
        staged: bool,
    ) -> Result<GetBlockLocationsResponse> {
        let request = GetBlockLocationsRequest {
            path: path.to_owned(),
            size,
            staged,
        };
        Ok(rpc::call(self, kind, Rpc::GetBlockLocations, request).await?)
    }

    pub async fn finalize(&self, path: &str, inode: u64, size: i64, md5: &str) -> Result<()> {
        self.finalize_staged(path, inode, 0, size, md5).await
    }

    /// Puts the staged file whose first block is `staged_block` at `path`.
    pub async fn finalize_staged(
        &self,
        path: &str,
        inode: u64,
        staged_block: u64,
        size: i64,
        md5: &str,
    ) -> Result<()> {
        let request = FinalizeWriteRequest {
            path: path.to_owned(),
            inode,
            size,
            md5: md5.to_owned(),
            staged_block,
        };
        rpc::finalize_write(self, request).await?;
        Ok(())
    }
}
