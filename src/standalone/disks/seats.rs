//! Decides which disks run a MetaServer, and changes the cluster's membership to match.
//!
//! The goal is three MetaServers, or five if there are at least five disks, each on a different device. With two disks,
//! both run one. When a disk is drained or forgotten, its MetaServer moves to another disk.
//!
//! The Raft membership is the only record of this choice. The function `step` runs repeatedly: it compares the
//! membership with the goal, and makes at most one change. For example, if the third of four disks is drained,
//! successive steps restart the fourth disk's process with a MetaServer, add that MetaServer, wait until it votes, and
//! remove the third disk's MetaServer.
//!
//! Invariant: a MetaServer is automatically made the only voter only if it was one of exactly two voters. A majority of
//! two needs both, so it has every change that was acknowledged while both voted.

use std::collections::BTreeSet;
use std::error::Error;
use std::time::Duration;

use futures::future::join_all;
use minfs_client::{Client, Options, Source};
use minfs_proto::admin::{ChangeMembersRequest, GetNodeStatusResponse, GetUpkeepResponse, Member, Role};
use tokio::time::{Instant, sleep, timeout};

use super::child::Preparation;
use super::set::Disk;
use super::{Shared, Slot, State, Status, with_advice, witness};
use crate::standalone::{Result, say};

/// The pause between two calls of `step`: short while there is work to do, and long when all is well.
const INTERVAL: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(30));

/// The pause between two calls of `step` when there are two voters. Each call updates the witness file, which records
/// which disk is up to date, so that file lags behind the Raft log by about this time.
const WITNESS_INTERVAL: Duration = Duration::from_secs(2);

/// The timeout of a request to a MetaServer.
const TIMEOUT: Duration = Duration::from_secs(2);

/// How long one of two MetaServers must be down before the other one serves alone. A process that has merely crashed
/// restarts sooner than this.
const ALONE_AFTER: Duration = Duration::from_secs(3);

/// How long startup waits without any progress before it gives up or warns.
const PATIENCE: Duration = Duration::from_secs(12);

/// How long startup waits for a leader while enough disks work. An election can take long on a busy machine.
const SLOW_ELECTION: Duration = Duration::from_secs(45);

/// The keys under which this module reports problems to the operator.
const NO_MAJORITY: &str = "majority";
const NOT_ALONE: &str = "witness";

/// The next action that brings the membership closer to the goal.
#[derive(Debug, PartialEq, Eq)]
enum SeatChange {
    /// Restart the child process of the directory at this index with a MetaServer.
    Start(usize),
    Add(String),
    Remove(String),
    /// Do nothing yet, because a new member is still catching up or a disk is still starting.
    Wait,
}

/// Waits until all available disks are serving. Fails if too few disks work to elect a leader.
pub(super) async fn until_ready(shared: &Shared) -> Result<()> {
    let mut last = (String::new(), Instant::now());
    while let Err(lacks) = step(shared).await {
        let lacks = lacks.to_string();
        let is_starting = shared
            .borrow()
            .slots
            .iter()
            .any(|slot| slot.status == Status::Starting);
        if is_starting || lacks != last.0 && shared.borrow().has_leader {
            last = (lacks, Instant::now());
        } else if last.1.elapsed() > PATIENCE {
            let state = shared.borrow();
            if state.has_leader {
                say(&format!("warning: {lacks}"));
                break;
            }
            let running = state
                .slots
                .iter()
                .filter(|slot| matches!(slot.status, Status::Running { .. }))
                .count();
            let has_majority = all_disks_run(&state) || running >= 2 && running + 1 >= state.set.disks.len();
            if !has_majority || last.1.elapsed() > SLOW_ELECTION {
                return Err(why_no_leader(&state));
            }
        }
        sleep(INTERVAL.0).await;
    }
    Ok(())
}

/// Maintains the membership while disks fail and return. Returns an error only when all disks are down.
pub(super) async fn keep(shared: &Shared) -> Box<dyn Error + Send + Sync> {
    let mut changes = shared.subscribe();
    let mut served = Instant::now();
    loop {
        changes.mark_unchanged();
        let pause = match step(shared).await {
            Err(_) => 5 * INTERVAL.0,
            Ok(()) if shared.borrow().set.witness.is_some() && shared.borrow().witness.is_some() => {
                WITNESS_INTERVAL
            }
            Ok(()) => INTERVAL.1,
        };
        let has_leader = shared.borrow().has_leader;
        let why = why_no_leader(&shared.borrow());
        if has_leader {
            served = Instant::now() + pause;
            shared.borrow().note(NO_MAJORITY, None);
        } else if served.elapsed() > PATIENCE {
            if shared
                .borrow()
                .slots
                .iter()
                .all(|slot| matches!(slot.status, Status::Down { .. }))
            {
                return why;
            }
            shared.borrow().note(NO_MAJORITY, Some(why.to_string()));
        }
        let _ = timeout(pause, changes.changed()).await;
        served = served.min(Instant::now());
    }
}

fn all_disks_run(state: &State) -> bool {
    let runs = |slot: &Slot| matches!(slot.status, Status::Running { .. });
    state.slots.iter().all(runs) && state.absent().next().is_none()
}

fn why_no_leader(state: &State) -> Box<dyn Error + Send + Sync> {
    if all_disks_run(state) {
        let why = "the MetaServers have no leader, so no file can be read or written\n\
            No disk is missing. The machine may be overloaded, or disks may have lost their metadata: \
            see the minfs.log of each disk, and \"Several disks\" in docs/guides/standalone.md";
        return why.into();
    }
    let mut why = "too few disks with MetaServers work, so no file can be read or written".to_owned();
    for slot in &state.slots {
        if let Status::Down { why: problem, .. } = &slot.status {
            why += &format!("\n  {}: {problem}", slot.path.display());
        }
    }
    state
        .absent()
        .for_each(|disk| why += &format!("\n  {}: it is not named with --data", disk.path));
    (why + "\nIf these are lost for good, see \"Several disks\" in docs/guides/standalone.md").into()
}

/// Returns a client for the running MetaServers, and the status of each one that answers within `limit`.
async fn statuses(shared: &Shared, limit: Duration) -> Result<(Client, Vec<GetNodeStatusResponse>)> {
    let running = Vec::from_iter(shared.borrow().meta_servers().map(|disk| disk.grpc_addr.clone()));
    if running.is_empty() {
        return Err("no MetaServer runs".into());
    }
    let client = Client::connect(Source::servers(&running.join(","))?, Options::default()).await?;
    let statuses = join_all(running.iter().map(|addr| client.node_status(addr, limit))).await;
    Ok((
        client.with_timeout(limit),
        statuses.into_iter().flatten().collect(),
    ))
}

fn leader_of(statuses: &[GetNodeStatusResponse]) -> Option<&GetNodeStatusResponse> {
    statuses
        .iter()
        .filter(|it| it.role() == Role::Leader)
        .max_by_key(|it| it.term)
}

/// Records the latest committed log index in the witness file, before the server stops.
pub(super) async fn tell_witness(shared: &Shared) {
    if shared.borrow().set.witness.is_some()
        && let Ok((_, statuses)) = statuses(shared, TIMEOUT / 4).await
        && let Some(leader) = leader_of(&statuses)
    {
        witness::update(shared, leader, false).await;
    }
}

/// Checks the cluster, and makes at most one membership change. Returns `Ok` if nothing is left to do, and otherwise an
/// error that describes what is still pending.
async fn step(shared: &Shared) -> Result<()> {
    let set_leader = |is_there| {
        shared.send_if_modified(|state| std::mem::replace(&mut state.has_leader, is_there) != is_there)
    };
    let (client, statuses) = statuses(shared, TIMEOUT).await.inspect_err(|_| {
        set_leader(false);
    })?;
    let survivor = survivor(&shared.borrow(), &statuses);
    let allowed = match survivor {
        Some((at, status)) => witness::leave_only(shared, at, status).await,
        None => Ok(()),
    };
    shared.borrow().note(NOT_ALONE, allowed.clone().err());
    if let (Some((at, _)), Ok(())) = (survivor, allowed) {
        shared.send_modify(|state| {
            let dir = state.slots[at].path.display();
            say(&format!("{dir} goes on alone: new content needs a second disk"));
            state.set.recoveries.push(rand::random());
            state.set.generation += 1;
            (state.slots[at].restart, state.has_leader) = (Some(Preparation::Recover), false);
            state.slots[at].status = Status::Starting;
        });
        return Err("one MetaServer goes on alone".into());
    }
    let leader = leader_of(&statuses);
    let upkeep = match leader {
        Some(_) => client.upkeep().await.ok(),
        None => None,
    };
    set_leader(upkeep.is_some());
    let (leader, upkeep) = leader.zip(upkeep).ok_or("the MetaServers have no leader")?;

    let mut lacks = None;
    let mut blank = Vec::new();
    let mut drained = Vec::new();
    let change = {
        let state = shared.borrow();
        for (at, slot) in state.slots.iter().enumerate() {
            let disk = state.disk_of(slot);
            let known =
                disk.and_then(|disk| upkeep.data_servers.iter().rfind(|it| it.addr == disk.data_addr()));
            let is_down = matches!(slot.status, Status::Down { .. });
            let is_forgotten = is_down && disk.is_some() && state.slots.len() > 3;
            drained.extend(known.map_or(is_forgotten, |known| known.draining).then_some(at));
            match known {
                _ if is_down => continue,
                // The leader distrusts an empty DataServer, whose disk might not be mounted. Here the label proves that
                // it is mounted, so admit the DataServer.
                Some(known) if known.blank => blank.push(known.id.clone()),
                Some(known)
                    if known.alive
                        && known.silent_ms.is_some()
                        && known.status == "healthy"
                        && known.zone == state.zone_of(slot)
                        && slot.status != Status::Starting =>
                {
                    continue;
                }
                Some(_) | None => {}
            }
            lacks = Some(format!(
                "the DataServer of {} has not reported",
                slot.path.display()
            ));
        }
        next_change(&state, leader, &statuses, &drained)
    };
    witness::update(shared, leader, change.is_none()).await;
    shared.send_if_modified(|state| {
        note_unreported(state, &upkeep);
        false
    });
    // Stop expecting a missing disk once an operator has removed both of its servers from the cluster.
    shared.send_if_modified(|state| {
        let is_known = |disk: &&Disk| {
            upkeep.data_servers.iter().any(|it| it.id == disk.data_server)
                || leader.members.iter().any(|it| it.name == disk.meta_server)
        };
        let forgotten = state.absent().find(|disk| !is_known(disk)).map(|disk| disk.token);
        forgotten
            .inspect(|token| state.set.change(*token, |disk| disk.is_used = false))
            .is_some()
    });
    shared.borrow().note_absent();
    for id in blank {
        client.admit_data_server(&id).await?;
    }
    let request = |add, remove| client.change_members(ChangeMembersRequest { add, remove });
    match change {
        None => return lacks.map_or(Ok(()), |lacks| Err(lacks.into())),
        Some(SeatChange::Start(at)) => shared.send_modify(|state| {
            (state.slots[at].restart, state.slots[at].status) =
                (Some(Preparation::Nothing), Status::Starting);
        }),
        Some(SeatChange::Add(ref addr)) => request(addr.clone(), String::new()).await?,
        Some(SeatChange::Remove(ref name)) => request(String::new(), name.clone()).await?,
        Some(SeatChange::Wait) => {}
    }
    let voters = leader.members.iter().filter(|member| member.voter).count();
    Err(format!("a MetaServer is being added or removed, and {voters} vote").into())
}

/// Reports a problem for each disk whose child process runs, but whose DataServer has not been heard from by the leader
/// for a while.
fn note_unreported(state: &mut State, upkeep: &GetUpkeepResponse) {
    for at in 0..state.slots.len() {
        let slot = &state.slots[at];
        let reports = |disk: &Disk| {
            upkeep
                .data_servers
                .iter()
                .any(|it| it.addr == disk.data_addr() && it.alive && it.silent_ms.is_some())
        };
        let is_unreported =
            matches!(slot.status, Status::Running { .. }) && !state.disk_of(slot).is_some_and(reports);
        let since = is_unreported.then(|| slot.unreported_since.unwrap_or_else(Instant::now));
        let path = slot.path.display();
        let problem = since.filter(|since| since.elapsed() > PATIENCE).map(|_| {
            let why = with_advice(
                &slot.path,
                "the MetaServers refuse its blocks, and its minfs.log says why",
            );
            format!("the disk at {path} is not used: {why}")
        });
        state.note(&format!("reports of {path}"), problem);
        state.slots[at].unreported_since = since;
    }
}

fn slot_of(state: &State, name: &str) -> Option<usize> {
    let is_named = |slot: &Slot| state.disk_of(slot).is_some_and(|disk| disk.meta_server == name);
    state.slots.iter().position(is_named)
}

/// If there are exactly two voters and one is gone, returns the directory index and the status of the remaining one.
fn survivor<'s>(
    state: &State,
    statuses: &'s [GetNodeStatusResponse],
) -> Option<(usize, &'s GetNodeStatusResponse)> {
    let is_gone = |other: &Member| match slot_of(state, &other.name).map(|at| &state.slots[at].status) {
        _ if statuses.iter().any(|it| it.incarnation == other.incarnation) => false,
        Some(Status::Down { since, .. }) => since.elapsed() >= ALONE_AFTER,
        // If the other MetaServer answers with a new incarnation, it has lost its data and counts as gone. If it does
        // not answer, it may just be slow.
        Some(Status::Running { has_meta: true }) => statuses.iter().any(|it| it.name == other.name),
        Some(Status::Running { has_meta: false } | Status::Waiting) | None => true,
        Some(Status::Starting) => false,
    };
    statuses.iter().find_map(|status| {
        let voters = status.members.iter().filter(|member| member.voter);
        let (own, others): (Vec<_>, Vec<_>) =
            voters.partition(|member| member.incarnation == status.incarnation);
        let is_left = matches!((&*own, &*others), ([_], [other]) if is_gone(other));
        Some((slot_of(state, &status.name).filter(|_| is_left)?, status))
    })
}

fn next_change(
    state: &State,
    leader: &GetNodeStatusResponse,
    statuses: &[GetNodeStatusResponse],
    drained: &[usize],
) -> Option<SeatChange> {
    let members = Vec::from_iter(leader.members.iter().filter(|member| !member.leaving));
    let mut seated = Vec::from_iter(members.iter().filter_map(|member| slot_of(state, &member.name)));
    seated.sort_unstable();
    seated.dedup();
    let lacks_meta = |at: &usize| state.slots[*at].status == Status::Running { has_meta: false };
    if let Some(at) = seated.iter().copied().find(lacks_meta) {
        return Some(SeatChange::Start(at));
    }
    let votes = |status: &GetNodeStatusResponse| {
        members
            .iter()
            .any(|it| it.voter && it.incarnation == status.incarnation)
    };
    if statuses
        .iter()
        .any(|status| members.iter().any(|it| it.name == status.name) && !votes(status))
    {
        return Some(SeatChange::Wait);
    }
    // If all directories are on one device, still use several MetaServers, because a single directory can be lost on
    // its own.
    let slots = &state.slots;
    let staying = Vec::from_iter((0..slots.len()).filter(|at| !drained.contains(at)));
    let device = |at: usize| &state.first_on_device(&slots[at]).path;
    let devices = BTreeSet::from_iter(staying.iter().map(|at| device(*at))).len();
    let runs = |at: usize| matches!(slots[at].status, Status::Running { .. });
    let shares = |one: usize, other: usize| devices > 1 && device(one) == device(other);
    // If two MetaServers share a device, remove the later one. Decide this only while all disks run, because the device
    // of a missing disk is unknown.
    let mut leaving = drained.to_vec();
    for &at in seated.iter().filter(|_| staying.iter().all(|at| runs(*at))) {
        let is_first = |other: &usize| *other < at && !drained.contains(other) && shares(at, *other);
        leaving.extend(seated.iter().any(is_first).then_some(at));
    }
    seated.retain(|at| !leaving.contains(at));
    let wanted = match if devices > 1 { devices } else { staying.len() } {
        5.. => 5,
        fewer => fewer.min(3),
    };
    let is_free = |at: &usize| runs(*at) && !seated.iter().any(|other| other == at || shares(*at, *other));
    let mut free = staying
        .iter()
        .copied()
        .filter(is_free)
        .filter(|_| seated.len() < wanted);
    if slots
        .iter()
        .any(|slot| matches!(slot.status, Status::Starting | Status::Waiting))
    {
        return Some(SeatChange::Wait);
    }
    if let Some(at) = free.next() {
        let add = || Some(SeatChange::Add(state.disk_of(&slots[at])?.raft_addr.clone()));
        return if lacks_meta(&at) {
            Some(SeatChange::Start(at))
        } else {
            add()
        };
    }
    // Remove only members that belong to one of this server's disks. Any other member runs on another machine.
    let is_absent = |member: &&&Member| state.absent().any(|disk| disk.meta_server == member.name);
    let absent = members
        .iter()
        .find(is_absent)
        .filter(|_| seated.len() >= wanted.max(3));
    let leaves = |member: &&&Member| slot_of(state, &member.name).is_some_and(|at| leaving.contains(&at));
    let needless = members
        .iter()
        .find(leaves)
        .filter(|_| seated.len() >= wanted.max(1));
    absent
        .or(needless)
        .map(|member| SeatChange::Remove(member.name.clone()))
}
