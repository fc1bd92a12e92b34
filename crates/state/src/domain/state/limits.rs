//! Defines the quota reservations of open writes. In formats before
//! [`WITH_LIMITS`](crate::domain::formats::WITH_LIMITS), these fields always have their default values.

use minfs_proto::ids::InodeId;

use super::Totals;

/// The sum of the reservations that open writes hold under one quota.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Reserved {
    /// The net growth once the open writes are finalized: their sizes minus the versions that they replace.
    pub growth: Totals,
    /// The full size and the number of the open writes.
    pub all: Totals,
}

/// The quota that one open write has reserved, and the directories under which it is reserved.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reservation {
    /// The ancestor directories that had a quota when the reservation was made. The reservation stays with them even if
    /// the file is moved or deleted, because its blocks still use space.
    pub directories: Vec<InodeId>,
    /// The net growth of the quota usage once the write is finalized.
    pub growth: Totals,
}
