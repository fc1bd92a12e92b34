//! Stores buckets and objects as the directories and files of a cluster, through the client library. The handlers call
//! this layer. It knows nothing about HTTP, and uses no type of the `s3s` crate.
//!
//! Begin with `session`, then read `objects` for a get and `changes::write` for a put. The headers of `list` and `versions`
//! explain listings and versioning.
//!
//! A module imports only modules before it in this list.
//!
//! 1. `error`: the errors of the store
//! 2. `clock`: the current time, and time-based ids
//! 3. `checksums`: the checksum algorithms
//! 4. `sealed`: content that is encrypted with a customer's key (SSE-C)
//! 5. `attributes`: the S3 attributes that are stored with an object
//! 6. `settings`: the settings that are stored with a bucket, its lifecycle rules, and the gateway's cache of them
//! 7. `session`: access to the store with the rights of one user
//! 8. `users`: looks up the names of users
//! 9. `directories`: creates and removes the parent directories of objects
//! 10. `list`: lists the objects of a bucket
//! 11. `objects`: finds and reads an object
//! 12. `versions`: versions and delete markers
//! 13. `lock`: retentions and legal holds
//! 14. `conditions`: the preconditions of a write
//! 15. `folders`: objects whose key ends with a slash
//! 16. `changes`: puts, appends to, copies, renames and deletes objects, and changes their tags and ACLs
//! 17. `access`: changes the policy and the ACL of a bucket
//! 18. `multipart`: multipart uploads and their parts
//! 19. `buckets`: creates, configures and deletes buckets
//! 20. `lifecycle`: applies lifecycle rules

pub(crate) mod access;
pub(crate) mod attributes;
pub(crate) mod buckets;
pub(crate) mod changes;
pub(crate) mod checksums;
pub(crate) mod clock;
pub(crate) mod conditions;
pub(crate) mod directories;
pub(crate) mod error;
pub(crate) mod folders;
pub(crate) mod lifecycle;
pub(crate) mod list;
pub(crate) mod lock;
pub(crate) mod multipart;
pub(crate) mod objects;
pub(crate) mod sealed;
pub(crate) mod session;
pub(crate) mod settings;
mod users;
pub(crate) mod versions;
