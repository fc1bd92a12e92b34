//! Decides which DataServers may register, and which blocks they may receive.
//!
//! **One id, one address.** Two live DataServers with the same id (a copied data directory) or the same address are
//! never merged. The registered DataServer stays. The heartbeats of the second one are refused, and [`Conflicts`] keeps
//! the reason for operators. Once the registered DataServer has left, a successor may register at once. An older copy
//! of its directory may not, because the DataServer may only be restarting. A directory that is known to lack
//! acknowledged blocks cannot replace the DataServer until an operator runs `minfs node forget`.
//!
//! **Blocks of another cluster.** A DataServer may store blocks without proof that they belong to this cluster. This
//! happens when the MetaServers have lost their data. Such a DataServer receives no new blocks until an operator admits
//! it. The blocks that it already had are ignored everywhere ([`DataServer::own_from`]).

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use actix::fut::{self, ActorFutureExt, WrapFuture};
use actix::{Context, Handler, ResponseActFuture};
use minfs_daemon::copies::KEEP_DISK;
use minfs_proto::heartbeat::{id_awaited, id_conflict};
use minfs_proto::ids::{BlockId, ID_LIMIT};
use minfs_state::domain::command::{Refusal, UpkeepOp};
use minfs_state::domain::state::{ALL_OWN, DataServer, ServerMode};
use minfs_state::domain::upkeep::block_set::BlockSet;

use super::DataServersActor;
use super::health::{HealthTimeouts, LastHeartbeat};
use super::leader_view::{Heartbeat, LeaderView};
use super::messages::{AdmitDataServer, HeartbeatError, HeartbeatReceived};
use super::registration::committed;

/// The maximum number of conflicts that are remembered.
const MAX_CONFLICTS: usize = 64;

/// When a DataServer is admitted, allocation skips the numbers of its foreign blocks below this limit. Higher numbers
/// need not be skipped, because allocation never reaches them in practice.
const SKIPPED_BELOW: u64 = ID_LIMIT / 2;

/// The id and the address of a DataServer.
type Claim = (String, String);

/// A conflict between a registered DataServer and a rival that claims the same id or address.
#[derive(Debug)]
struct Conflict {
    /// When the last message from the rival arrived.
    seen: Instant,
    /// True if a heartbeat of the rival was refused. False if the rival only announced that it is stopping.
    waits: bool,
    /// Whether the registered DataServer has sent a heartbeat since the rival appeared. Until it does, the rival may be
    /// the same DataServer at a new address.
    is_proven: bool,
}

/// The recent conflicts over ids and addresses, keyed by the registered DataServer and its rival.
#[derive(Debug, Default)]
pub struct Conflicts(BTreeMap<(Claim, Claim), Conflict>, OldDirectories);

/// Maps the address of each outdated data directory to the reason for refusing it and the time of its last heartbeat.
type OldDirectories = BTreeMap<String, (String, Instant)>;

impl Conflicts {
    /// Records that `other` claims the id or address of the registered DataServer `known`. `waits` is true if `other`
    /// is trying to register. Returns the message that explains why `other` is refused.
    pub fn report(
        &mut self,
        known: &DataServer,
        other: Claim,
        waits: bool,
        now: Instant,
        lasts: Duration,
    ) -> String {
        self.0
            .retain(|_, conflict| now.saturating_duration_since(conflict.seen) < lasts);
        let claims = ((known.id.clone(), known.addr.clone()), other);
        let before = self.0.remove(&claims);
        let is_proven = before.as_ref().is_some_and(|before| before.is_proven);
        let why = describe(&claims, is_proven);
        if self.0.len() < MAX_CONFLICTS {
            if waits && before.is_none() {
                log::warn!("{why}");
            }
            self.0.insert(
                claims,
                Conflict {
                    seen: now,
                    waits,
                    is_proven,
                },
            );
        }
        why
    }

    /// Records that the leader has refused the outdated data directory of the DataServer at `addr`.
    fn report_old_directory(&mut self, addr: &str, why: String, now: Instant, lasts: Duration) {
        self.1
            .retain(|_, (_, seen)| now.saturating_duration_since(*seen) < lasts);
        if self.1.len() < MAX_CONFLICTS && self.1.insert(addr.to_owned(), (why.clone(), now)).is_none() {
            log::error!("{why}");
        }
    }

    /// Records an accepted heartbeat. This ends the conflicts in which the sender was the refused rival. It confirms
    /// the conflicts in which the sender is the registered DataServer, because both DataServers evidently exist.
    pub fn accepted(&mut self, id: &str, addr: &str) {
        self.1.remove(addr);
        let is_sender = |claim: &Claim| claim.0 == id && claim.1 == addr;
        self.0.retain(|claims, conflict| {
            if is_sender(&claims.0) && !std::mem::replace(&mut conflict.is_proven, true) {
                log::error!("{}", describe(claims, true));
            }
            !is_sender(&claims.1)
        });
    }

    /// Returns a message for each conflict whose refused DataServer was heard from within the last `lasts`.
    pub fn current(&self, now: Instant, lasts: Duration) -> Vec<String> {
        let old = self
            .1
            .values()
            .filter(|(_, seen)| now.saturating_duration_since(*seen) < lasts);
        self.0
            .iter()
            .filter(|(_, conflict)| conflict.waits || conflict.is_proven)
            .filter(|(_, conflict)| now.saturating_duration_since(conflict.seen) < lasts)
            .map(|(claims, conflict)| describe(claims, conflict.is_proven))
            .chain(old.map(|(why, _)| why.clone()))
            .collect()
    }
}

fn describe(((known, holder), (id, addr)): &(Claim, Claim), is_proven: bool) -> String {
    match (known == id, is_proven) {
        (true, true) => format!("{}; remove that one, {KEEP_DISK}", id_conflict(id, holder, addr)),
        (true, false) => id_awaited(id, holder, addr),
        (false, true) => format!(
            "two DataServers claim the address {addr}, {known} and {id}: {id} is refused; give it an address of its own"
        ),
        (false, false) => {
            format!(
                "DataServer {id} reports from {addr}, where {known} was last: it waits until {known} has timed out"
            )
        }
    }
}

/// Refuses a heartbeat if another live DataServer has the same id or the same address.
pub fn check_unique(
    received: &HeartbeatReceived,
    servers: &[DataServer],
    view: &mut LeaderView,
    timeouts: HealthTimeouts,
    now: Instant,
) -> Result<(), Refusal> {
    let HeartbeatReceived { id, addr, .. } = received;
    let is_present = |known: &DataServer| {
        let last = view.last_heartbeat(known.server);
        // If a DataServer advertises no host, each MetaServer may see it at a different address. So the record may
        // contain the address that the previous leader saw.
        let moved_with_the_leader = received.addr_is_derived && matches!(last, LastHeartbeat::NoneSince(_));
        let makes_room = view.has_left(known.server) && !(received.is_outdated && known.id == *id);
        timeouts.alive(known.status, last, now) && !makes_room && !moved_with_the_leader
    };
    let rival = servers
        .iter()
        .find(|known| (known.id == *id) != (known.addr == *addr) && is_present(known));
    let Some(known) = rival else {
        return check_newest(received, servers, view, timeouts, now);
    };
    let other = (id.clone(), addr.clone());
    let conflict = view
        .conflicts
        .report(known, other, true, now, timeouts.heartbeat_timeout);
    Err(Refusal::about_servers(conflict))
}

/// Refuses an outdated copy of the data directory of a DataServer that is not running. If the copy could register, the
/// newer directory would later be refused as the copy, and the blocks that only the newer directory contains would be
/// lost.
fn check_newest(
    received: &HeartbeatReceived,
    servers: &[DataServer],
    view: &mut LeaderView,
    timeouts: HealthTimeouts,
    now: Instant,
) -> Result<(), Refusal> {
    let HeartbeatReceived {
        id, addr, known_at, ..
    } = received;
    let is_newer = |known: &&DataServer| {
        let is_another =
            received.lacks_acknowledged || !known_at.is_empty() && !known_at.contains(&known.addr);
        known.id == *id && known.addr != *addr && known.mode != ServerMode::Forgotten && is_another
    };
    let Some(known) = servers
        .iter()
        .find(is_newer)
        .filter(|_| !received.addr_is_derived)
    else {
        return Ok(());
    };
    let why = format!(
        "the data directory at {addr} is an old one of DataServer {id}, and lacks the blocks that the one at {} has taken since. \
         Start that one. If it is lost for good, run `minfs node forget {id}`, and the old one takes its place",
        known.addr
    );
    view.conflicts
        .report_old_directory(addr, why.clone(), now, timeouts.heartbeat_timeout);
    Err(Refusal::about_servers(why))
}

/// Determines [`DataServer::own_from`] for a new DataServer from its first block report. All block numbers that this
/// cluster has allocated are below `numbers_end`.
pub fn own_from(
    received: &HeartbeatReceived,
    heartbeat: &Heartbeat,
    servers: &[DataServer],
    numbers_end: u64,
) -> Option<BlockId> {
    let Some(held) = heartbeat.held() else {
        return ALL_OWN;
    };
    // A DataServer may get a new id at every start. An earlier record with the same address then describes the same
    // disk.
    let before = servers.iter().rev().find(|known| known.addr == received.addr);
    let allocated = *held.start() > 0 && *held.end() < numbers_end;
    match before {
        Some(before) if allocated || before.own_from != ALL_OWN => before.own_from,
        Some(_) | None if received.of_this_cluster => ALL_OWN,
        Some(_) | None => None,
    }
}

/// Builds the command that admits the DataServer `known`. After the command, new blocks get higher numbers than the
/// blocks on all DataServers that were waiting for admission.
///
/// # Errors
/// The DataServer needs no admission, or has not reported to this leader.
pub fn admission(known: &DataServer, servers: &[DataServer], view: &LeaderView) -> Result<UpkeepOp, Refusal> {
    let refuse = |why: &str| {
        let DataServer { id, addr, .. } = known;
        Err(Refusal::about_servers(format!("DataServer {id} at {addr} {why}")))
    };
    if known.own_from.is_some() {
        return refuse("takes blocks already");
    }
    if view.reported(known.server).is_none() {
        return refuse("has not reported its blocks yet: start it, and try again");
    }
    let above_blocks_of = |server: &DataServer| {
        let lists = view
            .reported(server.server)
            .into_iter()
            .flat_map(|(lists, _)| lists);
        let highest = lists.filter_map(|list| list.last_whole_below(SKIPPED_BELOW));
        highest.max().map_or(BlockId(0), |highest| BlockId(highest + 1))
    };
    // Skip the block numbers of all DataServers that wait for admission, not only those of `known`. A block that is
    // written afterwards can then be placed on any of them once it is admitted.
    let not_admitted = servers.iter().filter(|other| other.own_from.is_none());
    Ok(UpkeepOp::AdmitDataServer {
        server: known.server,
        own_from: above_blocks_of(known),
        next_block: not_admitted.map(above_blocks_of).max().unwrap_or(BlockId(0)),
    })
}

/// Returns the blocks and shards in `report` that may belong to this cluster. Shards are left out if the DataServer is
/// too old to serve them.
pub fn own_part(report: &BlockSet, known: &DataServer) -> BlockSet {
    let Some(BlockId(from)) = known.own_from else {
        return BlockSet::default();
    };
    let own = report.starting_at(from);
    own.without_shards_below(if known.assembles_wide { from } else { u64::MAX })
}

impl Handler<AdmitDataServer> for DataServersActor {
    type Result = ResponseActFuture<Self, Result<(), HeartbeatError>>;

    fn handle(&mut self, request: AdmitDataServer, _: &mut Context<Self>) -> Self::Result {
        let servers = match self.servers() {
            Ok(servers) => servers,
            Err(error) => return Box::pin(fut::err(HeartbeatError::Unavailable(error.to_string()))),
        };
        if self.admit_blank(&request.name, &servers) {
            return Box::pin(fut::ok(()));
        }
        let Some(view) = &self.view else {
            return Box::pin(fut::err(HeartbeatError::NotLeader));
        };
        let named = |known: &&DataServer| known.id == request.name || known.addr == request.name;
        // Search the newest records first, because an older record may have the same address.
        let op = match servers.iter().rev().find(named) {
            Some(known) => admission(known, &servers, view),
            None => Err(Refusal::not_found(format!("no DataServer {}", request.name))),
        };
        let op = match op {
            Ok(op) => op,
            Err(refusal) => return Box::pin(fut::err(HeartbeatError::Refused(refusal))),
        };
        let proposal = self.proposer.propose(op).into_actor(self);
        Box::pin(proposal.map(move |answer, actor, _| {
            committed(answer)?;
            log::warn!("DataServer {} was admitted by an operator", request.name);
            actor.record_changed();
            Ok(())
        }))
    }
}
