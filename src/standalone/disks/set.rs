//! The label file `disks.json`, which identifies a disk and lists all disks of its server. `docs/formats.md` describes
//! the format.
//!
//! Invariant: a disk is recognized only by its label, never by its path. So an empty mount point is not mistaken for a
//! disk, and disks may swap their mount points.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;

use minfs_cli::NEW_DISK;
use minfs_daemon::at_rest;
use minfs_daemon::disk::{checksum, durable};
use minfs_daemon::host::mounts;
use minfs_proto::transport::address::HostPort;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use xxhash_rust::xxh3::xxh3_64;

use crate::config::Peer;
use crate::standalone::directory::{CONFIG, CREDENTIALS, DATA_SERVER_ID, Directory, IDENTITY, LABEL, SECRET};
use crate::standalone::{Result, ports, say};

/// The contents of the files that every disk has a copy of, keyed by file name.
pub(super) type SharedFiles = BTreeMap<String, Vec<u8>>;
pub(super) const SHARED: [&str; 3] = [CONFIG, SECRET, CREDENTIALS];

/// The description of all disks of one server. Every disk stores a copy in its label.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct DiskSet {
    /// A random id, which tells this server's disks from those of other servers.
    pub id: u64,
    /// A counter that increases with every change, so that the newest label can be identified.
    pub generation: u64,
    /// One random number for each time that one of two MetaServers began to serve alone. If neither of two disks' lists
    /// is a prefix of the other, the disks have diverged.
    pub recoveries: Vec<u64>,
    /// The lowest default replication factor that files may still have.
    pub replication: u32,
    /// The hash of each file that all disks have a copy of, such as `config.yaml`. It is used to detect edited or
    /// damaged copies.
    pub digests: BTreeMap<String, u64>,
    pub disks: Vec<Disk>,
    /// The paths at which disks were mounted earlier. An empty directory at such a path may be a mount point without
    /// its disk.
    #[serde(default)]
    pub former_paths: BTreeSet<String>,
    /// The path of the witness file, which records which of two disks is up to date.
    #[serde(default)]
    pub witness: Option<String>,
}

/// The name of the label's field that holds the checksum of all other fields. Labels of release 0.5.0 do not have it.
const CHECKSUM: &str = "checksum";

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Disk {
    /// The random id of this disk. A replacement disk gets a new id.
    pub token: u64,
    /// The directory in which this disk was last seen.
    pub path: String,
    /// Whether this disk's servers have started at least once, and the disk has not been removed since.
    pub is_used: bool,
    pub data_server: String,
    /// The name that this disk's MetaServer uses, if the disk runs one. The next two fields are its addresses.
    pub meta_server: String,
    pub raft_addr: String,
    pub grpc_addr: String,
}

/// The content of the label file `disks.json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Label {
    /// The id (`token`) of the disk that stores this label.
    pub own: u64,
    pub set: DiskSet,
}

/// What an inspection of a data directory has found.
#[derive(Clone, Debug)]
pub(super) enum DirectoryKind {
    Disk(Label),
    /// The directory has data but no label, like the directory of a single-disk server.
    Single,
    /// The directory has no data. `is_new` is set if an operator has confirmed with `minfs replace-disk` that it is a
    /// new disk.
    Blank {
        is_new: bool,
    },
}

impl Disk {
    pub fn peer(&self) -> Peer {
        Peer {
            id: self.meta_server.clone(),
            raft_addr: self.raft_addr.clone(),
            grpc_addr: self.grpc_addr.clone(),
        }
    }

    /// Returns the address of this disk's DataServer.
    pub fn data_addr(&self) -> String {
        format!(
            "localhost:{}",
            minfs_daemon::settings::addresses::data_port_beside(&self.grpc_addr)
        )
    }
}

impl DiskSet {
    pub fn disk(&self, token: u64) -> Option<&Disk> {
        self.disks.iter().find(|disk| disk.token == token)
    }

    /// Returns the disks that were last seen in the directory `path`, the most recently added disk first.
    pub fn at(&self, path: &Path) -> impl Iterator<Item = &Disk> {
        self.disks
            .iter()
            .rev()
            .filter(move |disk| Path::new(&disk.path) == path)
    }

    /// Whether a disk has ever been at `path`.
    pub fn knows(&self, path: &Path) -> bool {
        self.at(path).next().is_some() || self.former_paths.iter().any(|former| Path::new(former) == path)
    }

    /// Records that the disk with the id `token` is in the directory `path`, and remembers its previous path.
    pub fn move_to(&mut self, token: u64, path: &Path) {
        let mut former = path.display().to_string();
        self.change(token, |disk| std::mem::swap(&mut disk.path, &mut former));
        if Path::new(&former) != path {
            self.former_paths.insert(former);
        }
    }

    /// Applies `change` to the disk `token`, and increments the generation if anything changed.
    pub fn change(&mut self, token: u64, change: impl FnOnce(&mut Disk)) {
        if let Some(disk) = self.disks.iter_mut().find(|disk| disk.token == token) {
            let before = disk.clone();
            change(disk);
            self.generation += u64::from(*disk != before);
        }
    }

    /// Adds a disk for the directory `path`, without choosing its ports yet. Returns the disk's random id (`token`).
    pub fn add(&mut self, path: &Path) -> u64 {
        let token = rand::random();
        self.disks.push(Disk {
            token,
            path: path.display().to_string(),
            data_server: format!("disk{}", self.disks.len() + 1),
            ..Disk::default()
        });
        self.generation += 1;
        token
    }

    /// Assigns free TCP ports to the servers of the disk `token`, and names its MetaServer after the client port.
    pub fn choose_ports(&mut self, token: u64) -> Result<()> {
        let others = self.disks.iter().filter(|disk| disk.token != token);
        let known = others.filter_map(|disk| Some(HostPort::split(&disk.grpc_addr)?.port));
        let (port, raft_port) = ports::first_free(&Vec::from_iter(known))?;
        self.change(token, |disk| {
            disk.meta_server = format!("meta-{port}");
            (disk.grpc_addr, disk.raft_addr) =
                (format!("localhost:{port}"), format!("localhost:{raft_port}"));
        });
        Ok(())
    }

    /// Checks that a disk with this label may be used. `self` must be at least as new as the disk set in the label.
    pub fn accepts(&self, Label { own, set }: &Label) -> Result<(), &'static str> {
        match self.disk(*own) {
            _ if set.id != self.id => Err("it is a disk of another server"),
            None => Err("another disk has taken its place: empty it to use it again"),
            Some(_) if !self.recoveries.starts_with(&set.recoveries) => Err(
                "it has served alone, and so has another disk, so each may have files that the other lacks. Start each by itself, \
                 with --alone, to copy those, and then empty one",
            ),
            Some(_) => Ok(()),
        }
    }
}

/// Reads a file in `dir`. Returns `None` if the file is missing or empty.
pub(super) fn read(dir: &Path, name: &str) -> io::Result<Option<Vec<u8>>> {
    let path = dir.join(name);
    match fs::read(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(durable::with_path(&path, &error)),
        Ok(content) => Ok(Some(content).filter(|content| !content.is_empty())),
    }
}

impl DirectoryKind {
    /// Inspects the directory `top`, after unlocking it if it is encrypted. This call blocks if the disk hangs.
    pub fn at(top: &Path, encryption: &at_rest::Arguments) -> Result<DirectoryKind> {
        let dir = encryption.unlock(top)?;
        checksum::verify(&dir.join(LABEL)).inspect(|warning| say(&format!("warning: {warning}")));
        Ok(match DirectoryKind::of_data(&dir)? {
            DirectoryKind::Blank { .. } => {
                mounts::check_mounted(top)?;
                DirectoryKind::Blank {
                    is_new: top.join(NEW_DISK).exists(),
                }
            }
            found => found,
        })
    }

    /// Inspects a data directory that is unencrypted or already unlocked.
    pub fn of_data(dir: &Path) -> Result<DirectoryKind> {
        if let Some(label) = read(dir, LABEL)? {
            let label = Label::parse(&label)
                .map_err(|why| format!("{} is damaged: {why}", dir.join(LABEL).display()))?;
            return Ok(DirectoryKind::Disk(label));
        }
        Ok(match read(dir, IDENTITY)?.or(read(dir, DATA_SERVER_ID)?) {
            Some(_) => DirectoryKind::Single,
            None => DirectoryKind::Blank { is_new: false },
        })
    }
}

fn checksum_of(fields: &Map<String, Value>) -> Result<Value> {
    Ok(format!("{:016x}", xxh3_64(&serde_json::to_vec(fields)?)).into())
}

/// Returns whether two files differ in exactly one bit, which suggests corruption. A change from one digit to another,
/// such as 3 to 2, does not count, because it may be an edit.
fn has_flipped_bit(one: &[u8], other: &[u8]) -> bool {
    let differing = Vec::from_iter(one.iter().zip(other).filter(|(one, other)| one != other));
    let is_flip = |a: &u8, b: &u8| (a ^ b).count_ones() == 1 && !(a.is_ascii_digit() && b.is_ascii_digit());
    one.len() == other.len() && matches!(differing[..], [(a, b)] if is_flip(a, b))
}

impl Label {
    fn parse(text: &[u8]) -> Result<Label> {
        let mut fields: Map<String, Value> = serde_json::from_slice(text)?;
        match fields.remove(CHECKSUM) {
            Some(stored) if stored != checksum_of(&fields)? => Err("its checksum does not match".into()),
            Some(_) | None => Ok(serde_json::from_value(fields.into())?),
        }
    }

    fn text(&self) -> Result<Vec<u8>> {
        let mut fields: Map<String, Value> = serde_json::from_value(serde_json::to_value(self)?)?;
        fields.insert(CHECKSUM.to_owned(), checksum_of(&fields)?);
        Ok(serde_json::to_vec_pretty(&fields)?)
    }

    /// Returns this disk's `config.yaml` if an operator has edited it since the label was written. `files` are the
    /// shared files from the other disks, which help to tell an edit from corruption.
    pub fn edited_config(&self, dir: &Path, files: &SharedFiles) -> io::Result<Option<Vec<u8>>> {
        // Do not mistake damage for an edit. A power loss can leave zeros in a file that an editor did not flush, and a
        // bad disk can return anything.
        let is_text = |config: &Vec<u8>| {
            !config.windows(4).any(|bytes| bytes == [0; 4])
                && !checksum::is_damaged(&dir.join(CONFIG))
                && minfs_input::text_file::read(&dir.join(CONFIG)).is_ok()
                && !files
                    .get(CONFIG)
                    .is_some_and(|good| has_flipped_bit(good, config))
        };
        Ok(read(dir, CONFIG)?
            .filter(|config| is_text(config) && self.set.digests.get(CONFIG) != Some(&xxh3_64(config))))
    }

    /// Updates this disk's copies of `config.yaml`, `secrets.key` and `credentials`, and then its label, where they
    /// differ. An edited `config.yaml` is not overwritten, so that the next start can adopt it.
    pub fn store(&self, Directory { top, path: dir, .. }: &Directory, files: &SharedFiles) -> Result<()> {
        let before = match DirectoryKind::of_data(dir)? {
            DirectoryKind::Disk(before) => Some(before),
            DirectoryKind::Single | DirectoryKind::Blank { .. } => None,
        };
        for (name, content) in files {
            let is_edited =
                |before: &Label| name == CONFIG && matches!(before.edited_config(dir, files), Ok(Some(_)));
            let is_due = if read(dir, name)?.as_ref() == Some(content) {
                // The content is right, but if its hash is new, an editor wrote it and may not have flushed it. Write
                // it again durably.
                before
                    .as_ref()
                    .is_some_and(|it| it.set.digests.get(name) != self.set.digests.get(name))
            } else {
                !before.as_ref().is_some_and(is_edited)
            };
            if is_due {
                let path = dir.join(name);
                durable::create_dir_all(path.parent().unwrap_or(dir))?;
                durable::replace_private_file(&path, content)?;
            }
        }
        if before.as_ref() != Some(self) {
            // If the disk is too full for the new label, it may keep its old label, provided that the disk id, the
            // recoveries and the file hashes are unchanged. The server must cope with old labels anyway, because a disk
            // that was offline has one too.
            let is_enough = |before: Label| {
                (before.own, &before.set.recoveries, &before.set.digests)
                    == (self.own, &self.set.recoveries, &self.set.digests)
            };
            match durable::replace_file(&dir.join(LABEL), &self.text()?) {
                Err(error) if error.kind() == ErrorKind::StorageFull && before.is_some_and(is_enough) => {}
                stored => stored?,
            }
        }
        // Ignore errors. A leftover marker of `minfs replace-disk` is harmless, because it matters only in a directory
        // without data.
        let _ = fs::remove_file(top.join(NEW_DISK));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_flipped_bit_changes_what_a_label_says() {
        let mut set = DiskSet {
            id: u64::MAX,
            ..DiskSet::default()
        };
        let label = Label {
            own: set.add(Path::new("/d1")),
            set,
        };
        let text = label.text().unwrap();
        assert_eq!(Label::parse(&text).unwrap(), label);
        for bit in 0..8 * text.len() {
            let mut damaged = text.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert!(
                Label::parse(&damaged).ok().is_none_or(|read| read == label),
                "{bit}"
            );
        }
    }

    #[test]
    fn a_flipped_bit_in_the_settings_is_no_edit() {
        assert!(has_flipped_bit(b"dir: meta", b"dir: mdta"));
        for edited in [b"rate: 2M", b"rate: 3G"] {
            assert!(!has_flipped_bit(b"rate: 3M", edited));
        }
    }
}
