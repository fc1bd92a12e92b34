//! Evaluates the bucket policy and the ACLs for a request. This module does no I/O.
//!
//! The handlers call it to authorize each request, and `public` calls it to show what is public. Begin with `access`,
//! whose header explains the evaluation with an example.
//!
//! A module imports only modules before it in this list.
//!
//! 1. `actions`: the actions that a policy can name, such as `s3:GetObject`
//! 2. `pattern`: matches text with wildcards and variables
//! 3. `conditions`: the conditions of a statement
//! 4. `document`: parses and evaluates a bucket policy
//! 5. `acl`: access control lists
//! 6. `quirks`: the ways in which a bucket can behave as in MinIO
//! 7. `access`: combines the policy, the ACLs and the public access block into a verdict
//! 8. `narrowing`: combines the settings of two times, for the restore of an older backup

pub(crate) mod access;
pub(crate) mod acl;
pub(crate) mod actions;
pub(crate) mod conditions;
pub(crate) mod document;
pub(crate) mod narrowing;
pub(crate) mod pattern;
pub(crate) mod quirks;
#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;
