//! Reports tests that cannot run on this machine. Every skip must go through this module, because Rust's test harness
//! has no result "skipped".

use std::io::Write;

/// Records that all or part of the calling test cannot run on this machine. `scripts/checks/tally.py` then shows the
/// test as skipped.
///
/// Panics if `MINFS_SKIPS` does not name a file for this record, because the test would otherwise be shown as "ok".
/// Also panics in CI, where every test must run.
pub fn skip(why: &str) {
    assert!(std::env::var_os("CI").is_none(), "CI must run this test: {why}");
    assert!(
        std::env::var_os("MINFS_SKIPS").is_some(),
        "this test cannot run: {why}. scripts/test.sh --all installs what it can, and skips the rest"
    );
    note(why);
}

fn note(why: &str) {
    let why = why.replace('\n', " ");
    let line = format!("{}\t{why}\n", std::thread::current().name().unwrap_or("?"));
    let Some(skips) = std::env::var_os("MINFS_SKIPS") else {
        // The test harness would hide the output of `eprintln!`.
        let said = format!("SKIPPED in whole or in part: {line}");
        std::io::stderr().write_all(said.as_bytes()).unwrap();
        return;
    };
    let mut skips = std::fs::File::options().append(true).open(skips).unwrap();
    skips.write_all(line.as_bytes()).unwrap();
}

/// Whether the test runs as root. If not, it is [skipped](skip).
pub fn root_or_skip() -> bool {
    let is_root = rustix::process::geteuid().is_root();
    if !is_root {
        skip("it needs root");
    }
    is_root
}

/// Whether this machine has IPv6. If not, the test is [skipped](skip), also in CI: many containers have none.
pub fn ipv6_or_skip() -> bool {
    let has_ipv6 = std::net::TcpListener::bind("[::1]:0").is_ok();
    if !has_ipv6 {
        note("this machine has no IPv6");
    }
    has_ipv6
}
