//! The commands that decide who may do what: users, certificates, public access and shared links.

pub(crate) mod public;
pub(crate) mod security;
pub(crate) mod share;
pub(super) mod user_rights;
pub(crate) mod users;
