//! Builds, stores and installs Raft snapshots: compact copies of the database, in `<data dir>/raft/snapshots/`. A new
//! or lagging node gets its state from a snapshot, and the log entries that a snapshot covers can be purged.
//!
//! A snapshot consists of two files. `<name>.mdb` contains the data, and `<name>.meta` contains the id of the last log
//! entry and the data's length and checksum. Both files are written under temporary names and flushed. The snapshot
//! counts as complete once the `.meta` file has its final name. Only then are older snapshots removed.

use std::fs;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use minfs_daemon::disk::durable;
use minfs_proto::cluster::state_hash::StateHash;
use minfs_proto::raft as pb;
use prost::Message;
use xxhash_rust::xxh3::{Xxh3, xxh3_64};

use super::Progress;
use super::error::{REFILL_HINT, StorageError};
use super::generation::{DATA_FILE, Generation};
use super::state_dir::{NextGeneration, remove_dir_if_exists};
use super::tables::view::ScanResult;
use crate::background::ThrottledWriter;
use crate::encoding::OtherFormat;

/// A snapshot on disk.
#[derive(Clone, Debug, PartialEq)]
pub struct SnapshotFile {
    /// The snapshot's last log entry, length, checksum, format and state hash.
    pub meta: pb::SnapshotMeta,
    /// The path of the snapshot's data file.
    pub path: PathBuf,
}

impl SnapshotFile {
    /// Compares the length and the checksum of the data with `meta`.
    fn verify_checksum(&self) -> Result<(), StorageError> {
        let SnapshotFile { meta, path } = self;
        let (bytes, checksum) = length_and_checksum(path)?;
        if (bytes, checksum) == (meta.bytes, meta.checksum) {
            return Ok(());
        }
        Err(StorageError::Damaged {
            path: path.clone(),
            what: format!(
                "it has {bytes} bytes and checksum {checksum:016x}, expected {} and {:016x}; {REFILL_HINT}",
                meta.bytes, meta.checksum
            ),
        })
    }

    /// Verifies `copy`, a database that was created from this snapshot, and checks that its state hash is the one in
    /// `meta`.
    fn verify_hash(&self, copy: &Generation) -> Result<(), StorageError> {
        let damaged = |what| StorageError::Damaged {
            path: self.path.clone(),
            what: format!("{what}; {REFILL_HINT}"),
        };
        let expected = StateHash::from_bytes(&self.meta.state_hash)
            .ok_or_else(|| damaged("its .meta file has no state hash".to_owned()))?;
        let found = copy.verify().map_err(|error| match error {
            StorageError::Damaged { what, .. } => damaged(what),
            other => other,
        })?;
        if found != expected {
            return Err(damaged(format!(
                "its state hash is {found} instead of {expected}"
            )));
        }
        Ok(())
    }
}

/// The directory of snapshots.
#[derive(Clone)]
pub struct SnapshotStore {
    dir: PathBuf,
    /// The next sequence number to use in a file name. It makes the names of temporary files unique. Of two snapshots
    /// at the same log index, the newer snapshot has the larger number.
    next_number: Arc<AtomicU64>,
}

impl SnapshotStore {
    /// Opens the directory, and removes incomplete and old files that a crash left.
    pub(super) fn open(dir: &Path) -> Result<Self, StorageError> {
        durable::create_dir_all(dir)?;
        let store = SnapshotStore {
            dir: dir.to_owned(),
            next_number: Arc::default(),
        };
        let newest = store.newest_name()?;
        store.remove_all_but(newest.as_deref())?;
        let last_number = newest
            .as_deref()
            .and_then(|name| name.rsplit('-').next()?.parse::<u64>().ok());
        store
            .next_number
            .store(last_number.map_or(0, |last| last + 1), Ordering::Relaxed);
        Ok(store)
    }

    /// The newest snapshot.
    pub(super) fn current(&self) -> Result<Option<SnapshotFile>, StorageError> {
        loop {
            let Some(name) = self.newest_name()? else {
                return Ok(None);
            };
            let path = self.dir.join(format!("{name}.meta"));
            let bytes = match fs::read(&path) {
                // A newer snapshot has replaced this one since the directory was listed, so list the directory again.
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                read => read.map_err(StorageError::io(&path))?,
            };
            let meta = decode_meta(&path, &bytes)?;
            return Ok(Some(SnapshotFile {
                meta,
                path: self.dir.join(format!("{name}.mdb")),
            }));
        }
    }

    /// Reads the newest snapshot and verifies its checksum.
    ///
    /// # Errors
    /// `Damaged` when the data do not match the `.meta` file.
    pub(super) fn verify_current(&self) -> Result<(), StorageError> {
        loop {
            let Some(current) = self.current()? else {
                return Ok(());
            };
            match current.verify_checksum() {
                // A newer snapshot has replaced this one in the meantime, so verify the newer snapshot instead.
                Err(StorageError::Io { source, .. })
                    if source.kind() == io::ErrorKind::NotFound
                        && self.current()?.is_some_and(|newest| newest != current) => {}
                verified => return verified,
            }
        }
    }

    fn file_names(&self) -> Result<Vec<String>, StorageError> {
        let names = fs::read_dir(&self.dir)
            .and_then(|entries| {
                entries
                    .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()))
                    .collect::<io::Result<_>>()
            })
            .map_err(StorageError::io(&self.dir))?;
        Ok(names)
    }

    fn newest_name(&self) -> Result<Option<String>, StorageError> {
        let names = self.file_names()?;
        Ok(names
            .iter()
            .filter_map(|name| name.strip_suffix(".meta"))
            .max()
            .map(str::to_owned))
    }

    fn remove_all_but(&self, keep: Option<&str>) -> Result<(), StorageError> {
        for name in self.file_names()? {
            if keep.is_some_and(|keep| name == format!("{keep}.meta") || name == format!("{keep}.mdb")) {
                continue;
            }
            let path = self.dir.join(name);
            if path.is_dir() {
                remove_dir_if_exists(&path)?;
            } else {
                fs::remove_file(&path).map_err(StorageError::io(&path))?;
            }
        }
        Ok(())
    }

    /// Makes a complete and flushed data file the newest snapshot, and removes older ones.
    fn publish(&self, data: &Path, meta: pb::SnapshotMeta) -> Result<SnapshotFile, StorageError> {
        let last = meta.last_log_id.unwrap_or_default();
        let leader = last.leader.unwrap_or_default();
        // The names sort by age. The number distinguishes two snapshots of the same index.
        let number = self.next_number.fetch_add(1, Ordering::Relaxed);
        let name = format!("snapshot-{:020}-{:020}-{number:020}", last.index, leader.term);
        let path = self.dir.join(format!("{name}.mdb"));
        let meta_path = self.dir.join(format!("{name}.meta"));
        fs::rename(data, &path).map_err(StorageError::io(&path))?;
        durable::sync_dir(&self.dir)?;
        if let Err(error) = durable::replace_file(&meta_path, &encode_meta(&meta)) {
            // Move the data file back, so that the caller can remove it or try again.
            let _ = fs::rename(&path, data);
            return Err(error.into());
        }
        for old in self.file_names()? {
            let stem = old
                .strip_suffix(".mdb")
                .or(old.strip_suffix(".meta"))
                .unwrap_or_default();
            if stem.starts_with("snapshot-") && stem < name.as_str() {
                let path = self.dir.join(&old);
                match fs::remove_file(&path) {
                    // A concurrent call of this function has already removed the file.
                    Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                    removed => removed.map_err(StorageError::io(&path))?,
                }
            }
        }
        Ok(SnapshotFile { meta, path })
    }

    pub(super) fn build(&self, generation: Arc<Generation>) -> BuildSnapshot {
        BuildSnapshot {
            store: self.clone(),
            generation,
        }
    }

    pub(super) fn prepare(&self, received: SnapshotFile, next: NextGeneration) -> PrepareSnapshot {
        PrepareSnapshot {
            store: self.clone(),
            received,
            next,
        }
    }

    fn temporary_path(&self, what: &str) -> PathBuf {
        let number = self.next_number.fetch_add(1, Ordering::Relaxed);
        self.dir
            .join(format!("{what}-{}-{number}.tmp", std::process::id()))
    }
}

/// A job that builds a snapshot.
pub struct BuildSnapshot {
    store: SnapshotStore,
    generation: Arc<Generation>,
}

impl BuildSnapshot {
    /// Copies the state, verifies the copy and flushes it. Blocks for as long as the disk needs to write the state.
    ///
    /// # Errors
    /// Fails if the state is damaged, or if the disk fails or is full. The temporary copy is then removed.
    pub fn run(self) -> Result<SnapshotFile, StorageError> {
        let data = self.store.temporary_path("building");
        let built = self.copy(&data).and_then(|meta| self.store.publish(&data, meta));
        if built.is_err() {
            let _ = fs::remove_file(&data);
        }
        built
    }

    fn copy(&self, data: &Path) -> Result<pb::SnapshotMeta, StorageError> {
        // The Raft log will be purged up to this snapshot, so a damaged state must never be saved as a snapshot.
        let (progress, recorded) = match self.copy_and_verify(data) {
            Err(error) if error.is_damage() => {
                self.generation.mark_damaged()?;
                return Err(error);
            }
            copied => copied?,
        };
        let (bytes, checksum) = length_and_checksum(data)?;
        Ok(pb::SnapshotMeta {
            last_log_id: progress.applied,
            last_membership: progress.membership,
            bytes,
            checksum,
            version: progress.format,
            state_hash: recorded.to_bytes().to_vec(),
        })
    }

    /// Copies the state and verifies the copy. Returns the applied log position and the state hash as read from the
    /// copy. They cannot be taken from the live state, which keeps changing while LMDB copies it.
    fn copy_and_verify(&self, data: &Path) -> Result<(Progress, StateHash), StorageError> {
        self.generation.copy_to(data)?;
        let (progress, scan) = scan_copy(data)?;
        let recorded = scan.recorded.unwrap_or_default();
        if scan.computed != recorded {
            return Err(StorageError::hash_mismatch(
                &self.generation.data_file(),
                recorded,
                scan.computed,
            ));
        }
        Ok((progress, recorded))
    }
}

/// A job that creates a database from a received snapshot.
pub struct PrepareSnapshot {
    store: SnapshotStore,
    received: SnapshotFile,
    next: NextGeneration,
}

/// A database made from a snapshot, ready to replace the state.
pub struct PreparedSnapshot {
    pub(super) number: u64,
    pub(super) generation: Generation,
}

impl PrepareSnapshot {
    /// Verifies the snapshot, creates a database from a copy of it, and keeps it as the newest snapshot.
    ///
    /// # Errors
    /// Returns `Damaged` if the data does not match its checksum or the records do not match their state hash. Returns
    /// `Corrupt` if the data and `meta` disagree about the last log entry. In both cases the snapshot is not kept.
    pub fn run(self) -> Result<PreparedSnapshot, StorageError> {
        OtherFormat::check(self.received.meta.version).map_err(|other| {
            StorageError::Corrupt(format!("snapshot {}: {other}", self.received.path.display()))
        })?;
        self.received.verify_checksum()?;
        let prepared = self.create_database();
        if prepared.is_err() {
            let _ = fs::remove_dir_all(&self.next.dir);
        }
        prepared
    }

    fn create_database(&self) -> Result<PreparedSnapshot, StorageError> {
        let PrepareSnapshot {
            store,
            received: received @ SnapshotFile { meta, path },
            next,
        } = self;
        // Copy the snapshot before publishing it. If the copy fails because the disk is full, nothing has changed yet
        // and the caller can try again.
        let generation = next.create_from(path)?;
        let Progress {
            applied, membership, ..
        } = generation.view()?.progress()?;
        let log_id = |membership: Option<&pb::StoredMembership>| membership.and_then(|set| set.log_id);
        if applied != meta.last_log_id || log_id(membership.as_ref()) != log_id(meta.last_membership.as_ref())
        {
            return Err(StorageError::Corrupt(format!(
                "snapshot {}: the last log entry of its data is {applied:?}, its .meta file says {:?}",
                path.display(),
                meta.last_log_id
            )));
        }
        received.verify_hash(&generation)?;
        let is_kept = store.current()?.is_some_and(|current| current.path == *path);
        if !is_kept {
            fs::File::open(path)
                .and_then(|file| file.sync_all())
                .map_err(StorageError::io(path))?;
            store.publish(path, meta.clone())?;
        }
        Ok(PreparedSnapshot {
            number: next.number,
            generation,
        })
    }
}

impl NextGeneration {
    /// Creates the next state database from a copy of the snapshot file `data`.
    fn create_from(&self, data: &Path) -> Result<Generation, StorageError> {
        // A crash can leave files of an earlier attempt.
        remove_dir_if_exists(&self.dir)?;
        fs::create_dir_all(&self.dir).map_err(StorageError::io(&self.dir))?;
        let copy = || {
            let mut writer = ThrottledWriter::new(fs::File::create(self.dir.join(DATA_FILE))?);
            writer.copy_from(&mut fs::File::open(data)?)?;
            writer.finish()
        };
        copy().map_err(StorageError::io(&self.dir))?;
        Generation::open(&self.dir, self.map_size)
    }
}

/// Scans a compact copy of the state. Returns the copy's applied log position and the result of the scan.
fn scan_copy(data: &Path) -> Result<(Progress, ScanResult), StorageError> {
    // LMDB expects a directory that contains `data.mdb`. So hard-link the copy into a temporary directory under that
    // name.
    let dir = data.with_extension("open");
    let linked = dir.join(DATA_FILE);
    let read = || {
        fs::create_dir_all(&dir)
            .and_then(|()| fs::hard_link(data, &linked))
            .map_err(StorageError::io(&dir))?;
        Generation::scan_dir(&dir)
    };
    let found = read();
    let _ = fs::remove_dir_all(&dir);
    found
}

/// A file's length and XXH3-64 checksum.
fn length_and_checksum(path: &Path) -> Result<(u64, u64), StorageError> {
    let mut file = fs::File::open(path).map_err(StorageError::io(path))?;
    let mut hasher = Xxh3::new();
    let mut buffer = vec![0; 1 << 20];
    let mut bytes = 0;
    loop {
        let read = file.read(&mut buffer).map_err(StorageError::io(path))?;
        if read == 0 {
            return Ok((bytes, hasher.digest()));
        }
        hasher.update(&buffer[..read]);
        bytes += read as u64;
    }
}

pub(super) fn encode_meta(meta: &pb::SnapshotMeta) -> Vec<u8> {
    let body = meta.encode_to_vec();
    let mut bytes = xxh3_64(&body).to_be_bytes().to_vec();
    bytes.extend_from_slice(&body);
    bytes
}

pub(super) fn decode_meta(path: &Path, bytes: &[u8]) -> Result<pb::SnapshotMeta, StorageError> {
    let body = bytes
        .split_first_chunk::<8>()
        .and_then(|(checksum, body)| (u64::from_be_bytes(*checksum) == xxh3_64(body)).then_some(body));
    let Some(body) = body else {
        return Err(StorageError::Damaged {
            path: path.to_owned(),
            what: format!("its checksum is wrong; {REFILL_HINT}"),
        });
    };
    pb::SnapshotMeta::decode(body).map_err(|error| StorageError::Decode {
        what: path.display().to_string(),
        source: error.into(),
    })
}
