//! The commands that give a file its bytes.
//!
//! - [`allocations`]: begins a write.
//! - [`finalize`]: ends it.
//! - [`inline`]: content that comes with the command.
//! - `compose`: a new file of existing content.
//! - `layout`: the blocks of a file while a write at an offset changes them.
//! - [`holes`]: how much of a file is stored nowhere.
//! - `store_layout`: makes records of them.
//! - `fold`: keeps the pieces of such a file few.
//! - `write_at`: the commands for a write at an offset.

pub mod allocations;
pub(super) mod compose;
pub mod finalize;
mod fold;
pub mod holes;
pub mod inline;
pub(super) mod layout;
pub(super) mod store_layout;
pub(super) mod write_at;
