//! Users and access control. `apply` calls these rules for each command, and the MetaServer's services call them for
//! each read.
//!
//! - [`rights`]: checks whether a request may see, read or change a path. Begin here.
//! - [`users`]: the commands that change users, their grants and their access keys.
//! - [`indexes`]: finds users without reading all of them.
//! - [`bucket_index`]: finds the buckets that have a policy without reading all directories.
//! - [`people`]: computes what the rules of single sign-on give to a person.
//! - [`admission`]: decides whether a token may begin a sign-in.
//! - [`sign_ins`]: the commands that record rules, tokens and revocations.
//! - [`revocation`]: revokes a person by a former name, by her subject, or before her first sign-in.
//! - [`sign_outs`]: the sessions of the console that have ended early.

pub mod admission;
pub mod bucket_index;
pub mod indexes;
pub mod people;
pub mod revocation;
pub mod rights;
pub mod sign_ins;
pub mod sign_outs;
pub mod users;
