//! The commands. Each has a type with its arguments, whose documentation is its help, and the function that runs it.
//!
//! Most modules have the name of their command. The others: `list` (ls), `nodes` (mkdir, touch, rm, ln), `rename` (mv),
//! `attributes` (chmod, chown), `usage` (du, df, quota), `past` (log, restore, snapshot), `transfer` (put, get, cat), `edit`
//! (append, truncate, join), `copy` (cp, sync, migrate), `members` (node), `users` (user, token), `help` (completions, man-pages).

pub(crate) mod apply;
pub(crate) mod attributes;
pub(crate) mod backup;
pub(crate) mod cluster;
pub(crate) mod connect;
pub(crate) mod console;
pub(crate) mod copy;
pub(crate) mod csi;
pub(crate) mod diff;
pub(crate) mod edit;
pub(crate) mod encryption;
pub(crate) mod erasure;
pub(crate) mod find;
pub(crate) mod fsck;
pub(crate) mod help;
pub(crate) mod init_cluster;
pub(crate) mod list;
pub(crate) mod members;
pub(crate) mod mirror;
pub(crate) mod mount;
pub(crate) mod mounts;
pub(crate) mod nodes;
pub(crate) mod past;
pub(crate) mod profile;
pub(crate) mod public;
pub(crate) mod ready;
pub(crate) mod rename;
pub(crate) mod replicas;
pub(crate) mod restore;
pub(crate) mod s3;
pub(crate) mod security;
pub(crate) mod server;
pub(crate) mod share;
pub(crate) mod startup;
pub(crate) mod stat;
pub(crate) mod transfer;
pub(crate) mod usage;
pub(crate) mod users;
pub(crate) mod watch;
