//! Local paths that stay inside a directory, and the attributes of local files.
//!
//! Invariant: no symbolic link below the root of a [`LocalPath`] is followed. Each use opens the path again, part by part,
//! so this holds however the tree changes, and a tree of any size needs one file descriptor.

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use minfs_proto::v1::AttributeChange;
use rustix::fs::{AtFlags, CWD, Gid, Mode, OFlags, Timespec, Timestamps, UTIME_OMIT, Uid, openat};
use rustix::io::Errno;

/// The flags for opening a directory only to look up names in it. On Linux this needs no permission to list the
/// directory.
#[cfg(target_os = "linux")]
const SEARCH: OFlags = OFlags::PATH.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);
#[cfg(not(target_os = "linux"))]
const SEARCH: OFlags = OFlags::RDONLY.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);

/// A local path that cannot escape from a directory tree through symbolic links.
///
/// The path has two parts. The root is the path that the user gave, and links in it are followed. The rest consists of
/// names found below the root, and links there are never followed. Methods that open a file may block.
#[derive(Debug, Clone)]
pub struct LocalPath {
    root: Arc<Root>,
    below: PathBuf,
}

#[derive(Debug)]
struct Root {
    /// The path of the root. An empty path means the current directory.
    path: PathBuf,
    held: Option<OwnedFd>,
}

impl LocalPath {
    /// Creates a path whose root is `path`. All symbolic links in `path` are followed.
    pub fn new(path: impl Into<PathBuf>) -> Self {
        let path = path.into();
        let held = None;
        Self {
            root: Arc::new(Root { path, held }),
            below: PathBuf::new(),
        }
    }

    /// Creates a path to the directory entry `path` itself: if its last component is a symbolic link, the link is not
    /// followed.
    pub fn entry(path: &Path) -> Self {
        match (path.parent(), path.file_name()) {
            (Some(parent), Some(name)) => Self::new(parent).join(name),
            _ => Self::new(path),
        }
    }

    /// Opens the root directory and keeps it open. The result then keeps referring to that directory, even if the
    /// directory is renamed or replaced.
    ///
    /// # Errors
    /// Fails if the root is not a directory or cannot be opened.
    pub fn held(self) -> io::Result<Self> {
        let root = Root {
            held: Some(self.open_root()?),
            path: self.root.path.clone(),
        };
        let root = Arc::new(root);
        Ok(Self { root, ..self })
    }

    /// Returns the path of the entry `name` in this directory.
    pub fn join(&self, name: &OsStr) -> Self {
        Self {
            root: self.root.clone(),
            below: self.below.join(name),
        }
    }

    /// Returns the root joined with the names below it, for use in messages.
    pub fn path(&self) -> PathBuf {
        if self.is_root() {
            self.root.path.clone()
        } else {
            self.root.path.join(&self.below)
        }
    }

    /// Returns whether this path is the root itself, with no names below it.
    pub fn is_root(&self) -> bool {
        self.below.as_os_str().is_empty()
    }

    /// Opens the parent directory, and returns it with the entry's name. For the root, returns the root and `.`. If the
    /// name is a symbolic link, the caller must not follow it.
    ///
    /// # Errors
    /// Fails if a directory on the way cannot be opened, or is a symbolic link below the root. Returns
    /// [`io::ErrorKind::InvalidInput`] if a name such as `..` would leave the root.
    pub fn open_parent(&self) -> io::Result<(OwnedFd, &OsStr)> {
        let names = self.below.components().map(|part| match part {
            Component::Normal(name) => Ok(name),
            _ => Err(io::Error::new(io::ErrorKind::InvalidInput, "invalid name")),
        });
        let mut names = names.collect::<io::Result<Vec<_>>>()?;
        let last = names.pop().unwrap_or(OsStr::new("."));
        let mut directory = self.open_root()?;
        for name in names {
            directory = openat(&directory, name, SEARCH | OFlags::NOFOLLOW, Mode::empty())?;
        }
        Ok((directory, last))
    }

    /// Opens the entry for reading. If the entry is a named pipe, the call does not wait for a writer.
    ///
    /// # Errors
    /// Fails if the entry cannot be opened, if any component below the root is a symbolic link, or if a name would
    /// leave the root.
    pub fn open(&self) -> io::Result<File> {
        let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
        if self.is_root() {
            let (from, path) = self.start();
            return Ok(openat(from, path, flags, Mode::empty())?.into());
        }
        let (directory, name) = self.open_parent()?;
        match openat(directory, name, flags | OFlags::NOFOLLOW, Mode::empty()) {
            Err(Errno::LOOP) => Err(io::Error::other("a symbolic link has taken its place")),
            opened => Ok(opened?.into()),
        }
    }

    /// Opens the entry only if the kernel has cached every component of its path, so that the call never blocks.
    #[cfg(target_os = "linux")]
    pub(super) fn open_cached(&self, flags: OFlags) -> Option<File> {
        use rustix::fs::{ResolveFlags, openat2};

        let (from, path) = self.start();
        let flags = flags | OFlags::CLOEXEC;
        let cached = ResolveFlags::CACHED;
        let opened = if self.is_root() {
            openat2(from, path, flags, Mode::empty(), cached)
        } else {
            let root = openat2(from, path, SEARCH, Mode::empty(), cached).ok()?;
            let inside = cached | ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
            openat2(root, &self.below, flags, Mode::empty(), inside)
        };
        opened.ok().map(File::from)
    }

    fn open_root(&self) -> io::Result<OwnedFd> {
        match &self.root.held {
            Some(held) => held.try_clone(),
            None => Ok(openat(CWD, self.start().1, SEARCH, Mode::empty())?),
        }
    }

    /// Returns the directory descriptor and the path that identify the root to `openat`.
    fn start(&self) -> (BorrowedFd<'_>, &Path) {
        match &self.root.held {
            Some(held) => (held.as_fd(), Path::new(".")),
            None if self.root.path.as_os_str().is_empty() && !self.is_root() => (CWD, Path::new(".")),
            None => (CWD, &self.root.path),
        }
    }
}

/// Applies the modification time, owner and mode in `attributes` to an open local file or directory. This call blocks.
///
/// # Errors
/// Returns the operating system's error. If only the owner cannot be set, the other attributes are still applied,
/// except for the setuid and setgid bits, which would grant the rights of the wrong user.
pub fn set_attributes(file: &File, attributes: &AttributeChange) -> io::Result<()> {
    let AttributeChange { mode, uid, gid, .. } = *attributes;
    let mut owner = None;
    if uid.or(gid).is_some() {
        let has = file.metadata()?;
        let wanted = (uid.unwrap_or(has.uid()), gid.unwrap_or(has.gid()));
        owner = (wanted != (has.uid(), has.gid())).then_some(wanted);
    }
    let modified = attributes.mtime_ms.map(|unix_ms| (unix_ms, 0));
    LocalEntry::Open(file).set_attributes([None, modified], owner, mode)
}

/// A local entry that a download, a copy of a tree or an extraction from a backup has written.
#[doc(hidden)]
#[derive(Debug, Clone, Copy)]
pub enum LocalEntry<'a> {
    /// An open file or directory.
    Open(&'a File),
    /// A path relative to an open directory. Setting a mode follows a symbolic link, so it is safe only where nobody
    /// else can write. Times and owners are set on the link itself.
    Named(BorrowedFd<'a>, &'a Path),
}

impl LocalEntry<'_> {
    /// Sets the given attributes. `times` are the access time and the modification time, each as Unix milliseconds plus
    /// the nanoseconds within that millisecond. This call blocks.
    ///
    /// # Errors
    /// Fails as [`set_attributes`] does. After an error, the remaining attributes are still set.
    pub fn set_attributes(
        self,
        times: [Option<(i64, u32)>; 2],
        owner: Option<(u32, u32)>,
        mode: Option<u32>,
    ) -> io::Result<()> {
        let timed = self.set_times(times);
        let owned = owner.map_or(Ok(()), |(uid, gid)| {
            self.set_owner(uid, gid).map_err(|error| {
                io::Error::new(error.kind(), format!("cannot set the owner {uid}:{gid}: {error}"))
            })
        });
        // Set the mode after the owner, because changing the owner clears setuid and setgid.
        if let Some(mode) = mode {
            let kept = if owned.is_ok() { 0o7777 } else { 0o1777 };
            let mode = Mode::from_raw_mode((mode & kept) as _);
            match self {
                Self::Open(file) => rustix::fs::fchmod(file, mode)?,
                Self::Named(at, path) => rustix::fs::chmodat(at, path, mode, AtFlags::empty())?,
            }
        }
        timed?;
        owned
    }

    fn set_times(self, times: [Option<(i64, u32)>; 2]) -> Result<(), Errno> {
        if times == [None, None] {
            return Ok(());
        }
        let [last_access, last_modification] = times.map(|time| {
            let (tv_sec, tv_nsec) = match time {
                Some((ms, ns)) => (
                    ms.div_euclid(1000),
                    (ms.rem_euclid(1000) * 1_000_000 + i64::from(ns)) as _,
                ),
                None => (0, UTIME_OMIT),
            };
            Timespec { tv_sec, tv_nsec }
        });
        let times = Timestamps {
            last_access,
            last_modification,
        };
        match self {
            Self::Open(file) => rustix::fs::futimens(file, &times),
            Self::Named(at, path) => rustix::fs::utimensat(at, path, &times, AtFlags::SYMLINK_NOFOLLOW),
        }
    }

    fn set_owner(self, uid: u32, gid: u32) -> Result<(), Errno> {
        // The kernel would read the id `u32::MAX` as "no change", and report success.
        if uid == u32::MAX || gid == u32::MAX {
            return Err(Errno::INVAL);
        }
        let uid = Some(Uid::from_raw(uid));
        let gid = Some(Gid::from_raw(gid));
        match self {
            Self::Open(file) => rustix::fs::fchown(file, uid, gid),
            Self::Named(at, path) => rustix::fs::chownat(at, path, uid, gid, AtFlags::SYMLINK_NOFOLLOW),
        }
    }
}

/// Converts Unix milliseconds to a `SystemTime`.
pub fn time_of(unix_ms: i64) -> SystemTime {
    let distance = Duration::from_millis(unix_ms.unsigned_abs());
    let time = if unix_ms < 0 {
        UNIX_EPOCH.checked_sub(distance)
    } else {
        UNIX_EPOCH.checked_add(distance)
    };
    time.unwrap_or(UNIX_EPOCH)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn an_entry_that_cannot_get_its_owner_gets_no_setuid_bit() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let entry = LocalEntry::Named(CWD, file.path());
        let set = entry.set_attributes([None, Some((-1, 7))], Some((u32::MAX, 0)), Some(0o6755));
        assert_eq!(set.unwrap_err().kind(), io::ErrorKind::InvalidInput);
        let has = file.path().metadata().unwrap();
        assert_eq!(has.mode() & 0o7777, 0o755);
        assert_eq!((has.mtime(), has.mtime_nsec()), (-1, 999_000_007));
    }

    #[test]
    fn links_are_followed_in_the_root_and_never_below_it() {
        let top = tempfile::tempdir().unwrap();
        let at = |path: &str| top.path().join(path);
        fs::create_dir_all(at("root/d")).unwrap();
        fs::write(at("root/d/f"), "inside").unwrap();
        for (link, to) in [("named", "root"), ("root/to-d", "d"), ("root/d/to-f", "f")] {
            symlink(to, at(link)).unwrap();
        }
        let root = LocalPath::new(at("named")).held().unwrap();
        let read = |path: &str| io::read_to_string(root.join(path.as_ref()).open()?);
        assert_eq!(read("d/f").unwrap(), "inside");
        for path in [
            "to-d/f",
            "d/to-f",
            "../root/d/f",
            at("root/d/f").to_str().unwrap(),
        ] {
            assert!(read(path).is_err(), "{path}");
            #[cfg(target_os = "linux")]
            assert!(root.join(path.as_ref()).open_cached(OFlags::RDONLY).is_none());
        }
        fs::remove_file(at("named")).unwrap();
        assert_eq!(read("d/f").unwrap(), "inside", "the root is held");
    }
}
