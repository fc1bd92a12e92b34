//! What commands print and read: tables, progress, warnings and the standard input.

pub(crate) mod output;
pub(crate) mod progress;
pub(crate) mod stand_ins;
pub(crate) mod stdin;
