//! Chooses the DataServers for new blocks.
//!
//! The registry publishes [`Contacts`]: when the leader last heard from each DataServer, how much space the DataServer
//! has, and whether it has left. The Raft node plans allocations with an [`AllocationPlanner`], which watches the
//! contacts and reads the records of the DataServers from the replicated state. So planning needs no message between
//! actors. In the other direction, the planner publishes its [`SpaceRefusals`], which the registry adds to its reports.
//!
//! A new leader can plan at once. It ignores contacts from other terms, and relies on the record of a DataServer until
//! the first heartbeat arrives.
//!
//! Old clients do not notice a failed write, so a block that is placed on a dead DataServer is lost. Therefore these
//! DataServers get no new blocks, even before their heartbeats are overdue:
//!
//! - a DataServer that has left (see `leaving`);
//! - a DataServer that has sent a new leader no heartbeat while another has already sent two. It may have died together
//!   with the old leader, on the same machine;
//! - a DataServer in maintenance.
//!
//! There are two exceptions. First, these DataServers are used after all if fewer than `cluster.min_write_replicas`
//! others remain. This matters when etcd stalls, because every DataServer then appears to have left.
//!
//! Second, two heartbeats can arrive in quick succession, so a DataServer that has not reported yet may well be
//! running. In its first seconds, a leader therefore uses such DataServers for a staged write that would otherwise get
//! too few replicas. This is safe because the client of a staged write notices a failure.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use minfs_proto::blocks::QUORUM;
use minfs_proto::errors::refusals;
use minfs_proto::ids::ServerId;
use minfs_proto::v1::Wishes;
use minfs_raft::clock::Clock;
use minfs_state::domain::blocks::failure_domains::{DISK_ZONE, FailureDomains, places, spread};
use minfs_state::domain::blocks::placement;
use minfs_state::domain::command::{AllocationPlan, Refusal};
use minfs_state::domain::content::inline;
use minfs_state::domain::history::held_space::snapshots_holding_space;
use minfs_state::domain::state::{DataServer, ServerMode, Stamp};
use minfs_state::domain::tables::ReadTables;
use minfs_state::storage::StateReader;
use tokio::sync::watch;

use super::health::{LastHeartbeat, Space};
use super::{DataServersSettings, records};

/// The recent contacts of this node with the DataServers. They are kept in memory, and are not part of the replicated
/// state.
#[derive(Debug, Default)]
pub struct Contacts {
    /// The term that this node leads and the time at which it began to lead, or `None` while it does not lead.
    leadership: Option<Leadership>,
    /// The last contact with each DataServer since this node became the leader.
    pub(super) heard: BTreeMap<ServerId, Contact>,
    /// DataServers whose key in etcd is gone, and that have sent no heartbeat since. Kept while other nodes lead, too:
    /// a new leader has received no heartbeats yet.
    pub(super) withdrawn: BTreeSet<ServerId>,
}

/// The allocations that failed only because DataServers were full, in the last term that had such a failure.
#[derive(Clone, Copy, Debug, Default)]
pub struct SpaceRefusals {
    term: u64,
    count: u64,
}

impl SpaceRefusals {
    /// Returns how many allocations this node has refused as the leader of `term`.
    pub(super) fn in_term(self, term: u64) -> u64 {
        if self.term == term { self.count } else { 0 }
    }
}

#[derive(Clone, Copy, Debug)]
struct Leadership {
    term: u64,
    since: Instant,
}

/// The last contact of one DataServer with this leader.
#[derive(Clone, Copy, Debug)]
pub(super) struct Contact {
    /// When the DataServer sent its last heartbeat, or was registered.
    pub at: Instant,
    /// How many heartbeats the DataServer has sent to this leader.
    pub heartbeats: u64,
    /// [`HeartbeatReceived::connection`](super::messages::HeartbeatReceived::connection) of the last heartbeat.
    pub connection: u64,
    /// Whether the DataServer has announced its shutdown, or lost its connection, since its last heartbeat.
    pub left: bool,
    /// The free and total disk space that the DataServer reported.
    pub space: Space,
    /// Whether the DataServer's disk has failed or is not mounted.
    pub without_disk: bool,
}

impl Contact {
    /// Creates the contact of a DataServer that has not sent a heartbeat yet.
    pub fn new(at: Instant) -> Self {
        Contact {
            at,
            heartbeats: 0,
            connection: 0,
            left: false,
            space: Space::default(),
            without_disk: false,
        }
    }
}

impl Contacts {
    /// Resets the contacts because this node became the leader of `term` at the time `since`.
    pub(super) fn begin(&mut self, term: u64, since: Instant) {
        self.leadership = Some(Leadership { term, since });
        self.heard.clear();
    }

    /// Clears the contacts because this node has stopped leading.
    pub(super) fn end(&mut self) {
        self.leadership = None;
        self.heard.clear();
    }

    /// Returns the DataServers on which the leader of `term` may place new blocks.
    fn targets(
        &self,
        term: u64,
        servers: &[DataServer],
        settings: &DataServersSettings,
        now: Instant,
        is_staged: bool,
    ) -> Targets {
        let current = self.leadership.filter(|leadership| leadership.term == term);
        let timeouts = settings.timeouts();
        // Once one DataServer has sent two heartbeats, every running DataServer has probably sent its first.
        let all_are_due = self.heard.values().any(|contact| contact.heartbeats > 1);
        let mut targets = Targets::default();
        let mut present = Vec::new();
        let mut unheard = Vec::new();
        let places = places(servers.iter().map(|known| (&*known.zone, &*known.addr)));
        let may_take = |known: &DataServer| known.own_from.is_some() && known.mode != ServerMode::Draining;
        for (known, place) in servers.iter().zip(places).filter(|(known, _)| may_take(known)) {
            let contact = current.and_then(|_| self.heard.get(&known.server));
            if contact.is_some_and(|contact| contact.without_disk) {
                continue;
            }
            let last = match contact {
                Some(contact) => LastHeartbeat::At(contact.at),
                None => LastHeartbeat::NoneSince(current.map_or(now, |leadership| leadership.since)),
            };
            let takes_blocks =
                |space| timeouts.takes_blocks(known.status, last, space, settings.block_size, now);
            if takes_blocks(contact.map_or_else(Space::default, |contact| contact.space)) {
                targets.servers.push((known.server, place));
                if !self.withdrawn.contains(&known.server) && known.mode == ServerMode::Normal {
                    match contact {
                        None if all_are_due => unheard.push((known.server, place)),
                        Some(contact) if contact.left => {}
                        None | Some(_) => present.push((known.server, place)),
                    }
                }
            } else if takes_blocks(Space::default()) {
                targets.full.push(place);
            }
        }
        let is_new = current.is_some_and(|it| now < it.since + settings.heartbeat_timeout / 2);
        if present.len() >= settings.replicas.at_least as usize {
            if is_staged && is_new && present.len() < settings.replicas.wanted as usize {
                present.append(&mut unheard);
                present.sort_by_key(|(server, _)| *server);
            }
            targets.servers = present;
        }
        targets
    }
}

/// Returns whether a DataServer is allowed to receive new blocks, regardless of whether it is running or has space at
/// present.
fn may_take_later(known: &DataServer) -> bool {
    known.own_from.is_some() && !matches!(known.mode, ServerMode::Draining | ServerMode::Forgotten)
}

/// The candidates for new blocks, as found by [`Contacts::targets`].
#[derive(Debug, Default)]
struct Targets {
    /// The DataServers that can receive new blocks, sorted by number.
    servers: Vec<(ServerId, FailureDomains)>,
    /// The failure domains of the DataServers that are healthy but have no space for a block.
    full: Vec<FailureDomains>,
}

impl Targets {
    /// Keeps only one DataServer per device if there are several devices, but fewer than `wanted`. Otherwise two
    /// replicas on one device could satisfy a writer's quorum. The upkeep adds the remaining replicas later. `start`
    /// rotates the choice among the DataServers of a device.
    fn count_devices(&mut self, all: &[DataServer], wanted: usize, start: u64) {
        let devices = all
            .iter()
            .filter(|known| may_take_later(known))
            .map(|known| &known.zone);
        let devices = BTreeSet::from_iter(devices.filter(|zone| zone.starts_with(DISK_ZONE)));
        if devices.len() < 2 {
            return;
        }
        let open = spread(self.servers.iter().map(|(_, place)| *place)).zones;
        let shares = |server: &ServerId| {
            all.iter()
                .any(|it| it.server == *server && devices.contains(&it.zone))
        };
        if (1..wanted).contains(&open) && self.servers.iter().all(|(server, _)| shares(server)) {
            let mut seen = BTreeSet::new();
            let turns = start % self.servers.len() as u64;
            self.servers.rotate_left(turns as usize);
            self.servers.retain(|(_, place)| seen.insert(place.zone));
            self.servers.sort_by_key(|(server, _)| *server);
        }
    }

    /// Returns whether `replicas` replicas could be spread over more failure domains if no DataServer were full.
    fn are_crowded(&self, replicas: usize) -> bool {
        let open = self.servers.iter().map(|(_, place)| *place);
        let now = spread(open.clone());
        let best = spread(open.chain(self.full.iter().copied()));
        now.zones < best.zones.min(replicas) || now.hosts < best.hosts.min(replicas)
    }
}

/// Chooses the DataServers for new blocks. The Raft node uses the planner while it is the leader.
pub struct AllocationPlanner {
    settings: DataServersSettings,
    state: StateReader,
    clock: Clock,
    contacts: watch::Receiver<Contacts>,
    refusals: watch::Sender<SpaceRefusals>,
    /// The position in the list of DataServers at which the last allocation started.
    last_start: u64,
    /// When the planner last checked whether full DataServers force replicas into fewer failure domains.
    crowding_checked: Option<Instant>,
    /// A cache of the names of the snapshots that occupy space, valid for the state at this stamp. The names are cached
    /// because clients that are refused for lack of space retry often.
    holding: Option<(Stamp, Vec<String>)>,
}

impl AllocationPlanner {
    /// Creates a planner that reads the contacts which a [`DataServersActor`](super::DataServersActor) publishes.
    pub fn new(
        settings: DataServersSettings,
        state: StateReader,
        clock: Clock,
        contacts: watch::Receiver<Contacts>,
    ) -> Self {
        AllocationPlanner {
            settings,
            state,
            clock,
            contacts,
            refusals: watch::Sender::default(),
            last_start: u64::MAX,
            holding: None,
            crowding_checked: None,
        }
    }

    /// Returns a watch channel with the allocations that this planner has refused for lack of space.
    pub fn watch_refusals(&self) -> watch::Receiver<SpaceRefusals> {
        self.refusals.subscribe()
    }

    /// Checks that the MetaServers may store the content of a small file inline. They accept it only if they can expect
    /// to deliver it to DataServers soon.
    ///
    /// # Errors
    /// Fails if the plan has too few DataServers, if too much inline content is already stored, or if the state cannot
    /// be read.
    pub fn check_inline(&self, plan: &AllocationPlan) -> Result<(), Refusal> {
        let have = plan.servers.len();
        if have < QUORUM.min(plan.replication as usize) {
            return Err(refusals::too_few_for_inline(QUORUM, have).into());
        }
        if !self.has_inline_room(inline::MAX_BYTES) {
            return Err(refusals::too_much_inline().into());
        }
        Ok(())
    }

    fn has_inline_room(&self, most: u64) -> bool {
        let bytes = self.state.read(|view| view.content_bytes());
        bytes.is_ok_and(|bytes| bytes <= most)
    }

    /// Plans an allocation that may include DataServers which are unavailable at present, for content that is delivered
    /// later.
    fn plan_for_later(&self, size: u64) -> Option<AllocationPlan> {
        let servers = records(&self.state, &self.clock).ok()?;
        let places = places(servers.iter().map(|known| (&*known.zone, &*known.addr)));
        let known = servers
            .iter()
            .zip(places)
            .filter(|(known, _)| may_take_later(known));
        let known = Vec::from_iter(known.map(|(known, place)| (known.server, place)));
        let replicas = placement::Replicas {
            at_least: 1,
            ..self.settings.replicas
        };
        placement::plan(&known, size, self.settings.block_size, replicas, self.last_start)
    }

    /// Plans an allocation of `size` bytes (more than 0) for the leader of `term`. Successive allocations start at
    /// successive DataServers.
    ///
    /// # Errors
    /// Fewer DataServers than `cluster.min_write_replicas` take blocks, or the state cannot be read.
    pub fn plan(&mut self, size: u64, term: u64, now: Instant) -> Result<AllocationPlan, Refusal> {
        self.plan_as(false, &Wishes::default(), size, term, now)
    }

    /// Plans an allocation like [`Self::plan`], but also considers whether the write is staged, which DataServers the
    /// writer wants to avoid, and whether the writer can send erasure-coded shards.
    ///
    /// # Errors
    /// Fails if fewer than `cluster.min_write_replicas` DataServers accept blocks, or if the state cannot be read.
    pub fn plan_as(
        &mut self,
        is_staged: bool,
        wishes: &Wishes,
        size: u64,
        term: u64,
        now: Instant,
    ) -> Result<AllocationPlan, Refusal> {
        let servers = records(&self.state, &self.clock).map_err(|error| {
            log::error!("cannot read the DataServers: {error}");
            Refusal::from(refusals::data_servers_unknown(error))
        })?;
        let mut targets = self
            .contacts
            .borrow()
            .targets(term, &servers, &self.settings, now, is_staged);
        self.last_start = self.last_start.wrapping_add(1);
        targets.count_devices(&servers, self.settings.replicas.wanted as usize, self.last_start);
        let DataServersSettings {
            block_size, replicas, ..
        } = self.settings;
        let is_due = self
            .crowding_checked
            .is_none_or(|at| now.duration_since(at).as_secs() >= 60);
        if !targets.full.is_empty() && targets.servers.len() >= replicas.at_least as usize && is_due {
            self.crowding_checked = Some(now);
            if targets.are_crowded(replicas.wanted as usize) {
                log::warn!(
                    "DataServers are full, so new blocks lie on fewer hosts or zones: see `minfs cluster`"
                );
            }
        }
        let among = |fits: &dyn Fn(&DataServer) -> bool| {
            let fit = BTreeSet::from_iter(
                servers
                    .iter()
                    .filter(|it| fits(it) && !wishes.avoid.contains(&it.addr))
                    .map(|it| it.server),
            );
            Vec::from_iter(
                targets
                    .servers
                    .iter()
                    .copied()
                    .filter(|(server, _)| fit.contains(server)),
            )
        };
        // Avoid the DataServers that failed for this writer only if enough others remain.
        let needed = QUORUM
            .min(replicas.wanted as usize)
            .max(replicas.at_least as usize);
        let unfailed = (!wishes.avoid.is_empty())
            .then(|| among(&|_| true))
            .filter(|left| left.len() >= needed);
        let eligible = unfailed.as_ref().unwrap_or(&targets.servers);
        let plan = placement::plan(eligible, size, block_size, replicas, self.last_start)
            .ok_or_else(|| self.too_few(term, targets.servers.len(), targets.full.len()))?;
        let counters = wishes
            .takes_shards
            .then(|| self.state.read(|view| view.counters()).ok());
        let coded = counters.flatten().and_then(|counters| {
            let scheme = counters.erasure?.scheme;
            let places = places(servers.iter().map(|known| (&*known.zone, &*known.addr)));
            let staying = servers
                .iter()
                .zip(places)
                .filter(|(known, _)| may_take_later(known));
            // Wide blocks and shards were introduced in the same release, so `assembles_wide` also means that a
            // DataServer supports shards.
            placement::plan_shards(
                &among(&|known| known.assembles_wide),
                spread(staying.map(|(_, place)| place)),
                scheme,
                &plan,
                size,
                self.last_start,
            )
        });
        Ok(coded.unwrap_or(plan))
    }

    /// Plans a `Write` command that carries `inline` bytes of content. The plan lists no DataServers if there is no
    /// content, or if the MetaServers cannot accept it. In the second case, applying the command refuses only this
    /// `Write`, and not the other changes of the request.
    ///
    /// `has_returned` means that the program has already closed the file, so it cannot be told of a failure. The
    /// MetaServers then accept the content even if no DataServer is available, and keep it until DataServers are back.
    pub fn plan_write(&mut self, inline: u64, has_returned: bool, term: u64, now: Instant) -> AllocationPlan {
        let plan = (inline > 0).then(|| self.plan(inline, term, now).ok()).flatten();
        let plan = if has_returned && inline > 0 && self.has_inline_room(inline::MAX_RETURNED_BYTES) {
            plan.or_else(|| self.plan_for_later(inline))
        } else {
            plan.filter(|plan| self.check_inline(plan).is_ok())
        };
        plan.unwrap_or(AllocationPlan {
            block_size: self.settings.block_size,
            replication: self.settings.replicas.wanted,
            servers: Vec::new(),
            scheme: None,
        })
    }

    /// Returns whether enough space is free for mounts to queue their writes. When space is nearly used up, each
    /// `close` must report whether its bytes fit, so writes cannot be queued.
    ///
    /// An unreachable DataServer counts with the space that it last reported, because queued content can wait in the
    /// MetaServers.
    pub fn has_ample_space(&self) -> bool {
        const AMPLE: u64 = 2 << 30;
        let servers = records(&self.state, &self.clock).unwrap_or_default();
        let contacts = self.contacts.borrow();
        let is_ample = |contact: &&Contact| {
            contact.heartbeats > 0 && !contact.without_disk && !contact.space.is_full(AMPLE)
        };
        let ample = servers
            .iter()
            .filter(|known| may_take_later(known))
            .filter_map(|known| contacts.heard.get(&known.server))
            .filter(is_ample);
        let needed = QUORUM
            .min(self.settings.replicas.wanted as usize)
            .max(self.settings.replicas.at_least as usize);
        ample.count() >= needed
            && self.has_inline_room(inline::MAX_BYTES)
            && self
                .state
                .size()
                .is_ok_and(|size| size.bytes < size.limit / 4 * 3)
    }

    /// Builds the refusal for the case that only `have` DataServers accept blocks, while `full` others lack space. The
    /// refusal does not pass through the Raft log, so it can name the snapshots that occupy space.
    fn too_few(&mut self, term: u64, have: usize, full: usize) -> Refusal {
        let replicas = self.settings.replicas;
        if have + full >= replicas.at_least as usize {
            let count = self.refusals.borrow().in_term(term) + 1;
            self.refusals.send_replace(SpaceRefusals { term, count });
        }
        match (full > 0).then(|| self.held_by()).flatten() {
            Some(held) => refusals::space_is_held(replicas.at_least, have, have + full, full, held).into(),
            None => placement::too_few(replicas, have, full),
        }
    }

    /// Names the snapshots that hold space, if there are any.
    pub fn held_by(&mut self) -> Option<String> {
        let known = self.holding.take();
        let holding = self.state.read(|view| {
            let stamp = view.counters()?.last_stamp;
            match known.filter(|(at, _)| *at == stamp) {
                Some(known) => Ok(known),
                None => Ok((stamp, snapshots_holding_space(view)?)),
            }
        });
        refusals::held_by(&self.holding.insert(holding.ok()?).1)
    }
}
