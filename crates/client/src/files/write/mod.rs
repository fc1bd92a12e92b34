//! Writes the content of files, for the upload methods of `Files` and for [`Writer`]. Begin reading with `draft`.
//! Writes take this path:
//!
//! ```text
//! Writer, put, append, copy, write_stream … → Draft → Upload → blocks::write → DataServers
//!                                               └→ commit → MetaServers
//! ```
//!
//! - `writer`: [`Writer`], which programs use to write at any offset
//! - `put`, `edit`, `copy`: a whole write in one call
//! - `stream`: a write whose bytes arrive from the network
//! - `draft`: a file version that is being written
//! - `extents`: tracks where each byte of a draft is stored
//! - `upload`: cuts bytes into blocks, and sends several blocks at once
//! - `commit`, `destination`: make the new version visible atomically
//! - `patch`, `spans`, `compact`: in-place changes for mounts, which bypass `Draft` and `Upload` and call
//!   `blocks::write` directly
//!
//! Invariant: no written byte is visible before the commit. A write that is dropped before its commit frees its blocks.

mod commit;
mod compact;
mod copy;
mod destination;
mod draft;
mod edit;
mod extents;
mod patch;
mod put;
mod spans;
mod stream;
mod upload;
mod writer;

pub use self::commit::{Committed, WriteOptions};
pub use self::destination::Destination;
pub use self::patch::{Patch, Staged};
pub use self::put::Stored;
pub use self::stream::{Appended, StartedWrite};
pub use self::upload::Written;
pub use self::writer::Writer;

type Result<T, E = super::TransferError> = std::result::Result<T, E>;

/// A boxed future is compiled once, here, and not in each crate that awaits it.
type Work<'a, T> = futures::future::BoxFuture<'a, Result<T>>;
