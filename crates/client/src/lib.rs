//! The Rust client of MinFS, a distributed file system.
//!
//! A [`Client`] talks to the MetaServers: it creates, lists and deletes files and directories.
//! [`Files`](files::Files) moves the content of files to and from the DataServers.
//!
//! ```no_run
//! use std::path::Path;
//!
//! use minfs_client::files::{Content, Files, TransferOptions};
//! use minfs_client::{Client, Moment, Options, Replace, Source};
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! // Any MetaServer will do. The client finds the leader and follows it through a failover.
//! let servers = Source::servers("meta1:9090,meta2:9090,meta3:9090")?;
//! let client = Client::connect(servers, Options::default()).await?;
//! client.create_with_parents("/reports").await?;
//!
//! // The last argument receives the number of bytes moved, for a progress bar.
//! let files = Files::new(client.clone(), TransferOptions::default());
//! let content = Content::open(Path::new("june.csv")).await?;
//! files.put(content, "/reports/june.csv", &|_| ()).await?;
//! files.get("/reports/june.csv", Path::new("copy.csv"), &|_| ()).await?;
//!
//! client.rename("/reports/june.csv", "/june.csv", Replace::No).await?;
//! for node in client.list("/").await? {
//!     println!("{} {} bytes", node.name, node.size);
//! }
//!
//! // Earlier states can be read, and a deleted directory can be restored in one step.
//! client.delete("/reports", true).await?;
//! let noon = client.at(Moment::time(1_766_404_800_000));
//! println!("{} entries at noon", noon.list("/reports").await?.len());
//! client.restore("/reports", None).await?;
//! # Ok(())
//! # }
//! ```
//!
//! # Errors
//!
//! Every operation retries temporary failures until [`Options::timeout`] has passed. If an operation fails, the variant
//! of its [`Error`] tells the caller what to do:
//!
//! | error | meaning | what to do |
//! |---|---|---|
//! | [`Error::NotFound`], [`Error::AlreadyExists`], [`Error::InvalidArgument`], [`Error::FailedPrecondition`] | the request is wrong | correct the request |
//! | [`Error::Denied`] | the user may not do this | ask an administrator for the right |
//! | [`Error::Unavailable`] | no server accepted the request; nothing happened | try again later |
//! | [`Error::OutcomeUnknown`] | the change may have happened | check with [`Client::stat`], then decide |
//! | [`Error::Server`] | a server has a fault, or is too old | read the server's log, or upgrade the server |
//! | [`Error::Address`] | an address is not `host:port` | correct the address |
//!
//! Any request can fail because the user lacks a right, the cluster is unavailable or a server has a fault. The
//! "Errors" section of a method does not always repeat these cases.
//!
//! [`Error::reason`] tells more precisely why a request was refused, for example because a directory is not empty or a
//! quota is exceeded. Match on the reason, and not on the text of the error.
//!
//! Transfers return a [`TransferError`](files::TransferError), which also covers local I/O errors and damaged data.
//!
//! # Where to begin
//!
//! | task | entry point |
//! |---|---|
//! | connect to a cluster | [`Client::connect`] |
//! | read attributes and directories | [`Client::stat`], [`Client::list`] |
//! | make several changes atomically | [`Client::change_all`] |
//! | upload and download files | [`files::Files::put`], [`files::Files::get`] |
//! | read and write at offsets | [`files::Opened`], [`files::Writer`] |
//! | read an earlier state | [`Client::at`], [`Client::create_snapshot`] |
//! | copy or restore a directory tree | [`tree`] |
//! | follow changes as they happen | [`Client::watch`] |
//!
//! # Modules
//!
//! The `minfs` command, the S3 gateway, the mount and the console all reach the cluster through this crate. To read its
//! source, begin with `client`, `meta_servers::retry` and `namespace::changes`.
//!
//! - `client`: [`Client`], its options and connections
//! - `namespace`: reading, changing and watching files and directories
//! - [`files`]: reading and writing the content of files
//! - [`tree`]: copying and restoring directory trees inside the cluster
//! - `moment`, `stand_ins`: point-in-time reads, and the later versions that are shown in place of expired versions
//! - `session`: exactly-once changes, locks and pins for mounts
//! - [`names`]: encoding local file names that are not UTF-8
//! - `admin`: administration of servers and users, and the calls of backups and of the migration
//! - [`view`]: the servers, their health and the advice of `fsck`, as plain data
//! - [`grants`]: rights in the form in which a configuration file lists them
//! - [`invitation`]: the text with which a person connects another machine to the cluster
//! - [`keys`]: finding the user of an access key, for programs that act on behalf of users
//! - `rpc`, `meta_servers`: the calls to the MetaServers, with their addresses, connections, batching and retries
//! - `data_servers`: transfers without gRPC, and telling a hanging DataServer from a slow one

mod admin;
mod client;
#[doc(hidden)]
pub mod data_servers;
mod error;
pub mod files;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;
pub mod grants;
pub mod invitation;
pub mod keys;
mod meta_servers;
mod moment;
pub mod names;
mod namespace;
mod rpc;
mod session;
#[doc(hidden)]
pub mod sse_c;
mod stand_ins;
#[cfg(any(test, feature = "testing"))]
#[allow(missing_docs, clippy::new_without_default, clippy::unwrap_used)]
pub mod testing;
#[cfg(test)]
mod tests;
pub mod tree;
pub mod view;

/// The messages that operations take and return.
pub use minfs_proto as proto;
pub use minfs_proto::v1::operation::Operation;
pub use minfs_proto::v1::operation_result::Result as Outcome;
pub use minfs_proto::v1::{
    AttributeChange, ByteRange, ChangedPath, Kind, Node, Quota, Reason, Replace, Target, Version,
};
/// The credential that authenticates a user, and the limits that it can carry. See [`Options::token`].
pub use minfs_security::{Token, TokenLimit};

pub use self::admin::backups::{StatePieces, StateStream};
pub use self::admin::cluster::host_port;
pub use self::admin::users::NewKey;
pub use self::client::{Client, Options};
pub use self::data_servers::local::{LocalBlock, LocalDataServer};
pub use self::error::Error;
pub use self::meta_servers::endpoints::Source;
#[doc(hidden)]
pub use self::meta_servers::transport::LocalMetaServer;
pub use self::moment::Moment;
pub use self::namespace::changes::MAX_OPERATIONS;
pub use self::namespace::erasure::Erasure;
pub use self::namespace::pages::Pages;
pub use self::namespace::watch::Watch;
pub use self::session::{ClusterSettings, Session};

/// The result of every operation of the client.
pub type Result<T, E = Error> = std::result::Result<T, E>;
