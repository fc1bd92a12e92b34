//! Distinguishes a MetaServer that has moved to a new address from a second MetaServer that runs on a copy of its data
//! directory. In both cases a known incarnation (Raft node id) appears in a new place.
//!
//! Before a node with a new address serves anybody, it checks whether its original still runs at the recorded address,
//! and asks the other members ([`CopyCheck`]). Each member computes its answer in `objection`. If the node turns out to
//! be a copy, `minfs::node` stops it.
//!
//! Invariant: if two processes have the same incarnation, the process at the address in the newest membership keeps
//! running.

use std::path::PathBuf;
use std::sync::LazyLock;
use std::time::Duration;
use std::{fs, io};

use futures::future::join_all;
use minfs_daemon::disk::copies::{self, KEEP_DISK, PROBE_TIMEOUT, Probe};
use minfs_daemon::disk::durable;
use minfs_daemon::observability::logging::LogThrottle;
use minfs_proto::raft::CheckCopyRequest;
use minfs_proto::transport::address::HostPort;
use minfs_raft::server::Raft;
use minfs_raft::types::{Node, NodeId};
use openraft::async_runtime::watch::WatchReceiver;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::peers::GrpcPeers;
use crate::raft_node::settings::Peer;

/// The pause between checks while this node's new address is not yet recorded in the membership.
const WHILE_MOVING: Duration = Duration::from_millis(200);
/// The pause between calls to members that have not answered yet, and between calls to the addresses that this node had
/// before it moved.
const INTERVAL: Duration = Duration::from_secs(1);

/// How often this node asks the members whether it runs on a copied data directory, once every member has answered at
/// least once.
const REGULARLY: Duration = Duration::from_secs(10);

/// For this long after its start, a node stops if it learns that it runs on the old data directory of a MetaServer that
/// has moved.
const JUST_STARTED: Duration = Duration::from_mins(1);

/// How long a node with a new address watches its former address before it starts. The node may be a clone, and the
/// MetaServer that was cloned may be starting there at the same time.
const START_TIME: Duration = Duration::from_secs(2);

/// The file that stores the value of `raft.peers` from the last time this node started at its recorded address.
const FORMER_PEERS: &str = "peers";

/// The file that lists this node's former addresses, each with the node's last log index at the time of the move.
const FORMER_ADDRESSES: &str = "former-addresses";

/// A random number that distinguishes this process from a copy that claims the same address. It is never 0.
pub(super) static PROCESS: LazyLock<u64> = LazyLock::new(|| rand::random_range(1..=u64::MAX));

/// Carries notices that a node with this node's incarnation has moved away from this node's address.
pub type Moves = watch::Sender<CheckCopyRequest>;

/// Finds out whether this node runs on a copy of another MetaServer's data directory.
pub struct CopyCheck {
    raft: Raft,
    peers: GrpcPeers,
    /// `<data dir>/raft`.
    dir: PathBuf,
    me: Peer,
    /// The entries of other nodes in `raft.peers` that have changed together with that of this node.
    changed: Vec<Peer>,
    /// The members of the cluster at the time when this node started.
    members: Vec<(NodeId, Node)>,
    /// This node's recorded address, if it differs from the address that the node is configured with.
    former: Option<String>,
    last_log_index: u64,
}

/// What a [`CopyCheck`] needs to know of its node.
pub struct CopySettings {
    /// This node's entry in `raft.peers`.
    pub me: Peer,
    /// All entries of `raft.peers`.
    pub peers: Vec<Peer>,
    /// The data directory.
    pub data_dir: PathBuf,
}

impl CopyCheck {
    /// Prepares the check. Call this before the node's Raft instance has sent or received any message.
    ///
    /// # Errors
    /// Fails if Raft has stopped, or if the data directory cannot be written.
    pub async fn new(raft: Raft, peers: GrpcPeers, settings: impl Into<CopySettings>) -> io::Result<Self> {
        let settings = settings.into();
        // Wait for any answer from Raft, which guarantees that it has published its first metrics.
        raft.is_initialized().await.map_err(io::Error::other)?;
        let metrics = raft.metrics().borrow_watched().clone();
        let membership = &metrics.membership_config;
        let me = settings.me;
        let dir = settings.data_dir.join("raft");
        let former = recorded_address(&raft, metrics.id).filter(|recorded| *recorded != me.raft_addr);

        let others = settings.peers.iter().filter(|peer| peer.id != me.id);
        let line = |peer: &Peer| format!("{} {}", peer.id, peer.raft_addr);
        let before = fs::read_to_string(dir.join(FORMER_PEERS)).unwrap_or_default();
        let now: String = others.clone().map(|peer| line(peer) + "\n").collect();
        if former.is_none() && now != before {
            durable::replace_file(&dir.join(FORMER_PEERS), now.as_bytes())?;
        }
        let changed = others.filter(|peer| before.lines().all(|known| known != line(peer)));
        Ok(CopyCheck {
            changed: changed.cloned().collect(),
            members: membership.nodes().map(|(id, node)| (*id, node.clone())).collect(),
            last_log_index: metrics.last_log_index.unwrap_or(0),
            raft,
            peers,
            dir,
            me,
            former,
        })
    }

    /// Whether the cluster has no other member.
    pub fn is_alone(&self) -> bool {
        self.members.len() <= 1
    }

    /// Returns the address at which to look for a MetaServer from which this node may have been cloned. That can be
    /// this node's own configured address, because a clone may still have the host name of the machine that was cloned
    /// in `raft.peers`.
    pub fn original_address(&self) -> Option<&str> {
        let own = HostPort::split(&self.me.raft_addr);
        let may_be_elsewhere = !self.members.is_empty() && own.is_some_and(|own| !own.is_loopback());
        self.former
            .as_deref()
            .or(may_be_elsewhere.then_some(&*self.me.raft_addr))
    }

    /// Checks, before this node starts to serve, that it does not run on a copy of another MetaServer's data directory.
    /// The node must not listen for peers yet. Otherwise it could mistake itself for that other MetaServer, if its old
    /// and new host names resolve to the same address.
    ///
    /// # Errors
    /// Fails if this node turns out to run on a copied data directory.
    pub async fn before_start(&self) -> io::Result<()> {
        let Some(original) = self.original_address() else {
            return Ok(());
        };
        let log = LogThrottle::default();
        let began = Instant::now();
        let is_alive = loop {
            match self.peers.locate(*self.raft.node_id(), original).await {
                Probe::Answered(found) => break found.is_some(),
                Probe::Silent if self.former.is_some() => {
                    if log.is_due() {
                        log::warn!("{}", copies::waits_for(original));
                    }
                }
                Probe::Off if self.former.is_some() && began.elapsed() < START_TIME => {
                    sleep(WHILE_MOVING).await
                }
                Probe::Silent | Probe::Off => break false,
            }
        };
        // Ask the members even if the MetaServer that was cloned has answered, so that they also log that this node is
        // a clone.
        let asked = self.ask(&self.members, Some(self.last_log_index));
        if is_alive || self.former.is_some() {
            asked.await?;
        } else if let Ok(answer) = timeout(PROBE_TIMEOUT, asked).await {
            // If the address has not changed, do not delay the start for long because of a member that is down.
            answer?;
        }
        if is_alive {
            return Err(copies::mark(
                &self.dir,
                &runs_at(&self.me.id, original, &self.me.raft_addr),
            ));
        }
        self.check_site().await
    }

    /// Keeps checking whether this node is a clone while it runs, because the MetaServer that was cloned, or other
    /// members, may start later. Also detects that this is the old data directory of a MetaServer that has moved.
    /// `moves` is the receiver of [`Moves`].
    ///
    /// # Errors
    /// Fails if this node turns out to run on a copied data directory.
    pub async fn while_running(self, moves: watch::Receiver<CheckCopyRequest>) -> io::Result<()> {
        let asking = async {
            self.ask_each_member().await?;
            tokio::try_join!(self.ask_regularly(), self.tell_former_addresses())
        };
        tokio::try_join!(asking, self.stop_if_left_behind(moves)).map(drop)
    }

    /// Asks the members repeatedly whether this node is a copy. If the node has moved, this continues until its new
    /// address is recorded. Otherwise it continues until each member has answered once.
    async fn ask_each_member(&self) -> io::Result<()> {
        let me = *self.raft.node_id();
        if let Some(former) = &self.former {
            let line = format!("{former} {}\n", self.last_log_index);
            let before = fs::read_to_string(self.dir.join(FORMER_ADDRESSES)).unwrap_or_default();
            if !before.contains(&line) {
                durable::replace_file(&self.dir.join(FORMER_ADDRESSES), (before + &line).as_bytes())?;
            }
            while recorded_address(&self.raft, me) == self.former {
                tokio::try_join!(self.ask(&self.members, None), self.check_site())?;
                sleep(WHILE_MOVING).await;
            }
            return Ok(());
        }
        let mut silent = self.members.clone();
        while !silent.is_empty() {
            silent.retain(|(id, node)| {
                *id != me && recorded_address(&self.raft, *id).as_ref() == Some(&node.raft_addr)
            });
            silent = self.ask(&silent, None).await?;
            sleep(INTERVAL).await;
        }
        Ok(())
    }

    /// Keeps asking the members whether this node is a clone. A clone with an unchanged address may have started before
    /// the MetaServer that was cloned, and can only be detected later.
    async fn ask_regularly(&self) -> io::Result<()> {
        while self.original_address().is_some() {
            sleep(REGULARLY).await;
            let membership = self.raft.metrics().borrow_watched().membership_config.clone();
            let others = membership.nodes().filter(|(id, _)| *id != self.raft.node_id());
            let others: Vec<_> = others.map(|(id, node)| (*id, node.clone())).collect();
            self.ask(&others, None).await?;
        }
        Ok(())
    }

    /// Keeps announcing the move at this node's former addresses, in case the old data directory is started there
    /// again. If all members have moved, the old directories know no address of a member that could tell them.
    async fn tell_former_addresses(&self) -> io::Result<()> {
        while let Ok(text) = fs::read_to_string(self.dir.join(FORMER_ADDRESSES)) {
            let former = text.lines().filter_map(|line| line.split_once(' '));
            let calls = former.map(|(address, index)| {
                let request = CheckCopyRequest {
                    moved_at: Some(index.parse().unwrap_or(0)),
                    ..self.request(None)
                };
                self.peers.check_copy(*self.raft.node_id(), address, request)
            });
            join_all(calls).await;
            sleep(INTERVAL).await;
        }
        Ok(())
    }

    /// Waits for notices that a MetaServer with this node's Raft id has moved elsewhere. Fails if this node has only
    /// just started, and its directory is unchanged since it was copied for that move. Otherwise it only logs an error,
    /// because the sender may be a clone of this node that could not reach it.
    async fn stop_if_left_behind(&self, mut moves: watch::Receiver<CheckCopyRequest>) -> io::Result<()> {
        let log = LogThrottle::default();
        let began = Instant::now();
        while moves.changed().await.is_ok() {
            let CheckCopyRequest {
                raft_addr, moved_at, ..
            } = moves.borrow_and_update().clone();
            if began.elapsed() < JUST_STARTED && moved_at >= Some(self.last_log_index) {
                return Err(copies::mark(
                    &self.dir,
                    &runs_at(&self.me.id, &raft_addr, &self.me.raft_addr),
                ));
            }
            if log.is_due() {
                log::error!(
                    "{} also runs at {raft_addr}, and both data directories were used since one was copied: keep the MetaServers \
                     that the DataServers report to, and remove each other one, {KEEP_DISK} (docs/guides/copies.md)",
                    self.me.id
                );
            }
        }
        Ok(())
    }

    fn request(&self, last_log_index: Option<u64>) -> CheckCopyRequest {
        let membership = self.raft.metrics().borrow_watched().membership_config.clone();
        let me = membership.membership().get_node(self.raft.node_id());
        let is_recorded = me.is_none_or(|me| me.raft_addr == self.me.raft_addr);
        CheckCopyRequest {
            raft_addr: self.me.raft_addr.clone(),
            recorded_at: is_recorded.then(|| membership.log_id().map_or(0, |id| id.index)),
            last_log_index,
            process: *PROCESS,
            moved_at: None,
        }
    }

    /// Asks `members` whether this node is a copy, and fails if one of them says so. Returns the members that did not
    /// answer.
    async fn ask(
        &self,
        members: &[(NodeId, Node)],
        last_log_index: Option<u64>,
    ) -> io::Result<Vec<(NodeId, Node)>> {
        let request = self.request(last_log_index);
        let answers = members
            .iter()
            .map(|(id, node)| self.peers.check_copy(*id, &node.raft_addr, request.clone()));
        let mut silent = Vec::new();
        for (member, answer) in members.iter().zip(join_all(answers).await) {
            match answer {
                Ok(Some(why)) => return Err(copies::mark(&self.dir, &why)),
                Ok(None) => {}
                Err(_) => silent.push(member.clone()),
            }
        }
        Ok(silent)
    }

    /// Fails if `raft.peers` gives new addresses to both this node and another member, although that member still runs
    /// at its old address. This suggests that the whole cluster was copied, and this node must not replace a member of
    /// the real cluster that happens to be down. The directory is not marked as a copy, because the configuration may
    /// simply be wrong.
    async fn check_site(&self) -> io::Result<()> {
        if self.former.is_none() {
            return Ok(());
        }
        let stayed = self.members.iter().map(async |(id, node)| {
            let has_moved = |peer: &&Peer| peer.id == node.name && peer.raft_addr != node.raft_addr;
            let Peer { id: name, raft_addr: new, .. } = self.changed.iter().find(has_moved)?;
            let Probe::Answered(Some(old)) = self.peers.locate(*id, &node.raft_addr).await else {
                return None;
            };
            let is_alias = matches!(self.peers.locate(*id, new).await, Probe::Answered(Some(same)) if same == old);
            (!is_alias && old != *new).then(|| format!(
                "raft.peers gives this node and {name} new addresses, but {name} still runs at {old}. If this is a copy of that \
                 cluster, remove the copy at {}, {KEEP_DISK} (docs/guides/copies.md). To move only this node, change only its \
                 own entry",
                self.me.raft_addr
            ))
        });
        let why = join_all(stayed).await.into_iter().flatten().next();
        why.map_or(Ok(()), |why| Err(io::Error::other(why)))
    }
}

fn recorded_address(raft: &Raft, id: NodeId) -> Option<String> {
    let membership = raft.metrics().borrow_watched().membership_config.clone();
    Some(membership.membership().get_node(&id)?.raft_addr.clone())
}

fn runs_at(name: &str, original: &str, copy: &str) -> String {
    if original == copy {
        format!("{name} runs at {original}, so a second one with this address in its raft.peers is a copy")
    } else {
        format!("{name} runs at {original}, so the one at {copy} is a copy")
    }
}

/// Decides, on the member `me`, whether the calling node with the incarnation `id` is a copy. Returns the reason if it
/// is.
pub(super) async fn objection(
    raft: &Raft,
    peers: &GrpcPeers,
    me: &Peer,
    id: NodeId,
    caller: &CheckCopyRequest,
) -> Option<String> {
    let metrics = raft.metrics().borrow_watched().clone();
    let address = &caller.raft_addr;
    if id == metrics.id {
        // The caller may be this very process, if its former address is an alias of its new address.
        let is_another = *address != me.raft_addr || caller.last_log_index.is_some();
        return is_another.then(|| runs_at(&me.id, &me.raft_addr, address));
    }
    let membership = &metrics.membership_config;
    let Node {
        name,
        raft_addr: recorded,
        ..
    } = membership.membership().get_node(&id)?;
    if recorded == address {
        // On a clone, the recorded host name may resolve to the clone itself. On this member it resolves to the
        // MetaServer that was cloned, so probe the address from here.
        let is_copy = caller.process != 0 && peers.finds_another(id, recorded, caller.process).await;
        return is_copy.then(|| runs_at(name, recorded, address));
    }
    if caller.recorded_at >= membership.log_id().map(|id| id.index) {
        return None;
    }
    if let Probe::Answered(Some(original)) = peers.locate(id, recorded).await
        && original != *address
    {
        return Some(runs_at(name, &original, address));
    }
    let acknowledged = metrics.replication?.get(&id).copied().flatten()?.index;
    (caller.last_log_index? < acknowledged).then(|| {
        format!("{name} at {recorded} has log entries that the one at {address} lacks, so the one at {address} is a copy")
    })
}
