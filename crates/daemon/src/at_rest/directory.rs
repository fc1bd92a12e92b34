//! An encrypted data directory. `key.1` and `key.2` hold its key, wrapped with the operator's key. The data are in `encrypted/`.
//!
//! Invariants: `encrypted/` appears with its policy, after both copies were flushed and read back. No key is drawn while it
//! exists. At least one good copy is there at each moment.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use super::fscrypt::{self, DirectoryKey, Identifier};
use super::key::{self, Keys, Wrapped};
use super::{Error, Result};
use crate::durable::{self, with_path};

const COPIES: [&str; 2] = ["key.1", "key.2"];

/// Has the data. It has one of the other names until it is complete.
pub(super) const DATA: &str = "encrypted";
const NEW_DATA: &str = "encrypted.new";
pub(super) const CONVERTING: &str = "converting";

/// A directory in the place of the lock file. So releases without encryption stop, and do not start empty.
pub(super) const LOCK: &str = "lock";

/// In that directory: where `minfs encrypt` has taken the data.
pub(super) const MOVED: &str = "moved";

/// What a directory without data may have.
const HARMLESS: [&str; 3] = ["lost+found", "new-disk", LOCK];

/// The directory with the wrapped keys.
pub(super) struct Top(pub PathBuf);

/// Where the data of a data directory are. They can be read only if a server has opened it since its disk was mounted.
pub fn data_in(dir: &Path) -> PathBuf {
    match Top(dir.to_owned()).is_encrypted() {
        true => dir.join(DATA),
        false => dir.to_owned(),
    }
}

/// Whether a server has its data there.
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

/// Whether this path in a data directory has names or content. Settings, keys and logs do not count.
pub(super) fn has_files(inside: &Path) -> bool {
    let parts = ["raft", "lmdb", "blocks", "packs"];
    inside.iter().any(|name| parts.iter().any(|part| name == *part))
}

/// `dir`, the directories that a server has in it, and its files that are links. Each may lead to another disk.
pub(super) fn parts(dir: &Path) -> Vec<PathBuf> {
    const DEPTH: usize = 4;
    // Blocks are in many directories whose names are numbers.
    let is_numbered = |path: &Path| {
        let name = path.file_name().unwrap_or_default();
        path != dir && name.as_encoded_bytes().iter().all(u8::is_ascii_hexdigit)
    };
    let is_part = |entry: &fs::DirEntry| {
        let (path, Ok(kind)) = (entry.path(), entry.file_type()) else {
            return false;
        };
        match kind.is_symlink() {
            true => path.is_dir() || path.is_file() && path.strip_prefix(dir).is_ok_and(has_files),
            false => kind.is_dir() && !is_numbered(&path) && !path.ends_with("lost+found"),
        }
    };
    let (mut all, mut begin) = (vec![dir.to_owned()], 0);
    for _ in 0..DEPTH {
        let named = all[begin..].iter().filter(|path| !is_numbered(path));
        let entries = named.flat_map(fs::read_dir).flatten().flatten();
        let below = Vec::from_iter(entries.filter(is_part).map(|entry| entry.path()));
        begin = all.len();
        all.extend(below);
    }
    all
}

/// Fails if `dir` would get the key of a directory above it, and so cannot get one of its own.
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
    /// That of `dir`, which may lie inside `encrypted/`: a `minfs server` that has grown keeps its `meta` and `blocks` there.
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

    /// Fails for both ends of a conversion: only one of them may ever start.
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

    /// Fails if a directory that is not encrypted has anything.
    pub fn check_empty(&self) -> Result<()> {
        let entries = match fs::read_dir(&self.0) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            entries => entries.map_err(|error| with_path(&self.0, &error))?,
        };
        for entry in entries {
            let name = entry?.file_name();
            if !name.as_encoded_bytes().starts_with(b".") && !HARMLESS.iter().any(|known| name == *known) {
                let dir = self.0.display();
                return Err(Error::Key(match has_server(&self.0) {
                    true => format!(
                        "{dir} has data that are not encrypted. Convert it: `minfs encrypt {dir} NEW`"
                    ),
                    false => format!(
                        "only an empty directory can become encrypted, and {dir} has {name:?}. Is its disk mounted?"
                    ),
                }));
            }
        }
        Ok(())
    }

    /// `None`: it is missing or damaged.
    fn copy(&self, name: &str) -> io::Result<Option<Wrapped>> {
        let (path, mut bytes) = (self.0.join(name), Vec::new());
        match File::open(&path).and_then(|file| file.take(key::MAX_BYTES).read_to_end(&mut bytes)) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(with_path(&path, &error)),
            Ok(_) | Err(_) => Ok(Wrapped::parse(&bytes)),
        }
    }

    /// Gives the kernel the key of the directory, and returns it. `None`: none has been drawn. Writes nothing.
    pub fn unlock(&self, keys: &Keys) -> Result<Option<(DirectoryKey, Identifier)>> {
        let (dir, data) = (self.0.display(), self.0.join(DATA));
        let wanted = match data.try_exists().map_err(|error| with_path(&data, &error))? {
            false => None,
            true => Some(fscrypt::key_of(&data).map_err(|error| with_path(&data, &error))?.ok_or_else(|| {
                Error::Key(format!(
                    "{dir} is a plain copy of an encrypted directory, as `cp` and `rsync` make one. Run `minfs encrypt {dir} NEW`"
                ))
            })?),
        };
        let (mut other_key, mut failure) = (None, None);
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

    /// Unlocks it, and sets up a new one. [`Top::renew`] brings the keys of a used one up to date.
    pub fn open(&self, keys: &Keys) -> Result<()> {
        if !self.is_encrypted() {
            self.check_empty()?;
        } else if self.0.join(DATA).exists() && self.0.join(LOCK).is_dir() {
            return self.unlock(keys).map(drop);
        }
        check_not_inherited(&self.0)?;
        let (_turn, identifier) = self.prepare(keys)?;
        if !self.0.join(DATA).try_exists()? {
            // One that a killed start has left is empty.
            let _ = fs::remove_dir(self.0.join(NEW_DATA));
            self.make_encrypted(NEW_DATA, identifier)?;
            fs::rename(self.0.join(NEW_DATA), self.0.join(DATA))?;
        }
        Ok(durable::sync_dir(&self.0)?)
    }

    /// Makes all but `encrypted/`. Until the result is dropped, no other process changes the keys.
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

    /// Checks that the keys open it, and brings both copies up to date. If that cannot be written, the inner result has the id of the
    /// key that is still needed, and the cause.
    pub fn renew(&self, keys: &Keys) -> Result<std::result::Result<(), (String, io::Error)>> {
        let _turn = self.take_turn()?;
        let gone = || io::Error::other(format!("{} has been emptied or unmounted", self.0.display()));
        let (key, _) = self.unlock(keys)?.ok_or_else(gone)?;
        Ok(self.store(&key, keys).map_err(|why| {
            let (current, copies) = (keys.current().id(), COPIES.iter());
            let mut ids = copies.filter_map(|name| Some(self.copy(name).ok()??.key_id));
            (ids.find(|id| *id != current).unwrap_or(current), why)
        }))
    }

    fn take_turn(&self) -> io::Result<File> {
        let dir = File::open(&self.0).and_then(|dir| dir.lock().map(|()| dir));
        dir.map_err(|error| with_path(&self.0, &error))
    }

    /// Writes the copies that are damaged or have a former key, one after the other.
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
            let (path, wrapped) = (self.0.join(name), keys.current().wrap(key));
            let former = File::options().write(true).open(&path);
            let has_other = COPIES.iter().any(|other| *other != name && opens(other));
            match (durable::replace_file(&path, wrapped.as_bytes()), &former) {
                // A write in place needs no space. If a crash tears it, the other copy opens the directory.
                (Err(error), Ok(file)) if error.kind() == ErrorKind::StorageFull && has_other => {
                    let _ = fs::remove_file(path.with_extension("tmp"));
                    file.write_all_at(wrapped.as_bytes(), 0)
                        .and_then(|()| file.set_len(wrapped.len() as u64))
                        .and_then(|()| file.sync_all())
                        .map_err(|error| with_path(&path, &error))?;
                }
                (replaced, _) => replaced?,
            }
            // Root may have started a server once in the directory of another account.
            let owner = fs::metadata(&self.0)?;
            let _ = std::os::unix::fs::chown(&path, Some(owner.uid()), Some(owner.gid()));
            if !is_current(name) {
                return Err(io::Error::other(format!(
                    "{} cannot be read back",
                    path.display()
                )));
            }
            // Else the former key would still open the disk: its copy would stay in a free block.
            let _ = former.and_then(wipe);
        }
        Ok(())
    }
}

/// Overwrites a file that has no name any more.
fn wipe(mut file: File) -> io::Result<()> {
    let found = file.metadata()?;
    if found.nlink() == 0 {
        io::copy(&mut io::repeat(0).take(found.len()), &mut file)?;
    }
    file.sync_data()
}
