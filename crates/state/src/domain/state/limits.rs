//! What records say about limits. In formats before [`WITH_LIMITS`](crate::domain::formats::WITH_LIMITS) all of it has its default.

use minfs_proto::ids::InodeId;

use super::Totals;

/// What open writes have reserved of a quota.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Reserved {
    /// What they add when they are finalized. What they replace is subtracted.
    pub growth: Totals,
    /// Their sizes, and their number.
    pub all: Totals,
}

/// What one open write has reserved, and where.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reservation {
    /// The directories that had a quota above it. They keep the amount if it is moved or deleted: its blocks are still there.
    pub directories: Vec<InodeId>,
    /// What it adds when it is finalized.
    pub growth: Totals,
}
