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
//! // The past can be read, and what was deleted comes back in one step.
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
//! Every operation retries by itself until [`Options::timeout`] has passed. An [`Error`] then says what a caller
//! can do:
//!
//! | error | meaning | what to do |
//! |---|---|---|
//! | [`Error::NotFound`], [`Error::AlreadyExists`], [`Error::InvalidArgument`], [`Error::FailedPrecondition`] | the request is wrong | correct the request |
//! | [`Error::Denied`] | the user may not do this | ask an administrator for the right |
//! | [`Error::Unavailable`] | no server accepted the request; nothing happened | try again later |
//! | [`Error::OutcomeUnknown`] | the change may have happened | check with [`Client::stat`], then decide |
//! | [`Error::Server`] | a server has a fault | read the server's log |
//! | [`Error::Address`] | an address is not `host:port` | correct the address |
//!
//! [`Error::reason`] says why a request was refused: not a directory, not empty, a quota, a condition, and so on. Do not
//! match the text of an error.
//!
//! Transfers return a [`TransferError`](files::TransferError), which adds local errors and damaged data.
//!
//! # Modules
//!
//! - `client`: [`Client`], its options and connections
//! - `namespace`, `pages`, `changes`: reads and changes of files and directories
//! - [`tree`]: copies and restores trees inside the cluster
//! - `moment`, `stand_ins`: the time that is read, and later versions that stand in for those of that time
//! - `session`: changes that happen exactly once, locks and pins: what a mount needs
//! - `watch`: the changes below a directory, as they happen
//! - [`names`]: local names that are not UTF-8
//! - `cluster`: operations on the servers
//! - `backups`: the whole state, and blocks by their numbers
//! - [`view`]: the servers, their health and what `fsck` advises, as plain data
//! - `users`: users, their rights and keys. [`grants`]: rights as a file has them
//! - [`invitation`]: the text with which a person connects another machine
//! - [`keys`]: finds the user of an access key, for programs that act for users
//! - [`files`]: reading and writing the content of files
//! - `endpoints`: the addresses of the MetaServers, given or read from etcd
//! - `servers`: one connection per MetaServer
//! - `retry`: which server is tried next, and when to stop
//! - `gather`: several questions in one call
//! - `hangs`: tells a DataServer that hangs from a slow one
//! - `legacy_server`: reads from the first MinFS server (Go)

mod backups;
mod changes;
mod client;
mod cluster;
mod condition;
#[doc(hidden)]
pub mod direct_writes;
mod endpoints;
mod error;
pub mod files;
#[deprecated(note = "use the crate minfs-client")]
#[doc(hidden)]
pub mod first_release;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;
mod gather;
pub mod grants;
#[doc(hidden)]
pub mod hangs;
pub mod invitation;
pub mod keys;
mod legacy_server;
mod local;
mod moment;
pub mod names;
mod namespace;
mod pages;
mod retry;
mod rpc;
mod servers;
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
mod users;
pub mod view;
mod watch;

/// The messages that operations take and return.
pub use minfs_proto as proto;
pub use minfs_proto::v1::operation::Operation;
pub use minfs_proto::v1::operation_result::Result as Outcome;
pub use minfs_proto::v1::{
    AttributeChange, ByteRange, ChangedPath, Kind, Node, Quota, Reason, Replace, Target, Version,
};
/// Proves who the user is, see [`Options::token`].
pub use minfs_security::{Token, TokenLimit};

pub use self::backups::{StatePieces, StateStream};
pub use self::changes::MAX_OPERATIONS;
pub use self::client::{Client, Options};
pub use self::cluster::host_port;
pub use self::endpoints::Source;
pub use self::error::Error;
pub use self::local::{LocalBlock, LocalDataServer};
pub use self::moment::Moment;
pub use self::pages::Pages;
pub use self::session::{ClusterSettings, Session};
pub use self::users::NewKey;
pub use self::watch::Watch;

/// The result of every operation of the client.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// The frozen program of the last release compiles against this crate with an addition:
///
/// ```no_run
/// mod program {
///     mod minfs_client {
///         pub use ::minfs_client::*;
///         pub fn planted() {}
///     }
///     include!(concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/cluster/compatibility/client_api.rs"));
/// }
/// ```
///
/// It does not compile if a function is private:
///
/// ```compile_fail,E0603
/// mod program {
///     mod minfs_client {
///         pub use ::minfs_client::*;
///         fn host_port() {}
///     }
///     include!(concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/cluster/compatibility/client_api.rs"));
/// }
/// ```
///
/// Or if something has another type:
///
/// ```compile_fail,E0308
/// mod program {
///     mod minfs_client {
///         pub use ::minfs_client::*;
///         pub const MAX_OPERATIONS: u32 = 1000;
///     }
///     include!(concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/cluster/compatibility/client_api.rs"));
/// }
/// ```
#[cfg(doctest)]
mod planted_breaks {}
