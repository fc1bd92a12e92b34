//! Conversions and methods of the generated messages.

pub(crate) mod convert;
pub(crate) mod file_counts;
pub(crate) mod find_users;
