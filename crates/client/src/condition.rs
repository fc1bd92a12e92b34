//! Tells the MetaServers about the problems and the directories of another server, so that `minfs cluster` shows them.

use std::convert::Infallible;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use minfs_proto::admin::{Condition, ReportConditionRequest};
use tokio::time::{Instant, sleep, timeout};

use crate::Client;

/// The time between two looks at the condition, and the limit of a report.
const INTERVAL: Duration = Duration::from_secs(1);

/// An unchanged report is repeated so often. The MetaServers forget it after 10 s.
const REPEAT: Duration = Duration::from_secs(3);

impl Client {
    /// Tells each MetaServer that this client knows, and ignores those that do not answer.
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

    /// For servers. Reports their condition once. The returned future reports it whenever it changes, and regularly while it is not
    /// empty.
    #[doc(hidden)]
    pub async fn start_reporting(
        &self,
        condition: impl Fn() -> Condition,
    ) -> impl Future<Output = Infallible> {
        let (reporter, mut last) = (rand::random(), condition());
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
