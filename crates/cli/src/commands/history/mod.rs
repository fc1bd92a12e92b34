//! The commands that show and restore the past.

pub(crate) mod past;
mod report;
pub(crate) mod restore;
pub(crate) mod retention;
