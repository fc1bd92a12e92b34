//! The witness: a small file outside the data disks that records which of two disks is up to date.
//!
//! With two disks, Raft needs both for a majority. To survive a failure, the remaining disk must be allowed to serve
//! alone. But a disk cannot tell from its own data that the other disk has served without it, or that it was restored
//! from an old image. An outdated disk would bring back deleted files and revoked rights.
//!
//! The witness therefore lists the current disks, and a Raft log index that they have reached. A disk may serve alone
//! only if it is listed and its log reaches that index. For example:
//!
//! ```text
//! event                               witness       result
//! A and B run                         A, B at 100
//! B fails                             A at 100      A serves alone
//! a key is revoked                    A at 105
//! restart: A is missing, B is back    A at 105      B is refused: it is not listed
//! restart: only an image of A at 90   A at 105      A is refused: its log is too short
//! A and B are both back               A, B at 110   B has received a copy of A's metadata
//! ```
//!
//! Invariant: before a disk serves alone, the other disk is removed from the witness. If there is no witness, a disk
//! serves alone only when the operator passes `--alone`.
//!
//! Trade-off: the file is updated every 2 s and not with every change, so an image that lacks only the last 2 s is not
//! detected. While the file can be neither written nor deleted, the server needs both disks.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use minfs_daemon::at_rest::disk_of;
use minfs_daemon::disk::durable;
use minfs_proto::admin::GetNodeStatusResponse;
use rustix::fs::Access;
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::set::DiskSet;
use super::{Shared, State};

/// How long writing or deleting the witness file may take.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The key under which an unwritable witness file is reported as a problem.
const NOT_WRITTEN: &str = "witness file";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Witness {
    /// The ids of the disks that are up to date.
    current: Vec<u64>,
    /// A Raft log index that all disks in `current` have reached.
    index: u64,
}

/// Reads the witness file. Returns `None` if there is no such file, or if it is unreadable.
pub(super) fn read(set: &DiskSet) -> Option<Witness> {
    serde_json::from_slice(&std::fs::read(set.witness.as_ref()?).ok()?).ok()
}

/// Writes the witness file. If the content is unchanged, only checks that the file could be replaced.
///
/// Refuses a path on one of the `data_disks`: the file would disappear with that disk, and could not record that the
/// other disk serves alone. The disk of the root file system is allowed, because it is always present.
async fn write(path: PathBuf, witness: &Witness, data_disks: Vec<String>) -> io::Result<()> {
    let text = serde_json::to_vec(witness)?;
    change(move || {
        let dir = path.parent().unwrap_or(&path);
        if std::fs::read(&path).is_ok_and(|stored| stored == text) {
            return Ok(rustix::fs::access(dir, Access::WRITE_OK)?);
        }
        let disk = disk_of(dir).filter(|disk| data_disks.contains(disk));
        if disk.is_some() && disk != disk_of(Path::new("/")) {
            return Err(io::Error::other("it is on a data disk"));
        }
        durable::create_dir_all(dir)?;
        durable::replace_file(&path, &text)
    })
    .await
}

/// Runs a file operation on another thread with a timeout, because the disk may hang. A lock keeps the operations in
/// order, so that one that has timed out cannot overwrite a later one.
async fn change(change: impl FnOnce() -> io::Result<()> + Send + 'static) -> io::Result<()> {
    static TURN: Mutex<()> = Mutex::const_new(());
    let changed = async {
        let turn = TURN.lock().await;
        spawn_blocking(move || {
            let _turn = turn;
            change()
        })
        .await?
    };
    let hangs = |_| io::Error::new(io::ErrorKind::TimedOut, "its disk hangs");
    timeout(TIMEOUT, changed).await.map_err(hangs)?
}

/// Deletes the witness file. That is safe, because without the file no disk serves alone after a restart.
async fn remove(path: PathBuf) -> io::Result<()> {
    change(move || match std::fs::remove_file(&path) {
        Err(_) if !path.try_exists()? => Ok(()),
        removed => removed,
    })
    .await
}

/// Returns the candidate paths for the witness file, in order of preference: the path in the labels, and then the state
/// directories of the service or user.
fn places(state: &State) -> Vec<PathBuf> {
    let is_outside = |dir: &PathBuf| state.slots.iter().all(|slot| !dir.starts_with(&slot.path));
    let new = minfs_daemon::disk::private::state_directories().filter(is_outside);
    let new = new.map(|dir| dir.join(format!("witness-{:016x}", state.set.id)));
    state.set.witness.iter().map(PathBuf::from).chain(new).collect()
}

/// Records the voting disks and the leader's committed log index in the witness file, if at most two disks vote. The
/// file is first created only when `is_steady` shows that no membership change is in progress.
pub(super) async fn update(shared: &Shared, leader: &GetNodeStatusResponse, is_steady: bool) {
    let (witness, places, data_disks) = {
        let state = shared.borrow();
        let votes = |name: &String| leader.members.iter().any(|it| it.voter && it.name == *name);
        let voters = state.set.disks.iter().filter(|disk| votes(&disk.meta_server));
        let witness = Witness {
            current: voters.map(|disk| disk.token).collect(),
            index: leader.committed_index.unwrap_or_default(),
        };
        let is_due = is_steady && witness.current.len() == 2 || state.set.witness.is_some();
        let places = if is_due { places(&state) } else { Vec::new() };
        let data_disks = Vec::from_iter(state.slots.iter().filter_map(|slot| slot.device.clone()));
        (
            Some(witness).filter(|it| it.current.len() <= 2),
            places,
            data_disks,
        )
    };
    let mut written = None;
    let mut failure = None;
    if let Some(witness) = &witness {
        for path in places {
            if let Err(error) = write(path.clone(), witness, data_disks.clone()).await {
                failure.get_or_insert(error);
                continue;
            }
            (written, failure) = (Some(path.display().to_string()), None);
            break;
        }
    }
    shared.send_if_modified(|state| {
        (state.witness, state.may_be_outdated) = (witness, false);
        let problem = state.set.witness.as_ref().zip(failure).map(|(file, error)| {
            format!("neither disk can serve without the other while {file} cannot be written: {error}")
        });
        state.needs_both_disks = problem.is_some();
        state.note(NOT_WRITTEN, problem);
        let has_moved = written.is_some() && written != state.set.witness;
        if has_moved {
            state.set.witness = written;
            state.set.generation += 1;
        }
        has_moved
    });
}

/// Checks that the disk at index `at` is up to date and may serve alone, and records it in the witness as the only
/// current disk. An error explains why it may not.
pub(super) async fn leave_only(
    shared: &Shared,
    at: usize,
    status: &GetNodeStatusResponse,
) -> Result<(), String> {
    let (only, file, is_asked) = {
        let state = shared.borrow();
        let slot = &state.slots[at];
        let index = status.last_log_index.unwrap_or_default();
        let current = Vec::from_iter(slot.token);
        let doubt = match &state.witness {
            Some(known) if current.iter().all(|it| known.current.contains(it)) && known.index <= index => {
                None
            }
            Some(_) => Some("is outdated: the other disk has newer files and rights"),
            None => Some(
                "may be outdated: no file of this machine says whether the other disk has served without it",
            ),
        };
        if let Some(doubt) = doubt.filter(|_| !state.may_be_outdated) {
            let dir = slot.path.display();
            return Err(format!(
                "{dir} {doubt}. Mount that disk. If it is lost for good, start with --alone"
            ));
        }
        (
            Witness { current, index },
            state.set.witness.clone(),
            state.may_be_outdated,
        )
    };
    if let Some(file) = file
        && let Err(error) = write(PathBuf::from(&file), &only, Vec::new()).await
        && remove(PathBuf::from(&file)).await.is_err()
        && !is_asked
    {
        return Err(format!(
            "no disk serves alone while {file} cannot be written: {error}. Correct that, or start with --alone"
        ));
    }
    shared.send_if_modified(|state| {
        state.witness = Some(only);
        false
    });
    Ok(())
}
