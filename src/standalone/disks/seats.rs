//! Which disks have MetaServers: three, or five if there are five disks, each on a device of its own. A disk that is
//! drained or forgotten gives its MetaServer to another one.
//!
//! The members of the cluster are the only record of that. One step looks at them, and makes at most one change.
//!
//! Invariant: a MetaServer goes on alone only if it is one of exactly two voters. Then it has all that was acknowledged
//! while both voted.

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

/// The time between two steps while something is lacking, and otherwise.
const INTERVAL: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(30));

/// The time between two steps with two voters. The witness lags behind their log by at most so much.
const WITNESS_INTERVAL: Duration = Duration::from_secs(2);

/// The limit of a request.
const TIMEOUT: Duration = Duration::from_secs(2);

/// How long one of two MetaServers is away before the other goes on alone. A process that has crashed is back sooner.
const ALONE_AFTER: Duration = Duration::from_secs(3);

/// How long the start waits while no process starts, and nothing else changes.
const PATIENCE: Duration = Duration::from_secs(12);

/// Subjects of problems.
const NO_MAJORITY: &str = "majority";
const NOT_ALONE: &str = "witness";

/// The next change of the members.
#[derive(Debug, PartialEq, Eq)]
enum Change {
    /// The slot needs a MetaServer.
    Start(usize),
    Add(String),
    Remove(String),
    /// A new member is being filled.
    Wait,
}

/// Returns when the disks that are there serve, and fails if too few are.
pub(super) async fn until_ready(shared: &Shared) -> Result<()> {
    let mut last = (String::new(), Instant::now());
    while let Err(lacks) = step(shared).await {
        let (lacks, is_starting) = (
            lacks.to_string(),
            shared
                .borrow()
                .slots
                .iter()
                .any(|slot| slot.status == Status::Starting),
        );
        if is_starting || lacks != last.0 && shared.borrow().has_leader {
            last = (lacks, Instant::now());
        } else if last.1.elapsed() > PATIENCE {
            if !shared.borrow().has_leader {
                return Err(too_few(&shared.borrow()));
            }
            say(&format!("warning: {lacks}"));
            break;
        }
        sleep(INTERVAL.0).await;
    }
    Ok(())
}

/// Goes on while disks go and come. Returns when none is left.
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
        let (has_leader, why) = (shared.borrow().has_leader, too_few(&shared.borrow()));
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

fn too_few(state: &State) -> Box<dyn Error + Send + Sync> {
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

/// The answers of the MetaServers that run, and a client of these.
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

/// Lets the witness know of the last changes before a stop.
pub(super) async fn tell_witness(shared: &Shared) {
    if shared.borrow().set.witness.is_some()
        && let Ok((_, statuses)) = statuses(shared, TIMEOUT / 4).await
        && let Some(leader) = leader_of(&statuses)
    {
        witness::update(shared, leader, false).await;
    }
}

/// Makes the next change. Fails with what is lacking.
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

    let (mut lacks, mut blank, mut drained) = (None, Vec::new(), Vec::new());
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
                // Its label shows that the disk is mounted.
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
    // An operator has removed these.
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
        Some(Change::Start(at)) => shared.send_modify(|state| {
            (state.slots[at].restart, state.slots[at].status) =
                (Some(Preparation::Nothing), Status::Starting);
        }),
        Some(Change::Add(ref addr)) => request(addr.clone(), String::new()).await?,
        Some(Change::Remove(ref name)) => request(String::new(), name.clone()).await?,
        Some(Change::Wait) => {}
    }
    let voters = leader.members.iter().filter(|member| member.voter).count();
    Err(format!("a MetaServer is being added or removed, and {voters} vote").into())
}

/// Makes it a problem if the process of a disk runs, but the leader does not hear from its DataServer.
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

/// The slot whose MetaServer is one of two voters, if the other one is gone.
fn survivor<'s>(
    state: &State,
    statuses: &'s [GetNodeStatusResponse],
) -> Option<(usize, &'s GetNodeStatusResponse)> {
    let is_gone = |other: &Member| match slot_of(state, &other.name).map(|at| &state.slots[at].status) {
        _ if statuses.iter().any(|it| it.incarnation == other.incarnation) => false,
        Some(Status::Down { since, .. }) => since.elapsed() >= ALONE_AFTER,
        // It has lost its data, or has not answered in time.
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
) -> Option<Change> {
    let members = Vec::from_iter(leader.members.iter().filter(|member| !member.leaving));
    let mut seated = Vec::from_iter(members.iter().filter_map(|member| slot_of(state, &member.name)));
    seated.sort_unstable();
    seated.dedup();
    let lacks_meta = |at: &usize| state.slots[*at].status == Status::Running { has_meta: false };
    if let Some(at) = seated.iter().copied().find(lacks_meta) {
        return Some(Change::Start(at));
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
        return Some(Change::Wait);
    }
    // On a single device, a directory can still be lost by itself.
    let slots = &state.slots;
    let staying = Vec::from_iter((0..slots.len()).filter(|at| !drained.contains(at)));
    let device = |at: usize| &state.first_on_device(&slots[at]).path;
    let devices = BTreeSet::from_iter(staying.iter().map(|at| device(*at))).len();
    let runs = |at: usize| matches!(slots[at].status, Status::Running { .. });
    let shares = |one: usize, other: usize| devices > 1 && device(one) == device(other);
    // Two MetaServers on one device: the later one leaves. This waits until all disks run, because a missing disk has no known device.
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
        return Some(Change::Wait);
    }
    if let Some(at) = free.next() {
        let add = || Some(Change::Add(state.disk_of(&slots[at])?.raft_addr.clone()));
        return if lacks_meta(&at) {
            Some(Change::Start(at))
        } else {
            add()
        };
    }
    // A member that no disk has is of another machine.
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
        .map(|member| Change::Remove(member.name.clone()))
}
