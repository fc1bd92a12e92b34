//! The mounts in the other mount namespaces of a node. The driver sees them if it shares the node's processes.
//!
//! A kubelet does not tell the driver that a container has a volume read-only, and a mount that propagates keeps its own flags.
//! It also covers the mounts inside the volume, and would take their writes.
//! Invariant: a repair makes a place writable only if it was writable, and has no other mount below it.

use std::collections::HashSet;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, Mode, OFlags, StatxFlags, open, statx};
use rustix::mount::{MountFlags, mount_remount};
use rustix::thread::{LinkNameSpaceType, UnshareFlags, move_into_link_name_space, unshare_unsafe};

use crate::kernel::{Layer, Mounts};

/// One process for each view of the mounts, as its directory in `/proc`, with that view.
fn views() -> io::Result<Vec<(PathBuf, Mounts)>> {
    let mut seen = HashSet::new();
    let view = |entry: fs::DirEntry| {
        let (process, _) = (entry.path(), entry.file_name().to_str()?.parse::<u32>().ok()?);
        let link = |name| fs::read_link(process.join(name)).ok();
        seen.insert((link("ns/mnt")?, link("root")?)).then_some(())?;
        Some((process.clone(), Mounts::of(&process).ok()?))
    };
    Ok(fs::read_dir("/proc")?.flatten().filter_map(view).collect())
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
    Ok(views()?.iter().any(|(_, mounts)| {
        let mut reached = mounts.all().filter(is_reached);
        reached.any(|it| it.is_read_only() || has_inner_mounts(mounts, &it.place))
    }))
}

/// Makes each read-only bind of the device `live` writable that covers a writable mount of MinFS.
pub(crate) fn make_writable_again(live: &str) -> io::Result<()> {
    for (process, mounts) in views()? {
        let was_writable = |new: &Layer| {
            let mut all = mounts.all();
            all.any(|old| old.place == new.place && old.is_minfs && !old.is_read_only())
        };
        for layer in mounts.all().filter(|it| it.device == live && it.is_read_only()) {
            if was_writable(&layer)
                && let Err(error) = make_writable(&process, &mounts, &layer)
            {
                let (place, process) = (layer.place.display(), process.display());
                log::error!("{place} of {process} stays read-only: {error}");
            }
        }
    }
    Ok(())
}

fn make_writable(process: &Path, mounts: &Mounts, layer: &Layer) -> io::Result<()> {
    if has_inner_mounts(mounts, &layer.place) {
        return Err(io::Error::other("it covers other mounts: restart the container"));
    }
    let below = layer.place.strip_prefix("/").unwrap_or(&layer.place);
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let place = open(process.join("root").join(below), flags, Mode::empty())?;
    // The container may have put a link on the way.
    let flags = AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC;
    if statx(&place, "", flags, StatxFlags::MNT_ID)?
        .stx_mnt_id
        .to_string()
        != layer.id
    {
        return Err(io::Error::other("the path leads to another mount"));
    }
    let (namespace, own) = (File::open(process.join("ns/mnt"))?, File::open("/proc/self/fd")?);
    let remount = || {
        // SAFETY: this thread keeps the descriptors of the process. Only its directories become its own.
        unsafe { unshare_unsafe(UnshareFlags::FS) }?;
        move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Mount))?;
        rustix::process::fchdir(&own)?;
        let name = place.as_raw_fd().to_string();
        mount_remount(name, layer.kept_flags() | MountFlags::BIND, "")
    };
    let done = std::thread::scope(|scope| scope.spawn(remount).join());
    Ok(done.map_err(|_| io::Error::other("the thread has panicked"))??)
}
