//! The HTTP layer of the gateway: everything that happens before a handler gets a request, and after the handler has
//! answered.
//!
//! The crate's `serve_with` calls `server::serve`. To follow a request, read `server`, then `service`, then `dispatch`.
//!
//! A module imports only modules before it in this list.
//!
//! 1. `caller`: identifies the user who sends a request
//! 2. `peer`: finds the client's address, also behind proxies
//! 3. `signature`: checks what a signature covers, and whether it has expired
//! 4. `chunks`: handles content in the `aws-chunked` encoding
//! 5. `aside`: handles content that s3s cannot verify or decode
//! 6. `guard`: slows down clients that guess secret keys
//! 7. `operations`: the table of the supported operations, with their parameters and headers
//! 8. `admission`: refuses unsupported query parameters and headers
//! 9. `xml`: refuses unsupported XML elements, and keeps responses well-formed
//! 10. `host`: finds the bucket in a host name
//! 11. `gateway`: the state that all connections share
//! 12. `cors`: cross-origin requests
//! 13. `dispatch`: routes each request to its handler
//! 14. `form`: uploads through browser forms
//! 15. `service`: takes a request from the signature check to the handler
//! 16. `answers`: adds messages and request ids to error responses
//! 17. `unread`: deals with the unread body of a refused request
//! 18. `monitoring`: metrics and the readiness check
//! 19. `sts`: exchanges a single sign-on token for temporary keys
//! 20. `server`: the listening ports, and the limits of their connections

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
