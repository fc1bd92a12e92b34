//! The surveyor: tells operators and the monitoring which losses the cluster survives.
//!
//! That takes a *survey* of all files, so it works only when somebody asks. If a survey takes longer than the caller waits, the
//! answer comes from the one before. The MetaServers are asked each time.
//!
//! Invariants: one survey runs at a time. A survey counts only while the same DataServers run at the same places.

mod survey;
#[cfg(test)]
mod tests;

use std::rc::Rc;
use std::time::{Duration, Instant};

use actix::fut::{ActorFutureExt, WrapFuture};
use actix::{Actor, AsyncContext, Context, Handler, Message, Recipient, ResponseActFuture};
use futures::future::{LocalBoxFuture, join_all};
use minfs_proto::admin::Condition;
use minfs_state::domain::blocks::failure_domains::host_of;
use minfs_state::domain::state::ServerMode;
use minfs_state::domain::upkeep::tolerance::{Backup, Defect, Disk, Obstacle, Site, Tolerance, Voter};
use minfs_state::storage::StateReader;
use tokio::sync::watch;
use tokio::time::timeout_at;

use self::survey::{Survey, layout_of, survey};
use super::data_servers::messages::{DataServerReport, DataServerReports, GetDataServerReports};
use super::raft_node::messages::{GetStatus, MemberStatus};

/// For the monitoring, a survey lasts so many times as long as it took.
const REST: u32 = 50;

/// Asks which losses the cluster survives. The answer has the age of its survey; `None`: there is none yet, or this node does not
/// lead.
#[derive(Clone, Debug, Default, Message)]
#[rtype(result = "Option<(Tolerance, Duration)>")]
pub struct GetTolerance {
    /// Whether to begin a survey although the last one is recent.
    pub afresh: bool,
    /// How long to wait for the survey and for the MetaServers.
    pub within: Duration,
    /// What `minfs server` has reported about its disks.
    pub condition: Condition,
}

/// The time between two looks at a MetaServer that is behind.
const CATCH_UP_INTERVAL: Duration = Duration::from_millis(20);

/// Asks whether a MetaServer answers within a time, and has disk space.
pub type Ping = dyn Fn(MemberStatus, Duration) -> LocalBoxFuture<'static, Option<Defect>>;

/// Where the surveyor gets its facts.
pub struct SurveyorNeighbours {
    /// The state of this node.
    pub state: StateReader,
    /// `data_servers`: has the reports.
    pub reports: Recipient<GetDataServerReports>,
    /// The Raft node: knows the members.
    pub status: Recipient<GetStatus>,
    /// The other MetaServers.
    pub ping: Box<Ping>,
    /// The schedule of backups.
    pub backup: Box<dyn Fn() -> Backup>,
    /// Whether this MetaServer is a part of `minfs server`.
    pub is_standalone: bool,
}

/// The actor.
pub struct SurveyorActor {
    neighbours: Rc<SurveyorNeighbours>,
    last: watch::Sender<Option<Survey>>,
    is_running: bool,
    /// A caller waits until then for a survey that begins after the running one.
    awaited_until: Option<Instant>,
}

impl SurveyorActor {
    /// A surveyor without a survey.
    pub fn new(neighbours: SurveyorNeighbours) -> Self {
        SurveyorActor {
            neighbours: Rc::new(neighbours),
            last: watch::Sender::default(),
            is_running: false,
            awaited_until: None,
        }
    }

    fn begin(&mut self, ctx: &mut Context<Self>) {
        self.is_running = true;
        let survey = survey(self.neighbours.state.clone(), self.neighbours.reports.clone());
        ctx.spawn(survey.into_actor(self).map(|survey, actor, ctx| {
            actor.last.send_replace(survey);
            actor.is_running = false;
            if actor.awaited_until.take() > Some(Instant::now()) {
                actor.begin(ctx);
            }
        }));
    }
}

impl Actor for SurveyorActor {
    type Context = Context<Self>;
}

impl Handler<GetTolerance> for SurveyorActor {
    type Result = ResponseActFuture<Self, Option<(Tolerance, Duration)>>;

    fn handle(
        &mut self,
        GetTolerance {
            afresh,
            within,
            condition,
        }: GetTolerance,
        _: &mut Context<Self>,
    ) -> Self::Result {
        let (asked, reports) = (Instant::now(), self.neighbours.reports.clone());
        let reports = async move { reports.send(GetDataServerReports).await.unwrap_or_default() };
        Box::pin(reports.into_actor(self).then(move |reports, actor, ctx| {
            let layout = layout_of(&reports);
            let counts = move |last: &&Survey| last.layout == layout;
            let is_recent =
                move |last: &Survey| last.begun >= asked || !afresh && last.begun + last.took * REST > asked;
            if reports.complete
                && !actor
                    .last
                    .borrow()
                    .as_ref()
                    .filter(&counts)
                    .is_some_and(is_recent)
            {
                match actor.is_running {
                    true => {
                        actor.awaited_until = Some(asked + within).filter(|_| afresh).max(actor.awaited_until)
                    }
                    false => actor.begin(ctx),
                }
            }
            let (neighbours, mut last) = (actor.neighbours.clone(), actor.last.subscribe());
            let answer = async move {
                reports.complete.then_some(())?;
                let site = neighbours.site(&reports, within, condition).await?;
                let surveyed = last.wait_for(|last| last.as_ref().filter(&counts).is_some_and(is_recent));
                drop(timeout_at((asked + within).into(), surveyed).await);
                let last = last.borrow();
                let last = last.as_ref().filter(counts)?;
                Some((
                    Tolerance::of(&site, &last.files),
                    asked.saturating_duration_since(last.begun),
                ))
            };
            answer.into_actor(actor)
        }))
    }
}

impl SurveyorNeighbours {
    /// Whether a member gets the log up to `committed` in time. One whose disk hangs still answers a ping.
    async fn catches_up(&self, member: &MemberStatus, committed: Option<u64>, until: Instant) -> bool {
        let mut matched = member.matched;
        while matched < committed && Instant::now() + CATCH_UP_INTERVAL < until {
            tokio::time::sleep(CATCH_UP_INTERVAL).await;
            let status = self.status.clone().send(GetStatus).await;
            let mut members = status.into_iter().flat_map(|status| status.raft.members);
            matched = members
                .find(|it| it.incarnation == member.incarnation)
                .and_then(|it| it.matched);
        }
        matched >= committed
    }

    async fn site(
        &self,
        reports: &DataServerReports,
        within: Duration,
        condition: Condition,
    ) -> Option<Site> {
        let (until, status) = (
            Instant::now() + within,
            self.status.clone().send(GetStatus).await.ok()?,
        );
        let (raft, shortage) = (status.raft, status.space.shortage());
        let defect_of = async |member: &MemberStatus| {
            if member.incarnation == raft.incarnation {
                return shortage.as_ref().map(|_| Defect::Full);
            }
            match (self.ping)(member.clone(), within).await {
                None if !self.catches_up(member, raft.committed, until).await => Some(Defect::Behind),
                defect => defect,
            }
        };
        let voter = async |member: MemberStatus| Voter {
            defect: defect_of(&member).await,
            host: host_of(&member.grpc_addr).into_owned(),
            name: member.name,
        };
        let disk = |report: &DataServerReport| Disk {
            server: report.server,
            id: report.id.clone(),
            host: host_of(&report.addr).into_owned(),
            zone: report.zone.clone(),
            runs: report.runs(),
            obstacle: obstacle_of(report),
        };
        Some(Site {
            recovers: self.is_standalone && !condition.needs_both_disks,
            directories: condition.directories.into_iter().collect(),
            data_servers: reports.listed().map(disk).collect(),
            voters: join_all(
                raft.members
                    .iter()
                    .filter(|member| member.voter)
                    .cloned()
                    .map(voter),
            )
            .await,
            replication: reports.written_replicas.unwrap_or(1),
            backup: (self.backup)(),
        })
    }
}

fn obstacle_of(report: &DataServerReport) -> Option<Obstacle> {
    match report.mode {
        ServerMode::Draining | ServerMode::Forgotten => Some(Obstacle::Drained),
        _ if report.blank || report.runs() && report.disk_failure.is_some() => Some(Obstacle::NoDisk),
        _ if report.takes_blocks || !report.runs() => None,
        _ if report.own_from.is_none() => Some(Obstacle::NotAdmitted),
        ServerMode::Maintenance { .. } => Some(Obstacle::Maintenance),
        ServerMode::Normal => Some(Obstacle::Full),
    }
}
