//! A DataServer in the client's own process. Content then needs no socket.

use std::ops::Range;

use bytes::Bytes;
use futures::future::BoxFuture;

/// A shortcut to a DataServer. Whatever it does not do is asked of the same DataServer through its port, which also says why
/// something fails. It checks no ticket.
pub trait LocalDataServer: std::fmt::Debug + Send + Sync {
    /// Its address, as the MetaServers name it.
    fn address(&self) -> &str;

    /// The length of a block and these bytes of it, verified, if that needs no disk.
    fn read_cached(&self, block: u64, range: &Range<u64>) -> Option<(u64, Vec<Bytes>)>;

    /// Opens a block of `length` bytes for several reads, if that needs no disk.
    fn open(&self, _block: u64, _length: u64) -> Option<Box<dyn LocalBlock>> {
        None
    }

    /// Stores a new block. Returns whether it is durable.
    fn write(&self, block: u64, data: Bytes) -> BoxFuture<'_, bool>;
}

/// A block that a [`LocalDataServer`] has opened.
pub trait LocalBlock: std::fmt::Debug + Send + Sync {
    /// The chunks of 64 KiB that cover `range`, and the CRC-32C that each must have, if that needs no disk. The caller verifies them.
    fn read_cached(&self, range: &Range<u64>) -> Option<(Bytes, &[u32])>;
}
