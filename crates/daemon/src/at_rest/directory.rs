//! Creates and unlocks an encrypted data directory. The data is in the subdirectory `encrypted/`. The files `key.1` and
//! `key.2` each hold a copy of the directory key, wrapped with the operator's key.
//!
//! Invariants:
//!
//! - `encrypted/` appears only with its fscrypt policy already set, and only after both key files were flushed and read
//!   back.
//! - A new directory key is never generated while `encrypted/` exists.
//! - At least one of the two key files is intact at all times.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use super::fscrypt::{self, DirectoryKey, Identifier};
use super::key::{self, Keys, Wrapped};
use super::{Error, Result};
use crate::disk::durable::{self, with_path};

const COPIES: [&str; 2] = ["key.1", "key.2"];

/// The subdirectory that contains the data. Until it is complete, it is called `NEW_DATA` or `CONVERTING`.
pub(super) const DATA: &str = "encrypted";
const NEW_DATA: &str = "encrypted.new";
pub(super) const CONVERTING: &str = "converting";

/// The name of the lock file, which is a directory when the data directory is encrypted. Releases without encryption
/// therefore fail to start, instead of starting with an empty state.
pub(super) const LOCK: &str = "lock";

/// The file in the directory `lock` that says where `minfs encrypt` has copied the data.
pub(super) const MOVED: &str = "moved";

/// The entries that a data directory may contain and still count as empty.
const HARMLESS: [&str; 3] = ["lost+found", "new-disk", LOCK];

/// The top level of an encrypted data directory, which contains the wrapped keys and `encrypted/`.
pub(super) struct Top(pub PathBuf);

/// Returns the path of the data in the data directory `dir`: the subdirectory `encrypted/` if `dir` is encrypted,
/// otherwise `dir` itself. Encrypted data is readable only if it was unlocked since its disk was mounted.
pub fn data_in(dir: &Path) -> PathBuf {
    if Top(dir.to_owned()).is_encrypted() {
        dir.join(DATA)
    } else {
        dir.to_owned()
    }
}

/// Returns whether `dir` contains the data of a server.
pub(super) fn has_server(dir: &Path) -> bool {
    let signs = [
        "raft/identity",
        "id",
        "meta/raft/identity",
        "blocks/id",
        "disks.json",
    ];
    signs.iter().any(|sign| dir.join(sign).exists())
}

/// Returns whether a path inside a data directory stores users' file names or content, as opposed to settings, keys or
/// logs.
pub(super) fn has_files(inside: &Path) -> bool {
    let parts = ["raft", "lmdb", "blocks", "packs"];
    inside.iter().any(|name| parts.iter().any(|part| name == *part))
}

/// Returns the paths in a data directory that may lead to another disk: `dir` itself, its subdirectories, and data
/// files that are symbolic links.
pub(super) fn parts(dir: &Path) -> Vec<PathBuf> {
    const DEPTH: usize = 4;
    // Skip the many directories with hexadecimal names that hold blocks.
    let is_numbered = |path: &Path| {
        let name = path.file_name().unwrap_or_default();
        path != dir && name.as_encoded_bytes().iter().all(u8::is_ascii_hexdigit)
    };
    let is_part = |entry: &fs::DirEntry| {
        let path = entry.path();
        let Ok(kind) = entry.file_type() else {
            return false;
        };
        if kind.is_symlink() {
            path.is_dir() || path.is_file() && path.strip_prefix(dir).is_ok_and(has_files)
        } else {
            kind.is_dir() && !is_numbered(&path) && !path.ends_with("lost+found")
        }
    };
    let mut all = vec![dir.to_owned()];
    let mut begin = 0;
    for _ in 0..DEPTH {
        let named = all[begin..].iter().filter(|path| !is_numbered(path));
        let entries = named.flat_map(fs::read_dir).flatten().flatten();
        let below = Vec::from_iter(entries.filter(is_part).map(|entry| entry.path()));
        begin = all.len();
        all.extend(below);
    }
    all
}

/// Fails if fscrypt already encrypts `dir` or its nearest existing ancestor. `dir` would then use that key, and could
/// not get a key of its own.
pub(super) fn check_not_inherited(dir: &Path) -> Result<()> {
    let whole = std::path::absolute(dir)?;
    match whole.ancestors().find(|path| path.exists()) {
        Some(above) if fscrypt::is_encrypted(above) => Err(Error::Key(format!(
            "fscrypt encrypts {} already, with a key that MinFS does not manage. Use it without --encryption-key-file, or name \
             another directory",
            above.display()
        ))),
        Some(_) | None => Ok(()),
    }
}

impl Top {
    /// Returns the top level of the encrypted data directory that contains `dir`, or else `dir` itself. `dir` can lie
    /// inside `encrypted/`, because a `minfs server` that has grown into a cluster keeps its `meta` and `blocks`
    /// directories there.
    pub fn of(dir: &Path) -> Top {
        let whole = std::path::absolute(dir).unwrap_or_else(|_| dir.to_owned());
        let above = whole
            .ancestors()
            .filter(|path| path.ends_with(DATA))
            .filter_map(Path::parent);
        let found = above.map(|path| Top(path.to_owned())).find(Top::has_key);
        found.unwrap_or_else(|| Top(dir.to_owned()))
    }

    pub fn is_encrypted(&self) -> bool {
        let has_data = fscrypt::is_encrypted(&self.0.join(DATA)) && !fscrypt::is_encrypted(&self.0);
        has_data || self.0.join(LOCK).is_dir() && self.moved_to().is_none() || self.has_key()
    }

    fn has_key(&self) -> bool {
        COPIES
            .iter()
            .any(|name| self.copy(name).is_ok_and(|it| it.is_some()))
    }

    pub fn moved_to(&self) -> Option<String> {
        let to = fs::read_to_string(self.0.join(LOCK).join(MOVED)).ok()?;
        Some(to.trim_end_matches('\n').to_owned())
    }

    /// Fails if `minfs encrypt` has moved this directory's data elsewhere, or has not finished copying data into it.
    /// Servers must never start in both the source and the destination.
    pub fn check_usable(&self) -> Result<()> {
        let dir = self.0.display();
        match self.moved_to() {
            Some(to) => Err(Error::Key(format!(
                "{dir} was converted by `minfs encrypt`, and must not start again: use {to}"
            ))),
            None if self.0.join(CONVERTING).exists() => Err(Error::Key(format!(
                "the conversion into {dir} is not finished: run the same `minfs encrypt` again"
            ))),
            None => Ok(()),
        }
    }

    pub fn needs_key(&self) -> Error {
        let id = COPIES.iter().find_map(|name| self.copy(name).ok()?);
        let id = id.map(|wrapped| format!(" with the key {}", wrapped.key_id));
        Error::Key(format!(
            "{} is encrypted{}: give --encryption-key-file. Nothing was changed",
            self.0.display(),
            id.unwrap_or_default()
        ))
    }

    /// Fails unless the directory is empty apart from hidden and harmless entries. Only an empty directory can become
    /// encrypted.
    pub fn check_empty(&self) -> Result<()> {
        let entries = match fs::read_dir(&self.0) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            entries => entries.map_err(|error| with_path(&self.0, &error))?,
        };
        for entry in entries {
            let name = entry?.file_name();
            if !name.as_encoded_bytes().starts_with(b".") && !HARMLESS.iter().any(|known| name == *known) {
                let dir = self.0.display();
                return Err(Error::Key(if has_server(&self.0) {
                    format!("{dir} has data that are not encrypted. Convert it: `minfs encrypt {dir} NEW`")
                } else {
                    format!(
                        "only an empty directory can become encrypted, and {dir} has {name:?}. Is its disk mounted?"
                    )
                }));
            }
        }
        Ok(())
    }

    /// Reads the wrapped key from the file `name`. Returns `None` if the file is missing or damaged.
    fn copy(&self, name: &str) -> io::Result<Option<Wrapped>> {
        let path = self.0.join(name);
        let mut bytes = Vec::new();
        match File::open(&path).and_then(|file| file.take(key::MAX_BYTES).read_to_end(&mut bytes)) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(with_path(&path, &error)),
            Ok(_) | Err(_) => Ok(Wrapped::parse(&bytes)),
        }
    }

    /// Unwraps the directory key, passes it to the kernel and returns it. Returns `None` if no directory key has been
    /// generated yet. Writes nothing.
    pub fn unlock(&self, keys: &Keys) -> Result<Option<(DirectoryKey, Identifier)>> {
        let dir = self.0.display();
        let data = self.0.join(DATA);
        let wanted = if data.try_exists().map_err(|error| with_path(&data, &error))? {
            Some(fscrypt::key_of(&data).map_err(|error| with_path(&data, &error))?.ok_or_else(|| {
                Error::Key(format!(
                    "{dir} is a plain copy of an encrypted directory, as `cp` and `rsync` make one. Run `minfs encrypt {dir} NEW`"
                ))
            })?)
        } else {
            None
        };
        let mut other_key = None;
        let mut failure = None;
        for name in COPIES {
            let copy = self.copy(name).map_err(|error| failure = Some(error));
            let Some(wrapped) = copy.ok().flatten() else {
                continue;
            };
            let Some(key) = keys.unwrapped(&wrapped) else {
                other_key = other_key.or(Some(wrapped.key_id));
                continue;
            };
            let identifier = fscrypt::add_key(&self.0, &key)?;
            if wanted.is_none_or(|wanted| wanted == identifier) {
                return Ok(Some((key, identifier)));
            }
        }
        match (other_key, failure, wanted) {
            (Some(id), ..) => Err(Error::Key(format!(
                "wrong key: {dir} is encrypted with the key {id}, not with {keys}. Nothing was changed"
            ))),
            (None, Some(failure), _) => Err(failure.into()),
            (None, None, None) => Ok(None),
            (None, None, Some(_)) => Err(io::Error::other(format!(
                "key.1 and key.2 in {dir} are missing, damaged, or of another directory. Without one its data cannot be read"
            ))
            .into()),
        }
    }

    /// Unlocks the directory, and first sets up encryption if the directory is new. Updating the wrapped keys of an
    /// existing directory is left to [`Top::renew`].
    pub fn open(&self, keys: &Keys) -> Result<()> {
        if !self.is_encrypted() {
            self.check_empty()?;
        } else if self.0.join(DATA).exists() && self.0.join(LOCK).is_dir() {
            return self.unlock(keys).map(drop);
        }
        check_not_inherited(&self.0)?;
        let (_turn, identifier) = self.prepare(keys)?;
        if !self.0.join(DATA).try_exists()? {
            // Remove the temporary directory that an interrupted start may have left. Such a directory is always empty.
            let _ = fs::remove_dir(self.0.join(NEW_DATA));
            self.make_encrypted(NEW_DATA, identifier)?;
            fs::rename(self.0.join(NEW_DATA), self.0.join(DATA))?;
        }
        Ok(durable::sync_dir(&self.0)?)
    }

    /// Creates everything except `encrypted/`: the directory key, its wrapped copies and the directory `lock`. The
    /// returned file holds a lock that keeps other processes from changing the keys.
    pub fn prepare(&self, keys: &Keys) -> Result<(File, Identifier)> {
        durable::create_dir_all(&self.0)?;
        let turn = self.take_turn()?;
        let (key, identifier) = match self.unlock(keys)? {
            Some(known) => known,
            None => {
                let key = rand::random();
                (key, fscrypt::add_key(&self.0, &key)?)
            }
        };
        let lock = self.0.join(LOCK);
        if lock.is_file() {
            let _unused = durable::lock_directory(&self.0)?;
            fs::remove_file(&lock)?;
        }
        durable::create_dir_all(&lock)?;
        self.store(&key, keys)?;
        Ok((turn, identifier))
    }

    pub fn make_encrypted(&self, name: &str, identifier: Identifier) -> io::Result<()> {
        let path = self.0.join(name);
        durable::create_dir_all(&path)?;
        fscrypt::set_policy(&path, identifier).map_err(|error| with_path(&path, &error))
    }

    /// Checks that `keys` unlock the directory, and wraps both copies of the directory key with the operator's current
    /// key. If the copies cannot be written, the inner error contains the id of the key that the operator must keep,
    /// and the cause.
    pub fn renew(&self, keys: &Keys) -> Result<std::result::Result<(), (String, io::Error)>> {
        let _turn = self.take_turn()?;
        let gone = || io::Error::other(format!("{} has been emptied or unmounted", self.0.display()));
        let (key, _) = self.unlock(keys)?.ok_or_else(gone)?;
        Ok(self.store(&key, keys).map_err(|why| {
            let current = keys.current().id();
            let copies = COPIES.iter();
            let mut ids = copies.filter_map(|name| Some(self.copy(name).ok()??.key_id));
            (ids.find(|id| *id != current).unwrap_or(current), why)
        }))
    }

    fn take_turn(&self) -> io::Result<File> {
        let dir = File::open(&self.0).and_then(|dir| dir.lock().map(|()| dir));
        dir.map_err(|error| with_path(&self.0, &error))
    }

    /// Rewrites each key file that is damaged or wrapped with an old key. The files are written one at a time, an
    /// unusable file first, so that a usable copy always remains.
    fn store(&self, key: &DirectoryKey, keys: &Keys) -> io::Result<()> {
        let is_current = |name: &str| {
            let copy = self.copy(name).ok().flatten();
            copy.is_some_and(|it| it.key_id == keys.current().id() && keys.unwrapped(&it) == Some(*key))
        };
        let opens = |name: &str| {
            let copy = self.copy(name).ok().flatten();
            copy.is_some_and(|it| keys.unwrapped(&it) == Some(*key))
        };
        let mut due = Vec::from_iter(COPIES.into_iter().filter(|name| !is_current(name)));
        due.sort_by_key(|name| opens(name));
        for name in due {
            let path = self.0.join(name);
            let wrapped = keys.current().wrap(key);
            let former = File::options().write(true).open(&path);
            let has_other = COPIES.iter().any(|other| *other != name && opens(other));
            match (durable::replace_file(&path, wrapped.as_bytes()), &former) {
                // The disk is full, so overwrite the file in place, which needs no space. If a crash interrupts this
                // write, the other copy still unlocks the directory.
                (Err(error), Ok(file)) if error.kind() == ErrorKind::StorageFull && has_other => {
                    let _ = fs::remove_file(path.with_extension("tmp"));
                    file.write_all_at(wrapped.as_bytes(), 0)
                        .and_then(|()| file.set_len(wrapped.len() as u64))
                        .and_then(|()| file.sync_all())
                        .map_err(|error| with_path(&path, &error))?;
                }
                (replaced, _) => replaced?,
            }
            // Give the file to the directory's owner, in case root has started the server in another account's
            // directory.
            let owner = fs::metadata(&self.0)?;
            let _ = std::os::unix::fs::chown(&path, Some(owner.uid()), Some(owner.gid()));
            if !is_current(name) {
                return Err(io::Error::other(format!(
                    "{} cannot be read back",
                    path.display()
                )));
            }
            // Overwrite the replaced file. Otherwise its content would stay in a free disk block, and the old key could
            // still unlock the data.
            let _ = former.and_then(wipe);
        }
        Ok(())
    }
}

/// Overwrites an open file with zeros, provided that the file has been unlinked.
fn wipe(mut file: File) -> io::Result<()> {
    let found = file.metadata()?;
    if found.nlink() == 0 {
        io::copy(&mut io::repeat(0).take(found.len()), &mut file)?;
    }
    file.sync_data()
}
