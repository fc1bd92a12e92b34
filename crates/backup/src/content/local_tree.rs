//! A tree that is being extracted. All functions block.
//!
//! Invariants: it is made in a hidden directory that only its owner can enter, and moves to its place when it is complete. So no file
//! appears with a part of its content, and no link leads a write elsewhere. Nothing that exists is replaced.

use std::collections::{BTreeSet, HashMap};
use std::ffi::OsString;
use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{
    DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt, PermissionsExt, lchown, symlink,
};
use std::path::{Path, PathBuf};

use minfs_client::names::{local_name, unescape};
use rustix::fs::{AtFlags, CWD, Mode, RenameFlags, Timespec, Timestamps, XattrFlags};
use rustix::io::Errno;
use tempfile::TempDir;

use super::extract::Extraction;
use super::read::Blocks;
use crate::catalog::{Attributes, Catalog, Extent, Item, Kind};
use crate::{Error, Result};

/// The name of the tree in the hidden directory.
const ROOT: &str = "root";

/// The beginning of the name of that directory.
const HIDDEN: &str = ".minfs-extract-";

/// A name that was made.
struct Made {
    /// Below the root, as the cluster writes it.
    path: Box<str>,
    attributes: Attributes,
    is_symlink: bool,
}

pub(super) struct LocalTree {
    hidden: TempDir,
    /// Tells other extractions that this one runs.
    _lock: File,
    /// The local names for those that a mount has shortened.
    whole_names: HashMap<String, OsString>,
    /// The path in the cluster, without a slash at its end.
    from: String,
    to: PathBuf,
    /// `to` is an empty directory, which gets the children of the root.
    fills: bool,
    /// Each directory before its children.
    made: Vec<Made>,
    /// The further names of hard links, by the position of the first one in `made`.
    links: HashMap<u32, Vec<Box<str>>>,
    /// With the position of their file, in the order of their blocks.
    extents: Vec<(Extent, u32)>,
    refused: Vec<String>,
}

impl LocalTree {
    /// Makes all names. The files have no content yet.
    pub fn create(catalog: &dyn Catalog, extraction: &Extraction) -> Result<LocalTree> {
        let (mut tree, mut inodes) = (None, HashMap::new());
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
        let (from, mut to) = (
            extraction.path.trim_end_matches('/').to_owned(),
            extraction.to.clone(),
        );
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
        let hidden = tempfile::Builder::new()
            .prefix(HIDDEN)
            .permissions(Permissions::from_mode(0o700))
            .tempdir_in(below);
        let hidden = hidden.map_err(|error| Error::local(below, io::Error::from(error.kind())))?;
        let lock = File::open(hidden.path()).map_err(|error| Error::local(below, error))?;
        // Where there are no locks, nothing is taken for abandoned.
        let _ = lock.try_lock();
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

    /// Notes what this machine does not allow for one name. Any other error ends the extraction.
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

    /// `inodes`: the positions of the files in `made`.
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
        let (local, position) = (self.local(&path), self.made.len() as u32);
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
        let (path, is_symlink) = (path.into(), matches!(kind, Kind::Symlink(_)));
        self.made.push(Made {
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

    /// The blocks that its files have. One may come several times.
    pub fn blocks(&self) -> impl Iterator<Item = u64> {
        self.extents.iter().map(|(extent, _)| extent.block)
    }

    pub fn needs(&self, block: u64) -> bool {
        self.extents_in(block).next().is_some()
    }

    /// The numbers of the files that have this block.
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

    /// The paths of such a file in the cluster.
    pub fn paths_of(&self, file: u32) -> impl Iterator<Item = String> {
        self.names_of(file).map(|path| self.in_cluster(path))
    }

    /// Writes blocks into all files that have them.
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

    /// Removes the `damaged` files, sets all attributes, and moves the tree to its place. Returns the number of names, and what this
    /// machine has refused.
    pub fn finish(mut self, damaged: &BTreeSet<u32>) -> Result<(u64, Vec<String>)> {
        let to = self.to.clone();
        let failed = |error: io::Error| Error::local(&to, error);
        for path in damaged.iter().flat_map(|file| self.names_of(*file)) {
            fs::remove_file(self.local(path)).map_err(failed)?;
        }
        let sound = (0..self.made.len() as u32).filter(|file| !damaged.contains(file));
        let names = sound.map(|file| self.names_of(file).count() as u64).sum();
        // A directory can move only while its owner may write to it. So those that move get their attributes afterwards.
        let mut moved = Vec::new();
        for (number, made) in std::mem::take(&mut self.made).into_iter().enumerate().rev() {
            let (local, moves) = (
                self.local(&made.path),
                made.path.is_empty() || self.fills && !made.path.contains('/'),
            );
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
        // Its removal changes the time of the directory that it is in.
        fs::remove_dir_all(self.hidden.path()).map_err(failed)?;
        for made in moved {
            // The point follows a link that the user has named.
            let local = self.below(&to.join("."), &made.path);
            set_attributes(&local, &made).or_else(|error| self.refuse(&made.path, &error))?;
        }
        Ok((names, self.refused))
    }
}

/// The last name of a path in the cluster, and what a mount shows for it.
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

/// Removes the hidden directories in `dir` of this user's extractions that were killed.
fn remove_abandoned(dir: &Path) {
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        let is_own =
            |found: fs::Metadata| found.is_dir() && found.uid() == rustix::process::geteuid().as_raw();
        if entry
            .file_name()
            .as_encoded_bytes()
            .starts_with(HIDDEN.as_bytes())
            && entry.metadata().is_ok_and(is_own)
            && File::open(entry.path()).is_ok_and(|hidden| hidden.try_lock().is_ok())
        {
            let _ = fs::remove_dir_all(entry.path());
        }
    }
}

fn rename_new(from: &Path, to: &Path) -> io::Result<()> {
    match rustix::fs::renameat_with(CWD, from, CWD, to, RenameFlags::NOREPLACE) {
        // NFS does not know the flag.
        Err(Errno::INVAL) if to.symlink_metadata().is_err() => fs::rename(from, to),
        renamed => Ok(renamed?),
    }
}

/// Only root sets owners. Without the owner, setuid and setgid would give the rights of the wrong user. Of the extended attributes it
/// sets those that programs have set: the others are settings of MinFS. After an error it sets the rest.
fn set_attributes(
    local: &Path,
    Made {
        attributes,
        is_symlink,
        ..
    }: &Made,
) -> io::Result<()> {
    let Attributes {
        mode,
        owner: (uid, gid),
        times,
        extended,
    } = attributes;
    let own = (
        rustix::process::geteuid().as_raw(),
        rustix::process::getegid().as_raw(),
    );
    let mut result = Ok(());
    if own.0 == 0 {
        result = lchown(local, Some(*uid), Some(*gid));
    }
    let is_owned = result.is_ok() && (own.0 == 0 || own == (*uid, *gid));
    if !is_symlink {
        for (name, value) in extended.iter().filter(|(name, _)| name.starts_with("user.")) {
            let set = rustix::fs::lsetxattr(local, unescape(name), value, XattrFlags::empty());
            result = result
                .and(set.map_err(|error| io::Error::new(ErrorKind::Unsupported, format!("{name}: {error}"))));
        }
        let mode = minfs_proto::modes::plain_mode(*mode, extended.iter().map(|(name, value)| (name, value)))
            & if is_owned { 0o7777 } else { 0o1777 };
        result = result.and(fs::set_permissions(local, Permissions::from_mode(mode)));
    }
    let [last_access, last_modification] = times.map(|(ms, ns)| Timespec {
        tv_sec: ms.div_euclid(1000),
        tv_nsec: ms.rem_euclid(1000) * 1_000_000 + i64::from(ns),
    });
    let times = Timestamps {
        last_access,
        last_modification,
    };
    result.and(rustix::fs::utimensat(CWD, local, &times, AtFlags::SYMLINK_NOFOLLOW).map_err(io::Error::from))
}
