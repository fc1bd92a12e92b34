//! The interface to a DataServer that runs in the client's own process, so that content need not pass through a socket.

use std::ops::Range;

use bytes::Bytes;
use futures::future::BoxFuture;

/// Direct access to a DataServer in the same process, without ticket checks. When a method declines or fails, the
/// client repeats the request over the network, which also yields a precise error.
pub trait LocalDataServer: std::fmt::Debug + Send + Sync {
    /// Returns the DataServer's address, in the form in which the MetaServers list it.
    fn address(&self) -> &str;

    /// Returns the length of a block and its verified bytes in `range`, or `None` if they cannot be read without disk
    /// I/O.
    fn read_cached(&self, block: u64, range: &Range<u64>) -> Option<(u64, Vec<Bytes>)>;

    /// Opens a block of `length` bytes for repeated reads, or returns `None` if that would need disk I/O.
    fn open(&self, _block: u64, _length: u64) -> Option<Box<dyn LocalBlock>> {
        None
    }

    /// Like [`Self::read_cached`], but returns `None` unless the stored checksums match `crc32c`, the checksum that the
    /// writer recorded for the whole block.
    fn read_matching(&self, _block: u64, _crc32c: u32, _range: &Range<u64>) -> Option<(u64, Vec<Bytes>)> {
        None
    }

    /// Like [`Self::read_matching`], but also reads from the disk.
    fn read_from_disk(
        &self,
        _block: u64,
        _crc32c: u32,
        _range: Range<u64>,
    ) -> BoxFuture<'_, Option<(u64, Vec<Bytes>)>> {
        Box::pin(async { None })
    }

    /// Stores a new block. Returns whether it is durable.
    fn write(&self, block: u64, data: Bytes) -> BoxFuture<'_, bool>;

    /// Like [`Self::write`], but stores nothing unless `data` has the checksum `crc32c`.
    fn write_matching(&self, block: u64, _crc32c: u32, data: Bytes) -> BoxFuture<'_, bool> {
        self.write(block, data)
    }
}

/// A block that a [`LocalDataServer`] has opened.
pub trait LocalBlock: std::fmt::Debug + Send + Sync {
    /// Returns the 64 KiB chunks that cover `range` and their expected CRC-32C values, or `None` if that would need
    /// disk I/O. The caller must verify the checksums.
    fn read_cached(&self, range: &Range<u64>) -> Option<(Bytes, &[u32])>;

    /// Returns the CRC-32C of the whole block according to its stored checksums, if that is known.
    fn crc32c(&self) -> Option<u32> {
        None
    }
}
