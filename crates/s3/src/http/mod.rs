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
//! 5. `signature_v4`: verifies the usual signatures of version 4 in that header
//! 6. `regions`: accepts signatures for regions whose names s3s refuses
//! 7. `chunks`: decodes and verifies content in the `aws-chunked` encoding
//! 8. `aside`: verifies the body of a request, which is kept away from s3s
//! 9. `guard`: slows down clients that guess secret keys
//! 10. `operations`: the table of the supported operations, with their parameters and headers
//! 11. `admission`: refuses unsupported query parameters and headers
//! 12. `xml`: refuses unsupported XML elements, and keeps responses well-formed
//! 13. `host`: finds the bucket in a host name
//! 14. `gateway`: the state that all connections share
//! 15. `cors`: cross-origin requests
//! 16. `dispatch`: routes each request to its handler
//! 17. `form_answer`: the response to a stored form upload
//! 18. `form`: uploads through browser forms
//! 19. `service`: takes a request from the signature check to the handler
//! 20. `answers`: adds messages and request ids to error responses
//! 21. `unread`: deals with the unread body of a refused request
//! 22. `monitoring`: metrics and the readiness check
//! 23. `minio`: the health checks and the admin API of MinIO
//! 24. `sts`: exchanges a single sign-on token for temporary keys
//! 25. `server`: the listening ports, and the limits of their connections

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
mod signature_v4;
mod sts;
mod unread;
pub(crate) mod xml;
