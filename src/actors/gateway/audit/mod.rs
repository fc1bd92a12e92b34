//! Builds the lines of the audit log.

pub(super) mod about;
pub(super) mod record;
