//! Uses sysfs to find out which disk stores a directory, and whether dm-crypt encrypts that disk.

use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Returns the sysfs directory of the device that stores `path` or its nearest existing ancestor. For a file system
/// without a device, the returned directory does not exist.
fn device_of(path: &Path) -> Option<PathBuf> {
    let path = std::path::absolute(path).ok()?;
    let device = path.ancestors().find_map(|path| fs::metadata(path).ok())?.dev();
    Some(in_sysfs(device))
}

fn in_sysfs(device: u64) -> PathBuf {
    let major = rustix::fs::major(device);
    let minor = rustix::fs::minor(device);
    let name = PathBuf::from(format!("/sys/dev/block/{major}:{minor}"));
    name.canonicalize().unwrap_or(name)
}

fn whole_disk(device: &Path) -> &Path {
    device
        .parent()
        .filter(|_| device.join("partition").exists())
        .unwrap_or(device)
}

/// Returns the name of the disk that stores `path`, such as `sda`. The path need not exist yet. For a partition, a
/// logical volume or a ZFS dataset, the result names the underlying disk or pool.
pub fn disk_of(path: &Path) -> Option<String> {
    // Btrfs and ZFS give each of their volumes a device number of its own.
    let device = match crate::host::mounts::mount_of(&std::path::absolute(path).ok()?) {
        Some(mount) if mount.fs_type == "zfs" => {
            return mount.mount_source?.split('/').next().map(str::to_owned);
        }
        Some(mount) if mount.fs_type == "btrfs" => fs::metadata(mount.mount_source.unwrap_or_default())
            .ok()
            .map(|it| in_sysfs(it.rdev())),
        Some(_) | None => None,
    };
    let disk = lowest(&device.or_else(|| device_of(path))?);
    Some(disk.file_name()?.to_string_lossy().into_owned())
}

/// Returns the disk that underlies an LVM or dm-crypt device. A device that spans several disks is returned as it is.
fn lowest(device: &Path) -> PathBuf {
    let device = whole_disk(device);
    let below = fs::read_dir(device.join("slaves")).into_iter().flatten();
    let mut below = below.filter_map(|entry| Some(lowest(&entry.ok()?.path().canonicalize().ok()?)));
    let first = below.next().filter(|first| below.all(|other| other == *first));
    first.unwrap_or_else(|| device.to_owned())
}

/// Returns whether everything written to `path` passes through dm-crypt. LUKS is also detected underneath LVM or RAID.
pub(super) fn is_dm_crypt(path: &Path) -> bool {
    device_of(path).is_some_and(|device| encrypts(&device))
}

fn encrypts(device: &Path) -> bool {
    let device = whole_disk(device);
    // Check the exact type, because cryptsetup also creates devices that only verify data and do not encrypt it.
    let uuid = fs::read_to_string(device.join("dm/uuid")).unwrap_or_default();
    if ["CRYPT-LUKS", "CRYPT-PLAIN"]
        .iter()
        .any(|kind| uuid.starts_with(kind))
    {
        return true;
    }
    let below = fs::read_dir(device.join("slaves")).into_iter().flatten();
    let mut below = below.map(|entry| entry?.path().canonicalize()).peekable();
    below.peek().is_some() && below.all(|device| device.is_ok_and(|device| encrypts(&device)))
}

/// Builds the error that tells the operator that the file system of `dir` does not support fscrypt, and how to fix
/// that.
pub(super) fn cannot_encrypt(dir: &Path) -> io::Error {
    const EXT4: u64 = 0xef53;
    let device = device_of(dir).filter(|device| device.exists());
    let name = device
        .as_deref()
        .and_then(Path::file_name)
        .map(|name| name.to_string_lossy());
    let is_ext4 = rustix::fs::statfs(dir).is_ok_and(|found| found.f_type as u64 == EXT4);
    let volume = "put it on an encrypted volume, and start without the key: LUKS is detected, others need --encrypted-volume";
    let way = match name.filter(|_| is_ext4) {
        _ if is_dm_crypt(dir) => {
            "Its volume is encrypted already, by dm-crypt: start without the key".to_owned()
        }
        Some(name) => format!(
            "Run `tune2fs -O encrypt /dev/{name}` as root; if it is busy, unmount the disk first. Or {volume}"
        ),
        None => format!("Use ext4 with `tune2fs -O encrypt DEVICE`. Or {volume}"),
    };
    let why = format!(
        "the file system of {} cannot encrypt. First check that its disk is mounted. {way}",
        dir.display()
    );
    io::Error::new(ErrorKind::Unsupported, why)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_device_is_encrypted_if_all_below_it_are() {
        let sysfs = tempfile::tempdir().unwrap();
        let device = |name: &str, uuid: &str, below: &[&str]| {
            let dir = sysfs.path().join(name);
            for part in ["dm", "slaves"] {
                fs::create_dir_all(dir.join(part)).unwrap();
            }
            fs::write(dir.join("dm/uuid"), uuid).unwrap();
            for name in below {
                std::os::unix::fs::symlink(sysfs.path().join(name), dir.join("slaves").join(name)).unwrap();
            }
            encrypts(&dir)
        };
        assert!(!device("sda", "", &[]));
        assert!(device("luks", "CRYPT-LUKS2-1f-data", &["sda"]));
        assert!(!device("integrity", "CRYPT-INTEGRITY-data", &["sda"]));
        assert!(device("lvm", "LVM-x", &["luks"]));
        assert!(!device("raid", "", &["luks", "sda"]));
        fs::create_dir(sysfs.path().join("lvm/part1")).unwrap();
        fs::write(sysfs.path().join("lvm/part1/partition"), "1").unwrap();
        assert!(encrypts(&sysfs.path().join("lvm/part1")));
        device("sdb", "", &[]);
        device("mirror", "", &["sda", "sdb"]);
        for (name, disk) in [("lvm/part1", "sda"), ("raid", "sda"), ("mirror", "mirror")] {
            assert!(lowest(&sysfs.path().join(name)).ends_with(disk), "{name}");
        }
    }
}
