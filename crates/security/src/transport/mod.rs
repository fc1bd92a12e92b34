//! Opens and accepts connections, with or without TLS.

pub(crate) mod channel;
pub(crate) mod foreign;
pub(crate) mod https;
pub mod old_clients;
pub mod relay;
pub(crate) mod stream;
pub(crate) mod tls;
