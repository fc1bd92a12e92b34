//! Receives what DataServers report: their heartbeats, and the blocks that a refused data directory offers.

pub(super) mod copies;
pub(super) mod heartbeats;
pub(super) mod offers;
