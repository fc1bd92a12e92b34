//! The commands that decide and check how content is stored.

pub(crate) mod encryption;
pub(crate) mod erasure;
pub(crate) mod fsck;
pub(crate) mod replicas;
