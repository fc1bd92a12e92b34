//! Small disks that a test can fill. Each one is a tmpfs.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::skip::skip;

/// The prefix of the tmpfs's name in the list of mounts. The process id of the test follows it.
const SOURCE: &str = "minfs-test-";

/// A small disk for the data of one node. It needs root.
pub struct SmallDisk {
    at: PathBuf,
}

impl SmallDisk {
    /// Mounts a disk of `size` MiB. Returns `None` when the system does not permit it. In CI it panics instead.
    pub fn mount(at: &Path, size: u64) -> Option<SmallDisk> {
        remove_leftovers();
        fs::create_dir_all(at).unwrap();
        let mounted = Command::new("mount")
            .args(["-t", "tmpfs", "-o", &format!("size={size}m")])
            .arg(format!("{SOURCE}{:x}", std::process::id()))
            .arg(at)
            .output();
        let error = match mounted {
            Ok(output) if output.status.success() => return Some(SmallDisk { at: at.to_owned() }),
            Ok(output) => String::from_utf8_lossy(&output.stderr).trim().to_owned(),
            Err(error) => error.to_string(),
        };
        skip(&format!("a tmpfs needs root: {error}"));
        None
    }

    /// Fills the disk and leaves `leave` MiB free. With 0, no byte is free.
    pub fn fill(&self, leave: u64) {
        let mut filler = File::options()
            .create(true)
            .append(true)
            .open(self.filler())
            .unwrap();
        for size in [1 << 20, 4096, 1] {
            let zeros = vec![0; size];
            while (leave == 0 || self.free_bytes() > leave << 20) && filler.write_all(&zeros).is_ok() {}
        }
    }

    /// The free space, in bytes.
    pub fn free_bytes(&self) -> u64 {
        let disk = rustix::fs::statvfs(&self.at).unwrap();
        disk.f_bavail * disk.f_frsize
    }

    /// Frees the space that `fill` has taken.
    pub fn free(&self) {
        let _ = fs::remove_file(self.filler());
    }

    /// Returns the path of the file that fills the disk. The file is in the node's data directory, so wiping the node
    /// removes it.
    fn filler(&self) -> PathBuf {
        self.at.join("filler")
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        unmount(&self.at);
    }
}

fn unmount(at: &Path) {
    // A lazy unmount, because a process that is ending may still have files open.
    let _ = Command::new("umount").arg("-l").arg(at).status();
}

/// Unmounts the disks of tests whose process has ended.
fn remove_leftovers() {
    let mounts = fs::read_to_string("/proc/mounts").unwrap_or_default();
    for line in mounts.lines() {
        let mut words = line.split(' ');
        let (Some(source), Some(at)) = (words.next(), words.next()) else {
            continue;
        };
        let process = source
            .strip_prefix(SOURCE)
            .and_then(|tag| u32::from_str_radix(tag, 16).ok());
        if let Some(process) = process
            && !Path::new(&format!("/proc/{process}")).exists()
        {
            unmount(Path::new(at));
        }
    }
}
