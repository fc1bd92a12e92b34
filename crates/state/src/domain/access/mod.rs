//! Who there is, and who may do what.
//!
//! - [`rights`]: who may do what, and where.
//! - [`users`]: users, their grants and their keys.

pub mod rights;
pub mod users;
