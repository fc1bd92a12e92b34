//! The one way for a test to leave something out. Rust's test harness has no result "skipped".

use std::io::Write;

/// Notes that the calling test cannot run on this machine, or not all of it. `scripts/checks/tally.py` then shows it as skipped.
///
/// Panics without that script, because the test would be shown as "ok". It also panics in CI, which must have everything.
pub fn skip(why: &str) {
    assert!(std::env::var_os("CI").is_none(), "CI must run this test: {why}");
    note(why);
}

fn note(why: &str) {
    let Some(skips) = std::env::var_os("MINFS_SKIPS") else {
        panic!("this test cannot run: {why}. scripts/test.sh installs what it can, and skips the rest");
    };
    let why = why.replace('\n', " ");
    let line = format!("{}\t{why}\n", std::thread::current().name().unwrap_or("?"));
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
