//! A file outside the data disks that says which of two disks has all changes.
//!
//! A disk cannot know by itself that the other one has served without it, or that it is an old image. So it would serve deleted
//! files and rights that were taken away.
//!
//! Invariant: before a disk serves alone, the witness stops naming the other one. Without a witness, only an operator lets it.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use minfs_daemon::durable;
use minfs_proto::admin::GetNodeStatusResponse;
use serde::{Deserialize, Serialize};
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::set::DiskSet;
use super::{Shared, State};

/// How long a write of the file may take.
const TIMEOUT: Duration = Duration::from_secs(5);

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

async fn write(path: PathBuf, witness: &Witness) -> io::Result<()> {
    let text = serde_json::to_vec(witness)?;
    let written = spawn_blocking(move || {
        durable::create_dir_all(path.parent().unwrap_or(&path))?;
        durable::replace_file(&path, &text)
    });
    timeout(TIMEOUT, written).await??
}

/// Where the file may be, the best place first: where the labels say, and in the directories for the state of services and users.
fn places(state: &State) -> Vec<PathBuf> {
    let variable = |name| std::env::var_os(name).map(PathBuf::from);
    let dirs = [
        variable("STATE_DIRECTORY"),
        variable("XDG_STATE_HOME").map(|dir| dir.join("minfs")),
        std::env::home_dir().map(|home| home.join(".local/state/minfs")),
    ];
    let is_outside =
        |dir: &PathBuf| dir.is_absolute() && state.slots.iter().all(|slot| !dir.starts_with(&slot.path));
    let new = dirs.into_iter().flatten().filter(is_outside);
    let new = new.map(|dir| dir.join(format!("witness-{:016x}", state.set.id)));
    state.set.witness.iter().map(PathBuf::from).chain(new).collect()
}

/// Records what the `leader` has committed, if at most two disks vote. `is_steady`: no member is being added or removed.
pub(super) async fn update(shared: &Shared, leader: &GetNodeStatusResponse, is_steady: bool) {
    let (witness, places) = {
        let state = shared.borrow();
        let votes = |name: &String| leader.members.iter().any(|it| it.voter && it.name == *name);
        let voters = state.set.disks.iter().filter(|disk| votes(&disk.meta_server));
        let witness = Witness {
            current: voters.map(|disk| disk.token).collect(),
            index: leader.committed_index.unwrap_or_default(),
        };
        let is_new = is_steady && witness.current.len() == 2 && state.set.witness.is_none();
        let is_due = is_new || state.set.witness.is_some() && state.witness.as_ref() != Some(&witness);
        let places = if is_due { places(&state) } else { Vec::new() };
        (Some(witness).filter(|it| it.current.len() <= 2), places)
    };
    let mut written = None;
    if let Some(witness) = &witness {
        for path in places {
            if write(path.clone(), witness).await.is_ok() {
                written = Some(path.display().to_string());
                break;
            }
        }
    }
    shared.send_if_modified(|state| {
        (state.witness, state.may_be_outdated) = (witness, false);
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
        && let Err(error) = write(PathBuf::from(&file), &only).await
        && std::fs::remove_file(&file).is_err()
        && Path::new(&file).try_exists().unwrap_or(true)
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
