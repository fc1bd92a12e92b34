//! Finds the leader for a request, and decides how long the request waits for one.

pub(super) mod leadership;
pub(super) mod outage;
