//! The MetaServer. The code is in [`minfs::program`].

use std::process::ExitCode;

/// Makes reads about 20 % faster than the system's allocator.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    minfs::program::main()
}
