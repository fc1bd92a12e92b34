//! Reaches DataServers without gRPC, and notices when one hangs. The DataServers use these modules, too.

pub mod direct_writes;
pub mod hangs;
pub(crate) mod local;
pub mod shared_memory;
pub(crate) mod sockets;
