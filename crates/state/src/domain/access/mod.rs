//! Users and access control. `apply` calls these rules for each command, and the MetaServer's services call them for
//! each read.
//!
//! - [`rights`]: checks whether a request may see, read or change a path. Begin here.
//! - [`users`]: the commands that change users, their grants and their access keys.

pub mod rights;
pub mod users;
