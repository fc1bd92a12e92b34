//! The commands that start a server, or ask whether it is ready.

pub(crate) mod console;
pub(crate) mod csi;
pub(crate) mod ready;
pub(crate) mod s3;
pub(crate) mod server;
pub(crate) mod startup;
