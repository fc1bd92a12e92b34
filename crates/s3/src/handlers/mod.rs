//! One function for each operation of S3. It translates the types of s3s, and calls the store.
//!
//! A module imports only modules before it in this list.
//!
//! 1. `errors`: the one map from errors of the store to those of S3
//! 2. `fields`: what many requests and answers have
//! 3. `call`: what a handler knows beside the request
//! 4. `checksums`: checksums in headers and in XML
//! 5. `conditions`: conditions and ranges
//! 6. `facts`: the values of condition keys
//! 7. `content`: what arrives from a client
//! 8. `asker`: the one place that applies policies and ACLs
//! 9. `acl`: access control lists
//! 10. `policy`: bucket policies, the public access block and ownership controls
//! 11. `lock`: object lock
//! 12. `tags`: tags of objects and buckets
//! 13. `properties`: the headers and metadata of an object
//! 14. `read`: gets objects
//! 15. `rename`: renames objects
//! 16. `write`: puts objects
//! 17. `copy`: copies objects and parts
//! 18. `delete`: deletes objects and versions
//! 19. `list`: lists objects
//! 20. `versions`: lists versions
//! 21. `multipart`: multipart uploads
//! 22. `buckets`: buckets and their versioning
//! 23. `configuration`: CORS rules and lifecycle rules

pub(crate) mod acl;
pub(crate) mod asker;
pub(crate) mod buckets;
pub(crate) mod call;
pub(crate) mod checksums;
pub(crate) mod conditions;
pub(crate) mod configuration;
pub(crate) mod content;
pub(crate) mod copy;
pub(crate) mod delete;
pub(crate) mod errors;
pub(crate) mod facts;
pub(crate) mod fields;
pub(crate) mod list;
pub(crate) mod lock;
pub(crate) mod multipart;
pub(crate) mod policy;
pub(crate) mod properties;
pub(crate) mod read;
pub(crate) mod rename;
pub(crate) mod tags;
pub(crate) mod versions;
pub(crate) mod write;
