//! The registrar: keeps this node's record in etcd, where clients and DataServers find it, and reads the DataServers'
//! keys there.
//!
//! It owns two facts: what etcd must say about this node, and which DataServers it has announced to the DataServer
//! registry. Two tasks talk to etcd, each over its own connection: `registration` and `data_server_watch`. They report to
//! this actor by message. Nothing in the server waits for etcd, and the server needs no etcd to serve metadata.
//!
//! Invariant: etcd never holds two claims to lead that registrars wrote (see `claims`).
//!
//! In reading order: `messages`, this file, `discovery_json`, `claims`, `registration`, `data_server_keys`,
//! `data_server_watch`, `supervisor`. Connections to etcd: [`minfs_etcd`].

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
    /// Where clients availability this node, `host:port`.
    pub grpc_addr: String,
    /// Whether there is a port for old clients. Then these find it in etcd.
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

/// What etcd must say about this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Desired {
    /// Its record, with what it knows about the leader.
    Registered(KnownLeader),
    /// Nothing: the node stops.
    Unregistered,
}

/// The registrar. See the module's documentation.
pub struct Registrar {
    settings: RegistrarSettings,
    leadership: LeadershipChanged,
    /// The tasks watch it, and end when it is dropped.
    desired: Rc<watch::Sender<Desired>>,
    data_servers: KnownDataServers,
    neighbours: Rc<Neighbours>,
    availability: Availability,
    /// Completes when clients may find this node.
    ready: Pin<Box<dyn Future<Output = ()>>>,
}

impl Registrar {
    /// A registrar that connects to etcd when it starts. The recipients get the DataServers' keys that appear and vanish.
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
        let (settings, desired) = (&self.settings, &self.desired);
        let ready = std::mem::replace(&mut self.ready, Box::pin(std::future::ready(())));
        let (registration, mut registered) = (settings.clone(), desired.subscribe());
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
            // The tasks have ended when nothing watches the value. They have the same timeout and log the result, so
            // they get a little more time.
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
    /// Whether the log says that they have stopped.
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
    /// What the last line in the log said.
    logged: Option<bool>,
}

impl Availability {
    /// One task can use etcd now. Returns whether the log must say that etcd is available.
    fn reached(&mut self, task: EtcdTask) -> bool {
        self.reached.insert(task);
        let all = self.reached.len() == EtcdTask::ALL.len();
        all && self.logged.replace(true) != Some(true)
    }

    /// One task cannot use etcd. Returns whether the log must say that etcd is unavailable.
    fn lost(&mut self, task: EtcdTask) -> bool {
        self.reached.remove(&task);
        self.logged.replace(false) != Some(false)
    }
}
