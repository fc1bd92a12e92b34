//! A file outside the data disks that says which of two disks has all changes.
//!
//! A disk cannot know by itself that the other one has served without it, or that it is an old image. So it would serve deleted
//! files and rights that were taken away.
//!
//! Invariant: before a disk serves alone, the witness stops naming the other one. Without a witness, only an operator lets it.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use minfs_daemon::at_rest::disk_of;
use minfs_daemon::durable;
use minfs_proto::admin::GetNodeStatusResponse;
use rustix::fs::Access;
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::set::DiskSet;
use super::{Shared, State};

/// How long a write of the file may take.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The subject of the problem that the file cannot be written.
const NOT_WRITTEN: &str = "witness file";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Witness {
    /// The tokens of the disks that have all changes.
    current: Vec<u64>,
    /// They have the log at least up to here.
    index: u64,
}

/// `None`: there is none, or it cannot be read.
pub(super) fn read(set: &DiskSet) -> Option<Witness> {
    serde_json::from_slice(&std::fs::read(set.witness.as_ref()?).ok()?).ok()
}

/// Fails also if the file says this already, but could not be replaced. It must not be on one of the `data_disks`: it would be away
/// with its disk, and miss that the other one goes on alone. The root file system is never away.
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

/// Changes the file on another thread, because its disk may hang. A change that has timed out must not overtake a later one.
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

/// Removes the file. Without it, no disk serves alone after a restart.
async fn remove(path: PathBuf) -> io::Result<()> {
    change(move || match std::fs::remove_file(&path) {
        Err(_) if !path.try_exists()? => Ok(()),
        removed => removed,
    })
    .await
}

/// Where the file may be, the best place first: where the labels say, and in the directories for the state of services and users.
fn places(state: &State) -> Vec<PathBuf> {
    let is_outside = |dir: &PathBuf| state.slots.iter().all(|slot| !dir.starts_with(&slot.path));
    let new = minfs_daemon::private::state_directories().filter(is_outside);
    let new = new.map(|dir| dir.join(format!("witness-{:016x}", state.set.id)));
    state.set.witness.iter().map(PathBuf::from).chain(new).collect()
}

/// Records what the `leader` has committed, if at most two disks vote. `is_steady`: no member is being added or removed.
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
    let (mut written, mut failure) = (None, None);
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

/// Checks that the MetaServer in the slot `at` may go on alone, and records that it does. Fails with the reason.
pub(super) async fn leave_only(
    shared: &Shared,
    at: usize,
    status: &GetNodeStatusResponse,
) -> Result<(), String> {
    let (only, file, is_asked) = {
        let state = shared.borrow();
        let (slot, index) = (&state.slots[at], status.last_log_index.unwrap_or_default());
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
