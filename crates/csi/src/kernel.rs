//! The mounts of a node, as the kernel has them. No function here sends a request to a mount, so none waits for the cluster.
//!
//! Invariant: only a mount of MinFS is ever bound to a target, and never the directory below it.

use std::fs;
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use minfs_daemon::durable::with_path;
use rustix::fs::{AtFlags, Mode, OFlags, StatxFlags, open, statx};
use rustix::mount::{
    MountFlags, MountPropagationFlags, UnmountFlags, mount, mount_bind, mount_change, mount_remount, unmount,
};

/// One of the mounts at a path.
pub(crate) struct Layer {
    /// `MAJOR:MINOR`. All binds of a mount have the same.
    pub(crate) device: String,
    pub(crate) is_minfs: bool,
    options: String,
}

/// The mounts of this process, at one moment.
pub(crate) struct Mounts(String);

impl Mounts {
    pub(crate) fn read() -> io::Result<Self> {
        Ok(Self(
            String::from_utf8_lossy(&fs::read("/proc/self/mountinfo")?).into_owned(),
        ))
    }

    /// The mount that programs see at `path`.
    pub(crate) fn top(&self, path: &Path) -> Option<Layer> {
        // The kernel lists real paths. That of the parent can be found without a request to the mount.
        let real = path.parent()?.canonicalize().ok()?.join(path.file_name()?);
        let escapes = [("\\", "\\134"), (" ", "\\040"), ("\t", "\\011"), ("\n", "\\012")];
        let name = String::from_utf8_lossy(real.as_os_str().as_bytes()).into_owned();
        let name = escapes
            .iter()
            .fold(name, |name, (plain, escaped)| name.replace(plain, escaped));
        let lines = self
            .0
            .lines()
            .filter(|line| line.split(' ').nth(4) == Some(&name));
        let layers = Vec::from_iter(lines.map(|line| (Vec::from_iter(line.split(' ')), line)));
        let is_covered = |id: &str| layers.iter().any(|(fields, _)| fields[1] == id);
        let (fields, line) = layers.iter().rfind(|(fields, _)| !is_covered(fields[0]))?;
        Some(Layer {
            device: fields[2].to_owned(),
            is_minfs: line.contains(" - fuse.minfs "),
            options: (*fields.get(5)?).to_owned(),
        })
    }
}

/// Makes `directory` an empty file system that only root can enter, and whose mounts propagate nowhere. If they did, all targets
/// of a volume would be peers, and the unmount of one would take the repair from the others.
pub(crate) fn make_private(directory: &Path) -> io::Result<()> {
    let make = || -> io::Result<()> {
        fs::create_dir_all(directory)?;
        while detach(directory).is_ok() {}
        mount(
            "minfs-csi",
            directory,
            "tmpfs",
            MountFlags::NODEV | MountFlags::NOSUID,
            c"mode=700,size=64m",
        )?;
        Ok(mount_change(directory, MountPropagationFlags::PRIVATE)?)
    };
    make().map_err(|error| with_path(directory, &error))
}

/// Takes the top mount away, also if it is in use.
pub(crate) fn detach(path: &Path) -> io::Result<()> {
    Ok(unmount(path, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW)?)
}

/// Binds the mount at `source` over whatever is at `target`.
pub(crate) fn bind(source: &Path, target: &Path, is_read_only: bool) -> io::Result<()> {
    let ended = || io::Error::new(ErrorKind::NotConnected, "the mount has ended");
    let layer = Mounts::read()?
        .top(source)
        .filter(|it| it.is_minfs)
        .ok_or_else(ended)?;
    // The descriptor stays with this mount, also if its process unmounts it just now.
    let root = open(source, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
    let found = statx(
        &root,
        "",
        AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC,
        StatxFlags::empty(),
    )?;
    if format!("{}:{}", found.stx_dev_major, found.stx_dev_minor) != layer.device {
        return Err(ended());
    }
    let root_path = format!("/proc/self/fd/{}", root.as_raw_fd());
    if !is_read_only {
        return Ok(mount_bind(root_path, target)?);
    }
    // A remount does not propagate. So the bind must be read-only before it reaches the target, and the host.
    let step = source.with_extension("ro");
    fs::create_dir_all(&step)?;
    mount_bind(root_path, &step)?;
    let kept = layer.options.split(',').map(|option| match option {
        "nodev" => MountFlags::NODEV,
        "noexec" => MountFlags::NOEXEC,
        "nosuid" => MountFlags::NOSUID,
        _ => MountFlags::empty(),
    });
    let flags = kept.collect::<MountFlags>() | MountFlags::BIND | MountFlags::RDONLY;
    let bound = mount_remount(&step, flags, "").and_then(|()| mount_bind(&step, target));
    detach(&step)?;
    fs::remove_dir(&step)?;
    Ok(bound?)
}
