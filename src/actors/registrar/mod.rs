//! The registrar publishes this node's address in etcd, where clients and DataServers discover it. It also watches the
//! DataServers' keys there.
//!
//! The actor tracks two things: what etcd should contain about this node, and which DataServers it has announced to the
//! DataServer registry. The Raft node tells it about changes of leadership. Two tasks, `registration` and
//! `data_server_watch`, talk to etcd over separate connections, and report to the actor by message. No request ever
//! waits for etcd, and the server can serve metadata without etcd.
//!
//! Invariant: at most one of the keys that registrars have written marks its node as the leader (see `claims`).
//!
//! Read in this order: `messages`, this file, `discovery_json`, `claims`, `registration`, `data_server_keys`,
//! `data_server_watch`, `supervisor`. [`minfs_etcd`] provides the connections to etcd.

mod claims;
mod data_server_keys;
mod data_server_watch;
pub mod discovery_json;
pub mod messages;
mod registration;
mod supervisor;
#[cfg(test)]
mod tests;

use std::cell::Cell;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::pin::Pin;
use std::rc::Rc;
use std::time::Duration;

use actix::{Actor, AsyncContext, Context, Handler, MailboxError, Recipient, ResponseFuture};
use tokio::sync::watch;

use self::claims::KnownLeader;
use self::data_server_keys::{DataServerChange, KnownDataServers};
use self::messages::{
    DataServerKeyGone, DataServerKeyPut, DataServersListed, EtcdLost, EtcdReached, EtcdTask, Unregister,
};
use crate::data_servers::messages::{DataServerAnnounced, DataServerWithdrawn};
use crate::raft_node::messages::LeadershipChanged;

/// How long etcd keeps the key of a node that has died.
pub const LEASE_TTL: Duration = Duration::from_secs(10);

/// How long [`Unregister`] may take.
pub const UNREGISTER_TIMEOUT: Duration = Duration::from_secs(2);

/// The settings of the registrar.
#[derive(Clone, Debug)]
pub struct RegistrarSettings {
    /// This node's name: the last part of its key.
    pub node_name: String,
    /// Where clients reach this node, `host:port`.
    pub grpc_addr: String,
    /// Whether this node has a separate port for old clients. If so, that port is published in etcd for them.
    pub has_old_clients: bool,
    /// The endpoints of etcd, `host:port` or `http://host:port`. Without one, discovery is off.
    pub endpoints: Vec<String>,
    /// Where the files for a secured etcd are: see [`minfs_etcd::connect_options`].
    pub security_dir: Option<PathBuf>,
    /// The timeout of each connection attempt and each request.
    pub timeout: Duration,
    /// The prefix of the DataServers' keys.
    pub data_server_key_prefix: String,
}

/// The desired state of this node's key in etcd.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Desired {
    /// The key exists, and reflects what this node knows about the leader.
    Registered(KnownLeader),
    /// The key is deleted, because the node is stopping.
    Unregistered,
}

/// The actor that keeps this node's key in etcd up to date, and passes changes of the DataServers' keys to the
/// registry.
pub struct Registrar {
    settings: RegistrarSettings,
    leadership: LeadershipChanged,
    /// The desired state of this node's key. Both etcd tasks watch this channel, and stop when it is dropped.
    desired: Rc<watch::Sender<Desired>>,
    data_servers: KnownDataServers,
    neighbours: Rc<Neighbours>,
    availability: Availability,
    /// Completes when this node is ready to be published to clients.
    ready: Pin<Box<dyn Future<Output = ()>>>,
}

impl Registrar {
    /// Creates a registrar, which connects to etcd when it starts. It notifies `announced` when a DataServer's key
    /// appears, and `withdrawn` when one disappears.
    pub fn new(
        settings: RegistrarSettings,
        announced: Recipient<DataServerAnnounced>,
        withdrawn: Recipient<DataServerWithdrawn>,
    ) -> Registrar {
        Registrar {
            settings,
            leadership: LeadershipChanged::UNKNOWN,
            desired: Rc::new(watch::Sender::new(Desired::Registered(KnownLeader::default()))),
            data_servers: KnownDataServers::default(),
            neighbours: Rc::new(Neighbours {
                announced,
                withdrawn,
                stopped: Cell::new(false),
            }),
            availability: Availability::default(),
            ready: Box::pin(std::future::ready(())),
        }
    }

    /// Registers this node only when `ready` completes. A node that is no member yet cannot serve clients.
    pub fn register_after(self, ready: impl Future<Output = ()> + 'static) -> Registrar {
        Registrar {
            ready: Box::pin(ready),
            ..self
        }
    }
}

impl Actor for Registrar {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Context<Self>) {
        if self.settings.endpoints.is_empty() {
            log::info!("etcd.endpoints is empty: discovery is off");
            return;
        }
        let this = ctx.address().downgrade();
        let settings = &self.settings;
        let desired = &self.desired;
        let ready = std::mem::replace(&mut self.ready, Box::pin(std::future::ready(())));
        let registration = settings.clone();
        let mut registered = desired.subscribe();
        let registrar = this.clone();
        actix::spawn(async move {
            let is_ready = tokio::select! {
                () = ready => true,
                _ = registered.wait_for(|desired| *desired == Desired::Unregistered) => false,
            };
            if is_ready {
                registration::run(registration, registered, registrar).await;
            }
        });
        actix::spawn(data_server_watch::run(
            settings.clone(),
            desired.subscribe(),
            this,
        ));
    }
}

impl Handler<LeadershipChanged> for Registrar {
    type Result = ();

    fn handle(&mut self, change: LeadershipChanged, _: &mut Context<Self>) {
        if !self.leadership.accept(change) {
            return;
        }
        let leadership = &self.leadership;
        self.desired.send_if_modified(|desired| match desired {
            Desired::Registered(known_leader) => {
                let before = std::mem::replace(known_leader, known_leader.after(leadership));
                *known_leader != before
            }
            Desired::Unregistered => false,
        });
    }
}

impl Handler<Unregister> for Registrar {
    type Result = ResponseFuture<()>;

    fn handle(&mut self, _: Unregister, _: &mut Context<Self>) -> ResponseFuture<()> {
        self.desired.send_replace(Desired::Unregistered);
        let desired = self.desired.clone();
        Box::pin(async move {
            // The channel closes once both tasks have finished. Wait slightly longer than their own timeout, so that
            // they can log the result.
            let _ = tokio::time::timeout(UNREGISTER_TIMEOUT + UNREGISTER_TIMEOUT / 8, desired.closed()).await;
        })
    }
}

impl Handler<DataServersListed> for Registrar {
    type Result = ResponseFuture<()>;

    fn handle(&mut self, listed: DataServersListed, _: &mut Context<Self>) -> ResponseFuture<()> {
        let changes = self.data_servers.listed(listed.0);
        Box::pin(self.neighbours.clone().deliver(changes))
    }
}

impl Handler<DataServerKeyPut> for Registrar {
    type Result = ResponseFuture<()>;

    fn handle(&mut self, put: DataServerKeyPut, _: &mut Context<Self>) -> ResponseFuture<()> {
        let changes = self.data_servers.put(put.0);
        Box::pin(self.neighbours.clone().deliver(changes))
    }
}

impl Handler<DataServerKeyGone> for Registrar {
    type Result = ResponseFuture<()>;

    fn handle(&mut self, gone: DataServerKeyGone, _: &mut Context<Self>) -> ResponseFuture<()> {
        let changes = self.data_servers.gone(gone.id);
        Box::pin(self.neighbours.clone().deliver(changes))
    }
}

impl Handler<EtcdReached> for Registrar {
    type Result = ();

    fn handle(&mut self, reached: EtcdReached, _: &mut Context<Self>) {
        if self.availability.reached(reached.task) {
            let RegistrarSettings {
                node_name, grpc_addr, ..
            } = &self.settings;
            log::info!("etcd answers: {node_name} is registered as {grpc_addr}");
        }
    }
}

impl Handler<EtcdLost> for Registrar {
    type Result = ();

    fn handle(&mut self, lost: EtcdLost, _: &mut Context<Self>) {
        let EtcdLost { task, reason } = lost;
        if self.availability.lost(task) {
            log::warn!(
                "etcd is unavailable ({task:?}: {reason}); the node tries again and serves metadata meanwhile"
            );
        } else {
            log::debug!("etcd is still unavailable ({task:?}: {reason})");
        }
    }
}

/// The recipients of what etcd says about DataServers.
struct Neighbours {
    announced: Recipient<DataServerAnnounced>,
    withdrawn: Recipient<DataServerWithdrawn>,
    /// Whether the warning that the recipients have stopped was already logged.
    stopped: Cell<bool>,
}

impl Neighbours {
    /// Delivers the changes in order. Waits while the mailbox is full.
    async fn deliver(self: Rc<Self>, changes: impl IntoIterator<Item = DataServerChange>) {
        for change in changes {
            let delivered: Result<(), MailboxError> = match change {
                DataServerChange::Announced(change) => self.announced.send(change).await,
                DataServerChange::Withdrawn(change) => self.withdrawn.send(change).await,
            };
            if delivered.is_err() && !self.stopped.replace(true) {
                log::warn!("the DataServer registry has stopped: it gets no more DataServers from etcd");
            }
        }
    }
}

/// Whether both tasks can use etcd. The log gets one line when etcd becomes unavailable, and one when it is back.
#[derive(Debug, Default)]
struct Availability {
    reached: BTreeSet<EtcdTask>,
    /// Whether the last log message reported etcd as available. `None` before the first message.
    logged: Option<bool>,
}

impl Availability {
    /// Records that `task` can use etcd. Returns whether the caller must log that etcd has become available.
    fn reached(&mut self, task: EtcdTask) -> bool {
        self.reached.insert(task);
        let all = self.reached.len() == EtcdTask::ALL.len();
        all && self.logged.replace(true) != Some(true)
    }

    /// Records that `task` cannot use etcd. Returns whether the caller must log that etcd has become unavailable.
    fn lost(&mut self, task: EtcdTask) -> bool {
        self.reached.remove(&task);
        self.logged.replace(false) != Some(false)
    }
}
