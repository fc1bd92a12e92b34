//! Operations through S3, the command, a mount and the console agree with one model, whatever features are switched on.
//!
//! `tests/crossings/main.py` does the work, and takes the arguments in `MINFS_CROSSINGS`. The long form is
//! `MINFS_CROSSINGS='--seed 100 --seeds 500' cargo test --test cluster crossings -- --nocapture`.

use std::process::Command;

use crate::single_server::standalone;
use crate::support::mount::MountPoints;
use crate::support::process::{program, run_ok};
use crate::support::s3::modules;
use crate::support::skip::root_or_skip;

#[test]
fn every_door_agrees_with_the_model() {
    run_model("tests/crossings/main.py", "MINFS_CROSSINGS");
}

/// Runs a model that needs root, FUSE and boto3, with the arguments in the environment variable `variable`.
pub(super) fn run_model(script: &str, variable: &str) {
    let _turn = standalone::turn();
    if !root_or_skip() {
        return;
    }
    let (Some(points), Some(modules)) = (MountPoints::new(), modules()) else {
        return;
    };
    let arguments = std::env::var(variable).unwrap_or_default();
    let mut command = Command::new("python3");
    command
        .arg(script)
        .args(arguments.split_whitespace())
        .env("PYTHONPATH", modules)
        .env("MINFS_BIN_DIR", program("minfs").parent().unwrap())
        .env("TMPDIR", points.path());
    println!("{}", run_ok(&mut command));
}
