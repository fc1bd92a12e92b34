//! A local file that appears only when it is complete: it is written under a temporary name and then renamed.
//!
//! Invariants: only the file's owner can read it before the rename, and all steps use the same open directory
//! descriptor.

use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io;
use std::os::fd::OwnedFd;

use minfs_proto::v1::{AttributeChange, Node};
use rustix::fs::{AtFlags, FileType, Mode, OFlags, Stat, openat, renameat, statat, unlinkat};
use rustix::io::Errno;

use super::local_path::{LocalPath, set_attributes};

/// How many bytes of the final name the temporary name contains. File names have at most 255 bytes.
const NAME_KEPT: usize = 200;

const PRIVATE: Mode = Mode::RUSR.union(Mode::WUSR);

/// Which attributes a download keeps.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Preserve {
    /// Keeps the modification time. A new local file also gets the remote permissions, without the setuid, setgid and
    /// sticky bits. If an existing local file is replaced, its permissions are kept, and so is its owner if this
    /// process may set it.
    Time,
    /// Keeps the modification time and the whole mode, including the setuid, setgid and sticky bits.
    Mode,
    /// Keeps the modification time, the whole mode, the user and the group.
    Owner,
}

/// A temporary file in the same directory as its final name. Dropping it before [`TemporaryFile::persist`] deletes the
/// file.
#[derive(Debug)]
pub(super) struct TemporaryFile {
    file: File,
    directory: OwnedFd,
    /// The temporary name, or `None` for an unnamed file, which the kernel removes by itself even if the process
    /// crashes.
    name: Option<OsString>,
    /// The final name.
    target: OsString,
    /// The metadata of the existing file that will be replaced, if there is one.
    replaced: Option<Stat>,
}

impl TemporaryFile {
    /// Creates an empty file in the directory of `target`. The file is unnamed (`O_TMPFILE`) if `target` does not exist
    /// and the file system supports that. Otherwise it is named `.<name>.minfs-<random>`. If the root of `target` is a
    /// symbolic link, the link is followed, as `cp` does.
    ///
    /// # Errors
    /// Returns the operating system's error if the file cannot be created. Returns [`io::ErrorKind::IsADirectory`] or
    /// [`io::ErrorKind::InvalidInput`] if `target` exists and is neither a regular file nor a link.
    pub(super) fn beside(target: &LocalPath) -> io::Result<Self> {
        let entry = resolved(target)?;
        let (directory, target) = entry.open_parent()?;
        let there = match statat(&directory, target, AtFlags::SYMLINK_NOFOLLOW) {
            Err(Errno::NOENT) => None,
            there => Some(there?),
        };
        let replaced = match there.map(|there| FileType::from_raw_mode(there.st_mode)) {
            None | Some(FileType::Symlink) => None,
            Some(FileType::RegularFile) => there,
            Some(FileType::Directory) => return Err(io::ErrorKind::IsADirectory.into()),
            Some(_) => return Err(not_regular()),
        };
        let (file, name) = match there.is_none().then(|| without_name(&directory)).flatten() {
            Some(file) => (file, None),
            None => {
                let name = temporary_name(target);
                let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
                (openat(&directory, &name, flags, PRIVATE)?.into(), Some(name))
            }
        };
        Ok(Self {
            file,
            directory,
            name,
            target: target.to_owned(),
            replaced,
        })
    }

    /// Returns a handle for writing the file's content.
    pub(super) fn file(&self) -> io::Result<File> {
        self.file.try_clone()
    }

    /// Applies the attributes of `node` that `preserve` selects, and then atomically gives the file its final name. The
    /// data is not flushed to the disk: after a crash of the machine the file may be incomplete.
    ///
    /// # Errors
    /// Returns the operating system's error, and removes the temporary file. If the only failure is that the owner
    /// cannot be set, the file still gets its final name.
    pub(super) fn persist(mut self, node: &Node, preserve: Preserve) -> io::Result<()> {
        let mode = minfs_proto::modes::plain_mode(node.mode, &node.extended);
        let (mode, owner) = match (preserve, self.replaced) {
            (Preserve::Time, None) => (mode & 0o777, None),
            (Preserve::Time, Some(old)) => (permissions_of(&old), Some((old.st_uid, old.st_gid))),
            (Preserve::Mode, _) => (mode, None),
            (Preserve::Owner, _) => (mode, Some((node.uid, node.gid))),
        };
        let mut attributes = AttributeChange {
            mode: Some(mode),
            mtime_ms: Some(node.mtime_ms),
            uid: owner.map(|(uid, _)| uid),
            gid: owner.map(|(_, gid)| gid),
            ..AttributeChange::default()
        };
        let complete = set_attributes(&self.file, &attributes);
        if complete.is_err() {
            // Perhaps only setting the owner failed, so try again without the owner.
            (attributes.uid, attributes.gid, attributes.mode) = (None, None, Some(mode & 0o1777));
            set_attributes(&self.file, &attributes)?;
        }
        self.give_final_name()?;
        match preserve {
            Preserve::Time => Ok(()),
            Preserve::Mode | Preserve::Owner => complete,
        }
    }

    fn give_final_name(&mut self) -> io::Result<()> {
        if self.name.is_none() {
            match give_name(&self.file, &self.directory, &self.target) {
                // Another process has created the target in the meantime. `linkat` cannot replace it, so use a
                // temporary name and a rename.
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                    let name = temporary_name(&self.target);
                    give_name(&self.file, &self.directory, &name)?;
                    self.name = Some(name);
                }
                named => return named,
            }
        }
        if let Some(name) = &self.name {
            renameat(&self.directory, name, &self.directory, &self.target)?;
        }
        self.name = None;
        Ok(())
    }
}

impl Drop for TemporaryFile {
    fn drop(&mut self) {
        if let Some(name) = &self.name
            && let Err(error) = unlinkat(&self.directory, name, AtFlags::empty())
        {
            log::warn!("cannot remove the temporary file {}: {error}", name.display());
        }
    }
}

/// Returns the directory entry that a download to `target` writes. If the user named a symbolic link directly, the link
/// is resolved.
fn resolved(target: &LocalPath) -> io::Result<LocalPath> {
    if !target.is_root() {
        return Ok(target.clone());
    }
    let path = target.path();
    // `a/` and `a/.` do not name a file.
    let text = path.as_os_str().as_encoded_bytes();
    let name = path.file_name();
    let ends_with_name = name.is_some_and(|name| text.ends_with(name.as_encoded_bytes()));
    match fs::metadata(&path) {
        Ok(there) if there.is_dir() => Err(io::ErrorKind::IsADirectory.into()),
        Ok(there) if !there.is_file() => Err(not_regular()),
        Ok(_) if path.is_symlink() => Ok(LocalPath::entry(&fs::canonicalize(&path)?)),
        Err(error) if error.kind() != io::ErrorKind::NotFound || !ends_with_name => Err(error),
        Ok(_) | Err(_) => Ok(LocalPath::entry(&path)),
    }
}

fn not_regular() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, "not a regular file")
}

#[allow(clippy::useless_conversion, reason = "a mode has 16 bits on some systems")]
fn permissions_of(file: &Stat) -> u32 {
    u32::from(file.st_mode) & 0o777
}

/// Returns a temporary name of the form `.<name>.minfs-<random>`.
fn temporary_name(target: &OsStr) -> OsString {
    let name = target.to_string_lossy();
    let name = &name[..name.floor_char_boundary(NAME_KEPT)];
    format!(".{name}.minfs-{:016x}", rand::random::<u64>()).into()
}

/// Creates an unnamed file with `O_TMPFILE`, if the system supports it. Linking such a file later takes half as long as
/// a rename.
#[cfg(target_os = "linux")]
fn without_name(directory: &OwnedFd) -> Option<File> {
    use std::path::Path;
    use std::sync::LazyLock;

    // `give_name` links the file through `/proc/self/fd`.
    static HAS_PROC: LazyLock<bool> = LazyLock::new(|| Path::new("/proc/self/fd").exists());
    let flags = OFlags::TMPFILE | OFlags::WRONLY | OFlags::CLOEXEC;
    let file = HAS_PROC.then(|| openat(directory, ".", flags, PRIVATE))?;
    file.ok().map(File::from)
}

#[cfg(target_os = "linux")]
fn give_name(file: &File, directory: &OwnedFd, name: &OsStr) -> io::Result<()> {
    use std::os::fd::AsRawFd;

    use rustix::fs::{CWD, linkat};

    let opened = format!("/proc/self/fd/{}", file.as_raw_fd());
    Ok(linkat(CWD, opened, directory, name, AtFlags::SYMLINK_FOLLOW)?)
}

#[cfg(not(target_os = "linux"))]
fn without_name(_: &OwnedFd) -> Option<File> {
    None
}

#[cfg(not(target_os = "linux"))]
fn give_name(_: &File, _: &OwnedFd, _: &OsStr) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

#[cfg(test)]
mod tests {
    use std::fs::Permissions;
    use std::io::Write;
    use std::os::unix::fs::PermissionsExt;
    use std::path::Path;

    use super::*;
    use crate::files::time_of;
    use crate::testing::local::names_in;

    fn beside(target: &Path) -> io::Result<TemporaryFile> {
        TemporaryFile::beside(&LocalPath::new(target))
    }

    fn node(mode: u32, mtime_ms: i64) -> Node {
        Node {
            mode,
            mtime_ms,
            ..Node::default()
        }
    }

    #[test]
    fn the_file_appears_only_when_it_is_complete() {
        let directory = tempfile::tempdir().unwrap();
        let target = directory.path().join("f");
        let temporary = beside(&target).unwrap();
        temporary.file().unwrap().write_all(b"new").unwrap();
        assert!(!target.exists());
        drop(temporary);
        assert_eq!(names_in(directory.path()), [""; 0]);

        let temporary = beside(&target).unwrap();
        temporary.file().unwrap().write_all(b"new").unwrap();
        temporary
            .persist(&node(0o751, 1_000_000_000_123), Preserve::Time)
            .unwrap();
        assert_eq!(fs::read(&target).unwrap(), b"new");
        assert_eq!(names_in(directory.path()), ["f"]);
        let metadata = fs::metadata(&target).unwrap();
        assert_eq!(metadata.permissions().mode() & 0o7777, 0o751);
        assert_eq!(metadata.modified().unwrap(), time_of(1_000_000_000_123));
    }

    #[test]
    fn a_file_that_appears_meanwhile_is_replaced() {
        let directory = tempfile::tempdir().unwrap();
        let target = directory.path().join("f");
        let temporary = beside(&target).unwrap();
        fs::write(&target, b"old").unwrap();
        temporary.file().unwrap().write_all(b"new").unwrap();
        temporary.persist(&node(0o644, 0), Preserve::Time).unwrap();
        assert_eq!(fs::read(&target).unwrap(), b"new");
        assert_eq!(names_in(directory.path()), ["f"]);
    }

    #[test]
    fn a_replaced_file_keeps_its_link_and_permissions() {
        let directory = tempfile::tempdir().unwrap();
        let real = directory.path().join("real");
        let link = directory.path().join("link");
        fs::write(&real, b"old").unwrap();
        fs::set_permissions(&real, Permissions::from_mode(0o640)).unwrap();
        std::os::unix::fs::symlink("real", &link).unwrap();
        let temporary = beside(&link).unwrap();
        assert!(names_in(directory.path())[0].starts_with(".real.minfs-"));
        let while_written = temporary.file().unwrap().metadata().unwrap();
        assert_eq!(while_written.permissions().mode() & 0o777, 0o600);
        temporary
            .persist(&node(0o751, 1_000_000_000_123), Preserve::Time)
            .unwrap();
        assert_eq!(fs::read(&real).unwrap(), b"");
        assert!(fs::symlink_metadata(&link).unwrap().is_symlink());
        assert_eq!(fs::metadata(&real).unwrap().permissions().mode() & 0o777, 0o640);
    }

    #[test]
    fn only_a_regular_file_is_replaced() {
        let directory = tempfile::tempdir().unwrap();
        let kind = |target: &Path| beside(target).unwrap_err().kind();
        assert_eq!(kind(directory.path()), io::ErrorKind::IsADirectory);
        assert_eq!(kind(Path::new("/dev/null")), io::ErrorKind::InvalidInput);
        assert_eq!(kind(&directory.path().join("no/f")), io::ErrorKind::NotFound);
        assert_eq!(kind(&directory.path().join("no/")), io::ErrorKind::NotFound);
        let long = directory.path().join("ü".repeat(127));
        for _ in 0..2 {
            let temporary = beside(&long).unwrap();
            temporary.persist(&node(0o644, -5), Preserve::Time).unwrap();
            assert!(long.exists());
        }
    }
}
