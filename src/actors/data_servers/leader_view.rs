//! What a leader knows of the DataServers beside the replicated state: their heartbeats, their block reports, and the
//! orders for them.
//!
//! Invariant: everything here was received or planned by this node in one term. The actor makes a new [`LeaderView`]
//! when this node becomes leader, and drops it when the leadership ends.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

use minfs_proto::ids::{BlockId, ServerId};
use minfs_proto::reports::BlockChanges;
use minfs_state::domain::upkeep::block_set::BlockSet;
use tokio::sync::watch;

use super::admission::Conflicts;
use super::allocation::{Contact, Contacts};
use super::block_report::{BlockReport, ReportChange};
use super::health::{LastHeartbeat, Space};
use super::messages::HeartbeatReceived;
use super::orders::{Orders, Rewrites};

/// See the module.
pub struct LeaderView {
    term: u64,
    since: Instant,
    /// Published: the Raft node reads them, too.
    contacts: watch::Sender<Contacts>,
    reports: BTreeMap<ServerId, LastReport>,
    /// What the DataServers must do.
    pub orders: Orders,
    /// Who may send its list of blocks.
    pub list_turns: super::list_turns::ListTurns,
    /// Files that DataServers write anew.
    pub rewrites: Rewrites,
    /// DataServers that are refused because another one has the same id or address.
    pub conflicts: Conflicts,
    /// Empty data directories, by the DataServer whose id or address they have.
    pub blank: BTreeMap<ServerId, BlankDirectory>,
}

/// An empty data directory in the place of a registered DataServer.
pub struct BlankDirectory {
    /// The id in it, which may be a new one.
    pub id: String,
    /// `host:port`.
    pub addr: String,
    /// When its last heartbeat arrived.
    pub seen: Instant,
    /// An operator has said that the disk is new.
    pub admitted: bool,
}

impl BlankDirectory {
    /// Whether its last heartbeat is younger than `lasts`.
    pub fn is_current(&self, now: Instant, lasts: Duration) -> bool {
        now.saturating_duration_since(self.seen) < lasts
    }
}

/// The last block report of one DataServer.
#[derive(Default)]
struct LastReport {
    report: BlockReport,
    /// When it arrived.
    at: Option<Instant>,
    at_ms: i64,
    disk_failure: Option<String>,
}

/// What a heartbeat says of blocks.
pub enum Report {
    /// The number of the DataServer's process, and what has changed.
    Changes(u64, BlockChanges),
    /// A full list, which was compared with the blocks that had the digest `before`.
    List {
        /// See [`BlockReport::digest`].
        before: u64,
        /// The blocks of the list.
        after: BlockReport,
        /// How they differ.
        change: ReportChange,
    },
}

/// The part of a heartbeat that the leader keeps.
pub struct Heartbeat {
    /// When it arrived.
    pub at: Instant,
    /// The same in Unix milliseconds.
    pub at_ms: i64,
    /// The blocks.
    pub report: Report,
    /// The space on the disk.
    pub space: Space,
    /// See [`HeartbeatReceived::connection`].
    pub connection: u64,
    /// See [`HeartbeatReceived::disk_failure`].
    pub disk_failure: Option<String>,
}

impl Heartbeat {
    /// Moves the reports out of `received`, which arrived `at` a time on both clocks. A full list is compared with the `last` one,
    /// which takes as long as the list is.
    pub fn take(
        received: &mut HeartbeatReceived,
        mut last: BlockReport,
        (at, at_ms): (Instant, i64),
    ) -> Self {
        let report = match received.changes.take() {
            Some((process, changes)) => Report::Changes(process, changes),
            None => Report::List {
                before: last.digest(),
                change: last.replace(
                    &std::mem::take(&mut received.blocks),
                    std::mem::take(&mut received.corrupt),
                ),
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

    /// From the lowest block of the DataServer to its highest, good or damaged.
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
    /// The view of a leader that has received no heartbeat and gives no `orders` yet. The view publishes its contacts with
    /// DataServers in `contacts`.
    pub fn new(term: u64, since: Instant, orders: Orders, contacts: watch::Sender<Contacts>) -> Self {
        contacts.send_modify(|contacts| contacts.begin(term, since));
        LeaderView {
            term,
            since,
            contacts,
            reports: BTreeMap::new(),
            orders,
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

    /// A DataServer was registered: the time until its next heartbeat starts now.
    pub fn registered(&mut self, server: ServerId, now: Instant) {
        self.contacts.send_modify(|contacts| {
            contacts.heard.entry(server).or_insert(Contact::new(now));
        });
    }

    /// A DataServer stops, or its `connection` has ended. Returns whether that changes anything. It does not if the
    /// last heartbeat came over another connection.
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

    /// A DataServer runs without its disk. It has left, and gets no new blocks even if too few others are there.
    pub fn lost_disk(&mut self, server: ServerId) {
        self.contacts.send_modify(|contacts| {
            let contact = contacts.heard.entry(server).or_insert(Contact::new(self.since));
            (contact.left, contact.without_disk) = (true, true);
        });
    }

    /// Whether a DataServer has left since its last heartbeat.
    pub fn has_left(&self, server: ServerId) -> bool {
        self.contact(server).is_some_and(|contact| contact.left)
    }

    /// Keeps a heartbeat. Returns whether its report may call for upkeep:
    /// - a replica is gone, and no order removed it;
    /// - a replica is damaged;
    /// - the disk has failed, or works again;
    /// - a copy that was ordered has arrived;
    /// - the list of a DataServer with blocks is whole, or is no longer.
    ///
    /// New blocks from clients do not count.
    pub fn keep(&mut self, server: ServerId, heartbeat: Heartbeat) -> bool {
        // It may have restarted. Orders that went out while it was away have failed, too.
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
        let (was_in_step, is_first) = (last.report.blocks().is_some(), last.at.is_none());
        let (change, is_exact) = match heartbeat.report {
            // A long list may be overtaken while it is compared.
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

    /// What the reports of a DataServer have said so far; `None` before its first heartbeat.
    pub fn report(&self, server: ServerId) -> Option<&BlockReport> {
        self.reports.get(&server).map(|last| &last.report)
    }

    /// The good and the damaged blocks of a DataServer, and when it reported them, in Unix milliseconds. `None`: it is not in step.
    pub fn reported(&self, server: ServerId) -> Option<([&BlockSet; 2], i64)> {
        let last = self.reports.get(&server)?;
        Some((last.report.blocks()?, last.at_ms))
    }

    /// See [`HeartbeatReceived::disk_failure`].
    pub fn disk_failure(&self, server: ServerId) -> Option<String> {
        self.reports.get(&server)?.disk_failure.clone()
    }
}
