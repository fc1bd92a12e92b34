//! The mounts in the other mount namespaces of a node. The driver sees them if it shares the node's processes.
//!
//! A kubelet does not tell the driver that a container has a volume read-only, and a mount that propagates keeps its own flags.
//! It also covers the mounts inside the volume, and would take their writes.
//! Invariant: a repair makes a place writable only if it was writable, and has no other mount below it.

use std::collections::HashSet;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, Mode, OFlags, StatxFlags, open, openat, statx};
use rustix::mount::{MountFlags, mount_remount};
use rustix::thread::{LinkNameSpaceType, UnshareFlags, move_into_link_name_space, unshare_unsafe};

use crate::kernel::{Layer, Mounts};

/// A mount namespace, and all its mounts.
struct View {
    /// A thread in it, as its directory in `/proc`.
    task: PathBuf,
    namespace: File,
    mounts: Mounts,
}

/// Runs `work` in a thread at the root of a mount namespace. It gets that thread's directory in our `/proc`.
fn inside<T: Send>(namespace: &File, work: impl FnOnce(File) -> io::Result<T> + Send) -> io::Result<T> {
    let enter = || {
        let own = File::open("/proc/thread-self")?;
        // SAFETY: this thread keeps the descriptors of the process. Only its directories become its own.
        unsafe { unshare_unsafe(UnshareFlags::FS) }?;
        move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Mount))?;
        work(own)
    };
    let done = std::thread::scope(|scope| scope.spawn(enter).join());
    done.map_err(|_| io::Error::other("the thread has panicked"))?
}

/// Each mount namespace of a thread. A process shows none when its main thread has ended, and only a part after `chroot`.
fn views() -> io::Result<impl Iterator<Item = View>> {
    let mut seen = HashSet::new();
    let view = move |task: fs::DirEntry| {
        let (task, name) = (task.path(), task.path().join("ns/mnt"));
        let link = fs::read_link(&name).ok().filter(|link| !seen.contains(link))?;
        let namespace = File::open(name).ok()?;
        let read = |own: File| Mounts::from(openat(own, "mountinfo", OFlags::CLOEXEC, Mode::empty())?.into());
        let mounts = inside(&namespace, read).ok()?;
        seen.insert(link);
        Some(View {
            task,
            namespace,
            mounts,
        })
    };
    let is_process = |entry: &fs::DirEntry| entry.file_name().as_bytes().iter().all(u8::is_ascii_digit);
    let processes = fs::read_dir("/proc")?.flatten().filter(is_process);
    let tasks = processes.filter_map(|process| fs::read_dir(process.path().join("task")).ok());
    Ok(tasks.flatten().flatten().filter_map(view))
}

/// Whether the driver sees a mount namespace besides its own.
pub(crate) fn are_visible() -> io::Result<bool> {
    Ok(views()?.nth(1).is_some())
}

/// Whether a container has mounted something inside the volume at `place`.
fn has_inner_mounts(mounts: &Mounts, place: &Path) -> bool {
    let layers = Vec::from_iter(mounts.all().filter(|it| it.is_minfs && it.place == place));
    let is_first = |layer: &&Layer| layers.iter().all(|other| other.id != layer.parent);
    layers.iter().filter(is_first).any(|first| {
        // The repair of a `subPath` also propagates into the dead layers of its volume.
        let is_repair = |inner: &Layer| inner.source == first.source && inner.device != first.device;
        let mut inner = mounts
            .all()
            .filter(|it| it.place != place && it.place.starts_with(place));
        inner.any(|it| !is_repair(&it))
    })
}

/// Whether a repair of these devices reaches a place that must not become writable. The repair of the peer groups `read_only` is
/// read-only in any case.
pub(crate) fn needs_read_only(devices: &[&str], read_only: &[String]) -> io::Result<bool> {
    let is_reached = |it: &Layer| {
        devices.contains(&&*it.device) && it.master.as_ref().is_some_and(|group| !read_only.contains(group))
    };
    let own_users = fs::read_link("/proc/self/ns/user").ok();
    Ok(views()?.any(|View { task, mounts, .. }| {
        let mut reached = mounts.all().filter(is_reached).peekable();
        // In a user namespace, a process can leave its volume in a mount namespace that no thread is in, and return later.
        if reached.peek().is_none() {
            return fs::read_link(task.join("ns/user")).ok() != own_users;
        }
        reached.any(|it| it.is_read_only() || has_inner_mounts(&mounts, &it.place))
    }))
}

/// Makes each read-only bind of the device `live` writable that covers a writable mount of MinFS.
pub(crate) fn make_writable_again(live: &str) -> io::Result<()> {
    for view in views()? {
        let mounts = &view.mounts;
        let was_writable = |new: &Layer| {
            let mut all = mounts.all();
            all.any(|old| old.place == new.place && old.is_minfs && !old.is_read_only())
        };
        for layer in mounts.all().filter(|it| it.device == live && it.is_read_only()) {
            if was_writable(&layer)
                && let Err(error) = make_writable(&view, &layer)
            {
                let (place, process) = (layer.place.display(), view.task.display());
                log::error!("{place} of {process} stays read-only: {error}");
            }
        }
    }
    Ok(())
}

fn make_writable(view: &View, layer: &Layer) -> io::Result<()> {
    if has_inner_mounts(&view.mounts, &layer.place) {
        return Err(io::Error::other("it covers other mounts: restart the container"));
    }
    inside(&view.namespace, |own| {
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let place = open(&layer.place, flags, Mode::empty())?;
        // The container may have put a link on the way.
        let flags = AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC;
        if statx(&place, "", flags, StatxFlags::MNT_ID)?
            .stx_mnt_id
            .to_string()
            != layer.id
        {
            return Err(io::Error::other("the path leads to another mount"));
        }
        rustix::process::fchdir(&own)?;
        let name = format!("fd/{}", place.as_raw_fd());
        Ok(mount_remount(name, layer.kept_flags() | MountFlags::BIND, "")?)
    })
}
