//! Buckets and objects as directories and files of a cluster. Nothing here knows HTTP or a type of s3s.
//!
//! A module imports only modules before it in this list.
//!
//! 1. `error`: why something was not done
//! 2. `clock`: the time, and ids
//! 3. `checksums`: the algorithms
//! 4. `sealed`: content that is encrypted with a customer's key
//! 5. `attributes`: what is stored with an object
//! 6. `rules`: lifecycle rules and their checks
//! 7. `settings`: what is stored with a bucket
//! 8. `known`: what a gateway remembers about buckets and users
//! 9. `session`: the store as one user sees it
//! 10. `directories`: the directories on the way to an object
//! 11. `list`: the objects of a bucket
//! 12. `objects`: finds and reads an object
//! 13. `versions`: versions and delete markers
//! 14. `lock`: retentions and legal holds
//! 15. `conditions`: what a write expects at its key
//! 16. `folders`: objects whose key ends with a slash
//! 17. `write`: puts objects
//! 18. `append`: appends to objects
//! 19. `copy`: copies objects
//! 20. `delete`: deletes objects and versions
//! 21. `rename`: renames objects
//! 22. `fields`: changes the tags and the ACL of an object
//! 23. `access`: changes the policy and the ACL of a bucket
//! 24. `uploads`: multipart uploads and their parts
//! 25. `copy_part`: a part from a range of an object
//! 26. `complete`: an object from parts
//! 27. `buckets`: creates, sets up and deletes buckets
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
pub(crate) mod rename;
pub(crate) mod rules;
pub(crate) mod sealed;
pub(crate) mod session;
pub(crate) mod settings;
pub(crate) mod uploads;
pub(crate) mod versions;
pub(crate) mod write;
