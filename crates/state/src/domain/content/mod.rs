//! Applies the commands that write the content of files. `apply` calls these rules.
//!
//! A client writes a file in three steps: it allocates blocks, sends the data to DataServers, and finalizes the write.
//! Begin with [`allocations`] and [`finalize`]. Mounts also change files in place, which `write_at` explains.
//!
//! - [`allocations`]: starts a write by allocating blocks.
//! - [`finalize`]: completes a write, and installs the new version of the file.
//! - [`inline`]: stores small files whose content is part of the command.
//! - `compose`: builds a file from blocks that already exist.
//! - `layout`: computes the new blocks of a file during a write at an offset.
//! - [`holes`]: counts the bytes in the holes of a sparse file.
//! - `store_layout`: writes the records for a computed layout.
//! - `fold`: merges the pieces of a file that many small writes have fragmented.
//! - `write_at`: applies the commands for a write at an offset.
//! - `align`: gives a multipart object blocks of one size, for old clients.

pub(super) mod align;
pub mod allocations;
pub(super) mod compose;
pub mod finalize;
mod fold;
pub mod holes;
pub mod inline;
pub(super) mod layout;
pub(super) mod store_layout;
pub(super) mod write_at;
