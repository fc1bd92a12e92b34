//! The directory tree: how it is walked, and what a directory records of everything below it.
//!
//! - [`walk`]: follows a path, at any moment.
//! - `depth`: the limit of the depth.
//! - `totals`: the bytes and files that a directory counts.
//! - `quotas`: their limits.
//! - `buckets`: where versioning applies.
//! - `object_lock`: which versions nobody may remove.

pub mod buckets;
pub(super) mod depth;
pub mod object_lock;
pub(super) mod quotas;
pub(super) mod totals;
pub mod walk;
