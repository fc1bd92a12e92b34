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
//! 4. `signature_v2`: verifies signatures of version 2 in the `Authorization` header
//! 5. `regions`: accepts signatures for regions whose names s3s refuses
//! 6. `chunks`: decodes and verifies content in the `aws-chunked` encoding
//! 7. `aside`: verifies the body of a request, which is kept away from s3s
//! 8. `guard`: slows down clients that guess secret keys
//! 9. `operations`: the table of the supported operations, with their parameters and headers
//! 10. `admission`: refuses unsupported query parameters and headers
//! 11. `xml`: refuses unsupported XML elements, and keeps responses well-formed
//! 12. `host`: finds the bucket in a host name
//! 13. `gateway`: the state that all connections share
//! 14. `cors`: cross-origin requests
//! 15. `dispatch`: routes each request to its handler
//! 16. `form_answer`: the response to a stored form upload
//! 17. `form`: uploads through browser forms
//! 18. `service`: takes a request from the signature check to the handler
//! 19. `answers`: adds messages and request ids to error responses
//! 20. `unread`: deals with the unread body of a refused request
//! 21. `monitoring`: metrics and the readiness check
//! 22. `minio`: the health checks and the admin API of MinIO
//! 23. `sts`: exchanges a single sign-on token for temporary keys
//! 24. `server`: the listening ports, and the limits of their connections

mod admission;
mod answers;
mod aside;
mod caller;
mod chunks;
mod cors;
mod dispatch;
pub(crate) mod form;
mod form_answer;
pub(crate) mod gateway;
pub(crate) mod guard;
mod host;
mod minio;
mod monitoring;
pub(crate) mod operations;
mod peer;
mod regions;
pub(crate) mod server;
mod service;
mod signature;
mod signature_v2;
mod sts;
mod unread;
pub(crate) mod xml;
