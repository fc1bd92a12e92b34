//! Network tools that clients and servers share. They know nothing of the protocol or of TLS.
//!
//! - [`dial()`] opens a TCP connection, even when DNS is slow.
//! - [`link`] distinguishes a slow link from a server that has stopped responding.
//! - [`Backoff`] spaces out retries, and [`RateLimit`] limits the bytes per second.

mod backoff;
mod dial;
pub mod link;
mod rate_limit;

pub use backoff::{Backoff, with_jitter};
pub use dial::{await_dns, dial};
pub use rate_limit::RateLimit;
