//! What mounts hold in the state.
//!
//! - [`claims`]: what a change needs of leases.
//! - `locks`: pins and advisory locks.
//! - [`sessions`]: who has them.
//! - `leases`: who may cache a directory.

pub mod claims;
pub(super) mod leases;
pub(super) mod locks;
pub mod sessions;
