//! The interface through which this crate looks up files in the metadata of a backup. Only the MetaServer's code can
//! interpret those records, so the calling program supplies a [`NewCatalog`].

use std::path::Path;

use crate::Result;
use crate::records::Records;

/// A function that creates an empty catalog. Its arguments are a directory for the catalog's temporary files, and the
/// format version of the metadata.
pub type NewCatalog = fn(&Path, u32) -> Result<Box<dyn Catalog>>;

/// A searchable view of the files in the metadata of a backup.
pub trait Catalog: Send {
    /// Adds the next records. All records must be added before any other method is called.
    ///
    /// # Errors
    /// Fails if the catalog cannot store the records, for example because the disk is full.
    fn add(&mut self, records: &Records) -> Result<()>;

    /// Visits `path` and everything below it, each directory before its children. If `snapshot` is given, visits the
    /// tree as it is in that snapshot.
    ///
    /// # Errors
    /// Fails with [`Error::NotFound`](crate::Error::NotFound) if the path or the snapshot does not exist, and with any
    /// error from `visit`.
    fn walk(
        &self,
        path: &str,
        snapshot: Option<&str>,
        visit: &mut dyn FnMut(Item) -> Result<()>,
    ) -> Result<()>;

    /// Finds the files that use any of the sorted `blocks`, including files in snapshots and object versions. For each
    /// use, `visit` gets a display name of the file, and the block.
    ///
    /// # Errors
    /// Fails if the backup's metadata is damaged.
    fn files_with(&self, blocks: &[u64], visit: &mut dyn FnMut(&str, u64)) -> Result<()>;

    /// Returns, sorted, the blocks whose content in the backup is not what their writer sent. `stored` returns the checksum
    /// of a block in the backup. A block is compared with its own checksum. If it has none, it is suspect whenever the
    /// blocks of a file that uses it do not add up to the file's CRC-32C.
    ///
    /// # Errors
    /// Fails if the backup's metadata is damaged.
    fn wrong_blocks(&self, stored: &dyn Fn(u64) -> Option<u32>) -> Result<Vec<u64>>;
}

/// A file, directory or link.
#[derive(Debug)]
pub struct Item {
    /// The path relative to the start of the walk. It is empty for the starting entry.
    pub path: String,
    /// The inode number, which all hard links to a file share.
    pub inode: u64,
    /// The kind of the entry, with its content or target.
    pub kind: Kind,
    /// The entry's owner, permissions and times.
    pub attributes: Attributes,
}

/// The kind of an [`Item`].
#[derive(Debug)]
pub enum Kind {
    /// A directory.
    Directory,
    /// A file, with its size in bytes and the extents of its content. Gaps between the extents are holes.
    File(u64, Vec<Extent>),
    /// A symbolic link, with its target.
    Symlink(String),
    /// A pipe, socket or device, with its `st_rdev`.
    Special(rustix::fs::FileType, u64),
}

/// A byte range of a file that is stored in one block.
#[derive(Clone, Copy, Debug)]
pub struct Extent {
    /// The offset of the range in the file.
    pub offset: u64,
    /// The number of the block.
    pub block: u64,
    /// The offset of the range in the block.
    pub block_offset: u32,
    /// The length of the range in bytes.
    pub length: u32,
}

/// The attributes of an [`Item`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Attributes {
    /// Permission bits.
    pub mode: u32,
    /// The uid and the gid.
    pub owner: (u32, u32),
    /// The access time and the modification time, each as Unix milliseconds plus the nanoseconds within that
    /// millisecond.
    pub times: [(i64, u32); 2],
    /// Extended attributes.
    pub extended: Vec<(String, Vec<u8>)>,
}
