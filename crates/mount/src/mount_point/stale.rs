//! Removes what a killed mount has left at its mount point. It blocks.

use std::fs;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

/// Unmounts `directory` if it is a MinFS mount whose process has ended. Programs that still use it keep getting `ENOTCONN`.
/// If that fails, the mount point stays as it is, and the new mount says so.
pub(super) fn remove(directory: &Path) {
    let Some(directory) = find(directory) else {
        return;
    };
    let (program, options) = match rustix::process::geteuid().is_root() {
        true => ("umount", ["--lazy", "--no-canonicalize"]),
        false => ("fusermount3", ["-u", "-z"]),
    };
    let mut command = Command::new(program);
    command.args(options).arg(&directory).stdout(Stdio::null());
    if command.status().is_ok_and(|status| status.success()) {
        log::info!("removed the remains of a mount at {}", directory.display());
    }
}

/// The real path of such a mount point.
fn find(directory: &Path) -> Option<PathBuf> {
    // O_PATH asks the file system nothing, and statfs has no cache.
    let opened = rustix::fs::open(directory, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).ok()?;
    let descriptor = opened.as_raw_fd();
    let about = fs::read_to_string(format!("/proc/self/fdinfo/{descriptor}")).ok()?;
    let id = about
        .lines()
        .find_map(|line| line.strip_prefix("mnt_id:"))?
        .trim();
    let mounts = fs::read("/proc/self/mountinfo").ok()?;
    let is_minfs = |line: &str| line.split(' ').next() == Some(id) && line.contains(" - fuse.minfs ");
    let is_stale = String::from_utf8_lossy(&mounts).lines().any(is_minfs)
        && matches!(rustix::fs::fstatfs(&opened), Err(Errno::NOTCONN));
    is_stale.then(|| fs::read_link(format!("/proc/self/fd/{descriptor}")).ok())?
}
