//! Keeps a backup a few seconds behind its source: `minfs backup follow`.
//!
//! The follower makes a whole backup, and then asks every few seconds what has changed. It stores the answer as a
//! *step*. If the source has forgotten the changes, or the chain of steps has become long, it makes a whole backup
//! again. That backup reuses all stored blocks. `round` does this work, and this file repeats it, reports and prunes.
//!
//! Invariants: the backup location is the only record of the progress, so the follower may be killed at any time.
//! Nothing that the source says makes the follower delete a step earlier.

mod round;

use std::convert::Infallible;
use std::time::{Duration, Instant};

use chrono::{DateTime, Utc};
use futures::future::BoxFuture;
use minfs_client::files::Files;
use minfs_proto::admin::ReportFollowerRequest;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{sleep, sleep_until, timeout};

use self::round::Follower;
use super::Job;
use super::step::steps_folder;
use crate::{BackupLocation, Error, Keep, Manifest, Result};

/// The description of the metric `minfs_follower_lag_seconds`, which both sites have.
pub const LAG_HELP: &str = "Every change that is older than this is in the copy of `minfs backup follow`";

/// The longest time for which steps follow one backup.
const LONGEST_CHAIN: Duration = Duration::from_hours(6);

/// The pause while the backup location is full. Each attempt may fetch content that cannot be stored.
const WHILE_FULL: Duration = Duration::from_secs(20);

const REPORT_EVERY: Duration = Duration::from_secs(5);
const PRUNE_EVERY: Duration = Duration::from_mins(10);

/// The settings of a follower, and what it publishes.
pub struct Following {
    /// The time between two steps.
    pub every: Duration,
    /// For how long each step is kept at least.
    pub keep: Duration,
    /// The file for [`BackupLocation::check_mounted`].
    pub mount_record: std::path::PathBuf,
    /// Receives how far the follower is.
    pub status: watch::Sender<FollowerStatus>,
}

/// How far a follower is. The follower also stores this beside its steps.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct FollowerStatus {
    /// Every change before this time is in the copy, by the follower's clock.
    pub complete_until: Option<DateTime<Utc>>,
    /// What keeps it from following.
    pub problem: Option<String>,
    /// For how long after `complete_until` other prunes must keep the steps.
    #[serde(default)]
    keep_seconds: u64,
    /// Tells the source this copy from another one of the same user.
    #[serde(default)]
    copy: u64,
    /// The source's snapshot for the last step, and whether that step is still being copied.
    #[serde(skip)]
    hold: (String, bool),
}

impl FollowerStatus {
    /// How far the copy is behind, if there is one.
    pub fn lag(&self) -> Option<Duration> {
        (Utc::now() - self.complete_until?).abs().to_std().ok()
    }

    /// Whether the last steps are younger than the follower's `--keep`.
    pub(crate) fn is_kept(&self) -> bool {
        self.lag().unwrap_or_default().as_secs() < self.keep_seconds
    }

    fn report(&self) -> ReportFollowerRequest {
        ReportFollowerRequest {
            behind_ms: self.lag().map(|lag| lag.as_millis() as u64),
            problem: self.problem.clone().unwrap_or_default(),
            snapshot: self.hold.0.clone(),
            is_copying: self.hold.1,
            copy: self.copy,
        }
    }
}

impl Following {
    /// A backup and its steps are deleted together, so a chain must be short compared with `keep`.
    fn chain_time(&self) -> Duration {
        LONGEST_CHAIN.min(self.keep / 4).max(2 * self.every)
    }

    fn set_problem(&self, problem: Option<String>) {
        self.status.send_modify(|status| {
            match &problem {
                _ if problem == status.problem => {}
                Some(problem) => log::error!("the copy is falling behind: {problem}"),
                None => log::info!("the copy is up to date again"),
            }
            status.problem = problem;
        });
    }
}

fn status_object(base: &Manifest) -> String {
    format!("{}/status", steps_folder(&base.name))
}

fn damage_marker(base: &Manifest) -> String {
    format!("{}/damaged", steps_folder(&base.name))
}

impl BackupLocation {
    /// Tells the follower of a damaged backup or step, if it has one, to make a new backup.
    pub async fn report_damage(&self, manifest: &Manifest) {
        if manifest.followed.is_some() {
            // The backup location may be read-only.
            let _ = self.put(&damage_marker(manifest.base()), Vec::new()).await;
        }
    }

    /// Follows the cluster of `files` for ever. The future can be dropped at any time.
    ///
    /// # Errors
    /// Fails only at its start, if the caller lacks the right, the key is wrong, or another cluster has backups here.
    pub fn follow<'a>(
        &'a self,
        files: &'a Files,
        job: &'a Job<'a>,
        following: &'a Following,
    ) -> BoxFuture<'a, Result<Infallible>> {
        Box::pin(async move {
            let last = self.follower_status().await.ok().flatten().unwrap_or_default();
            following.status.send_modify(|status| {
                status.complete_until = last.complete_until;
                status.copy = if last.copy == 0 {
                    self.first_copy_id()
                } else {
                    last.copy
                };
                status.keep_seconds = following.keep.as_secs();
            });
            let report = async {
                let mut status = following.status.subscribe();
                loop {
                    let _ = timeout(REPORT_EVERY, status.changed()).await;
                    let report = status.borrow_and_update().report();
                    // If the source cannot be reached, the next round says so.
                    let _ = files.client().report_follower(report).await;
                }
            };
            tokio::select! {
                ended = self.take_steps(Follower::new(self, files, job, following), following) => ended,
                never = self.keep_pruning(files, following) => Ok(never),
                never = report => Ok(never),
            }
        })
    }

    /// Returns the id for a copy that has none stored. It is not random, because a follower that starts over in an emptied
    /// location must not leave a stopped follower behind at the source.
    fn first_copy_id(&self) -> u64 {
        let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
        let place = std::path::absolute(self.to_string()).unwrap_or_default();
        xxhash_rust::xxh3::xxh3_64(format!("{host}{}", place.display()).as_bytes()).max(1)
    }

    async fn take_steps(&self, mut follower: Follower<'_>, following: &Following) -> Result<Infallible> {
        let mut has_worked = false;
        loop {
            let mut next = Instant::now() + following.every;
            let began = Utc::now();
            let outcome = follower.round().await;
            following.status.send_modify(|status| status.hold.1 = false);
            match outcome {
                Ok(lack) => {
                    has_worked = true;
                    if lack.is_none() {
                        following
                            .status
                            .send_modify(|status| status.complete_until = Some(began));
                    }
                    following.set_problem(lack);
                }
                Err(
                    error
                    @ (Error::Usage(_) | Error::Key(_) | Error::Cluster(minfs_client::Error::Denied(_))),
                ) if !has_worked => return Err(error),
                Err(error) => {
                    if error.is_full() {
                        next = Instant::now() + WHILE_FULL.min(4 * following.every);
                    }
                    following.set_problem(Some(error.to_string()));
                }
            }
            if let Some(base) = follower.base() {
                let text = serde_json::to_vec(&*following.status.borrow()).unwrap_or_default();
                // If this fails, the stored status falls behind, which shows the problem too.
                let _ = self.put(&status_object(base), vec![text.into()]).await;
            }
            sleep_until(next.into()).await;
        }
    }

    /// Deletes the follower's backups whose steps are all older than `keep`. Other backups stay.
    async fn keep_pruning(&self, files: &Files, following: &Following) -> Infallible {
        let keep = Keep {
            within: following.keep,
            every: Some(following.chain_time()),
            ..Keep::default()
        };
        loop {
            // A follower that was started by mistake, for another cluster, ends before this pause does.
            sleep(REPORT_EVERY).await;
            let pruned = async {
                let all = self.manifests().await?;
                let is_own = |name: &String| all.iter().any(|it| it.name == *name && it.followed.is_some());
                if !keep
                    .outdated(&all, Utc::now())
                    .0
                    .iter()
                    .any(|it| is_own(&it.name))
                {
                    return Ok(());
                }
                let names = Vec::from_iter(
                    self.outdated_at(&keep, Utc::now())
                        .await?
                        .names
                        .into_iter()
                        .filter(is_own),
                );
                for name in self.delete_all(files.client(), &names).await?.names {
                    log::info!("{name} and its steps have expired");
                }
                Result::Ok(())
            };
            if let Err(error) = pruned.await {
                log::warn!("old steps are not deleted: {error}");
            }
            sleep(PRUNE_EVERY.min(following.chain_time())).await;
        }
    }

    async fn newest_followed(&self) -> Result<Option<Manifest>> {
        Ok(self
            .manifests()
            .await?
            .into_iter()
            .rfind(|it| it.followed.is_some()))
    }

    /// Returns what the follower of this backup location has last stored about itself, or `None` if it has none.
    ///
    /// # Errors
    /// Fails with [`Error::Place`] if the backup location cannot be read.
    pub async fn follower_status(&self) -> Result<Option<FollowerStatus>> {
        let Some(base) = self.newest_followed().await? else {
            return Ok(None);
        };
        self.status_of(&base).await.map(Some)
    }

    /// Returns how far the follower has come with the steps after `base`.
    pub(crate) async fn status_of(&self, base: &Manifest) -> Result<FollowerStatus> {
        let stored = self
            .get(&status_object(base))
            .await?
            .and_then(|text| serde_json::from_slice(&text).ok());
        Ok(stored.unwrap_or(FollowerStatus {
            complete_until: Some(base.time),
            ..FollowerStatus::default()
        }))
    }
}
