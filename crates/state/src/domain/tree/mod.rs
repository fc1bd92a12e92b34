//! The directory tree: path resolution, and the totals and limits that apply to a whole subtree.
//!
//! The rules in `history`, `names`, `content` and `objects` call these modules, and so do reads. Begin with [`walk`].
//!
//! - [`walk`]: resolves a path, in the current tree or at an earlier moment.
//! - `depth`: limits the depth of the tree.
//! - `totals`: maintains the total bytes and files below each directory.
//! - `quotas`: enforces the limits on those totals.
//! - `buckets`: finds out whether S3 versioning applies to a path.
//! - `object_lock`: protects locked versions from removal.

pub mod buckets;
pub(super) mod depth;
pub mod object_lock;
pub mod quotas;
pub(super) mod totals;
pub mod walk;
