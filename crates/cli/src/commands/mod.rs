//! The subcommands of `minfs`, most of which `Session::run` calls. Each subcommand is a type that holds its arguments,
//! and a function that runs it. The doc comments of that type are the user's `--help`. `rename` is a small example to
//! read first.
//!
//! Most modules are named after their command. The exceptions are `list` (ls), `nodes` (mkdir, touch, rm, ln), `rename`
//! (mv), `attributes` (chmod, chown), `usage` (du, df, quota), `past` (log, snapshot), `transfer` (put, get, cat),
//! `edit` (append, truncate, join), `copy` (cp, sync, migrate), `members` (node), `users` (user, token) and `help`
//! (completions, man-pages).

pub(crate) mod apply;
pub(crate) mod attributes;
pub(crate) mod backup;
pub(crate) mod cluster;
pub(crate) mod connect;
pub(crate) mod console;
pub(crate) mod copy;
pub(crate) mod csi;
pub(crate) mod edit;
pub(crate) mod encryption;
pub(crate) mod erasure;
pub(crate) mod find;
pub(crate) mod fsck;
pub(crate) mod help;
pub(crate) mod import;
pub(crate) mod init_cluster;
pub(crate) mod list;
pub(crate) mod members;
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
pub(crate) mod samba;
pub(crate) mod security;
pub(crate) mod server;
pub(crate) mod share;
pub(crate) mod startup;
pub(crate) mod stat;
pub(crate) mod transfer;
pub(crate) mod usage;
mod user_rights;
pub(crate) mod users;
pub(crate) mod watch;
