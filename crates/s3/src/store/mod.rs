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
//! 7. `session`: the store as one user sees it
//! 8. `directories`: the directories on the way to an object
//! 9. `list`: the objects of a bucket
//! 10. `objects`: finds and reads an object
//! 11. `versions`: versions and delete markers
//! 12. `conditions`: what a write expects at its key
//! 13. `folders`: objects whose key ends with a slash
//! 14. `write`: puts objects
//! 15. `copy`: copies objects
//! 16. `delete`: deletes objects and versions
//! 17. `tags`: changes tags
//! 18. `uploads`: multipart uploads and their parts
//! 19. `copy_part`: a part from a range of an object
//! 20. `complete`: an object from parts
//! 21. `buckets`: creates, sets up and deletes buckets
//! 22. `lifecycle`: applies lifecycle rules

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
pub(crate) mod folders;
pub(crate) mod lifecycle;
pub(crate) mod list;
pub(crate) mod objects;
pub(crate) mod rules;
pub(crate) mod session;
pub(crate) mod settings;
pub(crate) mod tags;
pub(crate) mod uploads;
pub(crate) mod versions;
pub(crate) mod write;
