//! `minfs server`, which runs all servers in one process.

mod answers;
pub(crate) mod first_steps;
pub(crate) mod standalone;
pub(crate) mod standalone_accounts;
pub(crate) mod standalone_directory;
