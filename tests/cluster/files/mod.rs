//! Names and content, through the Rust client and the gRPC service.

pub(crate) mod before_the_cluster;
pub(crate) mod big_delete;
pub(crate) mod crossings;
pub(crate) mod files_service;
pub(crate) mod inline_content;
pub(crate) mod large_files;
pub(crate) mod patched_blocks;
pub(crate) mod patched_files;
pub(crate) mod quotas;
pub(crate) mod ranges;
pub(crate) mod reader;
pub(crate) mod stand_ins;
pub(crate) mod undo_model;
pub(crate) mod watch;
pub(crate) mod writer;
