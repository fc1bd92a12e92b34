//! Manages the directory `<data dir>/lmdb/`: decides which database in it is current, and whether that database can be
//! trusted at startup.
//!
//! # Generations
//!
//! A node sometimes has to replace its whole state, for example with a Raft snapshot from the leader. Overwriting the
//! database would break reads in progress, and a crash could leave it half replaced. So each database, called a
//! *generation* ([`Generation`]), has its own directory, and the small file `STATE` names the current generation. For
//! example, a node that uses generation 3 installs a snapshot in these steps:
//!
//! ```text
//! step                                     STATE names   after a crash of the process
//! 1. copy the snapshot to generation-4/    3             generation-4/ is removed
//! 2. verify generation-4/                  3             generation-4/ is removed
//! 3. replace STATE atomically              4             generation-3/ is removed
//! 4. remove generation-3/ when its last reader has finished
//! ```
//!
//! Invariant: `STATE` never names a half-installed generation. The price is disk space for two states during the
//! switch.
//!
//! # Trusting a generation at startup
//!
//! LMDB does not flush its writes. They survive a crash of the process, because the kernel holds the pages, but not a
//! crash of the machine. `STATE` therefore also records the kernel's boot id and whether the database was closed
//! cleanly. A generation is complete if it was closed cleanly or the machine has not rebooted since. Otherwise it is
//! removed, and openraft fills an empty generation from the newest snapshot and the log.
//!
//! A complete generation is then verified against its state hash, and is rebuilt in the same way if it is damaged. Two
//! more files record problems across restarts:
//!
//! - `VERIFYING` names the generation that is being verified. LMDB can crash the process on a damaged page, so if this
//!   file exists at the next start, the generation is treated as damaged.
//! - `REFUSED` exists if this node's state differs from its peers' states. It contains the reason, and prevents the
//!   node from starting.
//!
//! To start quickly, a node verifies a large, cleanly closed state in the background while it is already serving. By
//! then `STATE` says `clean no`, so after a crash the next start verifies the state before using it.

use std::path::{Path, PathBuf};
use std::{fs, io, thread};

use minfs_daemon::disk::durable;

use super::error::{REFILL_HINT, StorageError};
use super::generation::{DATA_FILE, Generation, remove_dir};
use crate::encoding::{OLDEST_FORMAT, OtherFormat};

/// The beginning of the first line of the file `STATE`. The state's format number follows.
const TITLE: &str = "minfs-state ";

/// The name of the marker file that identifies the state database (generation) that is being verified or was found
/// damaged.
const VERIFYING: &str = "VERIFYING";

/// The name of the marker file that keeps a node from starting because its state differs from its peers' states. The
/// file contains the reason.
const REFUSED: &str = "REFUSED";

/// The maximum number of threads that verify a state. More threads would not help, because memory becomes the
/// bottleneck.
const MAX_VERIFY_THREADS: usize = 8;

/// The content of the file `STATE`.
#[derive(Clone, Debug, PartialEq, Eq)]
struct StateFile {
    format: u32,
    generation: u64,
    boot_id: String,
    clean: bool,
}

impl StateFile {
    fn parse(path: &Path, text: &str) -> Result<Self, StorageError> {
        let corrupt =
            |why: &str| StorageError::Corrupt(format!("{} is damaged: {why}; {REFILL_HINT}", path.display()));
        let mut lines = text.lines();
        let title = lines.next().unwrap_or_default();
        let format = title
            .strip_prefix(TITLE)
            .ok_or_else(|| corrupt("not a state file"))?;
        let format = OtherFormat::parse(format)
            .map_err(|other| StorageError::Corrupt(format!("{}: {other}; {REFILL_HINT}", path.display())))?;
        let mut field = |name: &str| {
            lines
                .next()
                .and_then(|line| line.strip_prefix(name)?.strip_prefix(' '))
                .ok_or_else(|| corrupt(&format!("no line `{name}`")))
        };
        let generation = field("generation")?
            .parse()
            .map_err(|_| corrupt("generation is not a number"))?;
        let boot_id = field("boot")?.to_owned();
        let clean = field("clean")? == "yes";
        Ok(StateFile {
            format,
            generation,
            boot_id,
            clean,
        })
    }

    fn text(&self) -> String {
        let clean = if self.clean { "yes" } else { "no" };
        format!(
            "{TITLE}{}\ngeneration {}\nboot {}\nclean {clean}\n",
            self.format, self.generation, self.boot_id
        )
    }
}

/// The state's directory.
pub struct StateDir {
    dir: PathBuf,
    map_size: u64,
    state: StateFile,
    writer: Writer,
}

/// The background thread that is rewriting `STATE`, if any. Dropping this value waits for the thread to finish.
#[derive(Default)]
struct Writer(Option<thread::JoinHandle<()>>);

impl Drop for Writer {
    fn drop(&mut self) {
        drop(self.0.take().map(thread::JoinHandle::join));
    }
}

/// The result of opening the state's directory.
pub(super) struct OpenedState {
    pub(super) dir: StateDir,
    pub(super) generation: Generation,
    /// Whether the verification of the database was postponed. If so, the caller must verify the database while it is
    /// in use.
    pub(super) unverified: bool,
}

/// When to verify a state that is opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum VerifyWhen {
    /// Do not verify the state.
    Never,
    /// Verify the state before it is used.
    BeforeUse,
    /// Verify the state while it is in use if it was closed cleanly and is larger than this many bytes. Otherwise
    /// verify it before it is used.
    LaterIfLarger(u64),
}

impl VerifyWhen {
    /// Decides when to verify a state of size `bytes`. The result is `LaterIfLarger` only if the verification is really
    /// postponed.
    fn resolve(self, bytes: u64, closed_cleanly: bool) -> VerifyWhen {
        match self {
            // After an unclean shutdown, always verify first: damage in the state may be what crashed the last process.
            VerifyWhen::LaterIfLarger(limit) if !closed_cleanly || bytes <= limit => VerifyWhen::BeforeUse,
            other => other,
        }
    }
}

/// Verifies the snapshot from which a state would be rebuilt.
pub(super) type VerifySnapshot<'a> = &'a (dyn Fn() -> Result<(), StorageError> + Sync);

/// The number, directory and size limit of the database that will replace the current state.
#[derive(Clone, Debug)]
pub struct NextGeneration {
    pub(super) number: u64,
    pub(super) dir: PathBuf,
    pub(super) map_size: u64,
}

impl StateDir {
    /// Opens the current generation, or creates an empty one if the current generation is missing or cannot be trusted.
    /// An untrusted generation is removed only after `verify_snapshot` has confirmed that the snapshot to rebuild it
    /// from is intact.
    pub(super) fn open(
        dir: &Path,
        map_size: u64,
        verify: VerifyWhen,
        verify_snapshot: VerifySnapshot<'_>,
    ) -> Result<OpenedState, StorageError> {
        Self::open_at(dir, map_size, verify, verify_snapshot, &boot_id())
    }

    /// Opens the directory as if the machine had this boot id.
    #[cfg(test)]
    pub(super) fn open_at_boot(
        dir: &Path,
        map_size: u64,
        verify: bool,
        boot_id: &str,
    ) -> Result<(Self, Generation), StorageError> {
        let verify = if verify {
            VerifyWhen::BeforeUse
        } else {
            VerifyWhen::Never
        };
        let opened = Self::open_at(dir, map_size, verify, &|| Ok(()), boot_id)?;
        Ok((opened.dir, opened.generation))
    }

    fn open_at(
        dir: &Path,
        map_size: u64,
        verify: VerifyWhen,
        verify_snapshot: VerifySnapshot<'_>,
        boot_id: &str,
    ) -> Result<OpenedState, StorageError> {
        durable::create_dir_all(dir)?;
        let refused = dir.join(REFUSED);
        if let Some(why) = read_if_exists(&refused)? {
            let why = why.trim_end();
            return Err(StorageError::Corrupt(format!("{}: {why}", refused.display())));
        }
        let path = dir.join("STATE");
        let found = read_if_exists(&path)?.map(|text| StateFile::parse(&path, &text));
        let mut state_dir = StateDir {
            dir: dir.to_owned(),
            map_size,
            state: StateFile {
                format: OLDEST_FORMAT,
                generation: 1,
                boot_id: boot_id.to_owned(),
                clean: false,
            },
            writer: Writer::default(),
        };
        let trusted = match found.transpose()? {
            None => {
                verify_snapshot()?;
                None
            }
            Some(found) => {
                (state_dir.state.format, state_dir.state.generation) = (found.format, found.generation);
                let trusted = state_dir.open_if_trusted(&found, verify, verify_snapshot)?;
                if trusted.is_none() {
                    state_dir.state.generation += 1;
                }
                trusted
            }
        };
        let (generation, unverified) = match trusted {
            Some(trusted) => trusted,
            None => {
                let next = state_dir.generation_dir(state_dir.state.generation);
                // If the new generation's directory already exists, it is a leftover that never became current and may
                // be incomplete.
                remove_dir_if_exists(&next)?;
                (Generation::open(&next, map_size)?, false)
            }
        };
        state_dir.record(state_dir.state.clone())?;
        let verifying = state_dir.dir.join(VERIFYING);
        match fs::remove_file(&verifying) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                return Err(StorageError::io(&verifying)(error));
            }
            _ => {}
        }
        state_dir.remove_others();
        Ok(OpenedState {
            dir: state_dir,
            generation,
            unverified,
        })
    }

    /// Opens the generation that `STATE` names, unless it cannot be trusted. Also returns whether it still has to be
    /// verified.
    fn open_if_trusted(
        &self,
        found: &StateFile,
        verify: VerifyWhen,
        verify_snapshot: VerifySnapshot<'_>,
    ) -> Result<Option<(Generation, bool)>, StorageError> {
        if !found.clean && found.boot_id != self.state.boot_id {
            verify_snapshot()?;
            log::warn!(
                "the machine went down while {} was in use: rebuilding the state from the newest snapshot and \
                 the log",
                self.dir.display()
            );
            return Ok(None);
        }
        let dir = self.generation_dir(found.generation);
        let verifying = self.dir.join(VERIFYING);
        let name = format!("generation-{}", found.generation);
        if read_if_exists(&verifying)?.is_some_and(|marked| marked.trim_end() == name) {
            verify_snapshot()?;
            log::error!(
                "{}: the last verification of {} failed or crashed: rebuilding the state from the newest snapshot \
                 and the log",
                verifying.display(),
                dir.join(DATA_FILE).display()
            );
            return Ok(None);
        }
        fs::write(&verifying, format!("{name}\n")).map_err(StorageError::io(&verifying))?;
        let bytes = fs::metadata(dir.join(DATA_FILE)).map_or(0, |data| data.len());
        let verify = verify.resolve(bytes, found.clean);
        let (opened, snapshot) = self.open_generation(&dir, verify, verify_snapshot);
        match (opened, snapshot) {
            (Ok(generation), Ok(())) => {
                let unverified = matches!(verify, VerifyWhen::LaterIfLarger(_));
                Ok(Some((generation, unverified)))
            }
            (Err(error), Ok(())) if error.is_damage() => {
                log::error!(
                    "the state in {} is damaged: {}; rebuilding it from the newest snapshot and the log",
                    dir.join(DATA_FILE).display(),
                    error.damage()
                );
                Ok(None)
            }
            // Both the state and the snapshot are damaged. Leave `VERIFYING` in place, so that the state is rebuilt at
            // the first start after the operator has repaired the snapshot.
            (Err(error), Err(damaged_snapshot)) if error.is_damage() => Err(damaged_snapshot),
            (Err(error), _) | (Ok(_), Err(error)) => {
                // This error does not show that the state is damaged, so remove the marker that would trigger a
                // rebuild.
                let _ = fs::remove_file(&verifying);
                Err(error)
            }
        }
    }

    /// Opens a generation, and verifies it and the snapshot if `verify` says so. If the generation is damaged, the
    /// snapshot is verified in any case.
    fn open_generation(
        &self,
        dir: &Path,
        verify: VerifyWhen,
        verify_snapshot: VerifySnapshot<'_>,
    ) -> (Result<Generation, StorageError>, Result<(), StorageError>) {
        let open = || {
            let generation = Generation::open(dir, self.map_size)?;
            match verify {
                VerifyWhen::BeforeUse => {
                    generation.verify_on(verify_threads())?;
                    generation.walk_pages()?;
                }
                VerifyWhen::Never | VerifyWhen::LaterIfLarger(_) => drop(generation.recorded_hash()?),
            }
            Ok(generation)
        };
        match verify {
            // Verify the state and the snapshot in parallel: they are separate files, and most machines have more than
            // one CPU.
            VerifyWhen::BeforeUse => thread::scope(|scope| {
                let snapshot = scope.spawn(verify_snapshot);
                let opened = open();
                let snapshot = snapshot
                    .join()
                    .unwrap_or_else(|panic| std::panic::resume_unwind(panic));
                (opened, snapshot)
            }),
            VerifyWhen::Never | VerifyWhen::LaterIfLarger(_) => match open() {
                Err(error) if StorageError::is_damage(&error) => (Err(error), verify_snapshot()),
                opened => (opened, Ok(())),
            },
        }
    }

    fn generation_dir(&self, number: u64) -> PathBuf {
        self.dir.join(format!("generation-{number}"))
    }

    /// Returns the number, directory and size limit for the database that will replace the current state.
    pub(super) fn next(&self) -> NextGeneration {
        let number = self.state.generation + 1;
        NextGeneration {
            number,
            dir: self.generation_dir(number),
            map_size: self.map_size,
        }
    }

    /// Makes `generation` the current generation, and records that its state is in `format`.
    pub(super) fn switch_to(&mut self, generation: u64, format: u32) -> Result<(), StorageError> {
        self.record(StateFile {
            generation,
            format,
            ..self.state.clone()
        })
    }

    pub(super) fn format(&self) -> u32 {
        self.state.format
    }

    /// Records the state's format in the file `STATE`, so that a release that cannot read this format refuses to start.
    pub(super) fn set_format(&mut self, format: u32) -> Result<(), StorageError> {
        if self.state.format == format {
            Ok(())
        } else {
            self.switch_to(self.state.generation, format)
        }
    }

    /// Records the state's format on a background thread. Rewriting `STATE` takes two flushes, during which Raft's
    /// thread could not send heartbeats. If the write fails or is lost, the next start still finds the format in the
    /// database.
    pub(super) fn set_format_soon(&mut self, format: u32) {
        if std::mem::replace(&mut self.state.format, format) != format {
            let path = self.dir.join("STATE");
            let text = self.state.text();
            let earlier = std::mem::take(&mut self.writer);
            self.writer = Writer(Some(thread::spawn(move || {
                drop(earlier);
                if let Err(error) = durable::replace_file(&path, text.as_bytes()) {
                    log::warn!("the new format is not recorded yet: {error}");
                }
            })));
        }
    }

    /// Flushes the database, then records that it is complete.
    pub(super) fn close_cleanly(mut self, generation: &Generation) -> Result<(), StorageError> {
        generation.flush()?;
        self.record(StateFile {
            clean: true,
            ..self.state.clone()
        })
    }

    fn record(&mut self, state: StateFile) -> Result<(), StorageError> {
        self.writer = Writer::default();
        durable::replace_file(&self.dir.join("STATE"), state.text().as_bytes())?;
        self.state = state;
        Ok(())
    }

    /// Removes the directories of all state databases except the current database. A crash can leave such directories
    /// behind.
    fn remove_others(&self) {
        let current = self.generation_dir(self.state.generation);
        for entry in fs::read_dir(&self.dir).into_iter().flatten().flatten() {
            let path = entry.path();
            let is_generation = entry.file_name().to_string_lossy().starts_with("generation-");
            if is_generation && path != current {
                remove_dir(&path);
            }
        }
    }
}

impl Generation {
    /// Marks this generation as damaged: the next start rebuilds the state.
    pub(super) fn mark_damaged(&self) -> Result<(), StorageError> {
        let name = self.dir.file_name().unwrap_or_default().to_string_lossy();
        let path = self.dir.with_file_name(VERIFYING);
        Ok(durable::replace_file(&path, format!("{name}\n").as_bytes())?)
    }

    /// Records that this node's state differs from its peers' states. The node then refuses to start, instead of
    /// rebuilding the state from its own snapshot and log.
    pub(super) fn mark_diverged(&self, why: &str) -> Result<(), StorageError> {
        let path = self.dir.with_file_name(REFUSED);
        Ok(durable::replace_file(&path, format!("{why}\n").as_bytes())?)
    }
}

fn verify_threads() -> u64 {
    thread::available_parallelism().map_or(1, |processors| processors.get().min(MAX_VERIFY_THREADS) as u64)
}

/// Removes a directory, if it exists.
pub(super) fn remove_dir_if_exists(dir: &Path) -> Result<(), StorageError> {
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(StorageError::io(dir)(error)),
        _ => Ok(()),
    }
}

fn read_if_exists(path: &Path) -> Result<Option<String>, StorageError> {
    match fs::read_to_string(path) {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(StorageError::io(path)(error)),
    }
}

/// The kernel's id of the current boot. If the kernel has none, returns a random id, so that only a generation that was
/// closed cleanly is trusted.
fn boot_id() -> String {
    match fs::read_to_string("/proc/sys/kernel/random/boot_id") {
        Ok(id) => id.trim().to_owned(),
        Err(_) => format!("unknown-{:016x}", rand::random::<u64>()),
    }
}
