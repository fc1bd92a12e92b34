//! The handlers of the S3 operations, one function for each operation. The `http` module calls them. A handler
//! translates the request and response types of the `s3s` crate, and calls `store` to do the work. Begin with `call`,
//! then `objects::read` and `objects::write`.
//!
//! A module imports only modules before it in this list.
//!
//! 1. `fields`: the fields that many requests and responses share
//! 2. `errors`: converts the errors of the store into S3 errors
//! 3. `call`: the context that a handler gets in addition to the request
//! 4. `checksums`: checksums in headers and in XML
//! 5. `conditions`: conditional requests and byte ranges
//! 6. `encryption`: server-side encryption, of objects and of buckets
//! 7. `access`: policies and ACLs, and the authorizer, which alone applies them to the caller of a request
//! 8. `extensions`: the elements that MinIO adds to responses
//! 9. `lock`: object lock
//! 10. `tags`: tags of objects and buckets
//! 11. `objects`: gets, puts, copies, renames and deletes objects, and handles multipart uploads
//! 12. `list`: lists objects
//! 13. `versions`: lists versions
//! 14. `buckets`: buckets, their versioning, and their rules for CORS, lifecycle and events

pub(crate) mod access;
pub(crate) mod buckets;
pub(crate) mod call;
pub(crate) mod checksums;
pub(crate) mod conditions;
pub(crate) mod encryption;
pub(crate) mod errors;
pub(crate) mod extensions;
pub(crate) mod fields;
pub(crate) mod list;
pub(crate) mod lock;
pub(crate) mod objects;
pub(crate) mod tags;
pub(crate) mod versions;
