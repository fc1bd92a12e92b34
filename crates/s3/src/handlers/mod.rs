//! The handlers of the S3 operations, one function for each operation. The `http` module calls them. A handler
//! translates the request and response types of the `s3s` crate, and calls `store` to do the work. Begin with `call`,
//! then `read` and `write`.
//!
//! A module imports only modules before it in this list.
//!
//! 1. `fields`: the fields that many requests and responses share
//! 2. `errors`: converts the errors of the store into S3 errors
//! 3. `call`: the context that a handler gets in addition to the request
//! 4. `checksums`: checksums in headers and in XML
//! 5. `conditions`: conditional requests and byte ranges
//! 6. `facts`: the values of the condition keys in policies
//! 7. `content`: the content that a client uploads
//! 8. `encryption`: server-side encryption, of objects and of buckets
//! 9. `authorizer`: the only module that applies policies and ACLs to the caller of a request
//! 10. `extensions`: the elements that MinIO adds to responses
//! 11. `acl`: access control lists
//! 12. `policy`: bucket policies, the public access block and ownership controls
//! 13. `lock`: object lock
//! 14. `tags`: tags of objects and buckets
//! 15. `properties`: the headers and metadata of an object
//! 16. `read`: gets objects
//! 17. `rename`: renames objects
//! 18. `write`: puts objects
//! 19. `copy`: copies objects and parts
//! 20. `delete`: deletes objects and versions
//! 21. `list`: lists objects
//! 22. `versions`: lists versions
//! 23. `multipart`: multipart uploads
//! 24. `buckets`: buckets and their versioning
//! 25. `configuration`: CORS rules and lifecycle rules
//! 26. `notifications`: the rules that select which events a bucket sends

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
