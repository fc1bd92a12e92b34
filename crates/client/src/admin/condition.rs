//! Lets a server process report its condition (its problems and its local directories) to the MetaServers, so that
//! `minfs cluster` can show it. Also reads those reports.

use std::convert::Infallible;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use minfs_proto::admin::{Condition, Gateway, GetNodeStatusResponse, ReportConditionRequest};
use tokio::time::{Instant, sleep, timeout};

use crate::view::Statuses;
use crate::{Client, Error, Result};

/// How often the server's condition is checked. This is also the timeout for sending a report.
const INTERVAL: Duration = Duration::from_secs(1);

/// How often an unchanged report is sent again. The MetaServers forget a report after 10 s.
const REPEAT: Duration = Duration::from_secs(3);

/// How often a server that is starting is asked again.
const STARTING_PAUSE: Duration = Duration::from_millis(50);

impl Client {
    /// Returns the status of all MetaServers. Waits while none answers, and while a `minfs server` is still starting.
    pub(crate) async fn started_members(&self) -> Result<Statuses> {
        let latest = Instant::now() + self.timeout();
        let mut statuses = Statuses::of_members(self, None).await;
        if statuses.answered().next().is_none() {
            self.leader().await?;
            statuses = Statuses::of_members(self, None).await;
        }
        let is_starting = |it: &GetNodeStatusResponse| it.condition.as_ref().is_some_and(|it| it.is_starting);
        while statuses.answered().next().is_some() && statuses.answered().all(is_starting) {
            if Instant::now() >= latest {
                return Err(Error::Unavailable("`minfs server` is still starting".to_owned()));
            }
            sleep(STARTING_PAUSE).await;
            statuses = Statuses::of_members(self, None).await;
        }
        Ok(statuses)
    }

    /// Returns the S3 gateways that run now. The list is empty for a user who may not see the status of the servers.
    ///
    /// # Errors
    /// Returns [`Error::Unavailable`] if no MetaServer answers in time.
    #[doc(hidden)]
    pub fn gateways(&self) -> BoxFuture<'_, Result<Vec<Gateway>>> {
        Box::pin(async move {
            let statuses = self.started_members().await?;
            let conditions = statuses.answered().filter_map(|status| status.condition.clone());
            Ok(conditions.flat_map(|condition| condition.gateways).collect())
        })
    }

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
