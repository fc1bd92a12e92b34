//! The task that keeps this node's key in etcd up to date, and clears outdated leader marks in the keys of other nodes.
//!
//! A session starts by listing all keys and obtaining a new etcd lease. After each change of leader, and each event
//! under the prefix, it writes what [`claims::plan`] computes. Any error ends the session, for example when etcd is
//! unavailable, the lease or key is lost, or the watch is cancelled. Recovery always consists of starting a new session
//! from scratch.

use std::convert::Infallible;

use actix::WeakAddr;
use chrono::{SecondsFormat, Utc};
use minfs_etcd::{KeyEvent, Link, META_SERVERS};
use minfs_security::transport::old_clients::address_for_old_clients;
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior};

use super::claims::{self, EtcdUpdate, Nodes, Own};
use super::discovery_json::{NodeRecord, ROLE};
use super::messages::EtcdTask;
use super::supervisor::{RegistrarHandle, SessionError, Supervisor};
use super::{Desired, LEASE_TTL, Registrar, RegistrarSettings, UNREGISTER_TIMEOUT};

/// The maximum number of etcd leases that this node remembers in order to revoke them. Older leases are left to expire.
const MAX_LEASES: usize = 8;

/// Runs until the registrar stops or unregisters this node. In the latter case it deletes the key.
pub(super) async fn run(
    settings: RegistrarSettings,
    desired: watch::Receiver<Desired>,
    registrar: WeakAddr<Registrar>,
) {
    let mut supervisor = Supervisor::new(EtcdTask::Registration, &settings, desired.clone(), registrar);
    let handle = supervisor.registrar();
    let mut registration = Registration {
        settings,
        desired,
        leases: Vec::new(),
        outranked_by: None,
    };
    if supervisor
        .run(async |link| registration.session(link, &handle).await)
        .await
    {
        registration.unregister(&supervisor).await;
    }
}

struct Registration {
    settings: RegistrarSettings,
    desired: watch::Receiver<Desired>,
    /// The etcd leases to which this node's key may be attached. The last one is the current lease.
    leases: Vec<i64>,
    /// The key and newer term that were last logged as the reason for not claiming to lead.
    outranked_by: Option<(Vec<u8>, u64)>,
}

impl Registration {
    async fn session(
        &mut self,
        link: &Link,
        registrar: &RegistrarHandle,
    ) -> Result<Infallible, SessionError> {
        let list = link.list(META_SERVERS).await?;
        let mut watch = link.watch(META_SERVERS, list.revision + 1).await?;
        let mut nodes = Nodes::new(list.keys, list.revision);
        let own = self.own(link.grant(LEASE_TTL).await?);
        let mut keep_alive = link.keep_alive(own.lease).await?;
        let mut renewal = tokio::time::interval_at(Instant::now() + LEASE_TTL / 3, LEASE_TTL / 3);
        renewal.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut registered = false;
        loop {
            if self.reconcile(link, &own, &mut nodes).await? && !registered {
                registered = true;
                self.retire_leases(link).await?;
                registrar.reached().await?;
            }
            tokio::select! {
                changed = self.desired.changed() => changed.map_err(|_| SessionError::RegistrarStopped)?,
                events = watch.next() => self.observe(events?, registered, &own, &mut nodes)?,
                _ = renewal.tick() => if !keep_alive.renew().await? {
                    return Err(SessionError::LeaseLost(self.name()));
                },
            }
        }
    }

    fn name(&self) -> String {
        self.settings.node_name.clone()
    }

    /// Remembers the new etcd lease `lease`, and returns this node's key and record to store under it.
    fn own(&mut self, lease: i64) -> Own {
        self.leases.push(lease);
        let expired = self.leases.len().saturating_sub(MAX_LEASES);
        self.leases.drain(..expired);
        let RegistrarSettings {
            node_name,
            grpc_addr,
            has_old_clients,
            ..
        } = self.settings.clone();
        let (addr, new_addr) = if has_old_clients {
            (address_for_old_clients(&grpc_addr), Some(grpc_addr))
        } else {
            (grpc_addr, None)
        };
        let record = NodeRecord {
            addr,
            new_addr,
            register_at: Utc::now().to_rfc3339_opts(SecondsFormat::Secs, true),
            role: ROLE.to_owned(),
            is_leader: false,
            term: 0,
            id: node_name,
        };
        Own {
            key: format!("{META_SERVERS}{}", record.id).into_bytes(),
            lease,
            record,
        }
    }

    /// Brings etcd up to date, and returns whether that succeeded. It does not if another node wrote at the same time.
    /// The watch then delivers that write, and the caller tries again.
    async fn reconcile(&mut self, link: &Link, own: &Own, nodes: &mut Nodes) -> Result<bool, SessionError> {
        loop {
            let Desired::Registered(known_leader) = *self.desired.borrow_and_update() else {
                return Ok(false);
            };
            let EtcdUpdate {
                mut writes,
                outranked_by,
            } = claims::plan(own, known_leader, nodes);
            self.log_newer_term(known_leader.term, outranked_by);
            if writes.is_empty() {
                return Ok(true);
            }
            let Some(revision) = link.commit(META_SERVERS, nodes.revision(), &mut writes).await? else {
                return Ok(false);
            };
            for cleared in writes.iter().filter(|write| write.key != own.key) {
                log::info!(
                    "etcd: cleared the stale claim of {} to lead (this node leads term {})",
                    cleared.key.escape_ascii(),
                    known_leader.term
                );
            }
            nodes.wrote(writes, revision);
        }
    }

    /// Applies the events from the etcd watch. Fails if this node's key has disappeared, or was overwritten by another
    /// process.
    fn observe(
        &self,
        events: Vec<KeyEvent>,
        registered: bool,
        own: &Own,
        nodes: &mut Nodes,
    ) -> Result<(), SessionError> {
        events.into_iter().for_each(|event| nodes.observe(event));
        match nodes.get(&own.key) {
            _ if !registered => Ok(()),
            None => Err(SessionError::LeaseLost(self.name())),
            Some(key) if !self.leases.contains(&key.lease) => Err(SessionError::KeyTaken(self.name())),
            Some(_) => Ok(()),
        }
    }

    /// Revokes the leases of earlier sessions, once the key is attached to the new lease.
    async fn retire_leases(&mut self, link: &Link) -> Result<(), SessionError> {
        while self.leases.len() > 1 {
            link.revoke(self.leases[0]).await?;
            self.leases.remove(0);
        }
        Ok(())
    }

    /// Logs once that another node knows a newer leader.
    fn log_newer_term(&mut self, term: u64, outranked_by: Option<(Vec<u8>, u64)>) {
        if let Some((key, newer)) = &outranked_by
            && self.outranked_by != outranked_by
        {
            let key = key.escape_ascii();
            log::warn!("etcd: not claiming to lead term {term}: {key} knows a leader of term {newer}");
        }
        self.outranked_by = outranked_by;
    }

    /// Deletes the key from etcd: revoking its lease deletes it.
    async fn unregister(&mut self, supervisor: &Supervisor) {
        let leases = std::mem::take(&mut self.leases);
        let revoked = supervisor.once(async |link| {
            for lease in &leases {
                link.revoke(*lease).await?;
            }
            Ok(())
        });
        let name = &self.settings.node_name;
        match tokio::time::timeout(UNREGISTER_TIMEOUT, revoked).await {
            _ if leases.is_empty() => {}
            Ok(true) => log::info!("etcd: {name} is unregistered"),
            Ok(false) | Err(_) => {
                let ttl = LEASE_TTL;
                log::warn!("etcd: {name} could not be unregistered; its key expires within {ttl:?}");
            }
        }
    }
}
