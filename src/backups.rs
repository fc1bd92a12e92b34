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
use minfs_backup::{Error, Job, Keep, Manifest, NO_CONTENT, Place, time_of};
use minfs_client::files::{Files, TransferOptions};
use minfs_client::{Client, Options, Source};
use minfs_security::Tls;
use tokio::sync::watch;

use crate::actors::raft_node::messages::LeadershipChanged;
use crate::config::Backup;
use crate::domain::upkeep::tolerance;
use crate::{background, catalog};

/// The bounds of the pause after a failure.
const RETRY: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(300));

/// The bounds of the time between two checks that the newest backup is still there.
const CHECK: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));

/// How long this node may take to say which cluster it belongs to.
const NODE_TIMEOUT: Duration = Duration::from_secs(5);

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
    /// Whether the last try failed, or the newest backup lacks files.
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
    let every = schedule.settings.every;
    while leadership.wait_for(LeadershipChanged::is_leader).await.is_ok() {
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
        let (pause, name) = match in_background(schedule.clone()).await {
            Ok((newest, manifest, content)) => {
                publish(Some(newest), manifest.unreadable_files() > 0, content);
                (every.saturating_sub(newest.elapsed()), Some(manifest.name))
            }
            Err(error) => {
                log::error!("no backup was made: {error} (backup.to)");
                publish(known.flatten(), true, tolerance::Backup::Failing);
                ((every / 10).clamp(RETRY.0, RETRY.1), None)
            }
        };
        tokio::select! {
            () = tokio::time::sleep(pause) => {}
            Some(name) = schedule.until_gone(name) => {
                log::warn!("{name} cannot be read any more in {} (backup.to)", schedule.to);
                publish(None, false, tolerance::Backup::Unknown);
            }
            _ = leadership.wait_for(|now| !now.is_leader()) => {
                status.send_replace(None);
            }
        }
    }
}

/// Hashing and encryption take processor time, so they do not run on the thread of the actors.
async fn in_background(schedule: Schedule) -> Result<(Instant, Manifest, tolerance::Backup), String> {
    let made = background::block_on("backups", move || async move {
        let (began, newest) = schedule.keep_up().await?;
        let content = schedule.content_of(&newest);
        Ok::<_, Error>((began, newest, content))
    })
    .await;
    made.map_err(|error| error.to_string())?
        .map_err(|error| error.to_string())
}

impl Schedule {
    /// Returns the name of a backup when it is deleted, or its place does not answer.
    async fn until_gone(&self, name: Option<String>) -> Option<String> {
        let name = name?;
        loop {
            tokio::time::sleep((self.settings.every / 600).clamp(CHECK.0, CHECK.1)).await;
            let (to, wanted) = (self.to.clone(), name.clone());
            let check = background::block_on("backups", move || async move {
                Some(Place::open(&to).ok()?.0.has(&wanted).await)
            });
            if !matches!(tokio::time::timeout(CHECK.1, check).await, Ok(Ok(Some(true)))) {
                return Some(name);
            }
        }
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

    /// Makes a backup if one is due, and deletes old ones. Returns the newest one, and when it began.
    async fn keep_up(&self) -> Result<(Instant, Manifest), Error> {
        let settings = &self.settings;
        let place = Place::open(&self.to)?
            .0
            .with_key_file(settings.key_file.as_deref())?;
        let options = Options {
            tls: self.tls.clone(),
            ..Options::default()
        };
        let client = Client::connect(Source::servers(&self.server)?, options).await?;
        let cluster = client.node_status(&self.server, NODE_TIMEOUT).await?.cluster_id;
        // The time in a manifest is that of the cluster's history, which stays ahead once a clock was. A name has the time of
        // a clock. If that is in the future, the age is unknown, and a backup is due.
        let mut newest = place.newest_of(&cluster).await?;
        if settings.with_content {
            newest = place.newest_with_content().await?;
        }
        let now = Instant::now();
        let began = |newest: &Manifest| {
            let age = (Utc::now() - time_of(&newest.name)?).to_std().ok();
            now.checked_sub(age.filter(|age| *age < settings.every)?)
        };
        if let Some(recent) = newest.and_then(|newest| Some((began(&newest)?, newest))) {
            return Ok(recent);
        }
        let made = self.create(&place, &client).await?;
        // Only older backups may have the files that this one lacks.
        if made.unreadable_files() == 0 {
            self.prune(&place, &client).await;
        }
        Ok((now, made))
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
        };
        match async { place.delete_all(client, &place.outdated(&keep).await?).await }.await {
            Ok(deleted) if deleted.names.is_empty() => {}
            Ok(deleted) => log::info!("deleted old backups: {}", deleted.names.join(", ")),
            Err(error) => log::warn!("old backups are not deleted: {error}"),
        }
    }
}
