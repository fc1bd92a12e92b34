//! The command `minfs`, for users and operators. The code is in [`minfs_cli`]; `minfs server` is in [`minfs::standalone`].

use std::process::ExitCode;

use clap::CommandFactory;

/// `minfs server` runs the servers in this program, so use the same allocator as `metaserver` and `dataserver`.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    let has = |names: [&str; 2]| std::env::args_os().any(|word| names.iter().any(|name| word == *name));
    if let Some(note) = minfs::profile::NOT_OPTIMIZED
        && std::env::args_os().len() == 3
        && has(["--version", "-V"])
        && has(["--verbose", "-v"])
    {
        eprintln!("minfs: {note}");
    }
    let programs = || {
        vec![
            minfs::config::arguments::Arguments::command(),
            minfs_dataserver::Arguments::command(),
        ]
    };
    let catalog = minfs::catalog::new;
    minfs_cli::main_beside(minfs::standalone::run, minfs_cli::Beside { programs, catalog })
}
