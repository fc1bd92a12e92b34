//! Makes backups on the schedule that the `backup` section of `config.yaml` defines. Begin with [`make_backups`].
//!
//! The leader decides whether a backup is due by looking at the existing backups in `backup.to`, so a new leader does
//! not repeat the previous leader's backup. Like `minfs backup create`, it reads the metadata from a follower.
//!
//! Invariant: even if clocks are wrong, a leader waits at most `backup.every` before it starts the next backup.

use std::num::NonZeroU64;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use chrono::Utc;
use minfs_backup::{BackupLocation, Error, Job, Keep, Manifest, NO_CONTENT, rival_of, time_of};
use minfs_client::files::{Files, TransferOptions};
use minfs_client::{Client, Options, Source};
use minfs_proto::cluster::cluster_id::is_later_epoch;
use minfs_security::Tls;
use tokio::sync::watch;

use crate::actors::raft_node::messages::LeadershipChanged;
use crate::catalog;
use crate::config::Backup;
use crate::domain::upkeep::tolerance;
use minfs_state::background;

/// The minimum and maximum delay before a failed backup is retried.
const RETRY: (Duration, Duration) = (Duration::from_secs(1), Duration::from_mins(5));

/// The minimum and maximum interval between checks for changes in the backup location.
const CHECK: (Duration, Duration) = (Duration::from_secs(1), Duration::from_mins(1));

/// The timeout for asking this node for its cluster id and Raft term.
const NODE_TIMEOUT: Duration = Duration::from_secs(5);

/// The file in the data directory in which [`BackupLocation::check_mounted`] remembers the backup location between checks.
const LAST_PLACE: &str = "backup-place";

/// The settings and connection details that scheduled backups need.
#[derive(Clone, Debug)]
pub struct Schedule {
    /// The backup location, from `backup.to`.
    pub to: String,
    /// The `backup` section of the configuration.
    pub settings: Backup,
    /// The directory for temporary files. It is the MetaServer's data directory, which has room for a copy of the
    /// metadata.
    pub scratch: PathBuf,
    /// How connections are secured.
    pub tls: Tls,
    /// Where this node serves clients, `host:port`.
    pub server: String,
}

/// What the leader knows about the backups.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupStatus {
    /// The configured time between two backups, from `backup.every`.
    pub every: Duration,
    /// Whether the schedule leaves out the content of files, from `backup.with_content`.
    pub is_metadata_only: bool,
    /// The time at which the newest backup began, or `None` if no backup is known.
    pub newest: Option<Instant>,
    /// Whether backups need attention: the last attempt failed, the newest backup is incomplete, or another cluster
    /// writes to the same backup location.
    pub failed: bool,
    /// Whether the newest backup includes all file content, and if so, whether it is on the same disk as the data.
    pub content: tolerance::Backup,
}

/// Makes scheduled backups whenever this node is the leader, and publishes their state through `status`. Returns when
/// the node stops.
pub async fn make_backups(
    schedule: Schedule,
    mut leadership: watch::Receiver<LeadershipChanged>,
    status: watch::Sender<Option<BackupStatus>>,
) {
    let every = schedule.settings.every;
    let mut tenure = Tenure::new(0);
    loop {
        // A follower also opens the backup location regularly, to remember its disk. If it becomes the leader later, it
        // can then tell that the disk is not mounted.
        let remember = async {
            loop {
                let schedule = schedule.clone();
                let _ = background::block_on("backups", move || async move { schedule.open().await.is_ok() })
                    .await;
                tokio::time::sleep(every.max(CHECK.0)).await;
            }
        };
        tokio::select! {
            biased;
            leads = leadership.wait_for(LeadershipChanged::is_leader) => if leads.is_err() { return },
            () = remember => {}
        }
        let term = leadership.borrow().term;
        if tenure.term != term {
            tenure = Tenure::new(term);
        }
        let publish = |newest, failed, content| {
            status.send_replace(Some(BackupStatus {
                every,
                is_metadata_only: !schedule.settings.with_content,
                newest,
                failed,
                content,
            }));
        };
        // Publish a status before the first attempt, so that monitoring can raise an alert even if that attempt hangs.
        let known = status.borrow().as_ref().map(|status| status.newest);
        if known.is_none() {
            publish(None, false, tolerance::Backup::Unknown);
        }
        let (pause, names) = match in_background(schedule.clone(), tenure.clone()).await {
            Ok(Newest {
                began,
                content,
                names,
                sequence,
            }) => {
                tenure.since.get_or_insert(sequence);
                tenure.last = Some((began, names.0.clone()));
                publish(Some(began), content == tolerance::Backup::Failing, content);
                (every.saturating_sub(began.elapsed()), Some(names))
            }
            Err(error) => {
                log::error!("no backup was made: {error} (backup.to)");
                publish(known.flatten(), true, tolerance::Backup::Failing);
                ((every / 10).clamp(RETRY.0, RETRY.1), None)
            }
        };
        tokio::select! {
            () = tokio::time::sleep(pause) => {}
            Some(is_gone) = schedule.until_changed(names) => if is_gone {
                log::warn!("the newest backup cannot be read any more in {} (backup.to)", schedule.to);
                publish(None, false, tolerance::Backup::Unknown);
            },
            _ = leadership.wait_for(|now| !now.is_leader()) => {
                status.send_replace(None);
            }
        }
    }
}

/// What a leader remembers about its own backups during one Raft term. A server that runs on a copy of this server's
/// data has the same cluster id, so the leader needs this information to tell that server's backups from its own.
#[derive(Clone)]
struct Tenure {
    term: u64,
    /// A random id that this leader writes into each of its backups, as [`Manifest::schedule`].
    id: String,
    /// The sequence number of the backup that this leader made, or accepted as recent, in its first successful attempt
    /// of this term.
    since: Option<u64>,
    /// The start time and the name of this leader's latest backup.
    last: Option<(Instant, String)>,
}

impl Tenure {
    fn new(term: u64) -> Self {
        let id = format!("{:016x}", rand::random::<u64>());
        Tenure {
            term,
            id,
            since: None,
            last: None,
        }
    }

    /// Looks among the two newest backups for one that another server's schedule made during this leader's term.
    fn rival_among<'m>(&self, all: &'m [Manifest]) -> Option<&'m Manifest> {
        let is_other = |it: &&Manifest| it.schedule.as_ref().is_some_and(|id| *id != self.id);
        let newest = all.iter().rev().take(2).find(is_other)?;
        (newest.sequence > self.since?).then_some(newest)
    }
}

/// The newest backup of this cluster.
struct Newest {
    sequence: u64,
    began: Instant,
    content: tolerance::Backup,
    /// The name of this backup, and the names of all backups seen in the backup location, which are used to detect
    /// later changes.
    names: (String, Vec<String>),
}

/// Makes a backup if one is due. The work runs on a background thread, because hashing and encryption would take CPU
/// time from the actors' thread.
async fn in_background(schedule: Schedule, tenure: Tenure) -> Result<Newest, String> {
    let made = background::block_on("backups", move || async move { schedule.keep_up(&tenure).await }).await;
    made.map_err(|error| error.to_string())?
        .map_err(|error| error.to_string())
}

impl Schedule {
    /// Waits until the list of backups differs from `names`, or the backup location stops answering. Returns whether
    /// the newest backup has become unreadable. Returns `None` immediately if `names` is `None`.
    async fn until_changed(&self, names: Option<(String, Vec<String>)>) -> Option<bool> {
        let (newest, names) = names?;
        loop {
            tokio::time::sleep((self.settings.every / 600).clamp(CHECK.0, CHECK.1)).await;
            let to = self.to.clone();
            let newest = newest.clone();
            let check = background::block_on("backups", move || async move {
                let place = BackupLocation::open(&to).ok()?.0;
                place.find(Some(newest), false).await.ok()?;
                place.names().await.ok()
            });
            match tokio::time::timeout(CHECK.1, check).await {
                Ok(Ok(Some(found))) if found == names => {}
                found => return Some(!matches!(found, Ok(Ok(Some(_))))),
            }
        }
    }

    /// Opens the backup location. Fails if it is a mount point whose backup disk is not mounted.
    async fn open(&self) -> Result<BackupLocation, Error> {
        let place = BackupLocation::open(&self.to)?.0;
        place.check_mounted(&self.scratch.join(LAST_PLACE)).await?;
        Ok(place)
    }

    fn content_of(&self, backup: &Manifest) -> tolerance::Backup {
        let device = |path: &Path| path.metadata().ok().map(|found| found.dev());
        if backup.content.is_some() {
            if backup.unreadable_files() > 0 {
                tolerance::Backup::Failing
            } else if device(Path::new(&self.to)) == device(&self.scratch) {
                tolerance::Backup::SameDisk
            } else {
                tolerance::Backup::Elsewhere
            }
        } else {
            tolerance::Backup::MetadataOnly
        }
    }

    /// Makes a backup if one is due, and deletes old ones.
    async fn keep_up(&self, tenure: &Tenure) -> Result<Newest, Error> {
        let settings = &self.settings;
        let place = self.open().await?.with_key_file(settings.key_file.as_deref())?;
        let place = place.for_schedule(tenure.id.clone(), self.scratch.clone());
        let options = Options {
            tls: self.tls.clone(),
            ..Options::default()
        };
        let client = Client::connect(Source::servers(&self.server)?, options).await?;
        let cluster = client.node_status(&self.server, NODE_TIMEOUT).await?.cluster_id;
        let seen = place.names().await?;
        let all = place.manifests_of(&cluster).await?;
        // Confirm that this node's Raft term is still current. A leader that was paused would otherwise mistake the
        // next leader's backups for those of a foreign server that uses the same backup location.
        client.leader().await?;
        if client.node_status(&self.server, NODE_TIMEOUT).await?.term != tenure.term {
            return Err(Error::NotMoved("there was an election meanwhile".to_owned()));
        }
        let rival = rival_of(&cluster, &all).or(tenure.rival_among(&all));
        if let Some(Manifest { name, cluster, .. }) = rival {
            log::error!(
                "{name} in {place} is from another server, of cluster {cluster}. It may be a rehearsal or a copy of this one: give \
                 it another backup.to. No backup is deleted meanwhile"
            );
        }
        // A restore uses the newest backup by default. If that one comes from a restored copy of this cluster, make a
        // new backup right away.
        let is_displaced = all
            .last()
            .is_some_and(|last| is_later_epoch(&last.cluster, &cluster));
        let counts = |backup: &&Manifest| {
            backup.cluster == cluster && (backup.content.is_some() || !settings.with_content)
        };
        let now = Instant::now();
        // Take the age of a backup from its name, which holds a wall-clock time. The time in the manifest comes from
        // the cluster's history, and can be ahead if a clock was once wrong. If the name lies in the future, the age is
        // unknown, and a backup is due.
        let found = all
            .iter()
            .rfind(counts)
            .filter(|_| rival.is_none() || tenure.last.is_none());
        let found = found.and_then(|newest| {
            Some((
                now.checked_sub((Utc::now() - time_of(&newest.name)?).to_std().ok()?)?,
                newest,
            ))
        });
        // While another server writes to the same location, only this leader's own latest backup counts as recent.
        let last = tenure
            .last
            .as_ref()
            .and_then(|(began, name)| Some((*began, all.iter().find(|it| it.name == *name)?)));
        let recent = found
            .or(last)
            .filter(|(began, _)| !is_displaced && now - *began < settings.every);
        let recent = recent.map(|(began, newest)| (began, newest.clone()));
        let (began, newest) = match recent {
            Some(recent) => recent,
            None => {
                let made = self.create(&place, &client).await;
                // Do not prune after an incomplete backup, because only older backups may contain the missing files. Do
                // prune if the location is full, to free the space that the keep rules allow.
                let prunes = made
                    .as_ref()
                    .map_or_else(Error::is_full, |made| made.unreadable_files() == 0);
                if prunes && rival.is_none() {
                    self.prune(&place, &client).await;
                }
                (now, made?)
            }
        };
        // Leave out the backups that another server has added in the meantime, so that `until_changed` notices them.
        // One of them may be newer than this leader's backup.
        let mut names = self.open().await?.names().await?;
        names.retain(|name| *name == newest.name || seen.contains(name));
        Ok(Newest {
            sequence: newest.sequence,
            began,
            content: rival.map_or_else(|| self.content_of(&newest), |_| tolerance::Backup::Failing),
            names: (newest.name, names),
        })
    }

    async fn create(&self, place: &BackupLocation, client: &Client) -> Result<Manifest, Error> {
        if !self.settings.with_content {
            let made = place.create_metadata_only(client).await?;
            log::warn!(
                "made {} in {place}: {} bytes; {NO_CONTENT} (backup.with_content)",
                made.name,
                made.bytes
            );
            return Ok(made);
        }
        let mut files = Files::new(client.clone(), TransferOptions::default());
        if let Some(rate) = NonZeroU64::new(self.settings.bwlimit) {
            files = files.with_rate(rate);
        }
        let job = Job {
            catalog: catalog::new,
            scratch: self.scratch.clone(),
            progress: &(),
        };
        let (made, damage) = place.create_with_content(&files, &job).await?;
        log::info!(
            "made {} in {place}, with content: {} bytes added",
            made.name,
            made.added_bytes()
        );
        for damage in damage {
            let count = damage.files.len();
            let first = &damage.files[..damage.files.len().min(5)];
            log::error!(
                "{} lacks blocks of {count} files, among them {first:?}: {}",
                made.name,
                damage.what
            );
        }
        Ok(made)
    }

    async fn prune(&self, place: &BackupLocation, client: &Client) {
        let settings = &self.settings;
        let keep = Keep {
            within: settings.keep,
            last: settings.keep_last,
            daily: settings.keep_daily,
            weekly: settings.keep_weekly,
            monthly: settings.keep_monthly,
            // A metadata-only schedule must not delete backups with content, because somebody else has made them.
            all_with_content: !settings.with_content,
            every: Some(settings.every),
        };
        let deleted = async {
            let outdated = place.outdated(&keep).await?;
            outdated
                .reasons
                .iter()
                .for_each(|why| log::warn!("{why} (backup.to)"));
            place.delete_all(client, &outdated.names).await
        };
        match deleted.await {
            Ok(deleted) if deleted.names.is_empty() => {}
            Ok(deleted) => log::info!("deleted old backups: {}", deleted.names.join(", ")),
            Err(error) => log::warn!("old backups are not deleted: {error}"),
        }
    }
}
