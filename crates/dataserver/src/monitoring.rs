//! Provides a DataServer's metrics and its readiness check. It is ready if its disk works and the cluster accepts its
//! heartbeats.

use futures::future::BoxFuture;
use minfs_daemon::monitoring::Monitored;
use minfs_daemon::observability::calls::Calls;
use minfs_daemon::observability::metrics::prometheus_client::metrics::gauge::ConstGauge;
use minfs_daemon::observability::metrics::prometheus_client::registry::{Registry, Unit};
use minfs_daemon::observability::metrics::{certificates, registry};
use minfs_security::Tls;
use tokio::sync::watch;

use crate::block_store::BlockStore;
use crate::cluster::orders::Orders;

/// The sources of a DataServer's metrics and readiness.
pub(super) struct Monitor {
    /// Why the last heartbeat failed, or `None` if it was accepted.
    pub problem: watch::Receiver<Option<String>>,
    pub scrub: watch::Receiver<crate::upkeep::scrubber::ScrubPosition>,
    pub store: BlockStore,
    pub orders: Orders,
    pub checker: crate::upkeep::checker::Checker,
    pub calls: Calls,
    pub tls: Tls,
    pub at_rest: minfs_daemon::at_rest::AtRest,
}

impl Monitored for Monitor {
    fn check_ready(&self) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async {
            self.tls.check_expiry()?;
            self.store.disk().check().map_err(|e| e.to_string())?;
            match &*self.problem.borrow() {
                None => Ok(()),
                Some(why) => Err(why.clone()),
            }
        })
    }

    fn metrics(&self) -> BoxFuture<'_, Registry> {
        Box::pin(async {
            let mut registry = registry();
            self.calls.register(&mut registry);
            self.at_rest.register(&mut registry);
            certificates(&mut registry, self.tls.expires(), self.tls.authority_expires());
            self.orders.register(&mut registry);
            self.checker.register(&mut registry);
            registry.register_with_unit(
                "block_flush_duration",
                "Time from the last byte of a block until it is on the disk",
                Unit::Seconds,
                self.store.flushes(),
            );
            let accepted = u64::from(self.problem.borrow().is_none());
            let help = "1 if the cluster accepted the last heartbeat";
            registry.register("heartbeat_accepted", help, ConstGauge::new(accepted));
            let failed = u64::from(self.store.disk().failure().is_some());
            let help = "1 if the disk takes no blocks: it has errors, is read-only, is not mounted, or hangs";
            registry.register("disk_failed", help, ConstGauge::new(failed));
            let (good, corrupt) = match self.store.disk().failure() {
                Some(failure) if !failure.readable => (0, 0),
                Some(_) | None => self.store.counts(),
            };
            let help = "Blocks on this DataServer that can be read";
            registry.register("stored_blocks", help, ConstGauge::new(good as u64));
            let help = "Damaged blocks on this DataServer";
            registry.register("corrupt_blocks", help, ConstGauge::new(corrupt as u64));
            let age = if good == 0 {
                0
            } else {
                self.scrub.borrow().oldest_unchecked()
            };
            let help = "Time since the start of the last completed scrub. No block is unchecked for longer";
            registry.register_with_unit(
                "scrub_oldest_unchecked_age",
                help,
                Unit::Seconds,
                ConstGauge::new(age),
            );
            let (size, live) = self.store.packed_bytes();
            let help = "Size of all packs, the files with small blocks";
            registry.register_with_unit("pack_size", help, Unit::Bytes, ConstGauge::new(size));
            let help = "Bytes in packs that belong to blocks which are not deleted";
            registry.register_with_unit("pack_live", help, Unit::Bytes, ConstGauge::new(live));
            match self.store.space() {
                Ok(space) => {
                    let help = "Space for more blocks, without --reserved-space";
                    registry.register_with_unit("disk_free", help, Unit::Bytes, ConstGauge::new(space.free));
                    let help = "Size of the disk";
                    registry.register_with_unit("disk_size", help, Unit::Bytes, ConstGauge::new(space.total));
                }
                Err(error) => log::warn!("the metrics have no disk space: {error}"),
            }
            registry
        })
    }
}
