//! The subcommands of `minfs`, most of which `Session::run` calls. Each subcommand is a type that holds its arguments,
//! and a function that runs it. The doc comments of that type are the user's `--help`. `files::rename` is a small example
//! to read first.
//!
//! The folders `files`, `history`, `access`, `storage`, `services` and `profiles` group the commands by topic. Most
//! modules are named after their command. The exceptions are `list` (ls), `nodes` (mkdir, touch, rm, ln), `rename` (mv),
//! `attributes` (chmod, chown), `usage` (du, df, quota), `past` (log, snapshot), `transfer` (put, get, cat), `edit`
//! (append, truncate, join), `copy` (cp, sync, migrate), `members` (node), `users` (user, token) and `help`
//! (completions, man-pages).

pub(crate) mod access;
pub(crate) mod apply;
pub(crate) mod backup;
pub(crate) mod cluster;
pub(crate) mod copy;
pub(crate) mod files;
pub(crate) mod help;
pub(crate) mod history;
pub(crate) mod import;
pub(crate) mod init_cluster;
pub(crate) mod members;
pub(crate) mod mount;
pub(crate) mod mounts;
pub(crate) mod profiles;
pub(crate) mod samba;
pub(crate) mod services;
pub(crate) mod storage;
