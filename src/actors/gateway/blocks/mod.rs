//! Allocates and locates blocks, for every service that needs them.

pub(super) mod allocations;
pub(super) mod locator;
pub(super) mod lowering;
