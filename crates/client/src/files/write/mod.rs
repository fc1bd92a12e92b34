//! Writes files. Every write takes the same way:
//!
//! ```text
//! Writer, put, append, copy, write_stream … → Draft → Upload → blocks::write → DataServers
//!                                               └→ commit → MetaServers
//! ```
//!
//! - `writer`: [`Writer`], for programs
//! - `put`, `edit`, `copy`, `stream`: a whole write in one call
//! - `draft`: a version of a file that is being written. `extents`: where its bytes are
//! - `upload`: cuts bytes into blocks, and sends several at once
//! - `commit`, `destination`: the file gets the new version in one step
//! - `patch`, `spans`, `compact`: changes in place, in a session. They take only the block layer of this way
//!
//! Invariant: nobody sees a byte before the commit. What is dropped before it is given up.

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

pub use self::commit::Committed;
pub use self::destination::Destination;
pub use self::patch::{Patch, Staged};
pub use self::put::Stored;
pub use self::stream::{Appended, Begun};
pub use self::upload::Written;
pub use self::writer::{WriteOptions, Writer};

type Result<T, E = super::TransferError> = std::result::Result<T, E>;

/// A boxed future is compiled once, here, and not in each crate that awaits it.
type Work<'a, T> = futures::future::BoxFuture<'a, Result<T>>;
