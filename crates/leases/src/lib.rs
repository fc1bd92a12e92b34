//! The lease protocol, as pure state machines: no clock, no network, no storage. MetaServers, mounts and the simulation run this code.
//!
//! A *read lease* lets a mount cache a directory: its attributes, its names and its files. With a *write lease*, changes there return
//! before they are committed. Whoever meets a lease of another session *recalls* it, and goes on when it is gone.
//! `docs/design/leases.md` says why that is safe.
//!
//! - [`records`]: the leases in the replicated state. [`table`]: their rules. [`bookings`]: their room below quotas
//! - [`turns`]: who gets a write lease next, when several mounts want it
//! - [`Watchdog`]: when the leader revokes what is not given back
//! - [`Holder`]: which leases a mount may rely on. [`Queue`]: its changes, in order

/// Whether the simulation has planted this bug. In the product it is `false`.
macro_rules! planted {
    ($bug:ident) => {{
        #[cfg(test)]
        let is_planted = $crate::simulation::Bug::$bug.is_planted();
        #[cfg(not(test))]
        let is_planted = false;
        is_planted
    }};
}

pub mod bookings;
mod holder;
mod queue;
pub mod records;
#[cfg(test)]
mod simulation;
pub mod table;
pub mod turns;
mod watchdog;

use std::time::Duration;

pub use holder::{Duties, Holder, Request};
pub use queue::{Queue, Verdict};
pub use watchdog::Watchdog;

/// A mount relies on its leases for so long after it has sent a renewal.
pub const TERM: Duration = Duration::from_millis(2200);

/// The leader revokes read leases so long after their recall. So its clock may run 13 % faster than that of a mount.
pub const REVOKE_AFTER: Duration = Duration::from_millis(2500);

/// A session whose write lease is recalled ends when it is silent for so long.
pub const END_SILENT_AFTER: Duration = Duration::from_millis(9300);

/// One that is still renewed ends when its queue has not moved for so long.
pub const END_SLOW_AFTER: Duration = Duration::from_secs(30);

/// The inode numbers of one reservation.
pub const RESERVED_INODES: u64 = 4096;

/// The kind of a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Mode {
    /// Nobody else changes the directory.
    Read = 1,
    /// Nobody else reads it, either.
    Write = 2,
}

/// How a request for a lease treats the leases and back-offs in its way.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Manner {
    /// It recalls leases, and is declined during a back-off.
    #[default]
    Plain,
    /// It recalls leases, and passes a short back-off. See [`turns`].
    InTurn,
    /// It recalls nothing, and is declined instead.
    IfFree,
}

/// What a request needs of a directory. The values are part of the format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Need {
    /// It reads there. A write lease is in the way.
    Read = 0,
    /// It changes something there. Any lease is in the way.
    Change = 1,
    /// Nothing may be queued there or below, also not by its own session: for a snapshot, a quota, versioning or a right.
    Flush = 2,
    /// It moves or deletes the directory. Any lease there or below is in the way.
    Move = 3,
}

impl Need {
    /// All, in the order of their values.
    pub const ALL: [Need; 4] = [Need::Read, Need::Change, Need::Flush, Need::Move];
}

/// What the servers say about the leases of a session.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Renewal {
    /// Nothing was recalled when the request arrived. Only then does a new term begin.
    pub is_granted: bool,
    /// How often its leases were revoked.
    pub generation: u64,
    /// The directories whose leases it must give back.
    pub give_back: Vec<u64>,
    /// Those whose write leases must become read leases.
    pub downgrade: Vec<u64>,
}
