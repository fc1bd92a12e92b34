//! Connections, hosts, signatures and browsers: all that happens before a handler gets a request, and after it has answered.
//!
//! A module imports only modules before it in this list.
//!
//! 1. `caller`: who sends a request
//! 2. `peer`: where a request comes from
//! 3. `signature`: what a signature covers, and how long it is valid
//! 4. `chunks`: content in chunks
//! 5. `aside`: content that s3s cannot verify or decode
//! 6. `guard`: slows down those who guess secrets
//! 7. `operations`: the operations, and what each understands
//! 8. `admission`: refuses a query or a header that is not understood
//! 9. `xml`: refuses a body that is not understood, and keeps answers well-formed
//! 10. `host`: the bucket in the name of a host
//! 11. `gateway`: what all connections share
//! 12. `cors`: cross-origin requests
//! 13. `dispatch`: which handler gets which request
//! 14. `form`: forms of browsers
//! 15. `service`: the way from the signature to the handler
//! 16. `answers`: completes errors
//! 17. `unread`: content that is refused
//! 18. `monitoring`: metrics, and whether the gateway can serve
//! 19. `sts`: temporary keys for a token
//! 20. `server`: the ports, and the limits of their connections

mod admission;
mod answers;
mod aside;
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
mod peer;
pub(crate) mod server;
mod service;
mod signature;
mod sts;
mod unread;
pub(crate) mod xml;
