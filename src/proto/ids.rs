//! Ids of inodes, blocks and DataServers. The replicated state has a counter for each kind, and no id is used
//! twice.

use std::fmt;

macro_rules! id {
    ($(#[$doc:meta])* $name:ident($int:ty)) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(pub $int);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

id! {
    /// The id of a file or directory. The root is [`InodeId::ROOT`]. All ids are below 2^63.
    InodeId(u64)
}

id! {
    /// The id of a block, from 1 to 2^63 - 1. Higher values identify [shards](crate::data::shards).
    BlockId(u64)
}

id! {
    /// The number of a DataServer in the replicated state, assigned at its first registration. Records refer
    /// to DataServers by this number, so a new address changes only one record.
    ServerId(u32)
}

impl InodeId {
    /// The parent of the root directory. It is not an inode.
    pub const NONE: InodeId = InodeId(0);
    /// The root directory.
    pub const ROOT: InodeId = InodeId(1);
}

impl ServerId {
    /// The placeholder that a stored record uses for a shard that is on no DataServer.
    pub const NONE: ServerId = ServerId(0);
}

/// The limit for [`InodeId`] and [`BlockId`] (exclusive): clients store them in signed 64-bit integers.
pub const ID_LIMIT: u64 = 1 << 63;

/// The lowest id of a patched block. A patched block has no replicas of its own: it consists of byte ranges of stored
/// blocks, and zeros.
pub const PATCHED_FROM: u64 = 7 << 60;

impl BlockId {
    /// Returns whether this id belongs to a patched block. See [`PATCHED_FROM`].
    pub fn is_patched(self) -> bool {
        (PATCHED_FROM..ID_LIMIT).contains(&self.0)
    }
}
