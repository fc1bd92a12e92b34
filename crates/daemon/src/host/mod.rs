//! What a program learns from its machine, and opens on it: mount points, memory, signals and ports.

pub mod capacity;
pub mod listener;
pub mod mounts;
pub mod signals;
pub mod usable_memory;
