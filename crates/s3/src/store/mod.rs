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
//! 7. `packed_rules`: compresses long lists of lifecycle rules
//! 8. `settings`: the settings that are stored with a bucket
//! 9. `known`: the gateway's cache of bucket settings and users
//! 10. `session`: access to the store with the rights of one user
//! 11. `users`: looks up the names of users
//! 12. `directories`: creates and removes the parent directories of objects
//! 13. `list`: lists the objects of a bucket
//! 14. `objects`: finds and reads an object
//! 15. `versions`: versions and delete markers
//! 16. `lock`: retentions and legal holds
//! 17. `conditions`: the preconditions of a write
//! 18. `folders`: objects whose key ends with a slash
//! 19. `write`: puts objects
//! 20. `append`: appends to objects
//! 21. `copy`: copies objects
//! 22. `delete`: deletes objects and versions
//! 23. `rename`: renames objects
//! 24. `fields`: changes the tags and the ACL of an object
//! 25. `access`: changes the policy and the ACL of a bucket
//! 26. `uploads`: multipart uploads and their parts
//! 27. `copy_part`: creates a part from a range of an object
//! 28. `complete`: assembles an object from its parts
//! 29. `buckets`: creates, configures and deletes buckets
//! 30. `lifecycle`: applies lifecycle rules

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
