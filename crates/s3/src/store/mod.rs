//! Buckets and objects as directories and files of a cluster. Nothing here knows HTTP or a type of s3s.
//!
//! A module imports only modules before it in this list.
//!
//! 1. `error`: why something was not done
//! 2. `clock`: the time, and ids
//! 3. `checksums`: the algorithms
//! 4. `attributes`: what is stored with an object
//! 5. `rules`: lifecycle rules and their checks
//! 6. `settings`: what is stored with a bucket
//! 7. `known`: what a gateway remembers about buckets and users
//! 8. `session`: the store as one user sees it
//! 9. `directories`: the directories on the way to an object
//! 10. `list`: the objects of a bucket
//! 11. `objects`: finds and reads an object
//! 12. `versions`: versions and delete markers
//! 13. `lock`: retentions and legal holds
//! 14. `conditions`: what a write expects at its key
//! 15. `folders`: objects whose key ends with a slash
//! 16. `write`: puts objects
//! 17. `append`: appends to objects
//! 18. `copy`: copies objects
//! 19. `delete`: deletes objects and versions
//! 20. `rename`: renames objects
//! 21. `fields`: changes the tags and the ACL of an object
//! 22. `access`: changes the policy and the ACL of a bucket
//! 23. `uploads`: multipart uploads and their parts
//! 24. `copy_part`: a part from a range of an object
//! 25. `complete`: an object from parts
//! 26. `buckets`: creates, sets up and deletes buckets
//! 27. `lifecycle`: applies lifecycle rules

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
pub(crate) mod session;
pub(crate) mod settings;
pub(crate) mod uploads;
pub(crate) mod versions;
pub(crate) mod write;
