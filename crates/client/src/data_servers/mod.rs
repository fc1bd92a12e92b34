//! Reaches DataServers without gRPC, and notices when one hangs. The DataServers use these modules, too.

#[doc(hidden)]
pub mod direct_writes;
#[doc(hidden)]
pub mod hangs;
pub(crate) mod local;
pub(crate) mod sockets;
