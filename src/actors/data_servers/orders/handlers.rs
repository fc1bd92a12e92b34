//! Queues the copy and delete orders that the scheduler has planned, and hands them out to the DataServers.

use std::time::Instant;

use actix::{Context, Handler, MessageResult};
use minfs_proto::ids::ServerId;
use minfs_state::domain::state::DataServer;
use minfs_state::storage::StorageError;

use super::{LiveServer, LiveServers, Orders};
use crate::data_servers::DataServersActor;
use crate::data_servers::admission::own_part;
use crate::data_servers::leader_view::LeaderView;
use crate::data_servers::messages::{DataServerCommand, GetOrders, RemoveGarbage, RepairReplicas};

impl DataServersActor {
    /// The DataServers that are alive and have reported.
    fn live_servers(&self, view: &LeaderView, now: Instant) -> Result<LiveServers, StorageError> {
        let timeouts = self.settings.timeouts();
        let live = |known: DataServer| {
            let ([blocks, corrupt], _) = view.reported(known.server)?;
            let alive = timeouts.alive(known.status, view.last_heartbeat(known.server), now);
            let live = || LiveServer {
                addr: known.addr.clone(),
                blocks: own_part(blocks, &known),
                corrupt: own_part(corrupt, &known),
            };
            alive.then(|| (known.server, live()))
        };
        Ok(self.servers()?.into_iter().filter_map(live).collect())
    }

    /// Applies `change` to the queue of copy and delete orders. Does nothing unless this node leads the `term` in which
    /// the change was planned.
    fn change_orders(&mut self, term: u64, change: impl FnOnce(&mut Orders, &LiveServers, Instant)) {
        let now = Instant::now();
        let Some(view) = self.view.as_ref().filter(|view| view.term() == term) else {
            log::debug!("orders of term {term} are dropped");
            return;
        };
        let Ok(live) = self.live_servers(view, now) else {
            return;
        };
        if let Some(view) = &mut self.view {
            change(&mut view.orders, &live, now);
        }
    }

    /// Returns the orders to send to a DataServer in the answer to its heartbeat.
    pub(in crate::data_servers) fn orders_for(&mut self, server: ServerId) -> Vec<DataServerCommand> {
        let now = Instant::now();
        let waiting = self.view.as_ref().filter(|view| view.orders.any_for(server));
        let live = waiting.and_then(|view| self.live_servers(view, now).ok());
        let Some(view) = &mut self.view else {
            return Vec::new();
        };
        let mut orders = view.doubts.hand_out(server, now);
        if let Some(live) = live {
            orders.extend(view.orders.hand_out(server, &live, now));
        }
        self.expect_copies(server, &orders, now);
        orders
    }
}

impl Handler<RepairReplicas> for DataServersActor {
    type Result = ();

    fn handle(&mut self, plan: RepairReplicas, _: &mut Context<Self>) {
        let RepairReplicas {
            term,
            generation,
            repairs,
            mut surplus,
            keepers,
        } = plan;
        if generation != self.generation && !surplus.is_empty() {
            log::debug!("fsck: {} removals are left to the next pass", surplus.len());
            surplus.clear();
        }
        self.change_orders(term, |orders, live, now| {
            orders.await_keepers(&surplus, &keepers, now);
            orders.repair(repairs, surplus, live, now)
        });
    }
}

impl Handler<RemoveGarbage> for DataServersActor {
    type Result = ();

    fn handle(&mut self, plan: RemoveGarbage, _: &mut Context<Self>) {
        self.change_orders(plan.term, |orders, _, _| orders.remove_garbage(plan.replicas));
    }
}

impl Handler<GetOrders> for DataServersActor {
    type Result = MessageResult<GetOrders>;

    fn handle(&mut self, _: GetOrders, _: &mut Context<Self>) -> Self::Result {
        let counts = self.view.as_ref().map(|view| view.orders.counts(Instant::now()));
        MessageResult(counts.unwrap_or_default())
    }
}
