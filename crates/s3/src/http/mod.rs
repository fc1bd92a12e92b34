//! Connections, hosts, signatures and browsers: all that happens before a handler gets a request, and after it has answered.
//!
//! A module imports only modules before it in this list.
//!
//! 1. `keys`: who may use the gateway
//! 2. `guard`: slows down those who guess secrets
//! 3. `operations`: the operations, and what each understands
//! 4. `admission`: refuses a query or a header that is not understood
//! 5. `xml`: refuses a body that is not understood
//! 6. `host`: the bucket in the name of a host
//! 7. `gateway`: what all connections share
//! 8. `cors`: cross-origin requests
//! 9. `dispatch`: which handler gets which request
//! 10. `form`: forms of browsers
//! 11. `service`: the way from the signature to the handler
//! 12. `answers`: completes errors
//! 13. `unread`: content that is refused
//! 14. `server`: connections within limits

mod admission;
mod answers;
mod cors;
mod dispatch;
mod form;
pub(crate) mod gateway;
pub(crate) mod guard;
mod host;
pub mod keys;
mod operations;
pub(crate) mod server;
mod service;
mod unread;
mod xml;
