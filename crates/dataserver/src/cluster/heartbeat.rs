//! Sends heartbeats with block reports to the leader, and passes the orders in its responses on to `orders`.
//!
//! `DataServer` starts one such task. It sends a heartbeat every `heartbeat_interval`, and soon after any block changes
//! ([`HeartbeatSchedule`]). The client library finds the leader, also after a failover, and the task keeps trying while
//! no MetaServer answers.
//!
//! # Incremental block reports
//!
//! The leader must know which blocks each DataServer stores. Sending millions of ids every few seconds would be too
//! expensive. But if only changes were sent, one lost message would leave the leader's list wrong forever. So each
//! report contains the changed blocks and a *digest* of all blocks ([`minfs_proto::data::reports`]). The digest is a sum of
//! per-block hashes, so both sides can update it in constant time.
//!
//! For example, the leader knows that this server stores the blocks 1 and 2:
//!
//! 1. Block 3 is written, and block 1 is deleted. The next report says "good: 3, gone: 1", with the digest
//!    `h(2) + h(3)`.
//! 2. The leader applies the changes to its list, and arrives at the same digest. The DataServer is *in sync*.
//! 3. After a failover, the new leader has no list, so the digests differ. It requests the full list by setting
//!    `list_from` in its response.
//! 4. The DataServer sends one page of the list with each report, along with any new changes, until the digests match.
//!    Meanwhile the leader counts this server's replicas as neither good nor lost.
//!
//! The changes in a failed report are sent again. Any other loss shows up as a wrong digest, and costs one full
//! listing. Blocks that are queued for deletion are already reported as gone, so the leader never relies on a replica
//! that is about to disappear.
//!
//! Invariant: orders are executed only if they come from the cluster that owns the blocks, and not from an outdated
//! copy of that cluster. A restored cluster takes over only when no MetaServer of the original answers.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use minfs_client::{self as client, Client, Options, Source};
use minfs_proto::admin::{Condition, ReportBlocksRequest, ReportBlocksResponse, Role};
use minfs_proto::cluster::cluster_id::without_epoch;
use minfs_proto::data::heartbeat::{LACKS_SERVED_STATE, holder_of_id};
use minfs_proto::dfs::{HeartbeatRequest, HeartbeatResponse};
use minfs_security::Tls;
use minfs_security::callers::tickets::TicketKeys;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use super::orders::Orders;
use super::rewrite::Rewriter;
use crate::access::block_states::{BlockStates, Standing};
use crate::access::surplus::Surplus;
use crate::block_store::{BlockStore, DiskFailure, Space};
use crate::directory::blank::Blank;
use crate::directory::copies::CopyCheck;
use crate::directory::meta_servers;
use crate::directory::offer::offer_blocks;
use crate::directory::owning_cluster::{ClusterCheck, OwningCluster};
use crate::directory::served::Served;
use crate::transfers::assembler::Assembler;
use crate::transfers::members::Members;
use crate::upkeep::checker::Checker;

/// The timeouts for one heartbeat including its retries, and for a single attempt.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(6);
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);
/// The timeout for telling the leader that this DataServer is shutting down.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(2);
/// The interval at which MetaServers of another cluster are checked again.
const OTHER_CLUSTER_INTERVAL: Duration = Duration::from_secs(10);

/// The longest heartbeat interval while the cluster refuses this DataServer, for example because its data directory is
/// empty. It is short, so that the DataServer serves again soon after the cause is gone.
const REFUSED_INTERVAL: Duration = Duration::from_secs(1);
/// How often to check for a disk failure while waiting for the free space query.
const SPACE_TICK: Duration = Duration::from_millis(500);

/// Decides when the next heartbeat is sent.
#[derive(Debug, Clone, Copy)]
pub(crate) struct HeartbeatSchedule {
    interval: Duration,
}

impl HeartbeatSchedule {
    /// The delay between a change and its report, because more changes often follow at once.
    const SETTLE_TIME: Duration = Duration::from_millis(200);
    /// The minimum time between two heartbeats.
    const MIN_INTERVAL: Duration = Duration::from_millis(500);

    pub fn new(interval: Duration) -> HeartbeatSchedule {
        HeartbeatSchedule { interval }
    }

    /// Returns when the next heartbeat is due. `last` is the time of the previous heartbeat, and `changed` is the time
    /// of the first change since then.
    pub fn next(&self, last: Instant, changed: Option<Instant>) -> Instant {
        let regular = last + self.interval;
        match changed {
            Some(changed) => regular.min((changed + Self::SETTLE_TIME).max(last + Self::MIN_INTERVAL)),
            None => regular,
        }
    }
}

/// The state that is carried from one block report to the next.
#[derive(Default)]
struct Reporting {
    sequence: u64,
    /// The block id at which the next page of the full list starts, if the leader has requested a page.
    list_from: Option<u64>,
    /// Whether the transfer of the full list is advancing, so that the next page should be sent immediately.
    is_listing: bool,
    /// Whether the leader wants another heartbeat soon, because it has more copy orders or has yet to request the full
    /// list.
    has_more: bool,
}

/// The heartbeat task.
pub(crate) struct HeartbeatSender {
    pub id: String,
    /// The advertised address, `host:port`.
    pub addr: String,
    /// The zone (failure domain) of this DataServer, or an empty string if it has none.
    pub zone: String,
    pub at_rest: minfs_daemon::at_rest::AtRest,
    pub source: Source,
    /// The addresses in `--metaserver`.
    pub metaservers: Vec<String>,
    pub blank: Blank,
    pub copies: Arc<CopyCheck>,
    /// Receives the explanation if the data directory turns out to be a clone of another DataServer's directory. The
    /// heartbeat task then exits.
    pub is_copy: watch::Sender<Option<String>>,
    pub served: Served,
    pub checker: Checker,
    /// Whether this DataServer is part of `minfs server`, which reports the paths of its data directories itself.
    pub is_standalone: bool,
    pub tls: Tls,
    /// The keys for verifying tickets, which are updated from heartbeat responses.
    pub tickets: TicketKeys,
    pub members: Members,
    pub surplus: Surplus,
    pub states: BlockStates,
    pub assembler: Assembler,
    pub store: BlockStore,
    pub orders: Orders,
    pub rewriter: Rewriter,
    pub owning_cluster: OwningCluster,
    pub schedule: HeartbeatSchedule,
    pub log: minfs_daemon::observability::logging::LogThrottle,
    /// Publishes why the last heartbeat failed, or `None` if it was accepted.
    pub problem: watch::Sender<Option<String>>,
}

impl HeartbeatSender {
    /// Sends heartbeats until `leave` becomes true or its sender is dropped. Then tells the leader that this DataServer
    /// is stopping.
    pub async fn run(mut self, mut leave: watch::Receiver<bool>) {
        let mut outage = Outage::new(self.problem.clone());
        let client = tokio::select! {
            client = self.connect(&mut outage) => client,
            _ = leave.wait_for(|leave| *leave) => return,
        };
        self.assembler.connect(&client);
        self.states.connect(&client, &self.id);
        let given = self.metaservers.clone();
        let problem = self.problem.subscribe();
        let condition = self.condition();
        tokio::select! {
            never = async { client.start_reporting(condition).await.await } => match never {},
            never = meta_servers::remember(&client, given, self.store.clone(), problem) => match never {},
            never = self.members.clone().follow(&client) => match never {},
            never = self.surplus.clone().remove(&client, self.store.clone()) => match never {},
            never = self.served.clone().store(self.store.clone()) => match never {},
            why = self.send_regularly(&client, outage) => {
                let cluster = self.owning_cluster.cluster().unwrap_or_default();
                offer_blocks(&client, &self.store, &self.id, cluster).await;
                self.is_copy.send_replace(Some(why.to_string()));
                return;
            }
            () = leave.wait_for(|leave| *leave).map(drop) => (),
        }
        sign_off(async { Ok(client) }, self.id, self.addr).await;
    }

    /// Returns a function that reports this DataServer's problems. If the disk has failed, or is empty and not yet
    /// accepted by the cluster, the report includes the directory's path, so that an operator can find the disk.
    /// `minfs server` reports its paths itself.
    fn condition(&self) -> impl Fn() -> Condition + use<> {
        let id = self.id.clone();
        let at_rest = self.at_rest.clone();
        let store = self.store.clone();
        let blank = self.blank.clone();
        let is_standalone = self.is_standalone;
        let checker = self.checker.clone();
        move || {
            let is_sought = !is_standalone && (blank.is_blank() || store.failure().is_some());
            let directory = is_sought.then(|| (id.clone(), store.dir().display().to_string()));
            Condition {
                problems: at_rest
                    .problems()
                    .into_iter()
                    .chain(checker.problem(&id))
                    .collect(),
                directories: directory.into_iter().collect(),
                ..Condition::default()
            }
        }
    }

    /// Sends heartbeats in a loop. Returns only if the data directory turns out to be a clone of another DataServer's
    /// directory.
    async fn send_regularly(&mut self, client: &Client, mut outage: Outage) -> io::Error {
        let mut changes = self.store.changes();
        let mut reporting = Reporting::default();
        loop {
            let began = Instant::now();
            // Mark the block changes so far as seen. Later changes may be missing from this report, so they trigger
            // another heartbeat.
            changes.borrow_and_update();
            let answer = self.send(client, &mut reporting).await;
            if let Err(error) = &answer {
                self.states.set_standing(self.standing_after(error));
            }
            match answer {
                Ok(answer) if answer.unregistered => {
                    self.handle_answer(client, answer).await;
                    // The leader has not registered this DataServer yet. If the data directory has just joined the
                    // cluster, send the next heartbeat at once, which registers it.
                    if !self.blank.is_blank() {
                        continue;
                    }
                }
                Ok(answer) => {
                    if reporting.list_from.is_none() {
                        outage.record_success();
                    }

                    self.handle_answer(client, answer).await;
                    if reporting.is_listing {
                        continue;
                    }
                }
                Err(client::Error::FailedPrecondition(_)) if self.follow_new_epoch(client).await => continue,
                Err(error) => {
                    outage.record_failure(&error);
                    if let Some(holder) = holder_of_id(&self.id, &error.to_string())
                        && let Err(why) = self.copies.refused_for(holder, &self.addr).await
                    {
                        return why;
                    }
                }
            }
            if self.blank.is_blank() || self.states.check_accepted().is_err() {
                self.blank.refuse();
                tokio::time::sleep_until(began + REFUSED_INTERVAL.min(self.schedule.interval)).await;
                continue;
            }
            self.pause(began, &reporting, &mut changes).await;
        }
    }

    /// Returns what a failed heartbeat means for the requests of clients.
    fn standing_after(&self, error: &client::Error) -> Standing {
        // An empty directory has nothing to serve, and `blank` refuses its writes.
        let is_refusal = matches!(
            error,
            client::Error::FailedPrecondition(_) | client::Error::Denied(_)
        ) && !self.blank.is_blank();
        if is_refusal || is_from_outdated_state(error) {
            Standing::Refused(error.to_string())
        } else {
            Standing::Unheard
        }
    }

    /// Waits until the next heartbeat is due.
    async fn pause(&self, last: Instant, reporting: &Reporting, changes: &mut watch::Receiver<u64>) {
        let mut changed = (reporting.has_more || reporting.list_from.is_some()).then_some(last);
        loop {
            let due = self.schedule.next(last, changed);
            tokio::select! {
                () = tokio::time::sleep_until(due) => return,
                change = changes.changed(), if changed.is_none() => match change {
                    Ok(()) => changed = Some(Instant::now()),
                    // The store was dropped, so this task will end soon.
                    Err(_) => return tokio::time::sleep_until(due).await,
                },
            }
        }
    }

    /// Connects to the MetaServers. Retries without a limit.
    async fn connect(&self, outage: &mut Outage) -> Client {
        let options = Options {
            timeout: HEARTBEAT_TIMEOUT,
            attempt_timeout: ATTEMPT_TIMEOUT,
            tls: self.tls.clone(),
            ..Options::default()
        };
        loop {
            match Client::connect(self.source.clone(), options.clone()).await {
                Ok(client) => return client.for_data_server(self.served.subscribe()),
                Err(error) => outage.record_failure(&error),
            }
            tokio::time::sleep(HeartbeatSchedule::MIN_INTERVAL).await;
        }
    }

    async fn send(&self, client: &Client, reporting: &mut Reporting) -> client::Result<HeartbeatResponse> {
        let space = self.space().await;
        let sent = self.send_changes(client, space, reporting);
        // The client has its own, shorter timeout. This outer timeout is only a safeguard.
        let answer = timeout(HEARTBEAT_TIMEOUT * 3, sent).await;
        let answer = answer.map_err(|_| client::Error::Unavailable("no answer".to_owned()))??;
        // Record the log position only if the response is from our own cluster.
        if self.owning_cluster.accepts(&answer.cluster_id) {
            self.served.advance(&answer.position);
        }
        Ok(answer)
    }

    /// Sends an incremental block report.
    async fn send_changes(
        &self,
        client: &Client,
        space: Space,
        reporting: &mut Reporting,
    ) -> client::Result<HeartbeatResponse> {
        let list_from = reporting.list_from.take();
        reporting.is_listing = false;
        reporting.has_more = false;
        let (mut changes, failure) = self.store.disk().take_changes(list_from, &self.orders.doomed());
        reporting.sequence += 1;
        changes.sequence = reporting.sequence;
        let request = ReportBlocksRequest {
            encryption: self.at_rest.status(),

            ..ReportBlocksRequest::new(&self.heartbeat(space, failure), &changes)
        };
        let mut answer = client.report_blocks(request.clone()).await;
        if self.is_from_rival(client, &answer).await {
            answer = client.report_blocks(request).await;
            if self.is_from_rival(client, &answer).await {
                let why = "only a restored copy of the cluster has a leader, but the original still answers";
                answer = Err(client::Error::Unavailable(why.to_owned()));
            }
        }
        let answer = answer.inspect_err(|_| self.store.disk().report_again(&changes))?;
        // Send the next page immediately only if the listing advances. If it restarts, pause first, so that a fault
        // cannot cause a busy loop.
        reporting.is_listing = answer.list_from > list_from;
        (reporting.list_from, reporting.has_more) = (answer.list_from, answer.has_more);
        // Update which block ids may be erasure-coded before the delete orders in this response remove any replica.
        // Otherwise a client could rewrite a block that was just converted to shards.
        self.states.set_coded_below(answer.coded_below);
        let malformed = || client::Error::Unavailable("the answer to a heartbeat is malformed".to_owned());
        answer.heartbeat().ok_or_else(malformed)
    }

    /// Returns whether `answer` is from another epoch of the cluster, although a MetaServer of this DataServer's epoch still
    /// answers. The other epoch is then a rehearsal of a restore, and the next request goes to that MetaServer.
    async fn is_from_rival(&self, client: &Client, answer: &client::Result<ReportBlocksResponse>) -> bool {
        let Some(own) = self.owning_cluster.cluster() else {
            return false;
        };
        let named = answer.as_ref().ok().and_then(|answer| answer.heartbeat());
        let named = named.map(|answer| answer.cluster_id);
        let Some(named) = named.filter(|named| named != own && without_epoch(named) == without_epoch(own))
        else {
            return false;
        };
        for addr in client.addresses() {
            let status = client.node_status(&addr, ATTEMPT_TIMEOUT).await;
            if status.is_ok_and(|status| status.cluster_id == own) {
                if self.log.is_due() {
                    log::warn!(
                        "the restored cluster {named} is ignored, because {addr} of cluster {own} still answers"
                    );
                }
                client.prefer(&addr);
                return true;
            }
        }
        false
    }

    /// Builds a heartbeat request without a block report.
    fn heartbeat(&self, space: Space, failure: Option<DiskFailure>) -> HeartbeatRequest {
        HeartbeatRequest {
            data_server_id: self.id.clone(),
            data_server_addr: self.addr.clone(),
            free_space: space.free,
            total_capacity: space.total,
            cluster_id: self.owning_cluster.cluster().unwrap_or_default().to_owned(),
            zone: self.zone.clone(),
            disk_failure: failure.map(|failure| failure.why).unwrap_or_default(),
            blank: self.blank.is_blank(),
            assembles: true,
            process: self.copies.process,
            ..HeartbeatRequest::default()
        }
    }

    /// Returns the disk space, or zero free space if the disk fails. A hanging disk must not block the heartbeat that
    /// reports its failure.
    async fn space(&self) -> Space {
        let disk = self.store.disk();
        if disk.failure().is_none() {
            let store = self.store.clone();
            let mut asked = tokio::task::spawn_blocking(move || store.space());
            while disk.failure().is_none() {
                match timeout(SPACE_TICK, &mut asked).await {
                    Ok(Ok(Ok(space))) => return space,
                    Ok(_) => break,
                    Err(_) => (),
                }
            }
        }
        self.store.no_space()
    }

    /// Applies a heartbeat response: updates the ticket keys, and queues the leader's copy, delete and rewrite orders.
    /// If the response is from another cluster, ignores it, and waits until the MetaServers report our own cluster's
    /// id.
    async fn handle_answer(&mut self, client: &Client, answer: HeartbeatResponse) {
        if self.is_unmounted(&answer.cluster_id) {
            return;
        }
        match self.check_cluster(&answer.cluster_id) {
            Ok(ClusterCheck::Same) => {
                self.states.set_standing(Standing::Accepted);
                let keys = answer.ticket_keys.into_iter();
                self.tickets.replace(keys.map(|key| (key.period, key.key)));
                self.tls.allow_old_data_servers(&answer.old_locations);
                self.members.set_old_data_servers(&answer.old_locations);
                self.rewriter.write_anew(client, answer.rewrite_path);
                self.orders.enqueue(answer.commands, &answer.deliveries);
                self.blank.accept();
            }
            Ok(ClusterCheck::Other { own }) => {
                log::error!(
                    "the MetaServers belong to cluster {}, the blocks in {} to cluster {own}: nothing is \
                     reported to them, and their orders are not carried out. Check --metaserver and --etcd, or \
                     give this DataServer an empty --data-dir",
                    answer.cluster_id,
                    self.store.dir().display(),
                );
                let why = format!("the MetaServers belong to cluster {}", answer.cluster_id);
                self.states.set_standing(Standing::Refused(why.clone()));
                self.problem.send_replace(Some(why));
                while !self.is_own_cluster(client).await {
                    tokio::time::sleep(OTHER_CLUSTER_INTERVAL).await;
                }
                log::info!("the MetaServers belong to cluster {own} again");
            }
            Err(e) => log::error!("orders are not carried out: {e}"),
        }
    }

    /// Checks that the cluster `named` owns this data directory, using [`OwningCluster::check`]. A directory without
    /// blocks has nothing to protect, so it may switch clusters. That happens at a new site whose MetaServers were
    /// started once and then restored from a backup.
    fn check_cluster(&mut self, named: &str) -> io::Result<ClusterCheck> {
        if self.store.failure().is_none() && self.store.counts() == (0, 0) {
            self.owning_cluster.leave_for(named);
        }
        self.owning_cluster.check(named)
    }

    /// Returns whether joining `cluster` would write its id into the bare mount point of an unmounted disk. The mount
    /// point would then look like a real data directory at the next start.
    fn is_unmounted(&self, cluster: &str) -> bool {
        let disk = self.store.disk();
        let is_new = self.owning_cluster.cluster() != Some(cluster);
        is_new && (disk.failure().is_some_and(|failure| !failure.readable) || disk.is_replaced())
    }

    /// Switches to the leader's epoch after the leader has rejected this DataServer for having a higher epoch number.
    /// That happens if a recovery or restore ran with a wrong clock.
    ///
    /// Returns whether the epoch was switched. It is never switched while a MetaServer of the current epoch still
    /// answers.
    async fn follow_new_epoch(&mut self, client: &Client) -> bool {
        let mut led = None;
        for addr in client.addresses() {
            match client.node_status(&addr, ATTEMPT_TIMEOUT).await {
                Ok(status) if Some(&*status.cluster_id) == self.owning_cluster.cluster() => {
                    client.prefer(&addr);
                    return false;
                }
                Ok(status) if status.role() == Role::Leader => led = Some(status.cluster_id),
                Ok(_) | Err(_) => (),
            }
        }
        let Some(led) = led.filter(|led| !led.is_empty() && self.owning_cluster.cluster().is_some()) else {
            return false;
        };
        if self.is_unmounted(&led) {
            return false;
        }
        if let Some(own) = self
            .owning_cluster
            .cluster()
            .filter(|_| self.owning_cluster.has_left(&led))
        {
            let why = format!(
                "the MetaServers belong to cluster {led}, which this DataServer has left for {own}. If {own} was a restore that is \
                 gone for good, start this DataServer once with --return-to {led}"
            );
            if self.log.is_due() {
                log::error!("{why}");
            }
            return false;
        }
        let checked = self.check_cluster(&led);
        let checked = checked.inspect_err(|e| log::error!("cannot follow cluster {led}: {e}"));
        checked.is_ok_and(|checked| checked == ClusterCheck::Same)
    }

    /// Asks the MetaServers whether they belong to the cluster that owns this data directory, without sending them a
    /// block report.
    async fn is_own_cluster(&self, client: &Client) -> bool {
        for addr in client.addresses() {
            if let Ok(status) = client.node_status(&addr, ATTEMPT_TIMEOUT).await
                && !status.cluster_id.is_empty()
            {
                return self.owning_cluster.accepts(&status.cluster_id);
            }
        }
        false
    }
}

/// Returns whether a heartbeat failed because the MetaServers were started from outdated copies of their data
/// directories.
fn is_from_outdated_state(error: &client::Error) -> bool {
    error.to_string().contains(LACKS_SERVED_STATE)
}

/// Tells the leader that the DataServer at `addr` is stopping. If the leader knows this id at another address, it
/// reports a conflict to operators instead.
pub(crate) async fn sign_off(client: impl Future<Output = client::Result<Client>>, id: String, addr: String) {
    let message = HeartbeatRequest {
        data_server_id: id,
        data_server_addr: addr,
        leaving: true,
        ..HeartbeatRequest::default()
    };
    let answer = timeout(LEAVE_TIMEOUT, async { client.await?.heartbeat(message).await }).await;
    if !matches!(answer, Ok(Ok(_))) {
        log::debug!("no MetaServer accepted the sign-off; the end of the connection has the same effect");
    }
}

/// Publishes whether the leader accepts heartbeats. Logs the beginning and the end of an outage once, and likewise each
/// new reason for which the leader rejects a heartbeat.
#[derive(Debug)]
struct Outage {
    problem: watch::Sender<Option<String>>,
    since: Option<Instant>,
    refused: Option<String>,
}

impl Outage {
    fn new(problem: watch::Sender<Option<String>>) -> Self {
        Outage {
            problem,
            since: None,
            refused: None,
        }
    }

    fn record_failure(&mut self, error: &client::Error) {
        self.problem.send_replace(Some(error.to_string()));
        let first = self.since.is_none();
        self.since.get_or_insert_with(Instant::now);
        // A rejection by a MetaServer names a fault that an operator can correct, so log each distinct rejection.
        // Connection errors vary in text but all mean the same, so log only the first.
        let refused = match error {
            client::Error::Unavailable(_) | client::Error::OutcomeUnknown(_) => None,
            answer => Some(answer.to_string()),
        };
        if let Some(why) = &refused {
            if self.refused != refused {
                log::error!("the cluster refuses this DataServer: {why}");
            }
            self.refused = refused;
        } else if first {
            log::warn!("no MetaServer accepts the heartbeats; trying again: {error}");
        }
    }

    fn record_success(&mut self) {
        self.problem.send_replace(None);
        self.refused = None;
        if let Some(since) = self.since.take() {
            log::info!("heartbeats are accepted again after {:.1?}", since.elapsed());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_is_reported_soon_but_not_too_often() {
        let schedule = HeartbeatSchedule::new(Duration::from_secs(5));
        let last = Instant::now();
        let at = |millis| last + Duration::from_millis(millis);
        assert_eq!(schedule.next(last, None), at(5000));
        assert_eq!(schedule.next(last, Some(at(0))), at(500));
        assert_eq!(schedule.next(last, Some(at(1000))), at(1200));
        assert_eq!(schedule.next(last, Some(at(4900))), at(5000));
        let quick = HeartbeatSchedule::new(Duration::from_millis(100));
        assert_eq!(quick.next(last, Some(at(0))), at(100));
    }
}
