//! Decides which DataServers may register, and which blocks they may receive.
//!
//! **One id, one address.** Two live DataServers with the same id (a copied data directory) or the same address are
//! never merged. The registered DataServer stays. The heartbeats of the second one are refused, and [`Conflicts`] keeps
//! the reason for operators. Once the registered DataServer has left, a successor may register at once. An older copy
//! of its directory may not, because the DataServer may only be restarting. If an old copy does take the DataServer's
//! place, no block is lost: the refused directory hands over what the copy lacks (`OfferBlocks`).
//!
//! **Blocks of another cluster.** A DataServer may store blocks without proof that they belong to this cluster. This
//! happens when the MetaServers have lost their data. Such a DataServer receives no new blocks until an operator admits
//! it. The blocks that it already had are ignored everywhere ([`DataServer::own_from`]).

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use actix::fut::{self, ActorFutureExt, WrapFuture};
use actix::{Context, Handler, ResponseActFuture};
use minfs_daemon::disk::copies::KEEP_DISK;
use minfs_proto::data::heartbeat::{id_awaited, id_conflict};
use minfs_proto::ids::{BlockId, ID_LIMIT};
use minfs_state::domain::command::{Refusal, UpkeepOp};
use minfs_state::domain::state::{ALL_OWN, DataServer};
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
pub struct Conflicts(BTreeMap<(Claim, Claim), Conflict>);

/// The sender of the last accepted heartbeat of a DataServer.
#[derive(Debug)]
pub struct Sender {
    /// See [`HeartbeatReceived::process`].
    pub process: u64,
    /// The DataServer's address.
    pub addr: String,
    /// The applied log index when this leader first accepted a heartbeat from that address. A directory that has seen
    /// only older states is not the one that serves there.
    pub since: u64,
}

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

    /// Records an accepted heartbeat. This ends the conflicts in which the sender was the refused rival. It confirms
    /// the conflicts in which the sender is the registered DataServer, because both DataServers evidently exist.
    pub fn accepted(&mut self, id: &str, addr: &str) {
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
        self.0
            .iter()
            .filter(|(_, conflict)| conflict.waits || conflict.is_proven)
            .filter(|(_, conflict)| now.saturating_duration_since(conflict.seen) < lasts)
            .map(|(claims, conflict)| describe(claims, conflict.is_proven))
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
    let is_outdated = view
        .senders
        .get(id)
        .zip(received.served)
        .is_some_and(|(sender, served)| served < sender.since);
    let is_present = |known: &DataServer| {
        let last = view.last_heartbeat(known.server);
        // If a DataServer advertises no host, each MetaServer may see it at a different address. So the record may
        // contain the address that the previous leader saw.
        let moved_with_the_leader = received.addr_is_derived && matches!(last, LastHeartbeat::NoneSince(_));
        let makes_room = view.has_left(known.server) && !(is_outdated && known.id == *id);
        timeouts.alive(known.status, last, now) && !makes_room && !moved_with_the_leader
    };
    let rival = servers
        .iter()
        .find(|known| (known.id == *id) != (known.addr == *addr) && is_present(known));
    let Some(known) = rival else {
        return Ok(());
    };
    let other = (id.clone(), addr.clone());
    let conflict = view
        .conflicts
        .report(known, other, true, now, timeouts.heartbeat_timeout);
    Err(Refusal::about_servers(conflict))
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

/// Returns the blocks and shards in `report` that may belong to this cluster. Shards are left out if the DataServer
/// cannot serve them.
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
