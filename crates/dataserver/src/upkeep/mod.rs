//! Looks after stored blocks. `scrubber` and `checker` find damaged and wrong replicas, and `maintenance` compacts packs
//! and rescans block files.

pub(crate) mod checker;
pub(crate) mod maintenance;
pub(crate) mod scrubber;
