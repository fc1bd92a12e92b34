//! Reads the metadata inside a backup, to tell the crate `minfs-backup` which files the backup contains and which
//! blocks they use.

use std::collections::BTreeSet;
use std::collections::HashSet;
use std::path::Path;

use minfs_backup::catalog::{Attributes, Catalog, Extent, Item, Kind};
use minfs_backup::records::Records;
use minfs_backup::{Error, Result};
use minfs_proto::data::checksum::combined;
use minfs_proto::ids::BlockId;
use minfs_proto::ids::InodeId;
use minfs_proto::objects::object_keys::{VERSION_MOMENTS, version_id};
use minfs_proto::path::CleanPath;
use rustix::fs::FileType;

use crate::domain::access::rights::Demand;
use crate::domain::blocks::checksums::ChecksumReader;
use crate::domain::blocks::extents::next_with_bytes;
use crate::domain::blocks::pieces::runs_of_file;
use crate::domain::history::kept_files::{self, Position, Walk};
use crate::domain::history::past::children_at;
use crate::domain::state::Checksums;
use crate::domain::state::{self, Entry, EntryKind, Seal, Special, Stamp};
use crate::domain::tables::ReadTables;
use crate::domain::tree::walk::{LastLink, find};
use crate::encoding::OtherFormat;
use crate::storage::StorageError;
use crate::storage::scratch::ScratchState;
use crate::storage::tables::StateView;

/// The number of directory entries that are read at a time.
const PAGE: usize = 1000;

/// Creates an empty catalog in the directory `scratch`, for a backup of the given state `format`. This function is a
/// [`NewCatalog`](minfs_backup::catalog::NewCatalog).
///
/// # Errors
/// Fails if this program cannot read that format, or if `scratch` is not writable.
pub fn new(scratch: &Path, format: u32) -> Result<Box<dyn Catalog>> {
    OtherFormat::check(format).map_err(|_| {
        Error::Usage(format!(
            "this program cannot read the state format {format} of the backup: upgrade it"
        ))
    })?;
    Ok(Box::new(Files(
        ScratchState::create(scratch).map_err(of_scratch)?,
    )))
}

fn of_scratch(error: StorageError) -> Error {
    Error::Place {
        place: "the temporary copy of the state (TMPDIR)".to_owned(),
        why: error.to_string(),
    }
}

struct Files(ScratchState);

impl Catalog for Files {
    fn add(&mut self, records: &Records) -> Result<()> {
        self.0.put_records(records.iter()).map_err(of_scratch)
    }

    fn walk(
        &self,
        path: &str,
        snapshot: Option<&str>,
        visit: &mut dyn FnMut(Item) -> Result<()>,
    ) -> Result<()> {
        let view = &self.0.view().map_err(of_scratch)?;
        let at = match snapshot {
            None => Stamp::PRESENT,
            Some(name) => {
                let found = view
                    .snapshots()
                    .map_err(of_scratch)?
                    .into_iter()
                    .find(|snapshot| snapshot.name == name);
                found
                    .ok_or_else(|| Error::NotFound(format!("the backup has no snapshot {name}")))?
                    .at
            }
        };
        let target = CleanPath::parse(path)
            .map_err(|error| Error::Usage(error.to_string()))?
            .into();
        let root = find(view, Demand::UNCHECKED, &target, at, LastLink::Keep)
            .map_err(of_scratch)?
            .ok()
            .flatten();
        let root = root.ok_or_else(|| Error::NotFound(format!("not found in the backup: {path}")))?;
        // Use an explicit stack instead of recursion, because a tree can be thousands of directories deep.
        let mut pages = Vec::from_iter(
            root.is_directory()
                .then(|| (String::new(), root.inode, String::new())),
        );
        let mut directories = HashSet::new();
        visit(item(view, String::new(), root, at).map_err(of_scratch)?)?;
        while let Some((prefix, directory, from)) = pages.pop() {
            let page = children_at(view, directory, &from, at, PAGE).map_err(of_scratch)?;
            pages.extend(page.next.map(|next| (prefix.clone(), directory, next)));
            for (name, entry) in page.children {
                // A backup is untrusted input. Reject names that would lead out of the tree, and directory cycles.
                let is_name = !["", ".", ".."].contains(&&*name) && !name.contains('/');
                if !is_name || entry.is_directory() && !directories.insert(entry.inode) {
                    return Err(of_scratch(StorageError::Corrupt(format!(
                        "invalid entry {name:?}"
                    ))));
                }
                let path = format!("{prefix}{name}");
                pages.extend(
                    entry
                        .is_directory()
                        .then(|| (format!("{path}/"), entry.inode, String::new())),
                );
                visit(item(view, path, entry, at).map_err(of_scratch)?)?;
            }
        }
        Ok(())
    }

    fn files_with(&self, blocks: &[u64], visit: &mut dyn FnMut(&str, u64)) -> Result<()> {
        let view = &self.0.view().map_err(of_scratch)?;
        let visited = each_file(view, false, &mut |file, name| {
            let mut found = Vec::from_iter(extents(view, file)?.into_iter().map(|extent| extent.block));
            found.retain(|block| blocks.binary_search(block).is_ok());
            if !found.is_empty() {
                let name = name()?;
                found.into_iter().for_each(|block| visit(&name, block));
            }
            Ok(())
        });
        visited.map_err(of_scratch)
    }

    fn wrong_blocks(&self, stored: &dyn Fn(u64) -> Option<u32>) -> Result<Vec<u64>> {
        wrong_blocks(&self.0.view().map_err(of_scratch)?, stored).map_err(of_scratch)
    }
}

type Stored<T> = std::result::Result<T, StorageError>;

/// A function that gets a file, and a function that returns the file's display name.
type Visit<'v> = &'v mut dyn FnMut(&Entry, &dyn Fn() -> Stored<String>) -> Stored<()>;

/// Visits the current files, and those in snapshots and object versions. `with_history` adds all earlier versions.
fn each_file(view: &StateView<'_>, with_history: bool, visit: Visit<'_>) -> Stored<()> {
    view.for_each_file(InodeId::ROOT, &CleanPath::root(), &mut |path, file| {
        visit(file, &|| Ok(path.to_string())).map(|()| true)
    })?;
    let mut walk = Walk::new(view, Position::before(InodeId::ROOT))?;
    if with_history {
        walk = walk.with_history();
    }
    while walk.position().is_some() {
        if let Some(file) = walk.step()? {
            visit(&file.entry, &|| label(view, &file))?;
        }
    }
    Ok(())
}

fn wrong_blocks(view: &StateView<'_>, stored: &dyn Fn(u64) -> Option<u32>) -> Stored<Vec<u64>> {
    let mut wrong = BTreeSet::new();
    let mut checksums = ChecksumReader::default();
    let mut next = BlockId(0);
    while let runs = view.runs_from(next, PAGE)?
        && !runs.is_empty()
    {
        for block in runs.iter().flat_map(|used| used.run.blocks()) {
            if let Some(stored) = stored(block.0) {
                let is_wrong = match checksums.seal_of(view, block)? {
                    Seal::Unsealed => false,
                    // An earlier backup may have copied any of the replicas.
                    Seal::Disputed => true,
                    Seal::Sealed(sealed) => sealed != stored,
                };
                wrong.extend(is_wrong.then_some(block.0));
            }
            next = BlockId(block.0 + 1);
        }
    }
    // An edited file has no checksum, but an earlier version with the same blocks may have one.
    each_file(view, true, &mut |file, _| {
        let blocks = blocks_unless_they_match(view, file, stored)?;
        if !blocks.iter().any(|block| wrong.contains(block)) {
            let mut suspects = Vec::new();
            for &block in &blocks {
                if checksums.of(view, BlockId(block))?.is_none() {
                    suspects.push(block);
                }
            }
            // A block can be sealed with wrong content, if all its replicas were wrong when an upgrade sealed it.
            wrong.extend(if suspects.is_empty() { blocks } else { suspects });
        }
        Ok(())
    })?;
    Ok(wrong.into_iter().collect())
}

/// Returns the blocks of `file` if their `stored` checksums do not combine into the file's checksum. Returns none if
/// they do, or if that cannot be computed.
fn blocks_unless_they_match(
    view: &StateView<'_>,
    file: &Entry,
    stored: &dyn Fn(u64) -> Option<u32>,
) -> Stored<Vec<u64>> {
    let EntryKind::File {
        checksums: Checksums {
            crc32c: Some(expected),
            ..
        },
        ..
    } = file.kind
    else {
        return Ok(Vec::new());
    };
    let mut blocks = Vec::new();
    let mut crc32c = 0;
    for used in runs_of_file(view, file)? {
        for block in used.run.blocks() {
            let Some(of_block) = stored(block.0) else {
                return Ok(Vec::new());
            };
            crc32c = combined(crc32c, of_block, used.bytes_of(block));
            blocks.push(block.0);
        }
    }
    Ok(if crc32c == expected { Vec::new() } else { blocks })
}

/// Returns the display name of a file in a snapshot or of an S3 version, in the same form as `minfs fsck` prints it.
fn label(view: &StateView<'_>, file: &kept_files::KeptFile) -> std::result::Result<String, StorageError> {
    let path = file.path(view)?;
    Ok(match &file.snapshot {
        Some(snapshot) => format!("{path} (in snapshot {snapshot})"),
        None => format!(
            "{path} (version {})",
            version_id(file.at.0.saturating_sub(VERSION_MOMENTS.start))
        ),
    })
}

fn item(
    view: &StateView<'_>,
    path: String,
    entry: Entry,
    at: Stamp,
) -> std::result::Result<Item, StorageError> {
    // Directory records are not kept in the history, so use the record's modification time only for the present state.
    let record = if entry.is_directory() && at == Stamp::PRESENT {
        view.directory(entry.inode)?
    } else {
        None
    };
    let mtime = record.map_or(entry.mtime(), |record| record.mtime());
    let kind = match (&entry.kind, entry.attributes.special) {
        (EntryKind::Directory, _) => Kind::Directory,
        (EntryKind::Symlink { target }, _) => Kind::Symlink(target.clone()),
        (EntryKind::File { .. }, None) => Kind::File(entry.size, extents(view, &entry)?),
        (EntryKind::File { .. }, Some(Special::Fifo)) => Kind::Special(FileType::Fifo, 0),
        (EntryKind::File { .. }, Some(Special::Socket)) => Kind::Special(FileType::Socket, 0),
        (EntryKind::File { .. }, Some(Special::CharacterDevice(device))) => {
            Kind::Special(FileType::CharacterDevice, device)
        }
        (EntryKind::File { .. }, Some(Special::BlockDevice(device))) => {
            Kind::Special(FileType::BlockDevice, device)
        }
    };
    let state::Attributes {
        mode,
        uid,
        gid,
        extended,
        atime,
        ..
    } = entry.attributes;
    let attributes = Attributes {
        mode,
        owner: (uid, gid),
        times: [atime.unwrap_or(mtime), mtime].map(|time| (time.ms, time.ns)),
        extended: extended.into_iter().collect(),
    };
    let inode = entry.inode.0;
    Ok(Item {
        path,
        inode,
        kind,
        attributes,
    })
}

/// Returns the ranges of stored blocks that make up a file, in file order.
fn extents(view: &StateView<'_>, file: &Entry) -> std::result::Result<Vec<Extent>, StorageError> {
    let mut found = Vec::new();
    let mut start = 0;
    for used in runs_of_file(view, file)? {
        let mut blocks = used.run.first.0..used.run.first.0 + used.run.count;
        let size = used.bytes_in(blocks.clone());
        while let Some((block, parts)) = next_with_bytes(view, &used, &blocks)? {
            let before = start + used.bytes_in(used.run.first.0..block.0);
            let parts = parts
                .iter()
                .filter_map(|part| part.within(0..used.bytes_of(block)));
            found.extend(parts.map(|part| Extent {
                offset: before + part.offset,
                block: part.stored.0,
                block_offset: part.stored_offset as u32,
                length: part.length as u32,
            }));
            blocks.start = block.0 + 1;
        }
        start += size;
    }
    if start != file.size {
        return Err(StorageError::Corrupt(format!(
            "file {} has {start} of its {} bytes",
            file.inode, file.size
        )));
    }
    Ok(found)
}
