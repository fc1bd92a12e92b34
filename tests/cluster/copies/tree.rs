//! Trees as values: made on the local disk, and read from it or from the cluster without the code that copies.

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, lchown, symlink};
use std::path::{Path, PathBuf};

use minfs_client::Kind;
use minfs_client::files::Files;
use minfs_client::names::unescape;
use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, utimensat};

/// By relative path. The empty path is the root.
pub type Tree = BTreeMap<PathBuf, Entry>;

#[derive(Debug, Clone, PartialEq)]
pub struct Entry {
    pub content: Content,
    pub mode: u32,
    pub owner: (u32, u32),
    pub mtime_ms: i64,
}

#[derive(Debug, Clone, PartialEq)]
pub enum Content {
    Directory,
    /// The length, and a number that stands for the bytes: their seed in a tree to make, their CRC in one that was read.
    File(usize, u32),
    Link(PathBuf),
}

pub fn chmod(path: &Path, mode: u32) {
    fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
}

pub fn make(root: &Path, tree: &Tree) {
    for (path, entry) in tree {
        let path = root.join(path);
        match &entry.content {
            Content::Directory => fs::create_dir(path),
            Content::File(length, seed) => fs::write(path, &seed.to_le_bytes().repeat(*length)[..*length]),
            Content::Link(to) => symlink(to, path),
        }
        .unwrap();
    }
    for (path, entry) in tree.iter().rev() {
        let path = root.join(path);
        lchown(&path, Some(entry.owner.0), Some(entry.owner.1)).unwrap();
        if !matches!(entry.content, Content::Link(_)) {
            chmod(&path, entry.mode);
        }
        let time = Timespec {
            tv_sec: entry.mtime_ms.div_euclid(1000),
            tv_nsec: entry.mtime_ms.rem_euclid(1000) * 1_000_000,
        };
        let times = Timestamps {
            last_access: time,
            last_modification: time,
        };
        utimensat(CWD, &path, &times, AtFlags::SYMLINK_NOFOLLOW).unwrap();
    }
}

pub fn read_local(root: &Path) -> Tree {
    let mut tree = Tree::new();
    let mut waiting = vec![root.to_owned()];
    while let Some(path) = waiting.pop() {
        let there = fs::symlink_metadata(&path).unwrap();
        let content = if there.is_dir() {
            waiting.extend(fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().path()));
            Content::Directory
        } else if there.is_symlink() {
            Content::Link(fs::read_link(&path).unwrap())
        } else {
            let bytes = fs::read(&path).unwrap();
            Content::File(bytes.len(), crc32c::crc32c(&bytes))
        };
        let entry = Entry {
            content,
            mode: there.mode() & 0o7777,
            owner: (there.uid(), there.gid()),
            mtime_ms: there.mtime() * 1000 + there.mtime_nsec() / 1_000_000,
        };
        tree.insert(path.strip_prefix(root).unwrap().to_owned(), entry);
    }
    tree
}

pub async fn read_remote(files: &Files, root: &str) -> Tree {
    let client = files.client();
    let mut tree = Tree::new();
    let mut waiting = vec![(root.to_owned(), client.stat_link(root).await.unwrap())];
    while let Some((path, node)) = waiting.pop() {
        let content = match node.kind() {
            Kind::Directory => {
                let nodes = client.list(path.as_str()).await.unwrap().into_iter();
                waiting.extend(nodes.map(|node| (format!("{path}/{}", node.name), node)));
                Content::Directory
            }
            Kind::Symlink => Content::Link(unescape(&node.link_to).into()),
            Kind::File => {
                // The read compares the bytes with the CRC.
                files
                    .read_to(&path, io::sink(), root.as_ref(), &|_| ())
                    .await
                    .unwrap();
                Content::File(node.size as usize, node.crc32c.unwrap_or(0))
            }
        };
        let entry = Entry {
            content,
            mode: node.mode,
            owner: (node.uid, node.gid),
            mtime_ms: node.mtime_ms,
        };
        tree.insert(unescape(path[root.len()..].trim_start_matches('/')).into(), entry);
    }
    tree
}

/// Names the first path that differs.
#[track_caller]
pub fn assert_same(found: &Tree, expected: &Tree, what: &str) {
    for path in expected.keys().chain(found.keys()) {
        assert_eq!(found.get(path), expected.get(path), "{what}: {path:?}");
    }
}
