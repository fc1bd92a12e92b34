//! Connections, hosts, signatures and browsers: all that happens before a handler gets a request, and after it has answered.
//!
//! A module imports only modules before it in this list.
//!
//! 1. `caller`: who sends a request
//! 2. `signature`: what a signature covers, and how long it is valid
//! 3. `chunks`: content in chunks
//! 4. `guard`: slows down those who guess secrets
//! 5. `operations`: the operations, and what each understands
//! 6. `admission`: refuses a query or a header that is not understood
//! 7. `xml`: refuses a body that is not understood, and keeps answers well-formed
//! 8. `host`: the bucket in the name of a host
//! 9. `gateway`: what all connections share
//! 10. `cors`: cross-origin requests
//! 11. `dispatch`: which handler gets which request
//! 12. `form`: forms of browsers
//! 13. `service`: the way from the signature to the handler
//! 14. `answers`: completes errors
//! 15. `unread`: content that is refused
//! 16. `monitoring`: metrics, and whether the gateway can serve
//! 17. `server`: the ports, and the limits of their connections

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
mod monitoring;
pub(crate) mod operations;
pub(crate) mod server;
mod service;
mod signature;
mod unread;
pub(crate) mod xml;
