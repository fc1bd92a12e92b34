//! The exact bytes and the sizes of what the state stores.

pub(super) mod golden;
pub(super) mod golden_17;
pub(super) mod golden_commands;
mod golden_history;
pub(super) mod size;
