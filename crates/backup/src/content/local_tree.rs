//! Builds the local directory tree of an extraction. All functions do blocking I/O.
//!
//! Invariants: the tree is built in a hidden directory that only its owner can enter, and is moved to the destination
//! when it is complete. So no partly written file ever appears there, and nobody can redirect a write with a symbolic
//! link. No existing file is replaced.

use std::collections::{BTreeSet, HashMap};
use std::ffi::OsString;
use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use minfs_client::files::LocalEntry;
use minfs_client::names::{local_name, unescape};
use rustix::fs::{CWD, Mode, RenameFlags, XattrFlags};
use rustix::io::Errno;
use tempfile::TempDir;

use super::read::Blocks;
use crate::catalog::{Attributes, Catalog, Extent, Item, Kind};
use crate::{Error, Result};

/// The name of the tree in the hidden directory.
const ROOT: &str = "root";

/// The prefix of the hidden directory's name.
const HIDDEN: &str = ".minfs-extract-";

/// The parameters of an extraction.
#[derive(Clone, Debug)]
pub struct Extraction {
    /// The path of the file or directory in the backup.
    pub path: String,
    /// If set, `path` is extracted as it is in this snapshot within the backup.
    pub snapshot: Option<String>,
    /// The local destination. If this is an existing directory, a file is extracted into it. A directory needs a new
    /// path or an empty directory.
    pub to: PathBuf,
    /// Whether to keep files that have unreadable blocks, with zeros in place of those blocks. Otherwise such files are
    /// left out.
    pub keeps_damaged: bool,
}

/// A file, directory or link that has been created locally.
struct CreatedEntry {
    /// The path relative to the root of the tree, spelled as in the cluster.
    path: Box<str>,
    attributes: Attributes,
    is_symlink: bool,
}

pub(super) struct LocalTree {
    hidden: TempDir,
    /// A lock on the hidden directory, which tells other extractions that this one is still running.
    _lock: File,
    /// Maps each name that a mount has shortened for the cluster to its full local name.
    whole_names: HashMap<String, OsString>,
    /// The path in the cluster, without a slash at its end.
    from: String,
    to: PathBuf,
    /// Whether `to` is an existing empty directory. The root's children are then moved into it, instead of the root
    /// itself being renamed.
    fills: bool,
    /// The created entries, with each directory before its children.
    made: Vec<CreatedEntry>,
    /// The additional paths of hard-linked files, by the file's position in `made`.
    links: HashMap<u32, Vec<Box<str>>>,
    /// The extents of all files, sorted by block. Each comes with the position of its file in `made`.
    extents: Vec<(Extent, u32)>,
    refused: Vec<String>,
}

impl LocalTree {
    /// Creates all directories, files and links. The files have no content yet.
    pub fn create(catalog: &dyn Catalog, extraction: &Extraction) -> Result<LocalTree> {
        let mut tree = None;
        let mut inodes = HashMap::new();
        catalog.walk(&extraction.path, extraction.snapshot.as_deref(), &mut |item| {
            let tree = match &mut tree {
                Some(tree) => tree,
                none => none.insert(LocalTree::begin(extraction, &item)?),
            };
            let path = item.path.clone();
            tree.add(item, &mut inodes)
                .or_else(|error| tree.refuse(&path, &error))
        })?;
        let mut tree = tree.ok_or_else(|| Error::NotFound(format!("not found: {}", extraction.path)))?;
        tree.extents
            .sort_unstable_by_key(|(extent, file)| (extent.block, *file));
        Ok(tree)
    }

    fn begin(extraction: &Extraction, root: &Item) -> Result<LocalTree> {
        let from = extraction.path.trim_end_matches('/').to_owned();
        let mut to = extraction.to.clone();
        let is_tree = matches!(root.kind, Kind::Directory);
        if !is_tree && to.is_dir() {
            to.push(name_of(&from, &root.attributes).1);
        }
        remove_abandoned(&to);
        let fills = is_tree && fs::read_dir(&to).is_ok_and(|mut names| names.next().is_none());
        if !fills && to.symlink_metadata().is_ok() {
            let why = format!("{} exists: name a new path, or an empty directory", to.display());
            return Err(Error::Cluster(minfs_client::Error::AlreadyExists(why)));
        }
        let parent = to
            .parent()
            .filter(|parent| *parent != Path::new(""))
            .unwrap_or(Path::new("."));
        let below = if fills { &to } else { parent };
        remove_abandoned(below);
        let (hidden, lock) =
            create_hidden(below).map_err(|error| Error::local(below, io::Error::from(error.kind())))?;
        Ok(LocalTree {
            hidden,
            _lock: lock,
            whole_names: HashMap::new(),
            from,
            to,
            fills,
            made: Vec::new(),
            links: HashMap::new(),
            extents: Vec::new(),
            refused: Vec::new(),
        })
    }

    fn local(&self, path: &str) -> PathBuf {
        self.below(&self.hidden.path().join(ROOT), path)
    }

    fn below(&self, root: &Path, path: &str) -> PathBuf {
        let local = |name: &str| {
            self.whole_names
                .get(name)
                .cloned()
                .unwrap_or_else(|| unescape(name))
        };
        let mut below = root.to_owned();
        below.extend(path.split_terminator('/').map(local));
        below
    }

    fn in_cluster(&self, path: &str) -> String {
        match path {
            "" if !self.from.is_empty() => self.from.clone(),
            path => format!("{}/{path}", self.from),
        }
    }

    /// Records an error that affects only one entry, such as an invalid name. Any other error is returned, and ends the
    /// extraction.
    fn refuse(&mut self, path: &str, error: &io::Error) -> Result<()> {
        use ErrorKind::{InvalidFilename, InvalidInput, PermissionDenied, TooManyLinks, Unsupported};
        let why = format!("{}: {error}", self.in_cluster(path));
        if !matches!(
            error.kind(),
            InvalidFilename | InvalidInput | PermissionDenied | TooManyLinks | Unsupported
        ) {
            return Err(Error::local(&self.to, why));
        }
        self.refused.push(why);
        Ok(())
    }

    /// Creates one entry. `inodes` maps the inodes seen so far to their positions in `made`, to detect hard links.
    fn add(
        &mut self,
        Item {
            path,
            inode,
            kind,
            attributes,
        }: Item,
        inodes: &mut HashMap<u64, u32>,
    ) -> io::Result<()> {
        let (name, whole) = name_of(&path, &attributes);
        if whole != unescape(name) {
            self.whole_names.insert(name.to_owned(), whole);
        }
        let local = self.local(&path);
        let position = self.made.len() as u32;
        if let Some(first) = inodes
            .get(&inode)
            .filter(|first| self.made[**first as usize].attributes == attributes)
        {
            fs::hard_link(self.local(&self.made[*first as usize].path), local)?;
            self.links.entry(*first).or_default().push(path.into());
            return Ok(());
        }
        match &kind {
            Kind::Directory => DirBuilder::new().mode(0o700).create(local)?,
            Kind::Symlink(target) => symlink(unescape(target), local)?,
            Kind::Special(kind, device) => {
                rustix::fs::mknodat(CWD, local, *kind, Mode::RUSR | Mode::WUSR, *device)?
            }
            Kind::File(size, extents) => {
                let file = File::options()
                    .write(true)
                    .create_new(true)
                    .mode(0o600)
                    .open(local)?;
                if extents
                    .last()
                    .map_or(0, |last| last.offset + u64::from(last.length))
                    < *size
                {
                    file.set_len(*size)?;
                }
                self.extents
                    .extend(extents.iter().map(|extent| (*extent, position)));
            }
        }
        inodes.extend((!matches!(kind, Kind::Directory)).then_some((inode, position)));
        let path = path.into();
        let is_symlink = matches!(kind, Kind::Symlink(_));
        self.made.push(CreatedEntry {
            path,
            attributes,
            is_symlink,
        });
        Ok(())
    }

    fn extents_in(&self, block: u64) -> impl Iterator<Item = &(Extent, u32)> {
        let first = self.extents.partition_point(|(extent, _)| extent.block < block);
        self.extents[first..]
            .iter()
            .take_while(move |(extent, _)| extent.block == block)
    }

    /// Returns the blocks that the tree's files use. A block may appear several times.
    pub fn blocks(&self) -> impl Iterator<Item = u64> {
        self.extents.iter().map(|(extent, _)| extent.block)
    }

    pub fn needs(&self, block: u64) -> bool {
        self.extents_in(block).next().is_some()
    }

    /// Returns the positions in `made` of the files that use this block.
    pub fn files_with(&self, block: u64) -> impl Iterator<Item = u32> {
        self.extents_in(block).map(|(_, file)| *file)
    }

    fn names_of(&self, file: u32) -> impl Iterator<Item = &str> {
        let links = self.links.get(&file).into_iter().flatten();
        [&self.made[file as usize].path]
            .into_iter()
            .chain(links)
            .map(|path| &**path)
    }

    /// Returns all paths in the cluster of the file at position `file` in `made`.
    pub fn paths_of(&self, file: u32) -> impl Iterator<Item = String> {
        self.names_of(file).map(|path| self.in_cluster(path))
    }

    /// Writes each block into all files that use it.
    pub fn write(&self, blocks: &Blocks) -> Result<()> {
        let mut open: Option<(u32, File)> = None;
        for (block, content) in blocks {
            for (extent, file) in self.extents_in(block.id) {
                let path = &self.made[*file as usize].path;
                let mut write = || {
                    let local = match open.take().filter(|(number, _)| number == file) {
                        Some((_, local)) => local,
                        None => File::options().write(true).open(self.local(path))?,
                    };
                    let bytes = content
                        .get(extent.block_offset as usize..)
                        .and_then(|rest| rest.get(..extent.length as usize));
                    open.insert((*file, local))
                        .1
                        .write_all_at(bytes.ok_or(ErrorKind::UnexpectedEof)?, extent.offset)
                };
                write()
                    .map_err(|error| Error::local(&self.to, format!("{}: {error}", self.in_cluster(path))))?;
            }
        }
        Ok(())
    }

    /// Removes the `damaged` files, sets all attributes, and moves the tree to its destination. Returns the number of
    /// entries, and the messages about what the local file system has refused.
    pub fn finish(mut self, damaged: &BTreeSet<u32>) -> Result<(u64, Vec<String>)> {
        let to = self.to.clone();
        let failed = |error: io::Error| Error::local(&to, error);
        for path in damaged.iter().flat_map(|file| self.names_of(*file)) {
            fs::remove_file(self.local(path)).map_err(failed)?;
        }
        let sound = (0..self.made.len() as u32).filter(|file| !damaged.contains(file));
        let names = sound.map(|file| self.names_of(file).count() as u64).sum();
        // Moving a directory requires write permission on it. So the directories that are moved get their attributes
        // after the move.
        let mut moved = Vec::new();
        for (number, made) in std::mem::take(&mut self.made).into_iter().enumerate().rev() {
            let local = self.local(&made.path);
            let moves = made.path.is_empty() || self.fills && !made.path.contains('/');
            if moves && local.symlink_metadata().is_ok_and(|found| found.is_dir()) {
                moved.push(made);
            } else if !damaged.contains(&(number as u32)) {
                set_attributes(&local, &made).or_else(|error| self.refuse(&made.path, &error))?;
            }
        }
        let root = self.local("");
        if self.fills {
            let children: io::Result<Vec<_>> = fs::read_dir(&root).and_then(Iterator::collect);
            for child in children.map_err(failed)? {
                rename_new(&child.path(), &to.join(child.file_name())).map_err(failed)?;
            }
        } else if !damaged.contains(&0) && root.symlink_metadata().is_ok() {
            rename_new(&root, &to).map_err(failed)?;
        }
        // Remove the hidden directory before setting the times, because its removal changes the mtime of its parent.
        fs::remove_dir_all(self.hidden.path()).map_err(failed)?;
        for made in moved {
            // Append `.` so that the destination is followed if the user has named a symbolic link.
            let local = self.below(&to.join("."), &made.path);
            set_attributes(&local, &made).or_else(|error| self.refuse(&made.path, &error))?;
        }
        Ok((names, self.refused))
    }
}

/// Returns the last component of `path`, both as the cluster stores it and as a mount shows it.
fn name_of<'p>(path: &'p str, attributes: &Attributes) -> (&'p str, OsString) {
    let name = path.rsplit('/').next().unwrap_or_default();
    let attribute = |key: &str| {
        attributes
            .extended
            .iter()
            .find(|(own, _)| own == key)
            .map(|(_, value)| &value[..])
    };
    (name, local_name(name, attribute))
}

/// Creates a hidden directory in `dir`, and returns it with the lock that shows that it is in use.
fn create_hidden(dir: &Path) -> io::Result<(TempDir, File)> {
    // Another extraction can delete the directory before it is locked. The loop ends, because each cleans up only once.
    loop {
        let hidden = tempfile::Builder::new()
            .prefix(HIDDEN)
            .permissions(Permissions::from_mode(0o700))
            .tempdir_in(dir)?;
        let lock = match File::open(hidden.path()) {
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            opened => opened?,
        };
        // A failure is harmless: on a file system without locks, no directory is ever treated as abandoned.
        let _ = lock.lock();
        if hidden.path().try_exists()? {
            return Ok((hidden, lock));
        }
    }
}

/// Removes the hidden directories that this user's killed extractions have left in `dir`.
fn remove_abandoned(dir: &Path) {
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        let is_own =
            |found: fs::Metadata| found.is_dir() && found.uid() == rustix::process::geteuid().as_raw();
        if entry
            .file_name()
            .as_encoded_bytes()
            .starts_with(HIDDEN.as_bytes())
            && entry.metadata().is_ok_and(is_own)
            && let Ok(hidden) = File::open(entry.path())
            && hidden.try_lock().is_ok()
        {
            let _ = fs::remove_dir_all(entry.path());
        }
    }
}

fn rename_new(from: &Path, to: &Path) -> io::Result<()> {
    match rustix::fs::renameat_with(CWD, from, CWD, to, RenameFlags::NOREPLACE) {
        // NFS does not support `RENAME_NOREPLACE`.
        Err(Errno::INVAL) if to.symlink_metadata().is_err() => fs::rename(from, to),
        renamed => Ok(renamed?),
    }
}

/// Sets the owner, extended attributes, mode and times of an entry. After an error, the remaining attributes are still
/// set.
///
/// Only root can set the owner. If the owner is not the original one, the setuid and setgid bits are dropped, because
/// they would give the rights of the wrong user. Only `user.*` extended attributes are set, because the others are
/// MinFS settings.
fn set_attributes(local: &Path, made: &CreatedEntry) -> io::Result<()> {
    let attributes = &made.attributes;
    let uid = rustix::process::geteuid().as_raw();
    let gid = rustix::process::getegid().as_raw();
    let owner = (uid == 0).then_some(attributes.owner);
    let times = attributes.times.map(Some);
    let entry = LocalEntry::Named(CWD, local);
    if made.is_symlink {
        return entry.set_attributes(times, owner, None);
    }
    let extended = attributes.extended.iter().map(|(name, value)| (name, value));
    let mut result = Ok(());
    for (name, value) in extended.clone().filter(|(name, _)| name.starts_with("user.")) {
        let set = rustix::fs::lsetxattr(local, unescape(name), value, XattrFlags::empty());
        result = result
            .and(set.map_err(|error| io::Error::new(ErrorKind::Unsupported, format!("{name}: {error}"))));
    }
    let mut mode = minfs_proto::modes::plain_mode(attributes.mode, extended);
    if owner.is_none() && attributes.owner != (uid, gid) {
        mode &= 0o1777;
    }
    entry.set_attributes(times, owner, Some(mode)).and(result)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extractions_into_one_directory_leave_each_other_alone() {
        let dir = TempDir::new().unwrap();
        std::thread::scope(|threads| {
            for _ in 0..8 {
                threads.spawn(|| {
                    for _ in 0..200 {
                        remove_abandoned(dir.path());
                        let (hidden, _lock) = create_hidden(dir.path()).unwrap();
                        fs::write(hidden.path().join(ROOT), "").unwrap();
                    }
                });
            }
        });
    }
}
