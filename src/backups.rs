//! Makes backups on a schedule: `backup` in `config.yaml`.
//!
//! The leader decides from what lies at `backup.to` whether a backup is due. So a new leader does not repeat the last one.
//! It makes a backup as `minfs backup create` does: it reads the state of a follower.
//!
//! Invariant: whatever the clocks say, a leader waits for at most `backup.every` after a backup.

use std::num::NonZeroU64;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use chrono::Utc;
use minfs_backup::{Error, Job, Keep, Manifest, NO_CONTENT, Place, rival_of, time_of};
use minfs_client::files::{Files, TransferOptions};
use minfs_client::{Client, Options, Source};
use minfs_proto::cluster_id::is_later_epoch;
use minfs_security::Tls;
use tokio::sync::watch;

use crate::actors::raft_node::messages::LeadershipChanged;
use crate::catalog;
use crate::config::Backup;
use crate::domain::upkeep::tolerance;
use minfs_state::background;

/// The bounds of the pause after a failure.
const RETRY: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(300));

/// The bounds of the time between two checks that the place has the same backups.
const CHECK: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));

/// How long this node may take to say which cluster it belongs to.
const NODE_TIMEOUT: Duration = Duration::from_secs(5);

/// The record of [`Place::check_mounted`], in the data directory.
const LAST_PLACE: &str = "backup-place";

/// The schedule.
#[derive(Clone, Debug)]
pub struct Schedule {
    /// `backup.to`.
    pub to: String,
    /// The other settings.
    pub settings: Backup,
    /// The data directory. It has room for a copy of the state.
    pub scratch: PathBuf,
    /// How connections are secured.
    pub tls: Tls,
    /// Where this node serves clients, `host:port`.
    pub server: String,
}

/// What the leader knows about the backups.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupStatus {
    /// `backup.every`.
    pub every: Duration,
    /// When the newest backup began; `None`: no backup is known.
    pub newest: Option<Instant>,
    /// Whether the last try failed, the newest backup lacks files, or another cluster writes to the place.
    pub failed: bool,
    /// Where the newest backup is, if it has all content.
    pub content: tolerance::Backup,
}

/// Makes backups while this node leads, and publishes how they are. Ends when the node stops.
pub async fn make_backups(
    schedule: Schedule,
    mut leadership: watch::Receiver<LeadershipChanged>,
    status: watch::Sender<Option<BackupStatus>>,
) {
    let (every, mut tenure) = (schedule.settings.every, Tenure::new(0));
    loop {
        // A follower may lead when the disk is gone.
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
                newest,
                failed,
                content,
            }));
        };
        // An alert must also fire if the first try never ends.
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

/// What a leader knows by itself. A copy of this server makes backups that look like its own.
#[derive(Clone)]
struct Tenure {
    term: u64,
    /// See [`Manifest::schedule`].
    id: String,
    /// The sequence of the first backup that it has made or found.
    since: Option<u64>,
    /// When the last one began, and its name.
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

    /// One of the last backups, if another schedule has made it while this one ran.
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
    /// Its name, and those of the backups in the place that were looked at.
    names: (String, Vec<String>),
}

/// Hashing and encryption take processor time, so they do not run on the thread of the actors.
async fn in_background(schedule: Schedule, tenure: Tenure) -> Result<Newest, String> {
    let made = background::block_on("backups", move || async move { schedule.keep_up(&tenure).await }).await;
    made.map_err(|error| error.to_string())?
        .map_err(|error| error.to_string())
}

impl Schedule {
    /// Returns when the place has other backups, or does not answer. Says whether the newest one is gone.
    async fn until_changed(&self, names: Option<(String, Vec<String>)>) -> Option<bool> {
        let (newest, names) = names?;
        loop {
            tokio::time::sleep((self.settings.every / 600).clamp(CHECK.0, CHECK.1)).await;
            let (to, newest) = (self.to.clone(), newest.clone());
            let check = background::block_on("backups", move || async move {
                let place = Place::open(&to).ok()?.0;
                place.find(Some(newest), false).await.ok()?;
                place.names().await.ok()
            });
            match tokio::time::timeout(CHECK.1, check).await {
                Ok(Ok(Some(found))) if found == names => {}
                found => return Some(!matches!(found, Ok(Ok(Some(_))))),
            }
        }
    }

    /// Opens the place, unless it is the bare mount point of the disk that had the backups.
    async fn open(&self) -> Result<Place, Error> {
        let place = Place::open(&self.to)?.0;
        place.check_mounted(&self.scratch.join(LAST_PLACE)).await?;
        Ok(place)
    }

    fn content_of(&self, backup: &Manifest) -> tolerance::Backup {
        let device = |path: &Path| path.metadata().ok().map(|found| found.dev());
        match backup.content.is_some() {
            true if backup.unreadable_files() > 0 => tolerance::Backup::Failing,
            true if device(Path::new(&self.to)) == device(&self.scratch) => tolerance::Backup::SameDisk,
            true => tolerance::Backup::Elsewhere,
            false => tolerance::Backup::Unknown,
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
        // A leader that was paused would take the backups of its successor for those of a copy.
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
        // A restore takes the last backup. That should be one of the original.
        let is_displaced = all
            .last()
            .is_some_and(|last| is_later_epoch(&last.cluster, &cluster));
        let counts = |backup: &&Manifest| {
            backup.cluster == cluster && (backup.content.is_some() || !settings.with_content)
        };
        let now = Instant::now();
        // The time in a manifest is that of the cluster's history, which can be ahead after a wrong clock. A name has the time of
        // a clock. If that is in the future, the age is unknown, and a backup is due.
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
        // Beside a rival, only its own last one counts.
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
                // Only older backups may have the files that this one lacks. A full place gets the room that the rules allow.
                let prunes = made
                    .as_ref()
                    .map_or_else(Error::is_full, |made| made.unreadable_files() == 0);
                if prunes && rival.is_none() {
                    self.prune(&place, &client).await;
                }
                (now, made?)
            }
        };
        // What a rival has added meanwhile must count as a change: it may have displaced this one.
        let mut names = self.open().await?.names().await?;
        names.retain(|name| *name == newest.name || seen.contains(name));
        Ok(Newest {
            sequence: newest.sequence,
            began,
            content: rival.map_or_else(|| self.content_of(&newest), |_| tolerance::Backup::Failing),
            names: (newest.name, names),
        })
    }

    async fn create(&self, place: &Place, client: &Client) -> Result<Manifest, Error> {
        if !self.settings.with_content {
            let made = place.create(client).await?;
            log::info!(
                "made {} in {place}: {} bytes; {NO_CONTENT}",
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
            let (count, first) = (damage.files.len(), &damage.files[..damage.files.len().min(5)]);
            log::error!(
                "{} lacks blocks of {count} files, among them {first:?}: {}",
                made.name,
                damage.what
            );
        }
        Ok(made)
    }

    async fn prune(&self, place: &Place, client: &Client) {
        let settings = &self.settings;
        let keep = Keep {
            within: settings.keep,
            last: settings.keep_last,
            daily: settings.keep_daily,
            weekly: settings.keep_weekly,
            monthly: settings.keep_monthly,
            // Somebody else has made those.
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
