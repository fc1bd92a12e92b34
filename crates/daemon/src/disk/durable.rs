//! Creates files and directories that survive a power loss, and locks data directories.
//!
//! A new file's name is durable only after its directory was flushed, too. Code that creates files in a data directory
//! (`storage`, `raft`, the DataServer) uses these functions for that.

use std::fs::{self, File, TryLockError};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// Creates a directory and its missing parents, and flushes their names.
///
/// # Errors
/// Returns the I/O error, with the path of the directory added.
pub fn create_dir_all(dir: &Path) -> io::Result<()> {
    let parent = parent(dir);
    if dir.is_dir() {
        // Flush the parent anyway: the process that created `dir` may have been killed before it did so. If we may not
        // open the parent, then no MinFS server created `dir`, and the error can be ignored.
        return match sync_dir(parent) {
            Err(e) if e.kind() == io::ErrorKind::PermissionDenied => Ok(()),
            synced => synced,
        };
    }
    create_dir_all(parent)?;
    match fs::create_dir(dir) {
        Err(e) if e.kind() != io::ErrorKind::AlreadyExists => return Err(with_path(dir, &e)),
        _ => (),
    }
    sync_dir(parent)
}

/// Flushes a directory, and with it the names of its files.
///
/// # Errors
/// Returns the I/O error, with the path of the directory added.
pub fn sync_dir(dir: &Path) -> io::Result<()> {
    File::open(dir)
        .and_then(|dir| dir.sync_all())
        .map_err(|e| with_path(dir, &e))
}

/// Replaces a file's content atomically: after a crash the file has either the old or the new content. Also stores the
/// file's [checksum](crate::disk::checksum).
///
/// # Errors
/// Returns the I/O error, with the path of the file added.
pub fn replace_file(path: &Path, content: &[u8]) -> io::Result<()> {
    replace_with_mode(path, content, 0o666)
}

/// Replaces a file's content atomically like [`replace_file`], and makes the file readable only by its owner,
/// regardless of the umask.
///
/// # Errors
/// Returns the I/O error, with the path of the file added.
pub fn replace_private_file(path: &Path, content: &[u8]) -> io::Result<()> {
    replace_with_mode(path, content, 0o600)
}

fn replace_with_mode(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    let temporary = path.with_extension("tmp");
    let write = || {
        let mut options = File::options();
        let mut file = options
            .write(true)
            .create(true)
            .truncate(true)
            .mode(mode)
            .open(&temporary)?;
        file.write_all(content)?;
        crate::disk::checksum::record(&file, content);
        file.sync_all()?;
        fs::rename(&temporary, path)
    };
    write().map_err(|e| with_path(path, &e))?;
    sync_dir(parent(path))
}

/// A file lock that keeps other processes out of a directory, until it is dropped.
#[derive(Debug)]
pub struct DirectoryLock(File);

impl DirectoryLock {
    /// Locks `file`, without waiting.
    ///
    /// # Errors
    /// Returns [`TryLockError::WouldBlock`] if the file is locked already.
    pub fn take(file: File) -> Result<Self, TryLockError> {
        file.try_lock().map(|()| DirectoryLock(file))
    }
}

impl Drop for DirectoryLock {
    fn drop(&mut self) {
        // Closing the file would not release the lock while a newly forked child process still shares the descriptor.
        let _ = self.0.unlock();
    }
}

/// Locks a data directory for this process.
///
/// # Errors
/// Returns [`io::ErrorKind::WouldBlock`] if another process holds the lock; the message names that process's id. Also
/// returns any other I/O error.
pub fn lock_directory(dir: &Path) -> io::Result<DirectoryLock> {
    let path = dir.join("lock");
    let at_path = |e| with_path(&path, &e);
    let file = File::options()
        .create(true)
        .truncate(false)
        .write(true)
        .open(&path)
        .map_err(at_path)?;
    let mut lock = match DirectoryLock::take(file) {
        Ok(lock) => lock,
        Err(TryLockError::WouldBlock) => {
            let holder = fs::read_to_string(&path).unwrap_or_default();
            return Err(io::Error::new(
                io::ErrorKind::WouldBlock,
                format!(
                    "data directory {} is in use by process {}",
                    dir.display(),
                    holder.trim()
                ),
            ));
        }
        Err(TryLockError::Error(e)) => return Err(at_path(e)),
    };
    // The process id is only for the operator. The lock does not depend on it.
    let emptied = lock.0.set_len(0);
    let written = emptied.and_then(|()| writeln!(lock.0, "{}", std::process::id()));
    match written {
        Err(e) if e.kind() != io::ErrorKind::StorageFull => Err(at_path(e)),
        _ => Ok(lock),
    }
}

/// Extends the error about a damaged file with instructions for the operator. The node must not continue without the
/// file, because it could vote twice in one term or lose an acknowledged change.
pub fn damaged(e: &io::Error) -> io::Error {
    let message = format!(
        "{e}; to refill this node from its peers, move its data directory away and start it again with an empty one"
    );
    io::Error::new(io::ErrorKind::InvalidData, message)
}

/// Returns a copy of the error `e` with `path` in front of its message.
pub fn with_path(path: &Path, e: &io::Error) -> io::Error {
    let message = format!("{}: {e}", path.display());
    let number = os_error(e);
    io::Error::new(e.kind(), AtPath { message, number })
}

/// Returns the operating system's error number, even if the error was wrapped by [`with_path`].
pub fn os_error(e: &io::Error) -> Option<i32> {
    e.raw_os_error()
        .or_else(|| e.get_ref()?.downcast_ref::<AtPath>()?.number)
}

#[derive(Debug, thiserror::Error)]
#[error("{message}")]
struct AtPath {
    message: String,
    number: Option<i32>,
}

fn parent(path: &Path) -> &Path {
    match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_lock_ends_although_a_child_process_shares_its_descriptor() {
        let dir = tempfile::tempdir().unwrap();
        let lock = super::lock_directory(dir.path()).unwrap();
        let _inherited = lock.0.try_clone().unwrap();
        drop(lock);
        assert!(super::lock_directory(dir.path()).is_ok());
    }
}
