//! Handles DataServers that leave. Such a DataServer gets no new blocks until its next heartbeat; see
//! [`super::allocation`].
//!
//! A DataServer has *left* if its key in etcd has disappeared, if its connection has closed, or if it has announced its
//! shutdown. Leaving does not change its health or make its replicas count as lost. Only heartbeats, or their absence,
//! decide that.

use std::time::Instant;

use actix::{Context, Handler};

use super::DataServersActor;
use super::messages::{DataServerAnnounced, DataServerLeft, DataServerWithdrawn};

impl Handler<DataServerAnnounced> for DataServersActor {
    type Result = ();

    /// Lets a registered DataServer receive blocks again. An unknown DataServer is not registered until its first
    /// heartbeat, because only the heartbeat shows whether it stores blocks of another cluster, which new blocks could
    /// overwrite.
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
