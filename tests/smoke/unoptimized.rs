//! An unoptimized build says so, and the benchmarks refuse it.

use std::path::Path;
use std::process::Command;

use minfs::profile::NOT_OPTIMIZED;

#[test]
fn only_an_unoptimized_build_says_so_and_is_refused_by_the_benchmarks() {
    let minfs = Path::new(env!("CARGO_BIN_EXE_minfs"));
    let version = Command::new(minfs).args(["-v", "--version"]).output().unwrap();
    // Scripts read the standard output, so it is the same in every build.
    assert_eq!(
        version.stdout,
        concat!("minfs ", env!("CARGO_PKG_VERSION"), "\n").as_bytes()
    );
    if cfg!(debug_assertions) {
        let said = String::from_utf8(version.stderr).unwrap();
        assert!(
            said.contains("not optimized") && said.contains("--release"),
            "{said}"
        );
    }

    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/scripts/bench-programs.sh");
    let programs = minfs.parent().unwrap();
    let asked = Command::new(script)
        .env("MINFS_BIN_DIR", programs)
        .output()
        .unwrap();
    assert_eq!(asked.status.success(), NOT_OPTIMIZED.is_none(), "{asked:?}");
}
