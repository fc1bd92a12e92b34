//! What was written for the last release keeps working: programs that follow the manual, command lines, readers of
//! `--json`, settings, and peers.
//!
//! The surface of the release is in `tests/golden/release/`, one fact per line. Each of these facts must still be true. More may
//! be true, so additions pass. CONTRIBUTING.md says how a release records its surface.

mod command_lines;
mod json;
#[expect(dead_code, reason = "the examples are only compiled")]
mod manual;
mod protos;
mod settings;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

/// Lines that each say one thing about the surface.
type Facts = BTreeSet<String>;

fn repository() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

fn released(file: &str) -> PathBuf {
    repository().join("tests/golden/release").join(file)
}

fn is_recording() -> bool {
    std::env::var_os("MINFS_RECORD_RELEASE").is_some()
}

/// The facts in `file` that are not true any more.
fn broken(file: &str, present: &Facts) -> Vec<String> {
    let text = fs::read_to_string(released(file)).unwrap();
    let lost = text.lines().filter(|fact| !present.contains(*fact));
    lost.map(str::to_owned).collect()
}

/// Asserts that the facts in `file` are still true. A recording then adds the new ones: it never drops one.
#[track_caller]
fn assert_kept(file: &str, present: &Facts) {
    let broken = broken(file, present).join("\n");
    assert!(
        broken.is_empty(),
        "the release has this ({file}), and this build does not:\n{broken}"
    );
    if is_recording() {
        let lines: String = present.iter().map(|fact| format!("{fact}\n")).collect();
        // Other tests read the file meanwhile.
        let new = released(file).with_extension("new");
        fs::write(&new, lines).unwrap();
        fs::rename(new, released(file)).unwrap();
    }
    assert!(fs::metadata(released(file)).unwrap().len() > 0, "{file} is empty");
}
