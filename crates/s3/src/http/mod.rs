//! Connections, hosts, signatures and browsers: all that happens before a handler gets a request, and after it has answered.
//!
//! A module imports only modules before it in this list.
//!
//! 1. `keys`: who may use the gateway
//! 2. `guard`: slows down those who guess secrets
//! 3. `host`: the bucket in the name of a host
//! 4. `gateway`: what all connections share
//! 5. `cors`: cross-origin requests
//! 6. `form`: forms of browsers
//! 7. `service`: which handler gets which request
//! 8. `answers`: completes errors
//! 9. `unread`: content that is refused
//! 10. `server`: connections within limits

pub(crate) mod answers;
pub(crate) mod cors;
pub(crate) mod form;
pub(crate) mod gateway;
pub(crate) mod guard;
pub(crate) mod host;
pub mod keys;
pub(crate) mod server;
pub(crate) mod service;
pub(crate) mod unread;
