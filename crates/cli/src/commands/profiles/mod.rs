//! The commands that save how to reach a cluster.

pub(crate) mod connect;
pub(crate) mod profile;
