//! How gRPC calls travel: addresses, endpoints, the codec, headers and timeouts.

pub mod address;
pub mod channel;
pub mod codec;
pub(crate) mod elements;
pub mod metadata;
pub mod old_servers;
pub(crate) mod timeout;
