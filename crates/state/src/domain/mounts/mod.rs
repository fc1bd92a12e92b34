//! What mounts hold in the state.
//!
//! - [`claims`]: what a change needs of leases.
//! - `locks`: pins and advisory locks.
//! - [`sessions`]: who has them.
//! - `leases`: who may cache a directory.
//! - `bookings`: the room that write leases have below quotas.

pub(super) mod bookings;
pub mod claims;
pub(super) mod leases;
pub(super) mod locks;
pub mod sessions;
