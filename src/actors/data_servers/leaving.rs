//! DataServers that leave. They get no new blocks until their next heartbeat; see [`super::allocation`].
//!
//! Three signs say that a DataServer leaves: its key in etcd is gone, its connection has ended, or it says so itself.
//! They change nothing else: health and replicas are decided by heartbeats.

use std::time::Instant;

use actix::{Context, Handler};

use super::DataServersActor;
use super::messages::{DataServerAnnounced, DataServerLeft, DataServerWithdrawn};

impl Handler<DataServerAnnounced> for DataServersActor {
    type Result = ();

    /// A DataServer that has registered takes blocks again. A new one is registered by its first heartbeat: only that
    /// says whether it has blocks of another cluster, which blocks of this cluster could overwrite.
    fn handle(&mut self, announced: DataServerAnnounced, _: &mut Context<Self>) {
        if let Ok(Some(known)) = self.numbers.find(&announced.id, &self.state) {
            self.contacts
                .send_if_modified(|contacts| contacts.withdrawn.remove(&known.server));
        }
    }
}

impl Handler<DataServerWithdrawn> for DataServersActor {
    type Result = ();

    fn handle(&mut self, withdrawn: DataServerWithdrawn, _: &mut Context<Self>) {
        if let Ok(Some(known)) = self.numbers.find(&withdrawn.id, &self.state)
            && self
                .contacts
                .send_if_modified(|contacts| contacts.withdrawn.insert(known.server))
            && self.view.is_some()
        {
            log::info!(
                "DataServer {} has left etcd: no new blocks until its next heartbeat",
                withdrawn.id
            );
        }
    }
}

impl Handler<DataServerLeft> for DataServersActor {
    type Result = ();

    fn handle(&mut self, left: DataServerLeft, _: &mut Context<Self>) {
        let DataServerLeft { id, addr, connection } = left;
        let (Ok(Some(known)), Some(view)) = (self.numbers.find(&id, &self.state), &mut self.view) else {
            return;
        };
        if let Some(addr) = addr.filter(|addr| *addr != known.addr) {
            let lasts = self.settings.heartbeat_timeout;
            view.conflicts
                .report(&known, (id, addr), false, Instant::now(), lasts);
        } else if view.left(known.server, connection) {
            let why = connection.map_or("stops", |_| "has closed its connection");
            log::info!(
                "DataServer {id} at {} {why}: no new blocks until its next heartbeat",
                known.addr
            );
        }
    }
}
