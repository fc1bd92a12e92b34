//! Supervises the child process of one disk: starts it whenever the disk is usable, and tells the operator when the
//! disk fails or returns.
//!
//! Invariant: if an empty directory appears where a disk used to be, no data is stored there until an operator runs
//! `minfs replace-disk`.

use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use minfs_daemon::at_rest::disk_of;
use minfs_security::callers::accounts::Owner;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{Instant, sleep_until, timeout};

use super::child::{DiskAssignment, Event, Preparation, command, probe};
use super::set::{DirectoryKind, Disk};
use super::stand_in::stand_in;
use super::{HANGS, HANGS_AFTER, Shared, Slot, State, Status, with_advice};
use crate::standalone::{REQUESTS_END_WITHIN, Result, STOP_WITHIN, say};

/// The interval between checks for a missing disk. If the child process keeps failing, it is multiplied by the number
/// of consecutive failures, up to 20.
const INTERVAL: Duration = Duration::from_millis(500);

/// After this many consecutive failures of a disk's child process, its MetaServer's data is replaced with a fresh copy
/// from the leader. This happens only once, and only if the MetaServer caused the last failure and the other disks have
/// a leader.
const REFILL_AFTER: u32 = 3;

/// The key under which a lack of space for more replicas is reported as a problem.
const REPLICAS: &str = "replicas";

/// Why the process of a disk has ended.
enum Ended {
    AsOrdered,
    Hangs,
    Failed { why: String, is_of_meta: bool },
}

struct DiskSupervisor {
    shared: Shared,
    at: usize,
    path: PathBuf,
    /// The number of times that the child process has failed since it last ran for longer than `HANGS_AFTER`.
    failures: u32,
    /// Whether the operator was told that the disk is not used.
    is_down: bool,
}

/// Keeps the child process for the directory at index `at` running. Returns when the server stops.
pub(super) async fn keep(shared: Shared, at: usize, owner: Option<Owner>) {
    let path = shared.borrow().slots[at].path.clone();
    let mut stopping = shared.subscribe();
    let mut keeper = DiskSupervisor {
        shared,
        at,
        path,
        failures: 0,
        is_down: false,
    };
    let mut ports = JoinSet::new();
    let mut has_refilled = false;
    let mut delay = keeper.shared.borrow().slots[at].delay;
    // If the disk is already marked as down here, the startup check has found that it hangs.
    let mut hangs = matches!(keeper.shared.borrow().slots[at].status, Status::Down { .. });
    if hangs {
        keeper.mark_down(with_advice(&keeper.path, HANGS));
        ports = keeper
            .disk()
            .map(|disk| stand_in(&keeper.shared, &disk, false, owner))
            .unwrap_or_default();
    }
    loop {
        let admit = async {
            let mut changes = keeper.shared.subscribe();
            drop(
                timeout(
                    std::mem::take(&mut delay),
                    changes.wait_for(|state| state.has_leader),
                )
                .await,
            );
            if std::mem::take(&mut hangs) {
                probe(&keeper.path).await;
            }
            keeper.admit().await
        };
        let admitted = tokio::select! {
            admitted = admit => admitted,
            _ = stopping.wait_for(|state| state.is_stopping) => return,
        };
        let why = match admitted {
            Ok(()) => {
                ports.shutdown().await;
                match keeper.run(owner).await {
                    Ok(Ended::AsOrdered) => continue,
                    Ok(Ended::Hangs) => {
                        hangs = true;
                        with_advice(&keeper.path, HANGS)
                    }
                    Ok(Ended::Failed { why, is_of_meta }) => {
                        keeper.failures += 1;
                        let is_hopeless = is_of_meta
                            && keeper.failures >= REFILL_AFTER
                            && keeper.shared.borrow().has_leader;
                        if is_hopeless && !std::mem::replace(&mut has_refilled, true) {
                            keeper
                                .shared
                                .send_modify(|state| state.slots[at].restart = Some(Preparation::Refill));
                        }
                        with_advice(&keeper.path, &why)
                    }
                    Err(error) => error.to_string(),
                }
            }
            Err(why) => why.to_string(),
        };
        keeper.mark_down(why);
        if ports.is_empty() {
            let disk = keeper.disk();
            ports = disk
                .map(|disk| stand_in(&keeper.shared, &disk, false, owner))
                .unwrap_or_default();
        }
        let pause = INTERVAL * keeper.failures.clamp(1, 20);
        if timeout(pause, stopping.wait_for(|state| state.is_stopping))
            .await
            .is_ok()
        {
            return;
        }
    }
}

impl DiskSupervisor {
    fn disk(&self) -> Option<Disk> {
        let state = self.shared.borrow();
        state.disk_of(&state.slots[self.at]).cloned()
    }

    fn set_status(&self, status: Status) {
        self.shared.send_if_modified(|state| {
            std::mem::replace(&mut state.slots[self.at].status, status.clone()) != status
        });
    }

    fn mark_down(&mut self, why: String) {
        let since = match self.shared.borrow().slots[self.at].status {
            Status::Down { since, .. } => since,
            Status::Starting | Status::Waiting | Status::Running { .. } => Instant::now(),
        };
        let path = self.path.display().to_string();
        self.shared
            .borrow()
            .note(&path, Some(format!("the disk at {path} is not used: {why}")));
        self.is_down = true;
        self.set_status(Status::Down { since, why });
    }

    /// Inspects the directory, and returns `Ok` once its child process may start. An error explains why the disk cannot
    /// be used.
    async fn admit(&mut self) -> Result<()> {
        let path = self.path.clone();
        let encryption = self.shared.borrow().encryption.clone();
        let is_running = |slot: &&Slot| matches!(slot.status, Status::Running { .. });
        let other = self
            .shared
            .borrow()
            .slots
            .iter()
            .find(is_running)
            .map(|slot| slot.path.clone());
        let mut look = spawn_blocking(move || {
            let found = DirectoryKind::at(&path, &encryption).and_then(|found| {
                // Check the encryption key against a running disk first. A blank disk would accept any key, but the
                // next start needs one key that opens all disks.
                if let (DirectoryKind::Blank { .. }, Some(other)) = (&found, other) {
                    encryption.unlock(&other)?;
                }
                Ok(found)
            });
            (found, disk_of(&path))
        });
        let (found, device) = match timeout(HANGS_AFTER, &mut look).await {
            Ok(seen) => seen?,
            Err(_) => {
                self.mark_down(with_advice(&self.path, HANGS));
                look.await?
            }
        };
        let found = found.map_err(|why| with_advice(&self.path, &why.to_string()))?;
        let disk = self.disk();
        let mut changes = self.shared.subscribe();
        // While a known disk is missing, an unknown empty directory could be that disk's mount point under a new name.
        // So do not use it automatically.
        let may_lack_disk =
            changes.borrow().set.knows(&self.path) || changes.borrow().absent().next().is_some();
        let is_used = disk.as_ref().map_or(may_lack_disk, |disk| disk.is_used);
        match found {
            DirectoryKind::Blank { is_new: false } if is_used => {
                self.failures = 0;
                let path = self.path.display();
                return Err(format!(
                    "it is missing or empty. Mount it; or if it is new, run `minfs replace-disk {path}`"
                )
                .into());
            }
            DirectoryKind::Single => {
                return Err(with_advice(&self.path, "it has data, but no disks.json").into());
            }
            DirectoryKind::Blank { .. } if !changes.borrow().has_leader => {
                self.set_status(Status::Waiting);
                // Wait for the earlier directories, so that new disks are numbered in command-line order.
                let is_next = |state: &State| {
                    state.slots[..self.at]
                        .iter()
                        .all(|slot| slot.status != Status::Waiting)
                };
                changes
                    .wait_for(|state| state.has_leader && is_next(state))
                    .await?;
            }
            DirectoryKind::Blank { .. } | DirectoryKind::Disk(_) => {}
        }
        let mut placed = Ok(());
        self.shared.send_modify(|state| {
            placed = self.place(state, &found);
            if state.slots[self.at].status == Status::Waiting {
                state.slots[self.at].status = Status::Starting;
            }
            state.slots[self.at].device = device.filter(|_| placed.is_ok());
        });
        placed
    }

    /// Records which disk is in this directory.
    fn place(&self, state: &mut State, found: &DirectoryKind) -> Result<()> {
        let token = match (found, state.slots[self.at].token) {
            (DirectoryKind::Disk(label), _) => {
                state.set.accepts(label)?;
                let others = state.slots.iter_mut().filter(|slot| slot.path != self.path);
                for other in others.filter(|slot| slot.token == Some(label.own)) {
                    match other.status {
                        Status::Down { .. } => other.token = None,
                        _ => return Err(format!("it is a copy of {}", other.path.display()).into()),
                    }
                }
                label.own
            }
            (_, Some(former)) => {
                let token = rand::random();
                state.set.change(former, |disk| disk.token = token);
                token
            }
            (_, None) => state.set.add(&self.path),
        };
        state.slots[self.at].token = Some(token);
        state.set.move_to(token, &self.path);
        // Choose ports again for a disk that has never started, because another program may have taken the ports of the
        // previous attempt.
        let needs_ports = state
            .set
            .disks
            .iter()
            .skip(1)
            .any(|disk| disk.token == token && !disk.is_used);
        if needs_ports {
            state.set.choose_ports(token)
        } else {
            Ok(())
        }
    }

    fn order(&self, preparation: Option<Preparation>) -> Result<DiskAssignment> {
        let state = self.shared.borrow();
        Ok(state
            .order_for(&state.slots[self.at], preparation)
            .ok_or("the directory has no disk")?)
    }

    /// Starts the child process, sends it `DiskAssignment` messages, and handles its events until it ends.
    async fn run(&mut self, owner: Option<Owner>) -> Result<Ended> {
        let mut preparation = None;
        self.shared
            .send_modify(|state| preparation = state.slots[self.at].restart.take());
        let mut command = command(&self.path);
        let encryption = self.shared.borrow().encryption.clone();
        for file in &encryption.key_files {
            command.arg("--encryption-key-file").arg(file);
        }
        command.args(encryption.encrypted_volume.then_some("--encrypted-volume"));
        super::shards::pass_on(&mut command, self.at);
        let mut child = command.stdin(Stdio::piped()).spawn()?;
        let (Some(mut orders), Some(events)) = (child.stdin.take(), child.stdout.take()) else {
            return Err("the process has no pipes".into());
        };
        let mut events = BufReader::new(events).lines();
        let mut changes = self.shared.subscribe();
        let begun = Instant::now();
        let mut sent = None;
        let mut silent_at = Instant::now() + HANGS_AFTER;
        let mut ports = JoinSet::new();
        let zone = self.order(preparation)?.zone;
        let ended = loop {
            let order = self.order(preparation)?;
            if sent.replace(order.label.set.generation) != Some(order.label.set.generation) {
                let line = serde_json::to_string(&order)? + "\n";
                // Ignore a write error. If the child has exited, its last event gives the reason.
                let _ = timeout(HANGS_AFTER, orders.write_all(line.as_bytes())).await;
            }
            let is_over = |state: &State| state.is_stopping || state.slots[self.at].restart.is_some();
            // Also restart the child if its zone has changed, because a DataServer reads its zone only at startup.
            // Zones change when a new disk shares a device with another one.
            if is_over(&changes.borrow_and_update()) || order.zone != zone {
                self.set_status(Status::Starting);
                let stopped = async { orders.write_all(b"\n").await.and(child.wait().await) };
                let _ = timeout(STOP_WITHIN - REQUESTS_END_WITHIN, stopped).await;
                break Ended::AsOrdered;
            }
            let failed = |why: &str| Ended::Failed {
                why: why.to_owned(),
                is_of_meta: false,
            };
            let line = tokio::select! {
                // Prefer a waiting event to the timeout. After the machine wakes from suspend, both may be ready.
                biased;
                line = events.next_line() => line,
                _ = changes.changed() => continue,
                () = sleep_until(silent_at) => break Ended::Hangs,
            };
            let Some(event) = line
                .ok()
                .flatten()
                .and_then(|line| serde_json::from_str(&line).ok())
            else {
                break match timeout(INTERVAL, child.wait()).await {
                    Ok(Ok(status)) => failed(&format!("its process has ended ({status})")),
                    Ok(Err(_)) | Err(_) => failed("its process has ended"),
                };
            };
            silent_at = Instant::now() + HANGS_AFTER;
            match event {
                Event::Ready { has_meta } => {
                    if let Some(disk) = self.disk().filter(|_| !has_meta) {
                        ports = stand_in(&self.shared, &disk, true, owner);
                    }
                    self.mark_ready(order.label.own, has_meta);
                }
                Event::Alive if begun.elapsed() > HANGS_AFTER => self.failures = 0,
                Event::Alive => {}
                Event::LacksSpace(why) => self.shared.borrow().note(REPLICAS, Some(why)),
                Event::Raised => self.shared.send_modify(|state| {
                    state.note(REPLICAS, None);
                    state.set.generation += u64::from(state.set.replication != state.replication);
                    state.set.replication = state.replication;
                }),
                Event::Removed => {
                    self.set_status(Status::Starting);
                    break Ended::AsOrdered;
                }
                Event::Failed { why, is_of_meta } => break Ended::Failed { why, is_of_meta },
            }
        };
        ports.shutdown().await;
        // Closing stdin makes the child release its ports. That matters because a process that hangs in its disk cannot
        // be killed.
        drop(orders);
        if matches!(ended, Ended::Hangs) {
            let _ = timeout(INTERVAL, child.wait()).await;
        }
        let _ = timeout(INTERVAL, child.kill()).await;
        Ok(ended)
    }

    fn mark_ready(&mut self, token: u64, has_meta: bool) {
        self.shared
            .send_modify(|state| state.set.change(token, |disk| disk.is_used = true));
        self.set_status(Status::Running { has_meta });
        if std::mem::take(&mut self.is_down) {
            self.shared.borrow().note(&self.path.display().to_string(), None);
            say(&format!("the disk at {} is used again", self.path.display()));
        }
    }
}
