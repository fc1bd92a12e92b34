//! Lists the fuzz targets of this crate. `minfs::fuzzing` explains how they are run.

type Target = fn(&[u8]);

/// All targets, by name.
pub const TARGETS: [(&str, Target); 1] = [("pack", crate::block_store::fuzz_pack)];

#[cfg(test)]
include!("../../../fuzz/replay.rs");
