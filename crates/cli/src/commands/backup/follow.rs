//! `minfs backup follow`: runs a follower, and serves its metrics.

use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use minfs_backup::{FollowerStatus, Following, Job, LAG_HELP};
use minfs_daemon::monitoring::{self, Monitored};
use minfs_daemon::observability::metrics::prometheus_client::metrics::gauge::ConstGauge;
use minfs_daemon::observability::metrics::prometheus_client::registry::{Registry, Unit};
use serde_json::json;
use tokio::sync::watch;

use super::arguments::Follow;
use super::{Backups, JOBS, mount_record};
use crate::shared::failure::{Exit, Failure};
use crate::shared::terminal::output::{Output, printable};
use crate::shared::{content, frontend};

const MONITORING_PORT: u16 = 9190;

impl Follow {
    pub(super) async fn run(self, backups: &Backups<'_>, out: &mut Output) -> Result<Exit, Failure> {
        if !(Duration::from_millis(100)..=Duration::from_secs(30)).contains(&self.every)
            || self.keep < self.every
        {
            return Err(Failure::Usage(
                "--every must be from 100ms to 30s, and --keep must not be shorter".to_owned(),
            ));
        }
        let place = backups.only_place(Some(self.place)).await?;
        let following = Following {
            every: self.every,
            keep: self.keep,
            mount_record: mount_record(&place),
            status: watch::Sender::default(),
        };
        let mut monitored_at = None;
        if let Some(typed) = self.monitoring.filter(|typed| !typed.is_empty()) {
            let (listener, address) = frontend::listen(&typed, MONITORING_PORT).await?;
            let monitor = Monitor {
                status: following.status.subscribe(),
                began: Instant::now(),
            };
            tokio::spawn(monitoring::serve(listener, Box::new(monitor), Default::default()));
            monitored_at = Some(address);
        }
        let files = self.bandwidth.limit(content::files(backups.client, JOBS));
        let job = Job {
            catalog: backups.catalog,
            scratch: std::env::temp_dir(),
            progress: &(),
        };
        let line = format!("following into {place}; `minfs backup list {place}` shows how far behind it is");
        let stop = frontend::announce(
            out,
            &json!({"place": place.to_string(), "monitoring": monitored_at}),
            printable(&line),
        )?;
        tokio::select! {
                    ended = place.follow(&files, &job, &following) => match ended? {},
                    () = stop => {
        log::info!("a signal has stopped the follower");
        Ok(Exit::Ok)
        }
                }
    }
}

struct Monitor {
    status: watch::Receiver<FollowerStatus>,
    began: Instant,
}

impl Monitored for Monitor {
    fn check_ready(&self) -> BoxFuture<'_, Result<(), String>> {
        let status = self.status.borrow().clone();
        let first = status
            .complete_until
            .is_none()
            .then(|| "the first backup is not complete".to_owned());
        Box::pin(async { status.problem.or(first).map_or(Ok(()), Err) })
    }

    fn metrics(&self) -> BoxFuture<'_, Registry> {
        let mut registry = minfs_daemon::observability::metrics::registry();
        let lag = self.status.borrow().lag().unwrap_or(self.began.elapsed());
        registry.register_with_unit(
            "follower_lag",
            LAG_HELP,
            Unit::Seconds,
            ConstGauge::new(lag.as_secs_f64()),
        );
        Box::pin(async { registry })
    }
}
