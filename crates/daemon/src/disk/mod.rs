//! The local files of a server: durability, checksums, permissions, free space and copied directories.

pub mod checksum;
pub mod copies;
pub mod durable;
pub mod free_space;
pub mod guarded;
pub mod private;
pub mod secret_files;
pub mod slow_disk;
