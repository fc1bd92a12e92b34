//! Writes, copies, renames and deletes objects, and changes their tags and ACLs.

pub(crate) mod append;
pub(crate) mod copy;
pub(crate) mod delete;
pub(crate) mod fields;
pub(crate) mod rename;
pub(crate) mod write;
