//! Opens, verifies, copies and removes a *generation*: one LMDB database that holds the whole state.
//!
//! [`StateDir`](super::state_dir::StateDir) decides which generation is current. The header of its module explains why
//! there can be more than one.
//!
//! LMDB does not checksum its pages. So damage shows in one of three ways: LMDB rejects a page, the records do not add
//! up to the recorded state hash, or the process crashes on an invalid page.

use std::fs::{self, File};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;
use std::{io, thread};

use heed::{Env, EnvFlags, EnvOpenOptions, WithoutTls};
use minfs_daemon::disk::durable;
use minfs_proto::cluster::state_hash::StateHash;

use super::tables::view::ScanResult;
use super::tables::{Layout, StateTxn, StateView, TABLES, put_records};
use super::{Progress, StateSize, StorageError};
use crate::background::{Throttle, ThrottledWriter};

/// The name that LMDB gives to its data file.
pub(super) const DATA_FILE: &str = "data.mdb";

/// The maximum number of concurrent read transactions. Each takes a slot in LMDB's reader table.
const MAX_READERS: u32 = 4096;

/// Size of LMDB's reader table: a cache line for each reader, and a page for the header.
const READER_TABLE_BYTES: u64 = 64 * MAX_READERS as u64 + 4096;

/// The minimum size of LMDB's memory map, in bytes of address space. It is larger than any state, so the map never
/// fills up.
const MIN_MAP_BYTES: u64 = 1 << 40;

/// The minimum size of LMDB's memory map when the address space is limited (`ulimit -v`).
const MIN_LIMITED_MAP_BYTES: u64 = 1 << 30;

/// One LMDB database that holds the whole state, in a directory of its own.
pub struct Generation {
    env: Env<WithoutTls>,
    layout: Layout,
    /// The maximum total size of the state's records, in bytes.
    limit: u64,
    pub(super) dir: PathBuf,
    remove_on_drop: AtomicBool,
}

impl Generation {
    /// Opens or creates the database in `dir`, for a state of at most `map_size` bytes.
    pub(super) fn open(dir: &Path, map_size: u64) -> Result<Self, StorageError> {
        fs::create_dir_all(dir).map_err(StorageError::io(dir))?;
        // Each reader writes to its slot of the reader table through a memory map. If the disk is full and that page of
        // the file has no disk block yet, the write kills the process. So allocate all blocks up front. This must
        // happen before LMDB opens the file, because closing our descriptor would release LMDB's lock on it.
        let lock = dir.join("lock.mdb");
        allocate(&lock, READER_TABLE_BYTES).map_err(StorageError::io(&lock))?;
        let (env, map_bytes) = open_env(dir, map_size)?;
        extend_to_last_page(&env, &dir.join(DATA_FILE))?;
        let layout = Layout::create(&env)?;
        Ok(Generation {
            env,
            layout,
            // A transaction copies the pages that it changes, and needs room for the copies.
            limit: map_size.min(map_bytes / 4 * 3),
            dir: dir.to_owned(),
            remove_on_drop: AtomicBool::new(false),
        })
    }

    /// Opens the database in `dir` read-only, and returns its applied log position and the result of a throttled scan.
    /// The database must not be written meanwhile.
    pub(super) fn scan_dir(dir: &Path) -> Result<(Progress, ScanResult), StorageError> {
        let mut options = EnvOpenOptions::new().read_txn_without_tls();
        options.max_dbs(TABLES);
        // SAFETY: the caller created the file and is its only user, so nobody changes it.
        let env = unsafe { options.flags(EnvFlags::READ_ONLY | EnvFlags::NO_LOCK).open(dir)? };
        let view = StateView::open(&env, Layout::open(&env)?)?;
        let mut throttle = Throttle::new();
        Ok((view.progress()?, view.scan(|_| throttle.pause())?))
    }

    /// Makes LMDB read all pages. These include the list of free pages, which a scan of the records does not reach.
    pub(super) fn walk_pages(&self) -> Result<(), StorageError> {
        let null = Path::new("/dev/null");
        let mut file = File::options()
            .write(true)
            .open(null)
            .map_err(StorageError::io(null))?;
        Ok(self
            .env
            .copy_to_file(&mut file, heed::CompactionOption::Enabled)?)
    }

    /// Reads the database file sequentially into the page cache, before a job that needs the whole state. Otherwise
    /// LMDB would load the pages one by one in key order, which is many times slower. `sendfile` to `/dev/null` loads
    /// the pages without copying them.
    pub(super) fn preload(&self) {
        let read = || {
            let data = File::open(self.data_file())?;
            let null = File::options().write(true).open("/dev/null")?;
            while rustix::fs::sendfile(&null, &data, None, 1 << 30)? > 0 {}
            io::Result::Ok(())
        };
        // Preloading is only an optimization. If the disk is failing, the job that reads the pages will report the
        // error.
        if let Err(error) = read() {
            log::debug!("the state was not read ahead: {error}");
        }
    }

    /// The file that holds the database.
    pub(super) fn data_file(&self) -> PathBuf {
        self.dir.join(DATA_FILE)
    }

    pub(super) fn view(&self) -> Result<StateView<'_>, StorageError> {
        StateView::open(&self.env, self.layout)
    }

    /// Opens a view that does not borrow from `self`, so the caller can keep it for a long time.
    pub(super) fn owned_view(&self) -> Result<StateView<'static>, StorageError> {
        StateView::open_owned(&self.env, self.layout)
    }

    /// Writes records into a new state.
    pub(super) fn put_records<'r>(
        &self,
        records: impl Iterator<Item = (u8, &'r [u8], &'r [u8])>,
    ) -> Result<(), StorageError> {
        put_records(&self.env, self.layout, records)
    }

    pub(super) fn write(&self) -> Result<StateTxn<'_>, StorageError> {
        StateTxn::begin(&self.env, self.layout)
    }

    /// Returns the state hash that is stored in the database, without verifying it.
    ///
    /// # Errors
    /// Returns `Damaged` if no hash is stored, or an LMDB error.
    pub(super) fn recorded_hash(&self) -> Result<StateHash, StorageError> {
        self.view()?.state_hash()?.ok_or_else(|| StorageError::Damaged {
            path: self.data_file(),
            what: "it has no state hash".to_owned(),
        })
    }

    /// Reads all records, checks that they add up to the stored state hash, and returns that hash.
    ///
    /// # Errors
    /// `Damaged` when the records do not have the recorded hash, and any error of LMDB.
    pub(super) fn verify(&self) -> Result<StateHash, StorageError> {
        self.verify_on(1)
    }

    /// Verifies the state hash using `threads` threads. With more than one thread the state must not be written
    /// meanwhile, because each thread opens its own view.
    pub(super) fn verify_on(&self, threads: u64) -> Result<StateHash, StorageError> {
        let begun = Instant::now();
        self.preload();
        let ScanResult {
            recorded,
            computed,
            records,
        } = match threads {
            // A single thread scans one consistent view, so concurrent writes do no harm.
            0 | 1 => self.view()?.scan(|_| ())?,
            parts => self.scan_on(parts)?,
        };
        let recorded = match recorded {
            Some(recorded) => recorded,
            None => self.recorded_hash()?,
        };
        if computed != recorded {
            return Err(StorageError::hash_mismatch(&self.data_file(), recorded, computed));
        }
        let took = begun.elapsed();
        log::info!("verified the state: {records} records in {took:.1?}, hash {recorded}");
        Ok(recorded)
    }

    /// Scans the state with `parts` threads, each of which reads its own range of keys.
    fn scan_on(&self, parts: u64) -> Result<ScanResult, StorageError> {
        let part = move |n| self.view()?.scan_part(n, parts, |_| ());
        thread::scope(|scope| {
            let others: Vec<_> = (1..parts).map(|n| scope.spawn(move || part(n))).collect();
            let mut whole = part(0);
            for other in others {
                let other = other
                    .join()
                    .unwrap_or_else(|panic| std::panic::resume_unwind(panic));
                whole = whole.and_then(|whole| Ok(whole.merge(other?)));
            }
            whole
        })
    }

    /// Writes a compact copy of the newest committed state to `path`, throttled, and flushes it.
    pub(super) fn copy_to(&self, path: &Path) -> Result<(), StorageError> {
        self.preload();
        let at = || StorageError::io(path);
        // The pipe limits LMDB to the speed of the throttled writer.
        let (mut copy, pipe) = io::pipe().map_err(at())?;
        let mut pipe = File::from(OwnedFd::from(pipe));
        let mut writer = ThrottledWriter::new(File::create(path).map_err(at())?);
        thread::scope(|scope| {
            let copying =
                scope.spawn(move || self.env.copy_to_file(&mut pipe, heed::CompactionOption::Enabled));
            let written = writer.copy_from(&mut copy);
            // Close the read end of the pipe. After a write error, LMDB's thread would otherwise block forever on the
            // full pipe.
            drop(copy);
            let copied = copying.join();
            written.map_err(at())?;
            copied.map_err(|_| at()(io::Error::other("the thread that copies failed")))??;
            writer.finish().map_err(at())
        })
    }

    pub(super) fn size(&self) -> Result<StateSize, StorageError> {
        Ok(StateSize {
            bytes: self.view()?.bytes()?,
            limit: self.limit,
        })
    }

    pub(super) fn bytes_on_disk(&self) -> u64 {
        self.env.real_disk_size().unwrap_or(0)
    }

    /// Flushes the database and its directory to disk.
    pub(super) fn flush(&self) -> Result<(), StorageError> {
        self.env.force_sync()?;
        Ok(durable::sync_dir(&self.dir)?)
    }

    /// Arranges for this database's files to be removed when its last reader finishes. Called after a newer database
    /// has replaced it.
    pub(super) fn remove_when_unused(&self) {
        self.remove_on_drop.store(true, Ordering::Relaxed);
    }
}

impl Drop for Generation {
    fn drop(&mut self) {
        if self.remove_on_drop.load(Ordering::Relaxed) {
            remove_dir(&self.dir);
        }
    }
}

/// Opens LMDB in `dir` with a map of at least twice `map_size`, or as large as the address space allows. Also returns
/// the size of the map.
fn open_env(dir: &Path, map_size: u64) -> Result<(Env<WithoutTls>, u64), StorageError> {
    let wanted = map_size.saturating_mul(2).max(MIN_MAP_BYTES);
    // The address space limit (`ulimit -v`) applies to the whole process, and two databases are mapped while a Raft
    // snapshot is installed. So one map may take only a fraction of the limit.
    let limit = rustix::process::getrlimit(rustix::process::Resource::As).current;
    let mut bytes = wanted.min(limit.map_or(u64::MAX, |limit| (limit / 8).max(MIN_LIMITED_MAP_BYTES)));
    loop {
        bytes -= bytes % (64 << 10);
        let mut options = EnvOpenOptions::new().read_txn_without_tls();
        options
            .map_size(usize::try_from(bytes).unwrap_or(usize::MAX))
            .max_dbs(TABLES)
            .max_readers(MAX_READERS);
        // SAFETY: this process holds the lock on the data directory, so no other process changes the mapped file.
        // NO_SYNC is safe because `state_dir` discards the database after a crash of the machine.
        let opened = unsafe {
            options
                .flags(EnvFlags::NO_SYNC | EnvFlags::NO_READ_AHEAD)
                .open(dir)
        };
        match opened {
            Ok(env) => {
                if bytes < map_size.saturating_mul(2) {
                    log::warn!(
                        "address space is limited (ulimit -v): the state has {} MiB of it, and may take three \
                         quarters of that",
                        bytes >> 20
                    );
                }
                return Ok((env, bytes));
            }
            Err(heed::Error::Io(error))
                if error.kind() == io::ErrorKind::OutOfMemory && bytes / 2 >= MIN_LIMITED_MAP_BYTES =>
            {
                bytes /= 2;
            }
            Err(error) => return Err(error.into()),
        }
    }
}

/// Pads the data file with zeros up to the length that the database header records.
///
/// Reading a mapped page beyond the end of a truncated file would kill the process, whereas a page of zeros only makes
/// LMDB return an error. A short file is not proof of damage: a healthy file can lack pages that were freed before they
/// were ever written.
fn extend_to_last_page(env: &Env<WithoutTls>, data: &Path) -> Result<(), StorageError> {
    let info = env.info();
    let page = u64::from(env.unnamed_database_stat().page_size);
    let length = (info.last_page_number as u64 + 1).saturating_mul(page);
    if length > info.map_size as u64 {
        return Err(StorageError::Damaged {
            path: data.to_owned(),
            what: format!(
                "it records a length of {length} bytes, the map has {}",
                info.map_size
            ),
        });
    }
    let file = File::options()
        .write(true)
        .open(data)
        .map_err(StorageError::io(data))?;
    if file.metadata().map_err(StorageError::io(data))?.len() < length {
        file.set_len(length).map_err(StorageError::io(data))?;
    }
    Ok(())
}

/// Allocates disk blocks for the first `bytes` of a file, if the file system supports it.
fn allocate(path: &Path, bytes: u64) -> io::Result<()> {
    let file = File::options()
        .create(true)
        .truncate(false)
        .write(true)
        .open(path)?;
    match rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, bytes) {
        Err(rustix::io::Errno::OPNOTSUPP | rustix::io::Errno::NOSYS) | Ok(()) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Removes the directory of a database that a newer database has replaced. A failure is only logged.
pub(super) fn remove_dir(dir: &Path) {
    if let Err(error) = fs::remove_dir_all(dir) {
        log::warn!("cannot remove the replaced state {}: {error}", dir.display());
    }
}
