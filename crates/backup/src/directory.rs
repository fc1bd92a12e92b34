//! A backup location in a local directory. All functions do blocking I/O.
//!
//! Invariants: only its owner can read a backup file, even while it is being written. A file gets its final name only
//! when it is complete and flushed. Files that other programs have put into the directory are left alone, whatever
//! their names.

use std::ffi::OsStr;
use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, BufWriter, ErrorKind, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt, fchown, lchown};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use rustix::fs::{AtFlags, CWD, Dir, Mode, OFlags, StatxFlags};
use tempfile::NamedTempFile;

use crate::listing::{Object, Objects};

const MODE: u32 = 0o600;

/// The number of bytes written between two flushes. A larger flush would delay the flushes of a server that uses
/// the same disk.
const FLUSH_BYTES: usize = 1 << 20;

/// The size of the write buffer in bytes, which combines small blocks into one write.
const BUFFER: usize = 128 << 10;

/// The suffix of a file that is still being written, or whose writer was killed.
pub(crate) const TEMPORARY: &str = ".tmp";

/// Returns whether an entry with this name at the top of the backup directory belongs to the backups.
fn is_of_backups(name: &OsStr) -> bool {
    name == "content"
        || name == "leases"
        || name == "steps"
        || name.as_encoded_bytes().starts_with(b"backup-")
}

/// Changes the owner of all root-owned entries at and below `name` in `directory`. Returns the number of changed
/// entries.
///
/// The new owner can modify this tree concurrently. So no symbolic link is followed, and a file with several hard links
/// is skipped, because it could be a link to any file on the system.
fn give(directory: BorrowedFd<'_>, name: &OsStr, (uid, gid): (u32, u32), levels: u32) -> io::Result<u64> {
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let entry = File::from(rustix::fs::openat(directory, name, flags, Mode::empty())?);
    let found = entry.metadata()?;
    let mut given = 0;
    if found.is_dir() && levels > 0 {
        for child in Dir::read_from(&entry)?.flatten() {
            let name = OsStr::from_bytes(child.file_name().to_bytes());
            if name != "." && name != ".." {
                given += give(entry.as_fd(), name, (uid, gid), levels - 1).unwrap_or(0);
            }
        }
    }
    if found.uid() == 0 && (found.is_dir() || found.is_file() && found.nlink() == 1) {
        fchown(&entry, Some(uid), Some(gid))?;
        given += 1;
    }
    Ok(given)
}

#[derive(Clone, Debug)]
pub(crate) struct Directory {
    pub path: PathBuf,
    /// The uid and gid that become the owner of new files when this process runs as root.
    owner: Option<(u32, u32)>,
}

impl Directory {
    /// Opens an existing backup directory. A missing directory is not created, because its disk may not be mounted.
    pub fn open(path: &Path) -> io::Result<Directory> {
        let entries = fs::read_dir(path)?.flatten();
        let own = path.metadata()?;
        // When root runs this (with `sudo`), new files must belong to the account that normally makes the backups, so
        // that it can continue. That is the owner of the existing backups, or else the owner of the directory. Two
        // accounts are excluded, because they must not get to read the backup: the owner of a directory that contains
        // other folders, such as a home directory, and the owner of a file in a world-writable directory.
        let mut makers = Vec::new();
        let mut has_folders = false;
        for entry in entries.filter(|_| rustix::process::geteuid().is_root()) {
            let name = entry.file_name();
            let Ok(found) = entry.metadata() else {
                continue;
            };
            if is_of_backups(&name) {
                makers.push((found.uid(), found.gid()));
            } else {
                has_folders |= found.is_dir() && name != "lost+found";
            }
        }
        makers.retain(|_| own.mode() & 0o002 == 0);
        makers.extend((!has_folders && rustix::process::geteuid().is_root()).then(|| (own.uid(), own.gid())));
        Ok(Directory {
            path: path.to_owned(),
            owner: makers.into_iter().find(|(uid, _)| *uid != 0),
        })
    }

    /// Makes this account the owner of the files that root writes, unless the backups here already belong to another
    /// account.
    pub fn write_for(&mut self, uid: u32, gid: u32) {
        if rustix::process::geteuid().is_root() && uid != 0 {
            self.owner.get_or_insert((uid, gid));
        }
    }

    /// Transfers root's backup files to the account of this directory. See
    /// [`BackupLocation::hand_over`](crate::BackupLocation::hand_over).
    pub fn hand_over(&self) -> u64 {
        // The deepest files are the bundles, in `content/CLUSTER/FOLDER`.
        const LEVELS: u32 = 4;
        let (Some(owner), Ok(top), Ok(entries)) =
            (self.owner, File::open(&self.path), fs::read_dir(&self.path))
        else {
            return 0;
        };
        let names = entries.flatten().map(|entry| entry.file_name());
        let ours = names.filter(|name| is_of_backups(name));
        ours.filter_map(|name| give(top.as_fd(), &name, owner, LEVELS).ok())
            .sum()
    }

    /// Adds the files in `folder` to `found`, descending at most `levels` subfolders. `folder` must be the empty
    /// string, or end with a slash.
    pub fn list(&self, folder: &str, levels: u32, found: &mut Objects) -> io::Result<()> {
        let entries = match fs::read_dir(self.path.join(folder)) {
            Err(error) if error.kind() == ErrorKind::NotFound && !folder.is_empty() => return Ok(()),
            entries => entries?,
        };
        for entry in entries {
            let entry = entry?;
            let (Ok(name), Ok(file)) = (entry.file_name().into_string(), entry.path().metadata()) else {
                continue;
            };
            if file.is_file() {
                let size = file.len();
                let modified = file.modified()?.into();
                found.insert(format!("{folder}{name}"), Object { size, modified });
            } else if file.is_dir() && levels > 0 {
                match self.list(&format!("{folder}{name}/"), levels - 1, found) {
                    Err(error) if error.kind() == ErrorKind::PermissionDenied => {}
                    listed => listed?,
                }
            }
        }
        Ok(())
    }

    /// Starts writing the file at `path`. Creates missing parent folders, but never the backup directory itself, whose
    /// disk may have been unmounted.
    pub fn create(&self, path: &str) -> io::Result<PrivateFile> {
        let is_gone = |error: &io::Error| error.kind() == ErrorKind::NotFound;
        // Retry, because another process may remove a new folder while it is still empty.
        let mut attempts = std::iter::repeat_with(|| self.try_create(path)).take(3);
        attempts
            .find(|made| !made.as_ref().is_err_and(is_gone))
            .unwrap_or_else(|| self.try_create(path))
    }

    fn try_create(&self, path: &str) -> io::Result<PrivateFile> {
        let (folders, name) = path.rsplit_once('/').unwrap_or(("", path));
        let (uid, gid) = self.owner.unzip();
        let mut dir = self.path.clone();
        for folder in folders.split_terminator('/') {
            match DirBuilder::new().mode(0o700).create(dir.join(folder)) {
                Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
                made => {
                    made?;
                    // Ignore a failure, because some file systems do not support owners.
                    let _ = uid.map(|_| lchown(dir.join(folder), uid, gid));
                    File::open(&dir)?.sync_all()?;
                }
            }
            dir.push(folder);
        }
        let file = tempfile::Builder::new()
            .prefix(&format!("{name}."))
            .suffix(TEMPORARY)
            .permissions(Permissions::from_mode(MODE))
            .tempfile_in(&dir)?;
        let _ = uid.map(|_| fchown(&file, uid, gid));
        Ok(PrivateFile {
            file,
            path: dir.join(name),
            unflushed: 0,
        })
    }

    /// Makes a file of an earlier backup unreadable for other accounts, if this account may change its permissions.
    pub fn close(&self, name: &str) {
        let path = self.path.join(name);
        if fs::symlink_metadata(&path).is_ok_and(|found| found.is_file() && found.mode() & 0o077 != 0) {
            let _ = fs::set_permissions(path, Permissions::from_mode(MODE));
        }
    }

    /// Returns the mount point of the file system that contains this directory.
    pub fn mount_point(&self) -> Option<PathBuf> {
        let mount = |path: &Path| {
            let found = rustix::fs::statx(CWD, path, AtFlags::empty(), StatxFlags::MNT_ID).ok()?;
            Some((found.stx_mnt_id, found.stx_dev_major, found.stx_dev_minor))
        };
        let path = self.path.canonicalize().ok()?;
        let own = mount(&path)?;
        let inside = path.ancestors().take_while(|above| mount(above) == Some(own));
        inside.last().map(Path::to_owned)
    }
}

/// A file that is being written. It is removed if it is dropped before it is complete.
#[derive(Debug)]
pub(crate) struct PrivateFile {
    file: NamedTempFile,
    path: PathBuf,
    unflushed: usize,
}

impl PrivateFile {
    /// Appends these bytes.
    pub fn write(&mut self, chunks: &[Bytes]) -> io::Result<()> {
        let mut file = BufWriter::with_capacity(BUFFER, self.file.as_file_mut());
        for part in chunks.iter().flat_map(|chunk| chunk.chunks(FLUSH_BYTES)) {
            if self.unflushed >= FLUSH_BYTES {
                file.flush()?;
                file.get_ref().sync_data()?;
                self.unflushed = 0;
            }
            file.write_all(part)?;
            self.unflushed += part.len();
        }
        file.flush()
    }

    /// Flushes the file to disk, and renames it to its final name.
    pub fn keep(self) -> io::Result<()> {
        self.file.as_file().sync_all()?;
        self.file.persist(&self.path)?;
        File::open(self.path.with_file_name(""))?.sync_all()
    }
}
