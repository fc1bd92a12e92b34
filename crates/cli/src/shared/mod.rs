//! Code that several commands share: the connection, common options, path handling, output and errors.
//!
//! The modules in `commands` and `shell` call this code; nothing here depends on a particular command. Begin with
//! `output` and `failure`, which every command uses.

pub(crate) mod accounts;
pub(crate) mod batch;
pub(crate) mod connection;
pub(crate) mod content;
pub(crate) mod endpoint;
pub(crate) mod environment;
pub(crate) mod failure;
pub(crate) mod frontend;
pub(crate) mod glob;
pub(crate) mod held_moment;
pub(crate) mod listing;
pub(crate) mod local;
pub(crate) mod moment;
pub(crate) mod options;
pub(crate) mod output;
pub(crate) mod paths;
pub(crate) mod pattern;
pub(crate) mod profiles;
pub(crate) mod progress;
pub(crate) mod real_path;
pub(crate) mod remains;
pub(crate) mod size_change;
pub(crate) mod stand_ins;
pub(crate) mod stdin;
pub(crate) mod tree;
