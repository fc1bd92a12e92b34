//! Authorizes requests, and handles the operations on ACLs and policies.

pub(crate) mod acl;
pub(crate) mod authorizer;
pub(crate) mod facts;
pub(crate) mod policy;
