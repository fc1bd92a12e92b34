//! The surveyor computes the cluster's fault tolerance: how many zones, hosts, disks and MetaServers it can lose. The
//! gateway asks it for operators, and the monitoring asks it for metrics. Begin reading at the handler of
//! `GetTolerance`. The actor also keeps the conditions (`site`) and the `followers` that are reported to this node.
//!
//! The answer requires a *survey*, which is a scan of all files, so the actor works only on request. If a survey takes
//! longer than the caller waits, the previous survey is used. The other MetaServers are checked again for every
//! request.
//!
//! Invariants: only one survey runs at a time. A survey is used only as long as the same DataServers are running, with
//! the same addresses and zones.

mod followers;
pub mod messages;
mod site;
mod survey;
#[cfg(test)]
mod tests;

use std::path::PathBuf;
use std::rc::Rc;
use std::time::{Duration, Instant};

use actix::fut::{ActorFutureExt, WrapFuture};
use actix::{Actor, AsyncContext, Context, Handler, Recipient, ResponseActFuture};
use futures::future::{LocalBoxFuture, join_all};
use minfs_proto::admin::Condition;
use minfs_state::domain::blocks::failure_domains::host_of;
use minfs_state::domain::state::ServerMode;
use minfs_state::domain::upkeep::tolerance::{Backup, Defect, Disk, Obstacle, Site, Tolerance, Voter};
use minfs_state::storage::{StateReader, StorageError};
use tokio::sync::watch;
use tokio::time::timeout_at;

use self::followers::Followers;
use self::messages::{ConditionReported, FollowerReported, GetSiteReports, GetTolerance, SiteReports};
use self::site::Conditions;
use self::survey::{Survey, layout_of, survey};
use super::data_servers::messages::{DataServerReport, DataServerReports, GetDataServerReports};
use super::raft_node::messages::{GetStatus, MemberStatus};

/// Unless the caller asks for a fresh result, a scan of all files (survey) is reused for this many times as long as it
/// took.
const REST: u32 = 50;

/// How often the surveyor checks whether a lagging MetaServer has caught up.
const CATCH_UP_INTERVAL: Duration = Duration::from_millis(20);

/// A function that checks whether a MetaServer answers within the given time and has disk space. It returns the
/// problem, if there is one.
pub type Ping = dyn Fn(MemberStatus, Duration) -> LocalBoxFuture<'static, Option<Defect>>;

/// Where the surveyor gets its facts.
pub struct SurveyorNeighbours {
    /// The state of this node.
    pub state: StateReader,
    /// The DataServer registry, which provides the block reports.
    pub reports: Recipient<GetDataServerReports>,
    /// The Raft node, which provides the list of members.
    pub status: Recipient<GetStatus>,
    /// Checks the health of another MetaServer.
    pub ping: Box<Ping>,
    /// Returns where the scheduled backups keep the content of files.
    pub backup: Box<dyn Fn() -> Backup>,
    /// Whether this MetaServer is a part of `minfs server`.
    pub is_standalone: bool,
    /// The file that keeps the reports of the followers across a restart.
    pub followers_file: Option<PathBuf>,
}

/// The actor that computes the cluster's fault tolerance on request.
pub struct SurveyorActor {
    neighbours: Rc<SurveyorNeighbours>,
    last: watch::Sender<Option<Survey>>,
    is_running: bool,
    /// Set if a caller needs a newer survey than the running one: the time until which that caller waits.
    awaited_until: Option<Instant>,
    conditions: Conditions,
    followers: Followers,
}

impl SurveyorActor {
    /// Creates the actor. The first request starts the first survey.
    pub fn new(neighbours: SurveyorNeighbours) -> Self {
        SurveyorActor {
            followers: Followers::open(neighbours.followers_file.clone(), crate::now()),
            neighbours: Rc::new(neighbours),
            last: watch::Sender::default(),
            is_running: false,
            awaited_until: None,
            conditions: Conditions::default(),
        }
    }

    /// Returns where the site has a backup. A follower's recent copy counts as a backup elsewhere.
    fn backup(&self) -> Backup {
        if self.followers.have_recent_copy(crate::now()) {
            return Backup::Elsewhere;
        }
        (self.neighbours.backup)()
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
        GetTolerance { afresh, within }: GetTolerance,
        _: &mut Context<Self>,
    ) -> Self::Result {
        let asked = Instant::now();
        let reports = self.neighbours.reports.clone();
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
                if actor.is_running {
                    actor.awaited_until = afresh.then_some(asked + within).max(actor.awaited_until);
                } else {
                    actor.begin(ctx);
                }
            }
            let neighbours = actor.neighbours.clone();
            let mut last = actor.last.subscribe();
            let condition = actor.conditions.all(crate::now());
            let backup = actor.backup();
            let answer = async move {
                if !reports.complete {
                    return None;
                }
                let site = neighbours.site(&reports, within, condition, backup).await?;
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

impl Handler<ConditionReported> for SurveyorActor {
    type Result = ();

    fn handle(&mut self, report: ConditionReported, _: &mut Context<Self>) {
        self.conditions
            .record(report.reporter, report.condition, crate::now());
    }
}

impl Handler<FollowerReported> for SurveyorActor {
    type Result = ();

    fn handle(&mut self, report: FollowerReported, _: &mut Context<Self>) {
        self.followers.record(report, crate::now());
    }
}

impl Handler<GetSiteReports> for SurveyorActor {
    type Result = Result<SiteReports, StorageError>;

    fn handle(&mut self, _: GetSiteReports, _: &mut Context<Self>) -> Self::Result {
        let now = crate::now();
        Ok(SiteReports {
            condition: self.conditions.all(now),
            followers: self.followers.all(&self.neighbours.state, now)?,
        })
    }
}

impl SurveyorNeighbours {
    /// Returns whether a member replicates the log up to `committed` before `until`. A ping is not enough, because a
    /// member with a hanging disk still answers it.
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
        backup: Backup,
    ) -> Option<Site> {
        let until = Instant::now() + within;
        let status = self.status.clone().send(GetStatus).await.ok()?;
        let raft = status.raft;
        let shortage = status.space.shortage();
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
            backup,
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
