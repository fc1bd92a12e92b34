//! Connections, hosts, signatures and browsers: all that happens before a handler gets a request, and after it has answered.
//!
//! A module imports only modules before it in this list.
//!
//! 1. `keys`: who may use the gateway
//! 2. `caller`: who sends a request
//! 3. `signature`: what a signature covers, and how long it is valid
//! 4. `chunks`: content in chunks
//! 5. `guard`: slows down those who guess secrets
//! 6. `operations`: the operations, and what each understands
//! 7. `admission`: refuses a query or a header that is not understood
//! 8. `xml`: refuses a body that is not understood, and keeps answers well-formed
//! 9. `host`: the bucket in the name of a host
//! 10. `gateway`: what all connections share
//! 11. `cors`: cross-origin requests
//! 12. `dispatch`: which handler gets which request
//! 13. `form`: forms of browsers
//! 14. `service`: the way from the signature to the handler
//! 15. `answers`: completes errors
//! 16. `unread`: content that is refused
//! 17. `monitoring`: metrics, and whether the gateway can serve
//! 18. `server`: the ports, and the limits of their connections

mod admission;
mod answers;
mod caller;
mod chunks;
mod cors;
mod dispatch;
pub(crate) mod form;
pub(crate) mod gateway;
pub(crate) mod guard;
mod host;
pub mod keys;
mod monitoring;
pub(crate) mod operations;
pub(crate) mod server;
mod service;
mod signature;
mod unread;
pub(crate) mod xml;
