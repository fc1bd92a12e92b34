//! Says whether the programs are optimized, so that nobody takes the speed of a first try for the speed of MinFS.

/// The line that an unoptimized server prints when it starts, or `None` in a release build.
/// `minfs --version --verbose` prints it too, and `scripts/checks/optimized.sh` looks for the words "not optimized".
pub const NOT_OPTIMIZED: Option<&str> = if cfg!(optimized) {
    None
} else {
    Some(
        "this build is not optimized; for real use, run `cargo build --release` and take the programs in target/release",
    )
};
