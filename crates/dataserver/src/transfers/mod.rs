//! Moves blocks between DataServers. `pipeline` writes a block to several of them, `fetch` copies a block from another
//! one, and `assembler` builds patched and erasure-coded blocks from their parts.

pub(crate) mod assembler;
pub(crate) mod conversion_pace;
pub(crate) mod fetch;
pub(crate) mod liveness;
pub(crate) mod members;
pub(crate) mod peers;
pub(crate) mod pipeline;
