//! The mount's relation to its servers: its session, outages, and writes that were lost.

pub(crate) mod losses;
pub(crate) mod offline;
pub(crate) mod sessions;
