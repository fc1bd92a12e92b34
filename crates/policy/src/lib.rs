//! Evaluates bucket policies and ACLs. This crate does no I/O, and reads no clock.
//!
//! The S3 gateway calls it to authorize each request, and the MetaServers call it to bind all other clients by a `Deny`.
//! Begin with [`access`], whose header explains the evaluation with an example.
//!
//! The MetaServers call [`other_doors`] while they apply a command. So which policies can be parsed, and what their
//! `Deny` statements match, is part of the state format: a change needs a new format.
//!
//! 1. [`actions`]: the actions that a policy can name, such as `s3:GetObject`
//! 2. [`pattern`]: matches text with wildcards and variables
//! 3. [`conditions`]: the conditions of a statement
//! 4. [`document`]: parses and evaluates a bucket policy
//! 5. [`acl`]: access control lists
//! 6. [`quirks`]: the ways in which a bucket can behave as in MinIO
//! 7. [`access`]: combines the policy, the ACLs and the public access block into a verdict
//! 8. [`other_doors`]: what a `Deny` refuses to a request that is no S3 request
//! 9. [`narrowing`]: takes access away, for the restore of an older backup

pub mod access;
pub mod acl;
pub mod actions;
pub mod conditions;
pub mod document;
pub mod narrowing;
pub mod other_doors;
pub mod pattern;
pub mod quirks;
#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;
