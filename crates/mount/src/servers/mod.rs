//! The mount's relation to its servers: its session, outages, the replay of queued changes, and lost writes.

pub(crate) mod losses;
pub(crate) mod offline;
pub(crate) mod replay;
pub(crate) mod sessions;
