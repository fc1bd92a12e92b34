//! Decides whether a call is served: who calls, with which rights, and whether there is room for it.

pub(super) mod admission;
pub(super) mod by_policy;
pub(super) mod guard;
