//! Code that several commands share: the connection, common options, path handling, output and errors.
//!
//! The modules in `commands` and `shell` call this code; nothing here depends on a particular command. Begin with
//! `terminal::output` and `failure`, which every command uses.

pub(crate) mod accounts;
pub(crate) mod arguments;
pub(crate) mod connection;
pub(crate) mod content;
pub(crate) mod endpoint;
pub(crate) mod environment;
pub(crate) mod failure;
pub(crate) mod frontend;
pub(crate) mod listing;
pub(crate) mod local;
pub(crate) mod profiles;
pub(crate) mod remote;
pub(crate) mod terminal;
