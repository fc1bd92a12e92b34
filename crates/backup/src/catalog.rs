//! What this crate must know about the files in a state. Only the MetaServer's code can read its records, so the programs hand in a
//! [`NewCatalog`].

use std::path::Path;

use crate::Result;
use crate::records::Records;

/// Makes an empty catalog for a state of this format. It takes disk space in this directory.
pub type NewCatalog = fn(&Path, u32) -> Result<Box<dyn Catalog>>;

/// The files of a state.
pub trait Catalog: Send {
    /// Adds the next records. The other methods need all.
    ///
    /// # Errors
    /// The disk is full.
    fn add(&mut self, records: &Records) -> Result<()>;

    /// Visits `path` and everything below it, each directory before its children. With `snapshot`, as it was then.
    ///
    /// # Errors
    /// [`Error::NotFound`](crate::Error::NotFound), and those of `visit`.
    fn walk(
        &self,
        path: &str,
        snapshot: Option<&str>,
        visit: &mut dyn FnMut(Item) -> Result<()>,
    ) -> Result<()>;

    /// Visits each use of these sorted blocks by a file, also by one of a snapshot or by a version. `visit` gets the name of the
    /// file for people, and the block.
    ///
    /// # Errors
    /// The state is damaged.
    fn files_with(&self, blocks: &[u64], visit: &mut dyn FnMut(&str, u64)) -> Result<()>;
}

/// A file, directory or link.
#[derive(Debug)]
pub struct Item {
    /// Its path below that of the walk. Empty for that one itself.
    pub path: String,
    /// The names of a hard link have the same one.
    pub inode: u64,
    /// What it is.
    pub kind: Kind,
    /// Its owner, permissions and times.
    pub attributes: Attributes,
}

/// The kind of an [`Item`].
#[derive(Debug)]
pub enum Kind {
    /// A directory.
    Directory,
    /// A file with its size in bytes, and where these are. Gaps between the extents are holes.
    File(u64, Vec<Extent>),
    /// A symbolic link, with its target.
    Symlink(String),
    /// A pipe, socket or device, with its `st_rdev`.
    Special(rustix::fs::FileType, u64),
}

/// Bytes of a file that a stored block has.
#[derive(Clone, Copy, Debug)]
pub struct Extent {
    /// Where they begin in the file.
    pub offset: u64,
    /// The block.
    pub block: u64,
    /// Where they begin in the block.
    pub block_offset: u32,
    /// How many they are.
    pub length: u32,
}

/// The attributes of an [`Item`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Attributes {
    /// Permission bits.
    pub mode: u32,
    /// The numbers of its owner and its group.
    pub owner: (u32, u32),
    /// The last access and the last change: Unix milliseconds, and nanoseconds within them.
    pub times: [(i64, u32); 2],
    /// Extended attributes.
    pub extended: Vec<(String, Vec<u8>)>,
}
