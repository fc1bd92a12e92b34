//! What was written for the last release keeps working: programs, command lines, readers of `--json`, settings, and peers.
//!
//! The surface of the release is in `tests/golden/release/`, one fact per line. Each of these facts must still be true. More may
//! be true, so additions pass. CONTRIBUTING.md says how a release records its surface.

// The `api` modules are only compiled. `crates/client/src/lib.rs` shows that a removal fails.
#[allow(dead_code, clippy::needless_update)]
mod client_api;
#[allow(dead_code, clippy::let_underscore_future, clippy::type_complexity)]
mod client_api_0_4;
#[allow(dead_code, clippy::let_underscore_future, clippy::type_complexity)]
mod client_api_0_5;
#[allow(dead_code, clippy::let_underscore_future, clippy::type_complexity)]
mod client_api_0_6;
mod command_lines;
#[allow(deprecated)]
mod first_client;
mod json;
#[allow(dead_code, clippy::needless_update)]
mod proto_api;
#[allow(dead_code)]
mod proto_api_0_4;
#[allow(dead_code)]
mod proto_api_0_5;
#[allow(dead_code)]
mod proto_api_0_6;
mod protos;
mod settings;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use crate::support::blocks::DataServers;
use crate::support::cluster::{Cluster, Setup, shared_turn};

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

#[tokio::test]
async fn a_program_for_the_first_client_compiles_and_works() {
    let _turn = shared_turn();
    let cluster = Cluster::formed(Setup::with_nodes(1)).await;
    let _data = DataServers::started(&cluster, 2).await;
    first_client::run(&cluster.servers(), cluster.dir())
        .await
        .unwrap();
}
