//! Reads and changes the entries of a local tree. All functions except [`blocking`] may block.
//!
//! Invariant: each system call addresses an entry relative to its open parent directory, and follows no symbolic link.
//! A mode is changed only through an open file descriptor.

use std::ffi::OsStr;
use std::fs::{File, Permissions};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use minfs_client::AttributeChange;
use minfs_client::files::{self, LocalEntry, LocalPath};
use minfs_client::names::{escape, unescape};
use rustix::fs::{self, AtFlags, Dir, FileType, Mode, Stat};
use rustix::io::Errno;

use super::found::{EntryInfo, Listed};
use crate::shared::failure::{Failure, local_failure};
use crate::shared::local::Kind;

/// The permission bits that the owner of a directory needs to change its entries.
const OWNER: u32 = 0o700;

/// Runs `work` on a blocking thread, and adds the path `local` to any error.
pub(super) async fn blocking<T: Send + 'static>(
    local: &LocalPath,
    work: impl FnOnce(&LocalPath) -> io::Result<T> + Send + 'static,
) -> Result<T, Failure> {
    let path = local.clone();
    let done = tokio::task::spawn_blocking(move || work(&path)).await;
    done.unwrap_or_else(|died| Err(io::Error::other(died)))
        .map_err(|error| local_failure(local.path(), error))
}

/// Returns the attributes of the entry at `local`, or `None` if it does not exist.
pub(super) fn stat(local: &LocalPath) -> io::Result<Option<EntryInfo>> {
    let found = if local.is_root() {
        fs::stat(local.path()).map(found_of).map_err(io::Error::from)
    } else {
        local
            .open_parent()
            .and_then(|(directory, name)| stat_in(directory, name))
    };
    match found {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        found => Ok(Some(without_acl(found?, &local.path()))),
    }
}

fn without_acl(mut found: EntryInfo, path: &Path) -> EntryInfo {
    if found.kind != Kind::Symlink {
        found.mode = files::plain_mode_of(path, found.mode);
    }
    found
}

fn stat_in(directory: impl AsFd, name: &OsStr) -> io::Result<EntryInfo> {
    let mut found = found_of(fs::statat(&directory, name, AtFlags::SYMLINK_NOFOLLOW)?);
    if found.kind == Kind::Symlink {
        let to = fs::readlinkat(&directory, name, Vec::new())?;
        found.link_to = escape(OsStr::from_bytes(to.as_bytes()));
    }
    Ok(found)
}

#[allow(
    clippy::unnecessary_cast,
    reason = "the types of the fields differ between systems"
)]
fn found_of(stat: Stat) -> EntryInfo {
    let kind = match FileType::from_raw_mode(stat.st_mode) {
        FileType::Directory => Kind::Directory,
        FileType::RegularFile => Kind::File,
        FileType::Symlink => Kind::Symlink,
        _ => Kind::Special,
    };
    let whole_ms = (stat.st_mtime as i64).saturating_mul(1000);
    EntryInfo {
        kind,
        size: stat.st_size as u64,
        mode: stat.st_mode as u32 & 0o7777,
        owner: (stat.st_uid, stat.st_gid),
        mtime_ms: whole_ms.saturating_add(stat.st_mtime_nsec as i64 / 1_000_000),
        link_to: String::new(),
        has_hard_links: kind != Kind::Directory && stat.st_nlink > 1,
        md5: String::new(),
        inode: 0,
        version: 0,
    }
}

/// Returns the entries of a local directory, sorted by name like the MetaServers' listings.
pub(super) fn list(local: &LocalPath) -> io::Result<Vec<Listed>> {
    let directory = local.open()?;
    let mut entries = Vec::new();
    for entry in Dir::new(directory.try_clone()?)? {
        let entry = entry?;
        let name = OsStr::from_bytes(entry.file_name().to_bytes());
        if name == "." || name == ".." {
            continue;
        }
        match stat_in(&directory, name) {
            // The entry was deleted after the directory was read.
            Err(error) if error.kind() == io::ErrorKind::NotFound => (),
            found => {
                let path = local.path().join(name);
                let found = found
                    .map(|found| without_acl(found, &path))
                    .map_err(|error| local_failure(path, error));
                entries.push((escape(name), found));
            }
        }
    }
    entries.sort_unstable_by(|(a, _), (b, _)| a.cmp(b));
    Ok(entries)
}

/// Creates a directory that gives its owner full access, and other users at most the permissions in `mode`. Returns
/// false if the directory already exists.
pub(super) fn make_directory(local: &LocalPath, mode: u32) -> io::Result<bool> {
    if local.is_root() {
        return Ok(false);
    }
    let (directory, name) = local.open_parent()?;
    match fs::mkdirat(&directory, name, Mode::from_raw_mode((mode & 0o777 | OWNER) as _)) {
        Ok(()) => Ok(true),
        Err(Errno::EXIST) if stat_in(&directory, name)?.kind == Kind::Directory => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Gives the owner full access to a directory, and removes the permissions of other users that are not in `allowed`.
/// Returns the previous mode if it was changed. Failures, as for another user's directory, are ignored: each later
/// change in that directory reports its own error.
pub(super) fn unlock(local: &LocalPath, allowed: u32) -> Option<u32> {
    let (directory, had) = open_for_attributes(local, Kind::Directory).ok()?;
    let mode = had & (allowed | 0o7000) | OWNER;
    (mode != had && directory.set_permissions(Permissions::from_mode(mode)).is_ok()).then_some(had)
}

/// Changes the attributes of a file or directory.
pub(super) fn set_attributes(local: &LocalPath, kind: Kind, attributes: &AttributeChange) -> io::Result<()> {
    files::set_attributes(&open_for_attributes(local, kind)?.0, attributes)
}

/// Opens a file or directory, first granting its owner read access if necessary. Returns the open file and its original
/// mode.
fn open_for_attributes(local: &LocalPath, kind: Kind) -> io::Result<(File, u32)> {
    match local.open() {
        #[cfg(target_os = "linux")]
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            let had = let_owner_read(local, kind).map_err(|_| error)?;
            let file = local.open()?;
            mode_of(&file, kind)?;
            Ok((file, had))
        }
        opened => {
            let file = opened?;
            let had = mode_of(&file, kind)?;
            Ok((file, had))
        }
    }
}

/// Returns the mode of an open entry. Fails if the entry is not of the expected `kind`, or is a file with other hard
/// links, since those may be outside the tree.
fn mode_of(file: &File, kind: Kind) -> io::Result<u32> {
    let there = file.metadata()?;
    if Kind::of(there.file_type()) == kind && (there.is_dir() || there.nlink() <= 1) {
        Ok(there.mode() & 0o7777)
    } else {
        Err(io::Error::other("something else has taken its place"))
    }
}

/// Grants the owner read access to an entry, and returns the previous mode. The change goes through `/proc/self/fd`,
/// because `chmod` by name would follow a link, and `fchmod` rejects an `O_PATH` descriptor.
#[cfg(target_os = "linux")]
fn let_owner_read(local: &LocalPath, kind: Kind) -> io::Result<u32> {
    use std::os::fd::AsRawFd;

    use rustix::fs::OFlags;

    let (directory, name) = local.open_parent()?;
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let handle = File::from(if local.is_root() {
        directory
    } else {
        fs::openat(directory, name, flags, Mode::empty())?
    });
    let had = mode_of(&handle, kind)?;
    let more = if kind == Kind::Directory { OWNER } else { 0o400 };
    let opened = format!("/proc/self/fd/{}", handle.as_raw_fd());
    std::fs::set_permissions(opened, Permissions::from_mode(had | more))?;
    Ok(had)
}

/// Creates a symbolic link. If `replace` is set, the link atomically replaces any existing entry except a directory.
/// Returns false if an existing entry was kept.
pub(super) fn make_link(local: &LocalPath, link: &EntryInfo, owner: bool, replace: bool) -> io::Result<bool> {
    static TEMPORARY: AtomicU64 = AtomicU64::new(0);
    let (directory, name) = local.open_parent()?;
    let to = unescape(&link.link_to);
    match fs::symlinkat(&to, &directory, name) {
        Err(Errno::EXIST) if !replace => return Ok(false),
        Err(Errno::EXIST) => {
            let number = TEMPORARY.fetch_add(1, Ordering::Relaxed);
            let temporary = format!(".link.minfs-{}-{number}", std::process::id());
            fs::symlinkat(&to, &directory, &temporary)?;
            if let Err(error) = fs::renameat(&directory, &temporary, &directory, name) {
                fs::unlinkat(&directory, &temporary, AtFlags::empty())?;
                return Err(error.into());
            }
        }
        made => made?,
    }
    let times = [Some((link.mtime_ms, 0)); 2];
    let made = LocalEntry::Named(directory.as_fd(), name.as_ref());
    made.set_attributes(times, owner.then_some(link.owner), None)?;
    Ok(true)
}

/// Deletes an entry recursively, including read-only directories. Continues after errors, and returns the first error.
pub(super) fn delete(local: &LocalPath, kind: Kind) -> Result<(), Failure> {
    enum Step {
        Empty,
        Remove(AtFlags),
    }
    let first_step = |kind| match kind {
        Kind::Directory => Step::Empty,
        Kind::File | Kind::Symlink | Kind::Special => Step::Remove(AtFlags::empty()),
    };
    let mut steps = vec![(local.clone(), first_step(kind))];
    let mut result = Ok(());
    while let Some((local, step)) = steps.pop() {
        let done = match step {
            Step::Empty => {
                unlock(&local, 0o777);
                list(&local).map(|entries| {
                    steps.push((local.clone(), Step::Remove(AtFlags::REMOVEDIR)));
                    for (name, found) in entries {
                        let kind = found.map_or(Kind::File, |found| found.kind);
                        steps.push((local.join(&unescape(&name)), first_step(kind)));
                    }
                })
            }
            Step::Remove(flags) => local
                .open_parent()
                .and_then(|(directory, name)| Ok(fs::unlinkat(directory, name, flags)?)),
        };
        if let Err(error) = done
            && error.kind() != io::ErrorKind::NotFound
        {
            result = result.and(Err(local_failure(local.path(), error)));
        }
    }
    result
}
