//! Implements `minfs encrypt OLD NEW`, which copies the data directory of a stopped server into a new, encrypted
//! directory.
//!
//! The data is copied to `NEW/converting` and compared with the original. Then OLD is disabled, and finally a single
//! rename enables NEW.
//!
//! Invariants: a server can start in at most one of the two directories, unless OLD cannot be disabled because its disk
//! accepts no writes. No data in OLD is deleted. If the command is killed at any step, running it again resumes the
//! conversion.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, ErrorKind};
use std::os::unix::fs::{MetadataExt, lchown, symlink};
use std::path::{Path, PathBuf};

use rustix::fs::{Advice, fadvise, syncfs};

use super::directory::{
    CONVERTING, DATA, LOCK, MOVED, Top, check_not_inherited, data_in, has_files, has_server,
};
use super::key::Keys;
use super::{Error, Result, fscrypt};
use crate::disk::durable::{self, DirectoryLock, with_path};
use crate::disk::free_space::{FreeSpace, NEEDED_INODES};

/// The name of the file in the destination's `lock/` directory that contains the path of the source directory.
const SOURCE: &str = "source";

/// The depth at which a walk gives up. No data directory is this deep, so only a cycle of symbolic links reaches the
/// limit.
const MAX_DEPTH: usize = 16;

fn refused(why: String) -> Error {
    Error::Key(why)
}

/// The result of copying a data directory into an encrypted directory.
#[derive(Debug)]
pub struct Converted {
    /// Whether the source directory was disabled. This is `false` if its disk accepts no writes, in which case a server
    /// could still start there.
    pub is_old_disabled: bool,
    /// Warnings to show to the operator.
    pub warnings: Vec<String>,
}

fn takes_no_write(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::ReadOnlyFilesystem | ErrorKind::StorageFull | ErrorKind::QuotaExceeded
    )
}

/// Locks `dir`, so that no server can start in it. Returns `None` if the lock file is missing and the disk does not
/// allow creating it; then no server can be running there.
fn lock(dir: &Path) -> io::Result<Option<DirectoryLock>> {
    match durable::lock_directory(dir) {
        Err(error) if takes_no_write(&error) => {
            let taken = File::open(dir.join(LOCK)).ok().map(DirectoryLock::take);
            let why = format!("data directory {} is in use", dir.display());
            let in_use = |_| io::Error::new(ErrorKind::WouldBlock, why);
            taken.transpose().map_err(in_use)
        }
        locked => locked.map(Some),
    }
}

/// The bytes and the inodes that a copy of `path` takes.
fn size_of(path: &Path, depth: usize) -> (u64, u64) {
    let below = fs::read_dir(path).into_iter().flatten().flatten();
    let below = below.take_while(|_| depth < MAX_DEPTH);
    let own = fs::metadata(path).map_or((0, 0), |found| (found.len().next_multiple_of(4096), 1));
    let sizes = below.map(|entry| size_of(&entry.path(), depth + 1));
    sizes.fold(own, |(bytes, inodes), size| (bytes + size.0, inodes + size.1))
}

/// Copies the data directory `old` into the encrypted directory `new`, and disables `old`.
///
/// # Errors
/// Fails if `old` is in use or is not a data directory, if `new` contains other data or cannot be encrypted, or if
/// either disk fails.
pub fn convert(old: &Path, new: &Path, key_files: &[PathBuf]) -> Result<Converted> {
    let from = Top(old.canonicalize().map_err(|error| with_path(old, &error))?);
    let whole = std::path::absolute(new)?;
    let existed = new.exists();
    let above = whole.ancestors().find_map(|path| path.canonicalize().ok());
    if above.is_some_and(|above| above.starts_with(&from.0) || existed && from.0.starts_with(above)) {
        let old = old.display();
        let new = new.display();
        return Err(refused(format!(
            "{old} and {new} are the same directory, or inside each other"
        )));
    }
    Keys::read(key_files, old)?;
    let keys = Keys::read(key_files, new)?;
    let data = data_in(&from.0);
    if fscrypt::is_encrypted(&data) && data != from.0 {
        from.unlock(&keys)?;
    }
    if !has_server(&data) {
        return Err(refused(format!(
            "{} is no data directory of a server",
            old.display()
        )));
    }
    if let Some(whole) = from
        .0
        .parent()
        .filter(|dir| dir.join(LOCK).exists() && has_server(dir))
    {
        let old = old.display();
        let whole = whole.display();
        return Err(refused(format!("{old} is only a part of {whole}: convert that")));
    }
    // After a `minfs server` has grown into a cluster, its MetaServer and DataServer lock only their own
    // subdirectories. So take those locks, too.
    let locked = ["", "meta", "blocks"].map(|part| data.join(part));
    let locked = Vec::from_iter(
        locked
            .into_iter()
            .filter(|dir| *dir == data || dir.join(LOCK).exists()),
    );
    let in_use = locked.iter().filter(|dir| !dir.join(LOCK).is_dir());
    let _locks: Vec<_> = in_use.map(|dir| lock(dir)).collect::<io::Result<_>>()?;

    check_not_inherited(new)?;
    durable::create_dir_all(new)?;
    let to = Top(new.canonicalize()?);
    let work = to.0.join(CONVERTING);
    let name = to.0.display().to_string();
    if !is_due(&from, &to)? {
        return Ok(Converted {
            is_old_disabled: true,
            warnings: Vec::new(),
        });
    }
    // Add a dummy key to test for fscrypt support, so that an unsuitable file system is refused before any file is
    // written to the destination.
    fscrypt::add_key(&to.0, &[0; 64])?;
    let (needed, files) = size_of(&data, 0);
    let copied = size_of(&work, 0);
    let disk = FreeSpace::of(&to.0)?;
    let free = disk.bytes + copied.0;
    let lacking = (files + NEEDED_INODES).saturating_sub(disk.inodes.saturating_add(copied.1));
    if lacking > 0 {
        return Err(refused(format!(
            "the copy needs {lacking} more free inodes in {name} (df -i). Nothing was copied"
        )));
    }
    if needed > free {
        let missing = (needed - free).div_ceil(1 << 20);
        let needed = needed.div_ceil(1 << 20);
        return Err(refused(format!(
            "the copy needs {needed} MiB, and {missing} MiB of them are missing in {name}. Nothing was copied"
        )));
    }
    durable::create_dir_all(&work)?;
    let (_turn, identifier) = to.prepare(&keys)?;
    durable::replace_file(
        &to.0.join(LOCK).join(SOURCE),
        from.0.as_os_str().as_encoded_bytes(),
    )?;
    to.make_encrypted(CONVERTING, identifier)?;
    let is_lock = |path: &Path| locked.iter().any(|dir| dir.join(LOCK) == path);
    let mut warnings = keys.warnings(&to.0);
    for is_check in [false, true] {
        Copy {
            is_check,
            is_lock: &is_lock,
            root: &data,
            warnings: &mut warnings,
        }
        .directory(&data, &work, 0)?;
        syncfs(File::open(&work)?).map_err(io::Error::from)?;
    }
    // Give the destination the same owner as the source. Even if this command runs under `sudo`, the server's account
    // must own everything.
    let owner = fs::metadata(&from.0)?;
    for entry in fs::read_dir(&to.0)?
        .flatten()
        .map(|entry| entry.path())
        .chain([to.0.clone()])
    {
        if !entry.ends_with("lost+found") {
            own_like(&entry, &owner)?;
        }
    }
    let mut is_old_disabled = true;
    for dir in [&from.0]
        .into_iter()
        .chain(locked.iter().filter(|_| data == from.0))
    {
        let disabled = disable(dir, &name).or_else(|error| {
            // Disabling the source directory may have failed because its disk is full. Free the space and the inodes
            // that `minfs server` reserves for that case, and try again.
            let reserve = data.join("meta/raft/reserve");
            let freed = [
                fs::remove_file(&reserve),
                fs::remove_dir_all(reserve.with_file_name("inodes")),
            ];
            if freed.iter().any(io::Result::is_ok) {
                syncfs(File::open(dir)?).map_or(Err(error), |()| disable(dir, &name))
            } else {
                Err(error)
            }
        });
        match disabled {
            Err(error) if takes_no_write(&error) => is_old_disabled = false,
            disabled => disabled?,
        }
    }
    fs::rename(work, to.0.join(DATA))?;
    durable::sync_dir(&to.0)?;
    Ok(Converted {
        is_old_disabled,
        warnings,
    })
}

/// Returns `true` if `from` still has to be copied to `to`, and `false` if the conversion is already complete. Fails if
/// `to` contains other data, or if `from` was already converted into another directory.
fn is_due(from: &Top, to: &Top) -> Result<bool> {
    let old = from.0.display();
    let new = to.0.display();
    let source = fs::read(to.0.join(LOCK).join(SOURCE)).ok();
    let is_ours = source.map(|source| source == from.0.as_os_str().as_encoded_bytes());
    let is_begun = to.0.join(CONVERTING).exists();
    match (from.moved_to(), is_ours) {
        (Some(moved), Some(true)) if moved == new.to_string() && (is_begun || to.0.join(DATA).exists()) => {
            Ok(is_begun)
        }
        (Some(moved), _) => Err(refused(format!(
            "{old} was converted to {moved} already, and may be out of date. If that never ran, remove each directory named {LOCK} to use it again"
        ))),
        (None, None | Some(true)) if is_begun => Ok(true),
        (None, _) if is_begun || to.is_encrypted() || to.check_empty().is_err() => {
            Err(refused(format!("{new} is not empty: name a new directory")))
        }
        (None, _) => Ok(true),
    }
}

/// Replaces the lock file of `dir` with a directory. No release of MinFS can then lock `dir`, so no server starts
/// there.
fn disable(dir: &Path, moved_to: &str) -> io::Result<()> {
    let lock = dir.join(LOCK);
    let new = dir.join("lock.new");
    let place = if lock.is_dir() { &lock } else { &new };
    durable::create_dir_all(place)?;
    own_like(place, &fs::metadata(dir)?)?;
    durable::replace_file(&place.join(MOVED), format!("{moved_to}\n").as_bytes())?;
    own_like(&place.join(MOVED), &fs::metadata(dir)?)?;
    if !lock.is_dir() {
        fs::remove_file(&lock)
            .and_then(|()| fs::rename(new, &lock))
            .map_err(|error| with_path(&lock, &error))?;
    }
    durable::sync_dir(dir)
}

/// Gives `path` the owner and group of `original`. Does nothing unless the process runs as root, because only root can
/// change owners and only root needs to.
fn own_like(path: &Path, original: &fs::Metadata) -> io::Result<()> {
    if rustix::process::geteuid().is_root() {
        lchown(path, Some(original.uid()), Some(original.gid())).map_err(|error| with_path(path, &error))
    } else {
        Ok(())
    }
}

/// One pass that copies or verifies a directory tree. Copying makes the destination equal to the source, even if an
/// interrupted attempt has left files there.
struct Copy<'a> {
    /// If `true`, this pass verifies instead of copying, and fails at the first file whose copy on disk differs.
    is_check: bool,
    is_lock: &'a dyn Fn(&Path) -> bool,
    /// The root of the source tree that is being copied.
    root: &'a Path,
    /// The verifying pass adds a warning here for each symbolic link in the source that points to a regular file or a
    /// directory.
    warnings: &'a mut Vec<String>,
}

impl Copy<'_> {
    fn directory(&mut self, from: &Path, to: &Path, depth: usize) -> io::Result<()> {
        if depth > MAX_DEPTH {
            return Err(io::Error::other(format!(
                "{}: links lead in a circle",
                from.display()
            )));
        }
        let names = |dir: &Path| {
            let entries = fs::read_dir(dir).map_err(|error| with_path(dir, &error))?;
            entries
                .map(|entry| Ok(entry?.file_name()))
                .collect::<io::Result<Vec<_>>>()
        };
        // Remove copies whose originals are gone. The server may have run and deleted files since an earlier attempt.
        for name in names(to)? {
            if fs::symlink_metadata(from.join(&name)).is_err_and(|error| error.kind() == ErrorKind::NotFound)
            {
                remove(&to.join(name))?;
            }
        }
        for name in names(from)? {
            let from = from.join(&name);
            let to = to.join(&name);
            if name == "lost+found" || name == "lock.new" || (self.is_lock)(&from) {
                continue;
            }
            let found = fs::metadata(&from).map_err(|error| with_path(&from, &error))?;
            // Keep absolute links to files without user data, such as settings in /etc or a log that points to
            // /dev/stdout. Follow all other links and copy their targets, or users' file names and content would stay
            // unencrypted.
            let is_kept = |target: &PathBuf| {
                target.is_absolute() && !found.is_dir() && !from.strip_prefix(self.root).is_ok_and(has_files)
            };
            let kept = fs::read_link(&from).ok().filter(is_kept);
            let elsewhere = from.is_symlink().then(|| from.canonicalize().ok()).flatten();
            if let Some(place) = elsewhere.filter(|_| self.is_check && (found.is_dir() || found.is_file())) {
                let name = name.to_string_lossy();
                let place = place.display();
                self.warnings.push(match kept {
                    Some(_) => format!("{name} stays a link to {place}, which is not encrypted by this"),
                    None => format!("a part of the old data is in {place}: wipe that, too"),
                });
            }
            if let Some(target) = kept {
                let _ = fs::remove_file(&to);
                symlink(target, &to).map_err(|error| with_path(&to, &error))?;
            } else if found.is_dir() {
                fs::create_dir_all(&to).map_err(|error| with_path(&to, &error))?;
                self.directory(&from, &to, depth + 1)?;
                own_like(&to, &found)?;
                fs::set_permissions(&to, found.permissions())?;
            } else {
                let copied = self.file(&from, &to, &found);
                copied.map_err(|error| {
                    io::Error::new(
                        error.kind(),
                        format!("{} to {}: {error}", from.display(), to.display()),
                    )
                })?;
            }
        }
        Ok(())
    }

    fn file(&self, from: &Path, to: &Path, found: &fs::Metadata) -> io::Result<()> {
        // An interrupted conversion by release 0.5.0 may have left a symbolic link to the original here. Replace it
        // with a real copy.
        if to.is_symlink() {
            fs::remove_file(to)?;
        }
        if !found.is_file() {
            return Err(io::Error::other("it is no regular file: move it away"));
        }
        if !is_same(from, to)? {
            if self.is_check {
                return Err(io::Error::other(
                    "the copy differs: check both disks, and run the command again",
                ));
            }
            let _ = fs::remove_file(to);
            io::copy(&mut File::open(from)?, &mut File::create_new(to)?)?;
        }
        if !self.is_check {
            File::open(to)?.set_modified(found.modified()?)?;
            own_like(to, found)?;
            fs::set_permissions(to, found.permissions())?;
        }
        Ok(())
    }
}

fn remove(path: &Path) -> io::Result<()> {
    let removed = fs::remove_file(path).or_else(|_| fs::remove_dir_all(path));
    removed.map_err(|error| with_path(path, &error))
}

/// Returns whether `copy` has the same content as `original`. The copy is read from its disk, not from the page cache.
fn is_same(original: &Path, copy: &Path) -> io::Result<bool> {
    let original = File::open(original)?;
    let Ok(copy) = File::open(copy) else {
        return Ok(false);
    };
    if original.metadata()?.len() != copy.metadata()?.len() {
        return Ok(false);
    }
    fadvise(&copy, 0, None, Advice::DontNeed)?;
    let [mut original, mut copy] = [original, copy].map(|file| BufReader::with_capacity(256 << 10, file));
    loop {
        let one = original.fill_buf()?;
        let other = copy.fill_buf()?;
        let length = one.len().min(other.len());
        if length == 0 || one[..length] != other[..length] {
            return Ok(one.is_empty() && other.is_empty());
        }
        original.consume(length);
        copy.consume(length);
    }
}
