//! Tests the recovery from a permanent loss of MetaServers.
//!
//! Begin with `lost_majority`, in which one of three MetaServers survives. In `restored` all MetaServers are lost, and
//! the cluster is restored from a backup. In `rehearsal` the original still runs. `schedule` tests scheduled backups, and `checked` tests the reports of
//! `minfs fsck`.

mod checked;
mod lost_majority;
mod rehearsal;
mod restored;
mod schedule;

use std::collections::BTreeSet;
use std::fs;
use std::io::Write;
use std::process::{Command, Output, Stdio};

use crate::support::blocks::{DataServers, content};
use crate::support::minfs::put;

/// Runs a command of `metaserver` and types an answer.
pub fn metaserver(arguments: &[&str], answer: &str) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_metaserver"));
    let piped = command
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut child = piped.spawn().unwrap();
    // It may refuse before it reads the answer.
    let _ = child.stdin.take().unwrap().write_all(answer.as_bytes());
    child.wait_with_output().unwrap()
}

fn text(output: &Output) -> String {
    String::from_utf8_lossy(&[output.stdout.clone(), output.stderr.clone()].concat()).into_owned()
}

/// Puts files of two blocks. Returns the numbers of their blocks.
fn put_files(data: &DataServers, servers: &str, prefix: &str, count: u64) -> BTreeSet<u64> {
    let before: BTreeSet<_> = data.replicas().into_keys().collect();
    let dir = tempfile::tempdir().unwrap();
    for n in 0..count {
        let local = dir.path().join("file");
        fs::write(&local, file(prefix, n)).unwrap();
        put(servers, &local, &format!("/{prefix}-{n}"));
    }
    // The leader may deliver older small files meanwhile. Our blocks have the highest numbers.
    data.replicas()
        .into_keys()
        .filter(|block| !before.contains(block))
        .rev()
        .take(2 * count as usize)
        .collect()
}

fn file(prefix: &str, n: u64) -> Vec<u8> {
    content(n + 1000 * prefix.len() as u64, (4 << 20) + 100)
}
