//! Reads and changes the node's kernel mount table. These functions send no FUSE request unless they say so, and
//! therefore also work on dead mounts.
//!
//! A pod's *target* directory has two stacked mounts: a *guard*, and on top of it a bind mount of the volume. The guard
//! is a FUSE mount without a server, so every access to it fails. After a mount crashes, the driver replaces the upper
//! layer. A container that starts at that moment sees the guard, instead of writing to the node's own disk.
//!
//! A running container has a copy of the upper layer only, so the replacement does not propagate into it. That is
//! intended, because a propagated mount would ignore the container's `readOnly` setting.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use minfs_daemon::disk::durable::with_path;
use minfs_daemon::host::mounts::{self, MountInfo};
use rustix::fs::{AtFlags, Mode, OFlags, ResolveFlags, StatxFlags, open, openat2, statx};
use rustix::mount::{
    MountFlags, MountPropagationFlags, UnmountFlags, mount, mount_bind, mount_change, mount_remount, unmount,
};

const AS_PATH: OFlags = OFlags::PATH.union(OFlags::CLOEXEC);

/// The file system types of a mounted volume, and of the guard mount beneath it, on which every access fails.
const VOLUME: &str = "fuse.minfs";
const GUARD: &str = "fuse.minfs-guard";

/// One line of `/proc/self/mountinfo`.
#[derive(Debug)]
pub(crate) struct Layer {
    id: i32,
    /// The id of the parent mount, on which this mount is stacked.
    parent: i32,
    /// The device number as `MAJOR:MINOR`. All bind mounts of one file system share it.
    pub(crate) device: String,
    /// The path inside the file system that appears at the mount point.
    root: String,
    pub(crate) mount_point: PathBuf,
    options: Vec<String>,
    kind: String,
    source: String,
}

impl Layer {
    fn new(mount: MountInfo) -> Self {
        Layer {
            id: mount.mnt_id,
            parent: mount.pid,
            device: mount.majmin,
            // The kernel appends "//deleted" if the bound file or directory has been removed.
            root: mount.root.trim_end_matches("//deleted").to_owned(),
            mount_point: mount.mount_point,
            options: mount.mount_options.into_keys().collect(),
            kind: mount.fs_type,
            source: mount.mount_source.unwrap_or_default(),
        }
    }

    pub(crate) fn is_volume(&self) -> bool {
        self.kind == VOLUME
    }

    pub(crate) fn is_guard(&self) -> bool {
        self.kind == GUARD
    }

    /// Returns whether this is a MinFS mount of the cluster directory `path`.
    pub(crate) fn is_of(&self, path: &str) -> bool {
        self.is_volume() && self.source.strip_prefix("minfs:") == Some(path)
    }

    pub(crate) fn is_read_only(&self) -> bool {
        self.options.iter().any(|option| option == "ro")
    }

    /// Returns the flags that a remount must pass again in order to keep them.
    fn kept_flags(&self) -> MountFlags {
        let flags = self.options.iter().map(|option| match option.as_str() {
            "nodev" => MountFlags::NODEV,
            "noexec" => MountFlags::NOEXEC,
            "nosuid" => MountFlags::NOSUID,
            _ => MountFlags::empty(),
        });
        flags.collect()
    }
}

/// A snapshot of the driver's mount table.
pub(crate) struct Mounts(Vec<Layer>);

impl Mounts {
    pub(crate) fn read() -> io::Result<Self> {
        mounts::current().map(Self::new)
    }

    fn new(mounts: Vec<MountInfo>) -> Self {
        Self(mounts.into_iter().map(Layer::new).collect())
    }

    /// Returns the topmost mount at the mount point `path`, which is the mount that programs see there.
    pub(crate) fn top(&self, path: &Path) -> Option<&Layer> {
        // The table contains canonical paths. Canonicalize only the parent, because resolving `path` itself would send
        // a request to the mount.
        let real = path.parent()?.canonicalize().ok()?.join(path.file_name()?);
        let layers = Vec::from_iter(self.0.iter().filter(|it| it.mount_point == real));
        let is_covered = |layer: &Layer| layers.iter().any(|it| it.parent == layer.id);
        layers.iter().rfind(|it| !is_covered(it)).copied()
    }

    /// Returns all mounts of the file system with the number `device`, including its bind mounts.
    pub(crate) fn of<'m>(&'m self, device: &'m str) -> impl Iterator<Item = &'m Layer> {
        self.0.iter().filter(move |it| it.device == device)
    }

    /// Returns the bind mounts of `device` that the kubelet has created for `subPath` volume mounts.
    fn sub_paths<'m>(&'m self, device: &'m str) -> impl Iterator<Item = &'m Layer> {
        let is_sub_path = |it: &&Layer| it.mount_point.iter().any(|name| name == "volume-subpaths");
        self.of(device).filter(is_sub_path)
    }
}

/// Creates a directory that only root can enter. That protects the volumes mounted below it, which allow access by
/// every user.
pub(crate) fn keep_to_root(directory: &Path) -> io::Result<()> {
    let made = fs::create_dir_all(directory);
    made.and_then(|()| fs::set_permissions(directory, PermissionsExt::from_mode(0o700)))
        .map_err(|error| with_path(directory, &error))
}

/// Mounts an empty tmpfs with private propagation at `directory`, so that mounts below it are not propagated.
pub(crate) fn make_private(directory: &Path) -> io::Result<()> {
    let make = || -> io::Result<()> {
        fs::create_dir_all(directory)?;
        detach_all(directory);
        let flags = MountFlags::NODEV | MountFlags::NOSUID;
        mount("minfs-csi", directory, "tmpfs", flags, c"mode=700,size=64m")?;
        Ok(mount_change(directory, MountPropagationFlags::PRIVATE)?)
    };
    make().map_err(|error| with_path(directory, &error))
}

/// Lazily unmounts the topmost mount at `path`, even if it is in use.
pub(crate) fn detach(path: &Path) -> io::Result<()> {
    Ok(unmount(path, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW)?)
}

pub(crate) fn detach_all(path: &Path) {
    while detach(path).is_ok() {}
}

/// Force-unmounts a FUSE mount whose process has exited. System calls that are still waiting for that process fail.
pub(crate) fn abort(path: &Path) {
    let flags = UnmountFlags::FORCE | UnmountFlags::DETACH | UnmountFlags::NOFOLLOW;
    while unmount(path, flags).is_ok() {}
}

/// Unmounts the volume from `target`, leaving the guard mount on top. Creates the guard if it is missing, as in a new
/// target or one that release 0.5.0 set up.
fn strip_to_guard(target: &Path) -> io::Result<()> {
    loop {
        match Mounts::read()?.top(target) {
            Some(top) if top.is_guard() => return Ok(()),
            Some(top) if top.is_volume() => detach(target)?,
            Some(_) => return Err(io::Error::other("it has a mount that is not of MinFS")),
            None => {
                fs::create_dir_all(target)?;
                // The device is closed right after mounting, which makes every access to the guard fail.
                let device = File::options().read(true).write(true).open("/dev/fuse")?;
                let options = format!("fd={},rootmode=40000,user_id=0,group_id=0", device.as_raw_fd());
                let options = std::ffi::CString::new(options)?;
                return Ok(mount(
                    "minfs-guard",
                    target,
                    GUARD,
                    MountFlags::RDONLY,
                    &*options,
                )?);
            }
        }
    }
}

/// Bind-mounts the volume at `source` onto a pod's `target`, replacing any earlier volume mount there.
pub(crate) fn place(source: &Path, target: &Path, is_read_only: bool) -> io::Result<()> {
    let placed = with_opened(source, is_read_only, |root| {
        strip_to_guard(target)?;
        bind(&root, target)
    });
    placed.map_err(|error| with_path(target, &error))
}

/// Replaces the `subPath` bind mounts of the crashed `device` with bind mounts from `source`. Without this, the kubelet
/// would not restart a container whose `subPath` is dead. This function sends requests to the new mount, so it can
/// block.
pub(crate) fn replace_sub_paths(source: &Path, device: &str) -> io::Result<()> {
    for dead in Mounts::read()?.sub_paths(device) {
        with_opened(source, dead.is_read_only(), |root| {
            // Do not follow symbolic links: a pod may have placed one in the path.
            let rules = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
            let new = openat2(root, format!(".{}", dead.root), AS_PATH, Mode::empty(), rules);
            // If the bind fails, leave the path unmounted. The kubelet then sets up the `subPath` itself before it
            // restarts the container.
            if detach(&dead.mount_point).is_ok()
                && let Ok(new) = new
            {
                let _ = bind(&new, &dead.mount_point);
            }
            Ok(())
        })?;
    }
    Ok(())
}

fn bind(source: &OwnedFd, target: &Path) -> io::Result<()> {
    Ok(mount_bind(
        format!("/proc/self/fd/{}", source.as_raw_fd()),
        target,
    )?)
}

/// Returns the temporary mount point at which a read-only bind mount of `source` is prepared.
pub(crate) fn step_beside(source: &Path) -> PathBuf {
    source.with_extension("ro")
}

/// Calls `work` with a descriptor for the root of the mount at `source`. Fails if the mount is gone, so that the
/// underlying directory is never used by mistake.
fn with_opened(
    source: &Path,
    is_read_only: bool,
    work: impl FnOnce(OwnedFd) -> io::Result<()>,
) -> io::Result<()> {
    let ended = || io::Error::new(ErrorKind::NotConnected, "the mount has ended");
    let mounts = Mounts::read()?;
    let layer = mounts.top(source).filter(|it| it.is_volume()).ok_or_else(ended)?;
    // The descriptor keeps referring to this mount, even if its process unmounts it concurrently.
    let root = open(source, AS_PATH, Mode::empty())?;
    let flags = AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC;
    let found = statx(&root, "", flags, StatxFlags::empty())?;
    if format!("{}:{}", found.stx_dev_major, found.stx_dev_minor) != layer.device {
        return Err(ended());
    }
    if !is_read_only {
        return work(root);
    }
    // A remount does not propagate to other mount namespaces. So make the bind mount read-only at a temporary path
    // first, before it is bound to the target and becomes visible to the host.
    let step = step_beside(source);
    detach_all(&step);
    fs::create_dir_all(&step)?;
    bind(&root, &step)?;
    mount_remount(
        &step,
        layer.kept_flags() | MountFlags::BIND | MountFlags::RDONLY,
        "",
    )?;
    let done = work(open(&step, AS_PATH, Mode::empty())?);
    detach_all(&step);
    done
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_top_layer_and_the_sub_paths_are_found_whatever_their_names_are() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path().canonicalize().unwrap();
        let at = dir.display();
        let table = format!(
            "12 11 0:6 / {at}/a\\040pod ro,noexec shared:2 master:1 - fuse.minfs minfs:/my\\040files rw\n\
             11 1 0:5 / {at}/a\\040pod ro shared:1 - fuse.minfs-guard minfs-guard ro\n\
             13 1 0:6 /x\\043\\134040//deleted {at}/volume-subpaths/0 rw - fuse.minfs minfs:/my\\040files rw\n\
             14 1 0:7 /y {at}/volume-subpaths/1 rw - fuse.minfs minfs:/other rw\n"
        );
        let mounts = Mounts::new(mounts::parse(table.as_bytes()).unwrap());
        let top = mounts.top(&dir.join("a pod")).unwrap();
        assert!(top.is_of("/my files") && !top.is_of("/my") && top.is_read_only());
        assert_eq!(top.kept_flags(), MountFlags::NOEXEC);
        assert!(mounts.top(&dir.join("a")).is_none());
        let roots = mounts.sub_paths(&top.device).map(|it| &*it.root);
        assert_eq!(Vec::from_iter(roots), ["/x#\\040"]);
    }
}
