//! The commands that show and change files and directories.

pub(crate) mod attributes;
pub(crate) mod edit;
pub(crate) mod find;
pub(crate) mod list;
pub(crate) mod nodes;
pub(crate) mod rename;
pub(crate) mod stat;
pub(crate) mod transfer;
pub(crate) mod usage;
pub(crate) mod watch;
