//! Lets a server process report its condition (its problems and its local directories) to the MetaServers, so that
//! `minfs cluster` can show it.

use std::convert::Infallible;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use minfs_proto::admin::{Condition, ReportConditionRequest};
use tokio::time::{Instant, sleep, timeout};

use crate::Client;

/// How often the server's condition is checked. This is also the timeout for sending a report.
const INTERVAL: Duration = Duration::from_secs(1);

/// How often an unchanged report is sent again. The MetaServers forget a report after 10 s.
const REPEAT: Duration = Duration::from_secs(3);

impl Client {
    /// Sends `condition` to every known MetaServer, and ignores failures.
    fn report_condition(&self, reporter: u64, condition: Condition) -> BoxFuture<'_, ()> {
        let condition = Some(condition);
        let request = ReportConditionRequest { reporter, condition };
        Box::pin(async move {
            let nodes = self
                .addresses()
                .into_iter()
                .filter_map(|addr| self.node(&addr).ok());
            let reports = nodes.map(|node| {
                let request = self.request(request.clone());
                timeout(
                    INTERVAL,
                    async move { node.admin().report_condition(request).await },
                )
            });
            join_all(reports.collect::<Vec<_>>()).await;
        })
    }

    /// Reports a server's condition to the MetaServers, and returns a future that keeps reporting it. The future sends
    /// a report whenever the condition changes, and repeats the report regularly while the condition is not empty.
    #[doc(hidden)]
    pub async fn start_reporting(
        &self,
        condition: impl Fn() -> Condition,
    ) -> impl Future<Output = Infallible> {
        let reporter = rand::random();
        let mut last = condition();
        if last != Condition::default() {
            self.report_condition(reporter, last.clone()).await;
        }
        let mut due = Instant::now() + REPEAT;
        async move {
            loop {
                sleep(INTERVAL).await;
                let now = condition();
                if now != last || now != Condition::default() && due <= Instant::now() {
                    self.report_condition(reporter, now.clone()).await;
                    (last, due) = (now, Instant::now() + REPEAT);
                }
            }
        }
    }
}
