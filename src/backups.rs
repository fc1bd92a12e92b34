//! Makes backups on a schedule: `backup` in `config.yaml`.
//!
//! The leader decides from what lies at `backup.to` whether a backup is due. So a new leader does not repeat the last one.
//! It makes a backup as `minfs backup create` does: it reads the state of a follower.
//!
//! Invariant: whatever the clocks say, a leader waits for at most `backup.every` after a backup.

use std::io;
use std::time::{Duration, Instant};

use chrono::Utc;
use minfs_backup::{Error, NO_CONTENT, Place, time_of};
use minfs_client::{Client, Options, Source};
use minfs_security::Tls;
use tokio::sync::watch;

use crate::actors::raft_node::messages::LeadershipChanged;
use crate::background;

/// The bounds of the pause after a failure.
const RETRY: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(300));

/// How long this node may take to say which cluster it belongs to.
const NODE_TIMEOUT: Duration = Duration::from_secs(5);

/// The schedule.
#[derive(Clone, Debug)]
pub struct Schedule {
    /// `backup.to`.
    pub to: String,
    /// `backup.every`.
    pub every: Duration,
    /// `backup.keep`.
    pub keep: Duration,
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
    /// Whether the last try failed.
    pub failed: bool,
}

/// Makes backups while this node leads, and publishes how they are. Ends when the node stops.
pub async fn make_backups(
    schedule: Schedule,
    mut leadership: watch::Receiver<LeadershipChanged>,
    status: watch::Sender<Option<BackupStatus>>,
) {
    while leadership.wait_for(LeadershipChanged::is_leader).await.is_ok() {
        let publish = |newest, failed| {
            let every = schedule.every;
            status.send_replace(Some(BackupStatus {
                every,
                newest,
                failed,
            }));
        };
        // An alert must also fire if the first try never ends.
        let known = status.borrow().as_ref().map(|status| status.newest);
        if known.is_none() {
            publish(None, false);
        }
        let pause = match in_background(schedule.clone()).await {
            Ok(newest) => {
                publish(Some(newest), false);
                schedule.every.saturating_sub(newest.elapsed())
            }
            Err(error) => {
                log::error!("no backup was made: {error} (backup.to)");
                publish(known.flatten(), true);
                (schedule.every / 10).clamp(RETRY.0, RETRY.1)
            }
        };
        tokio::select! {
            () = tokio::time::sleep(pause) => {}
            _ = leadership.wait_for(|now| !now.is_leader()) => {
                status.send_replace(None);
            }
        }
    }
}

/// Hashing and encryption take processor time, so they do not run on the thread of the actors.
async fn in_background(schedule: Schedule) -> Result<Instant, String> {
    let work = move || -> io::Result<_> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        Ok(runtime.block_on(schedule.keep_up()))
    };
    let made = background::run("backups", work).await.flatten();
    made.map_err(|error| error.to_string())?
        .map_err(|error| error.to_string())
}

impl Schedule {
    /// Makes a backup if one is due, and deletes old ones. Returns when the newest one began.
    async fn keep_up(&self) -> Result<Instant, Error> {
        let (place, _) = Place::open(&self.to)?;
        let options = Options {
            tls: self.tls.clone(),
            ..Options::default()
        };
        let client = Client::connect(Source::servers(&self.server)?, options).await?;
        let cluster = client.node_status(&self.server, NODE_TIMEOUT).await?.cluster_id;
        // The time in a manifest is that of the cluster's history, which stays ahead once a clock was. A name has the time of
        // a clock. If that is in the future, the age is unknown, and a backup is due.
        let newest = place.newest_of(&cluster).await?;
        let age = newest.and_then(|newest| (Utc::now() - time_of(&newest.name)?).to_std().ok());
        let now = Instant::now();
        if let Some(began) = age
            .filter(|age| *age < self.every)
            .and_then(|age| now.checked_sub(age))
        {
            return Ok(began);
        }
        let made = place.create(&client).await?;
        log::info!(
            "made {} in {place}: {} bytes; {NO_CONTENT}",
            made.name,
            made.bytes
        );
        match place.delete_before(&client, Utc::now() - self.keep).await {
            Ok(deleted) if deleted.is_empty() => {}
            Ok(deleted) => log::info!("deleted old backups: {}", deleted.join(", ")),
            Err(error) => log::warn!("old backups are not deleted: {error}"),
        }
        Ok(now)
    }
}
