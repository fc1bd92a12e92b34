//! One function for each operation of S3. It translates the types of s3s, and calls the store.
//!
//! A module imports only modules before it in this list.
//!
//! 1. `errors`: the one map from errors of the store to those of S3
//! 2. `fields`: what many requests and answers have
//! 3. `call`: what a handler knows beside the request
//! 4. `checksums`: checksums in headers and in XML
//! 5. `conditions`: conditions and ranges
//! 6. `content`: what arrives from a client
//! 7. `acl`: access control lists
//! 8. `tags`: tags of objects and buckets
//! 9. `properties`: the headers and metadata of an object
//! 10. `read`: gets objects
//! 11. `write`: puts objects
//! 12. `copy`: copies objects and parts
//! 13. `delete`: deletes objects and versions
//! 14. `list`: lists objects
//! 15. `versions`: lists versions
//! 16. `multipart`: multipart uploads
//! 17. `buckets`: buckets and their versioning
//! 18. `configuration`: CORS rules and lifecycle rules

pub(crate) mod acl;
pub(crate) mod buckets;
pub(crate) mod call;
pub(crate) mod checksums;
pub(crate) mod conditions;
pub(crate) mod configuration;
pub(crate) mod content;
pub(crate) mod copy;
pub(crate) mod delete;
pub(crate) mod errors;
pub(crate) mod fields;
pub(crate) mod list;
pub(crate) mod multipart;
pub(crate) mod properties;
pub(crate) mod read;
pub(crate) mod tags;
pub(crate) mod versions;
pub(crate) mod write;
