//! A directory for the mount points of one test.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::TempDir;

use super::skip::skip;

/// A temporary directory for mount points. All mounts in the directory are unmounted when the test ends, even if it
/// fails.
pub struct MountPoints {
    dir: TempDir,
}

impl MountPoints {
    /// Creates the directory. If this machine cannot mount with FUSE, reports the test as skipped and returns `None`.
    /// In CI it panics instead.
    pub fn new() -> Option<MountPoints> {
        let device = File::options().read(true).write(true).open("/dev/fuse");
        let helper = Command::new("fusermount3").arg("--version").output();
        let why = match (device, helper) {
            (Err(error), _) => format!("/dev/fuse: {error}"),
            (_, Err(error)) => format!("fusermount3: {error} (scripts/setup.sh fuse)"),
            (Ok(_), Ok(_)) => {
                let dir = TempDir::new().unwrap();
                // Some tests act as other accounts.
                fs::set_permissions(dir.path(), Permissions::from_mode(0o755)).unwrap();
                return Some(MountPoints { dir });
            }
        };
        skip(&format!("FUSE is missing: {why}"));
        None
    }

    pub fn path(&self) -> &Path {
        self.dir.path()
    }

    /// The mounts in this directory.
    pub fn mounted(&self) -> Vec<PathBuf> {
        let mounts = fs::read_to_string("/proc/self/mounts").unwrap_or_default();
        let places = mounts.lines().filter_map(|line| line.split(' ').nth(1));
        let places = places.map(|place| PathBuf::from(place.replace("\\040", " ")));
        places.filter(|place| place.starts_with(self.path())).collect()
    }
}

impl Drop for MountPoints {
    fn drop(&mut self) {
        for place in self.mounted().iter().rev() {
            // A lazy unmount, because a process that is ending may still have files open.
            let _ = Command::new("fusermount3").arg("-uz").arg(place).status();
        }
    }
}
