//! What commands print and read: tables, listings, progress, warnings and the standard input.

pub(crate) mod listing;
pub(crate) mod output;
pub(crate) mod progress;
pub(crate) mod stand_ins;
pub(crate) mod stdin;
