//! The data about DataServers that only the leader keeps, in memory: their heartbeats, block reports and pending
//! orders.
//!
//! Invariant: this node received or planned all of this data in one term. The actor creates a new [`LeaderView`] when
//! this node becomes the leader, and drops it when the node stops leading.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

use minfs_proto::data::reports::BlockChanges;
use minfs_proto::ids::{BlockId, ServerId};
use minfs_state::domain::upkeep::block_set::BlockSet;
use tokio::sync::watch;

use super::admission::{Conflicts, Sender};
use super::allocation::{Contact, Contacts};
use super::block_report::{BlockReport, ReportChange};
use super::doubts::Doubts;
use super::health::{LastHeartbeat, Space};
use super::messages::HeartbeatReceived;
use super::orders::{Orders, Rewrites};

/// The heartbeats, block reports, and pending copy and delete orders of all DataServers during one term of this leader.
pub struct LeaderView {
    term: u64,
    since: Instant,
    /// The last contact with each DataServer. The contacts are in a watch channel because the Raft node also reads
    /// them.
    contacts: watch::Sender<Contacts>,
    reports: BTreeMap<ServerId, LastReport>,
    /// The copies and deletions that the DataServers must carry out.
    pub orders: Orders,
    /// The replicas that do not count although they are reported.
    pub doubts: Doubts,
    /// The sender of the last accepted heartbeat for each DataServer id.
    pub senders: BTreeMap<String, Sender>,
    /// The DataServers that are currently allowed to send their full list of blocks.
    pub list_turns: super::list_turns::ListTurns,
    /// The progress of the orders that tell DataServers to rewrite fragmented files.
    pub rewrites: Rewrites,
    /// DataServers that are refused because another one has the same id or address.
    pub conflicts: Conflicts,
    /// The empty data directories that have reported, keyed by the registered DataServer whose id or address they
    /// claim.
    pub blank: BTreeMap<ServerId, BlankDirectory>,
}

/// An empty data directory that claims the id or address of a registered DataServer.
pub struct BlankDirectory {
    /// The DataServer id in the directory. It may differ from the registered id.
    pub id: String,
    /// The address of the DataServer that uses the directory, as `host:port`.
    pub addr: String,
    /// When the last heartbeat from this directory's DataServer arrived.
    pub seen: Instant,
    /// Whether an operator has confirmed that the disk is new.
    pub admitted: bool,
}

impl BlankDirectory {
    /// Returns whether this directory's DataServer has sent a heartbeat within the last `lasts`.
    pub fn is_current(&self, now: Instant, lasts: Duration) -> bool {
        now.saturating_duration_since(self.seen) < lasts
    }
}

/// The last block report of one DataServer.
#[derive(Default)]
struct LastReport {
    report: BlockReport,
    /// When the report arrived.
    at: Option<Instant>,
    at_ms: i64,
    disk_failure: Option<String>,
}

/// The block report in a heartbeat: either the changes, or a full list.
pub enum Report {
    /// A report of changes: the number that identifies the DataServer's process, and the blocks that changed.
    Changes(u64, BlockChanges),
    /// A full list of blocks, already compared with the leader's previous list.
    List {
        /// The [`BlockReport::digest`] of the previous list.
        before: u64,
        /// The blocks in the new list.
        after: BlockReport,
        /// How the new list differs from the previous list.
        change: ReportChange,
    },
}

/// The part of a heartbeat that the leader keeps.
pub struct Heartbeat {
    /// When the heartbeat arrived, on the monotonic clock.
    pub at: Instant,
    /// When the heartbeat arrived, in Unix milliseconds.
    pub at_ms: i64,
    /// The blocks that the DataServer reported.
    pub report: Report,
    /// The space on the disk.
    pub space: Space,
    /// The number of the connection on which the heartbeat arrived. See [`HeartbeatReceived::connection`].
    pub connection: u64,
    /// Why the DataServer's disk has failed, if it has. See [`HeartbeatReceived::disk_failure`].
    pub disk_failure: Option<String>,
}

impl Heartbeat {
    /// Builds a `Heartbeat` by moving the block report out of `received`. `at` and `at_ms` are the time of arrival. A
    /// full list is compared with the previous list `last`, which is slow if the list is long.
    pub fn take(
        received: &mut HeartbeatReceived,
        mut last: BlockReport,
        (at, at_ms): (Instant, i64),
    ) -> Self {
        let report = match received.changes.take() {
            Some((process, changes)) => Report::Changes(process, changes),
            None => Report::List {
                before: last.digest(),
                change: last.replace(&std::mem::take(&mut received.blocks)),
                after: last,
            },
        };
        Heartbeat {
            at,
            at_ms,
            report,
            space: Space {
                free: received.free_space,
                total: received.total_capacity,
            },
            connection: received.connection,
            disk_failure: received.disk_failure.take(),
        }
    }

    /// Returns the range from the lowest to the highest block number on the DataServer, including damaged blocks.
    pub fn held(&self) -> Option<RangeInclusive<u64>> {
        match &self.report {
            Report::Changes(_, changes) => changes.held.clone(),
            Report::List { after, .. } => {
                let spans = after.blocks()?.into_iter().filter_map(BlockSet::span);
                spans.reduce(|one, other| *one.start().min(other.start())..=*one.end().max(other.end()))
            }
        }
    }
}

impl LeaderView {
    /// Creates the view of a new leader, which has received no heartbeats yet. `orders` is an empty queue of orders.
    /// The view publishes its contacts with DataServers in `contacts`.
    pub fn new(term: u64, since: Instant, orders: Orders, contacts: watch::Sender<Contacts>) -> Self {
        contacts.send_modify(|contacts| contacts.begin(term, since));
        LeaderView {
            term,
            since,
            contacts,
            reports: BTreeMap::new(),
            orders,
            doubts: Doubts::default(),
            senders: BTreeMap::new(),
            list_turns: Default::default(),
            rewrites: Rewrites::default(),
            conflicts: Conflicts::default(),
            blank: BTreeMap::new(),
        }
    }

    /// The term that this node leads.
    pub fn term(&self) -> u64 {
        self.term
    }

    /// When this node became leader.
    pub fn since(&self) -> Instant {
        self.since
    }

    /// Notes that a DataServer was registered. If it has not sent a heartbeat yet, its heartbeat timeout starts at
    /// `now`.
    pub fn registered(&mut self, server: ServerId, now: Instant) {
        self.contacts.send_modify(|contacts| {
            contacts.heard.entry(server).or_insert(Contact::new(now));
        });
    }

    /// Notes that a DataServer is shutting down, or that its `connection` has closed. Returns whether this changed
    /// anything. A closed connection is ignored if the last heartbeat arrived on a different connection.
    pub fn left(&mut self, server: ServerId, connection: Option<u64>) -> bool {
        let has_left = self.contacts.send_if_modified(|contacts| {
            let heard = &mut contacts.heard;
            let contact = match connection {
                None => heard.entry(server).or_insert(Contact::new(self.since)),
                Some(connection) => match heard.get_mut(&server) {
                    Some(contact) if contact.connection == connection => contact,
                    Some(_) | None => return false,
                },
            };
            !std::mem::replace(&mut contact.left, true)
        });
        if has_left {
            self.orders.interrupted(server);
        }
        has_left
    }

    /// Notes that a DataServer is running without its disk. The DataServer counts as having left, and gets no new
    /// blocks even if too few other DataServers remain.
    pub fn lost_disk(&mut self, server: ServerId) {
        self.contacts.send_modify(|contacts| {
            let contact = contacts.heard.entry(server).or_insert(Contact::new(self.since));
            (contact.left, contact.without_disk) = (true, true);
        });
    }

    /// Returns whether a DataServer has shut down, or lost its connection or disk, since its last heartbeat.
    pub fn has_left(&self, server: ServerId) -> bool {
        self.contact(server).is_some_and(|contact| contact.left)
    }

    /// Stores a heartbeat. Returns true if the scheduler may have new work because of it, which is the case if:
    ///
    /// - a replica disappeared although its removal was not ordered;
    /// - a replica is newly damaged;
    /// - the disk has failed, or works again;
    /// - an ordered copy has arrived;
    /// - the leader's list of the DataServer's blocks has become complete, or has stopped matching the DataServer's
    ///   digest.
    ///
    /// New blocks that clients have written do not count, and neither does an empty first report.
    pub fn keep(&mut self, server: ServerId, heartbeat: Heartbeat) -> bool {
        // A DataServer that returns, or uses a new connection, may have restarted and lost its orders. Copies that were
        // ordered while it was away have failed, too.
        let is_back = |last: Contact| last.left || last.connection != heartbeat.connection;
        if self.contact(server).is_some_and(is_back) {
            self.orders.interrupted(server);
        }
        self.contacts.send_modify(|contacts| {
            let last = contacts.heard.get(&server);
            let contact = Contact {
                at: last.map_or(heartbeat.at, |last| last.at.max(heartbeat.at)),
                heartbeats: last.map_or(0, |last| last.heartbeats) + 1,
                connection: heartbeat.connection,
                left: false,
                space: heartbeat.space,
                without_disk: heartbeat.disk_failure.is_some(),
            };
            contacts.heard.insert(server, contact);
            contacts.withdrawn.remove(&server);
        });
        self.blank.remove(&server);
        let last = self.reports.entry(server).or_default();
        let was_in_step = last.report.blocks().is_some();
        let is_first = last.at.is_none();
        let (change, is_exact) = match heartbeat.report {
            // A newer heartbeat may have been stored while another thread was comparing this long list.
            Report::List { .. } if last.at > Some(heartbeat.at) => return false,
            Report::List {
                before,
                after,
                change,
            } => (
                change,
                std::mem::replace(&mut last.report, after).digest() == before,
            ),
            Report::Changes(process, changes) => match last.report.change(process, &changes) {
                Some(change) => (change, true),
                None => return false,
            },
        };
        (last.at, last.at_ms) = (Some(heartbeat.at), heartbeat.at_ms);
        let disk_changed = last.disk_failure.is_some() != heartbeat.disk_failure.is_some();
        last.disk_failure = heartbeat.disk_failure;
        match &last.disk_failure {
            _ if !disk_changed => (),
            Some(why) => {
                log::error!("the disk of DataServer number {server} has failed: {why:?}");
                self.orders.disk_failed(server);
            }
            None => log::warn!("the disk of DataServer number {server} works again"),
        }
        let Some([blocks, _]) = last.report.blocks() else {
            if was_in_step {
                self.orders.drop_surplus();
            }
            return was_in_step;
        };
        self.orders.heard(server, heartbeat.at);
        self.doubts.reported(server, blocks);
        if was_in_step && is_exact && !disk_changed && change.is_none() {
            return false;
        }
        log::debug!(
            "DataServer number {server}: {} blocks appeared in its report, {} went, {} are newly damaged",
            change.added,
            change.removed.len(),
            change.corrupted
        );
        let mut removed = change.removed.iter();
        let lost = removed.any(|&block| !self.orders.has_ordered_removal(server, BlockId(block)));
        let worse = lost || !is_exact || disk_changed || change.corrupted > 0;
        if worse {
            self.orders.drop_surplus();
        }
        let arrived = self.orders.reported(server, blocks);
        worse || arrived > 0 || !(was_in_step || is_first && blocks.is_empty())
    }

    /// When the last heartbeat of a DataServer arrived.
    pub fn last_heartbeat(&self, server: ServerId) -> LastHeartbeat {
        match self.contact(server) {
            Some(contact) => LastHeartbeat::At(contact.at),
            None => LastHeartbeat::NoneSince(self.since),
        }
    }

    /// The space that a DataServer reported.
    pub fn space(&self, server: ServerId) -> Space {
        self.contact(server)
            .map_or_else(Space::default, |contact| contact.space)
    }

    fn contact(&self, server: ServerId) -> Option<Contact> {
        self.contacts.borrow().heard.get(&server).copied()
    }

    /// Returns the leader's list of a DataServer's blocks, which may be incomplete. Returns `None` before the first
    /// heartbeat.
    pub fn report(&self, server: ServerId) -> Option<&BlockReport> {
        self.reports.get(&server).map(|last| &last.report)
    }

    /// Returns the good and the damaged blocks of a DataServer, and the time of its last report in Unix milliseconds.
    /// Returns `None` unless the leader has a complete list that matches the DataServer's digest.
    pub fn reported(&self, server: ServerId) -> Option<([&BlockSet; 2], i64)> {
        let last = self.reports.get(&server)?;
        Some((last.report.blocks()?, last.at_ms))
    }

    /// Returns why the DataServer's disk has failed, or `None` if it reported no failure. See
    /// [`HeartbeatReceived::disk_failure`].
    pub fn disk_failure(&self, server: ServerId) -> Option<String> {
        self.reports.get(&server)?.disk_failure.clone()
    }
}
