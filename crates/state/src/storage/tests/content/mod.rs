//! Writes, composed files, and the blocks that hold their content.

pub(super) mod checksums;
pub(super) mod lost_blocks;
pub(super) mod patches;
pub(super) mod pieces;
pub(super) mod upkeep;
pub(super) mod writes;
