//! The server side of mounts: their sessions, and the pins, locks and leases that a session holds.
//!
//! `apply` calls these rules. Begin with [`sessions`]. The crate `minfs_leases` explains the lease protocol itself.
//!
//! - [`claims`]: collects the directories that a change touches, to check them for leases.
//! - `lock_queue`: orders the sessions that wait for a lock.
//! - `locks`: manages pins on open files, and advisory locks.
//! - [`sessions`]: opens and ends sessions, and detects retried requests.
//! - `leases`: grants and recalls the leases that let a mount cache a directory.
//! - `bookings`: sets aside a share of a quota for the changes that a mount queues.

pub(super) mod bookings;
pub mod claims;
pub(super) mod leases;
mod lock_queue;
pub(super) mod locks;
pub mod sessions;
