//! The MetaServer. The code is in [`minfs::program`].

use std::process::ExitCode;

/// With mimalloc, metadata reads are about 20 % faster than with the system's allocator.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    minfs::program::main()
}
