//! Stores buckets and objects as the directories and files of a cluster, through the client library. The handlers call
//! this layer. It knows nothing about HTTP, and uses no type of the `s3s` crate.
//!
//! Begin with `session`, then read `objects` for a get and `write` for a put. The headers of `list` and `versions`
//! explain listings and versioning.
//!
//! A module imports only modules before it in this list.
//!
//! 1. `error`: the errors of the store
//! 2. `clock`: the current time, and time-based ids
//! 3. `checksums`: the checksum algorithms
//! 4. `sealed`: content that is encrypted with a customer's key (SSE-C)
//! 5. `attributes`: the S3 attributes that are stored with an object
//! 6. `rules`: lifecycle rules and their validation
//! 7. `settings`: the settings that are stored with a bucket
//! 8. `known`: the gateway's cache of bucket settings and users
//! 9. `session`: access to the store with the rights of one user
//! 10. `directories`: creates and removes the parent directories of objects
//! 11. `list`: lists the objects of a bucket
//! 12. `objects`: finds and reads an object
//! 13. `versions`: versions and delete markers
//! 14. `lock`: retentions and legal holds
//! 15. `conditions`: the preconditions of a write
//! 16. `folders`: objects whose key ends with a slash
//! 17. `write`: puts objects
//! 18. `append`: appends to objects
//! 19. `copy`: copies objects
//! 20. `delete`: deletes objects and versions
//! 21. `rename`: renames objects
//! 22. `fields`: changes the tags and the ACL of an object
//! 23. `access`: changes the policy and the ACL of a bucket
//! 24. `uploads`: multipart uploads and their parts
//! 25. `copy_part`: creates a part from a range of an object
//! 26. `complete`: assembles an object from its parts
//! 27. `buckets`: creates, configures and deletes buckets
//! 28. `lifecycle`: applies lifecycle rules

pub(crate) mod access;
pub(crate) mod append;
pub(crate) mod attributes;
pub(crate) mod buckets;
pub(crate) mod checksums;
pub(crate) mod clock;
pub(crate) mod complete;
pub(crate) mod conditions;
pub(crate) mod copy;
pub(crate) mod copy_part;
pub(crate) mod delete;
pub(crate) mod directories;
pub(crate) mod error;
pub(crate) mod fields;
pub(crate) mod folders;
pub(crate) mod known;
pub(crate) mod lifecycle;
pub(crate) mod list;
pub(crate) mod lock;
pub(crate) mod objects;
pub(crate) mod packed_rules;
pub(crate) mod rename;
pub(crate) mod rules;
pub(crate) mod sealed;
pub(crate) mod session;
pub(crate) mod settings;
pub(crate) mod uploads;
mod users;
pub(crate) mod versions;
pub(crate) mod write;
