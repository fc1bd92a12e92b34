//! What the policy and the ACLs of a bucket say about a request. Nothing here does I/O.
//!
//! A module imports only modules before it in this list.
//!
//! 1. `actions`: what a request wants to do
//! 2. `pattern`: wildcards and variables
//! 3. `conditions`: the conditions of a statement
//! 4. `document`: reads and evaluates a bucket policy
//! 5. `acl`: access control lists
//! 6. `access`: all of them together, and the verdict

pub(crate) mod access;
pub(crate) mod acl;
pub(crate) mod actions;
pub(crate) mod conditions;
pub(crate) mod document;
mod pattern;
#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;
