//! The lease protocol, which lets mounts cache metadata and queue changes while all clients still see a consistent file
//! system.
//!
//! The crate consists of pure state machines, without a clock, a network or storage. The MetaServers, the mounts and a
//! simulation all run this same code.
//!
//! Without leases, each `stat` would need a request to a MetaServer, and each `create` a Raft commit. A *read lease*
//! lets a mount cache one directory: its attributes, its names and its files. A *write lease* also lets system calls
//! there return before their changes are committed; the changes wait in the mount's queue.
//!
//! Leases are records in the replicated state. A request that conflicts with another session's lease *recalls* that
//! lease, and waits until it is gone. For example:
//!
//! ```text
//! 1. Mount A has the write lease on /d. It creates /d/f, and the call returns at once.
//! 2. Client B lists /d. The MetaServers record a recall of A's lease, and B waits.
//! 3. A learns of the recall from the answer to a renewal, and stops queueing in /d.
//! 4. A appends "give back /d" to its queue, behind "create /d/f". Both are committed.
//! 5. B's listing continues, and shows f.
//! ```
//!
//! A mount may also be frozen or unreachable. So it trusts its leases only for a [`TERM`] after it sent a renewal that
//! was granted, and no renewal is granted while a recall is pending. Once a recall is older than [`REVOKE_AFTER`], the
//! mount's term must have run out, and the leader can *revoke* its read leases. The clocks need not agree, but must run
//! at about the same speed. Revoking a write lease lets others overtake the queued changes, so the leader waits longer
//! and then ends the whole session.
//!
//! Invariant: a read sees every change that returned before the read began, unless that change was lost with its
//! session.
//!
//! The trade-off is that a directory with a single user is fast, while each conflict costs a recall. So a recall is
//! followed by a *back-off*: a time in which the directory gets no new conflicting lease. `docs/design/leases.md` has
//! the details.
//!
//! Begin with [`table`] for the server side, and with [`Holder`] for the mount side.
//!
//! - [`records`]: the lease records in the replicated state.
//! - [`table`]: the rules that grant, recall and revoke leases.
//! - [`bookings`]: the shares of quotas that are set aside for queued changes.
//! - [`turns`]: passes a write lease between mounts that all want it.
//! - [`Watchdog`]: decides when the leader revokes leases that were not given back.
//! - [`Holder`]: tracks which leases a mount may rely on.
//! - [`Queue`]: holds a mount's changes, in order, until they are committed.

/// Evaluates to whether the simulation has switched on this deliberate bug, in order to prove that its checks detect
/// it. Outside of tests it is always `false`.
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

/// How long a mount may rely on its leases, counted from the moment when it sent a renewal that was granted.
pub const TERM: Duration = Duration::from_millis(2200);

/// How long after a recall the leader may revoke read leases. The margin over `TERM` allows the leader's clock to run
/// 13 % faster than a mount's clock.
pub const REVOKE_AFTER: Duration = Duration::from_millis(2500);

/// The leader ends a session with a recalled write lease after the session has been silent for this long.
pub const END_SILENT_AFTER: Duration = Duration::from_millis(9300);

/// The leader ends a session with a recalled write lease after its queue has made no progress for this long, even if
/// the session still sends renewals.
pub const END_SLOW_AFTER: Duration = Duration::from_secs(30);

/// How many inode numbers a session reserves at a time, for the entries that it creates under write leases.
pub const RESERVED_INODES: u64 = 4096;

/// The kind of a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Mode {
    /// The holder may cache the directory, and no other client can change it.
    Read = 1,
    /// The holder may also queue changes, and no other client can read or change the directory.
    Write = 2,
}

/// How a lease request deals with conflicting leases, and with a back-off (the time after a recall in which no new
/// lease is granted).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Manner {
    /// The request recalls conflicting leases, and is declined during a back-off.
    #[default]
    Plain,
    /// The request recalls conflicting leases and waits for its turn. A short back-off does not stop it. See [`turns`].
    InTurn,
    /// The request recalls nothing. It is declined if a conflicting lease exists.
    IfFree,
}

/// The kind of access that a request needs in a directory, which determines the leases that conflict with it. The
/// numeric values are part of the format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Need {
    /// The request reads the directory. It conflicts with a write lease there.
    Read = 0,
    /// The request changes the directory. It conflicts with any lease there.
    Change = 1,
    /// The request needs all queued changes at and below the directory to be committed, including those of its own
    /// session. This applies to snapshots, and to changes of quotas, versioning or rights.
    Flush = 2,
    /// The request moves or deletes the directory. It conflicts with any lease at or below it.
    Move = 3,
}

impl Need {
    /// All variants, in the order of their numeric values.
    pub const ALL: [Need; 4] = [Need::Read, Need::Change, Need::Flush, Need::Move];
}

/// The MetaServers' answer when a mount asks to renew the leases of its session.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Renewal {
    /// Whether the mount may rely on its leases for another `TERM`. This is granted only if no recall was pending when
    /// the request arrived.
    pub is_granted: bool,
    /// The number of times that the session's leases have been revoked.
    pub generation: u64,
    /// The directories whose leases the mount must give back.
    pub give_back: Vec<u64>,
    /// The directories whose write leases the mount must downgrade to read leases.
    pub downgrade: Vec<u64>,
}
