//! The disks of one server, and what each of them records of all. `docs/formats.md` has the file.
//!
//! Invariant: a directory counts as a disk of the server only by its label, never by its path. So an empty mount point is not
//! taken for a disk, and disks may change places.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;

use minfs_cli::NEW_DISK;
use minfs_daemon::{at_rest, durable};
use minfs_proto::address::HostPort;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use crate::config::Peer;
use crate::standalone::credentials::write_private;
use crate::standalone::directory::{CONFIG, CREDENTIALS, DATA_SERVER_ID, Directory, IDENTITY, LABEL, SECRET};
use crate::standalone::{Result, ports};

/// The files that are the same on all disks, by their names.
pub(super) type SharedFiles = BTreeMap<String, Vec<u8>>;
pub(super) const SHARED: [&str; 3] = [CONFIG, SECRET, CREDENTIALS];

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct DiskSet {
    /// Random.
    pub id: u64,
    /// Grows with each change.
    pub generation: u64,
    /// A random number for each time that one of two MetaServers went on alone.
    pub recoveries: Vec<u64>,
    /// The lowest default replication factor that files may still have.
    pub replication: u32,
    /// Of the shared files.
    pub digests: BTreeMap<String, u64>,
    pub disks: Vec<Disk>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Disk {
    /// Random. A disk that takes its place gets another one.
    pub token: u64,
    /// Where it was last.
    pub path: String,
    /// Whether its servers have ever started.
    pub is_used: bool,
    pub data_server: String,
    /// The name and the addresses of its MetaServer, in case it has one.
    pub meta_server: String,
    pub raft_addr: String,
    pub grpc_addr: String,
}

/// The file on each disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Label {
    /// The token of this disk.
    pub own: u64,
    pub set: DiskSet,
}

/// What a directory is.
#[derive(Clone, Debug)]
pub(super) enum Found {
    Disk(Label),
    /// It has the data of a server with one directory.
    Single,
    /// It has no data. With `is_new`, an operator has said that it is no empty mount point.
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

    /// The address of its DataServer.
    pub fn data_addr(&self) -> String {
        format!(
            "localhost:{}",
            minfs_daemon::addresses::data_port_beside(&self.grpc_addr)
        )
    }
}

impl DiskSet {
    pub fn disk(&self, token: u64) -> Option<&Disk> {
        self.disks.iter().find(|disk| disk.token == token)
    }

    /// The disk that was last at `path`.
    pub fn at(&self, path: &Path) -> Option<&Disk> {
        self.disks.iter().rfind(|disk| Path::new(&disk.path) == path)
    }

    /// Changes one disk.
    pub fn change(&mut self, token: u64, change: impl FnOnce(&mut Disk)) {
        if let Some(disk) = self.disks.iter_mut().find(|disk| disk.token == token) {
            let before = disk.clone();
            change(disk);
            self.generation += u64::from(*disk != before);
        }
    }

    /// Adds a disk without ports. Returns its token.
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

    /// Gives a disk ports that are free now.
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

    /// Checks that a disk with this label may be used. This set is not older than the label's.
    pub fn accepts(&self, Label { own, set }: &Label) -> Result<(), &'static str> {
        match self.disk(*own) {
            _ if set.id != self.id => Err("it is a disk of another server"),
            None => Err("another disk has taken its place: empty it to use it again"),
            Some(_) if !self.recoveries.starts_with(&set.recoveries) => Err(
                "it has served alone, and so has another disk, so each may have files that the other lacks. Start each by itself \
                 to copy those, and then empty one",
            ),
            Some(_) => Ok(()),
        }
    }
}

/// The content of a file. `None`: it is missing or empty.
pub(super) fn read(dir: &Path, name: &str) -> io::Result<Option<Vec<u8>>> {
    let path = dir.join(name);
    match fs::read(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(durable::with_path(&path, &error)),
        Ok(content) => Ok(Some(content).filter(|content| !content.is_empty())),
    }
}

impl Found {
    /// Unlocks the directory first. Blocks while the disk hangs.
    pub fn at(top: &Path, encryption: &at_rest::Arguments) -> Result<Found> {
        Ok(match Found::of_data(&encryption.unlock(top)?)? {
            Found::Blank { .. } => Found::Blank {
                is_new: top.join(NEW_DISK).exists(),
            },
            found => found,
        })
    }

    /// For a directory that is open.
    pub fn of_data(dir: &Path) -> Result<Found> {
        if let Some(label) = read(dir, LABEL)? {
            let label =
                serde_json::from_slice(&label).map_err(|error| format!("{LABEL} is damaged: {error}"))?;
            return Ok(Found::Disk(label));
        }
        Ok(match read(dir, IDENTITY)?.or(read(dir, DATA_SERVER_ID)?) {
            Some(_) => Found::Single,
            None => Found::Blank { is_new: false },
        })
    }
}

impl Label {
    /// The settings on this disk, if an operator has changed them.
    pub fn edited_config(&self, dir: &Path) -> io::Result<Option<Vec<u8>>> {
        // A power loss can leave zeros of what an editor has not flushed, and a bad disk anything.
        let is_text = |config: &Vec<u8>| {
            !config.windows(4).any(|bytes| bytes == [0; 4])
                && minfs_input::text_file::read(&dir.join(CONFIG)).is_ok()
        };
        Ok(read(dir, CONFIG)?
            .filter(|config| is_text(config) && self.set.digests.get(CONFIG) != Some(&xxh3_64(config))))
    }

    /// Writes the shared files and then the label, as far as they differ. Changed settings stay for the next start.
    pub fn store(&self, Directory { top, path: dir, .. }: &Directory, files: &SharedFiles) -> Result<()> {
        let before = match Found::of_data(dir)? {
            Found::Disk(before) => Some(before),
            Found::Single | Found::Blank { .. } => None,
        };
        for (name, content) in files {
            let is_edited =
                |before: &Label| name == CONFIG && matches!(before.edited_config(dir), Ok(Some(_)));
            let is_due = match read(dir, name)?.as_ref() == Some(content) {
                // An editor has written it, and may not have flushed it.
                true => before
                    .as_ref()
                    .is_some_and(|it| it.set.digests.get(name) != self.set.digests.get(name)),
                false => !before.as_ref().is_some_and(is_edited),
            };
            if is_due {
                let path = dir.join(name);
                durable::create_dir_all(path.parent().unwrap_or(dir))?;
                write_private(&path, content)?;
            }
        }
        if before.as_ref() != Some(self) {
            durable::replace_file(&dir.join(LABEL), &serde_json::to_vec_pretty(self)?)?;
        }
        // If it stays, it says nothing: the directory is not blank.
        let _ = fs::remove_file(top.join(NEW_DISK));
        Ok(())
    }
}
