//! The snapshot that keeps the blocks of a backup in the cluster while they are being copied.
//!
//! The snapshot's name encodes the copying process and the time of the last renewal. The process renews the snapshot by
//! replacing it with one whose name has a later time. So the snapshot of a killed process expires automatically, and
//! the MetaServers need no other state about backups.

use std::fmt;
use std::time::{Duration, Instant};

use minfs_client::{Client, Moment};

use super::lease::Process;
use crate::{Error, Result, time_of};

/// How often a running backup renews the snapshot that protects its blocks.
const RENEWAL: Duration = Duration::from_mins(10);

/// How long a snapshot stays valid after its last renewal, in milliseconds.
const LASTS_MS: u64 = 3_600_000;

const COPY: &str = "-copy-";

/// The parsed name of a snapshot that protects the blocks of a running backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hold {
    pub(super) backup: String,
    copier: String,
    /// The time of the last renewal, in minutes since the backup began. Because this is relative, the expiry depends
    /// only on the MetaServers' clocks.
    minutes: u32,
}

impl fmt::Display for Hold {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{COPY}{}-{}", self.backup, self.copier, self.minutes)
    }
}

impl Hold {
    /// Returns the name for the first snapshot of a backup, before any renewal.
    pub fn new(backup: String, copier: String) -> Hold {
        Hold {
            backup,
            copier,
            minutes: 0,
        }
    }

    /// Parses a snapshot's name. Returns `None` if the snapshot does not belong to a running backup.
    pub fn parse(snapshot: &str) -> Option<Hold> {
        let (backup, rest) = snapshot
            .split_once(COPY)
            .filter(|(backup, _)| time_of(backup).is_some())?;
        let (copier, minutes) = rest.split_once('-')?;
        let minutes = minutes.parse().ok()?;
        Some(Hold {
            minutes,
            ..Hold::new(backup.to_owned(), copier.to_owned())
        })
    }

    /// Returns whether the snapshot has not been renewed in time. A time far in the future, from a wrong clock, also
    /// counts as expired.
    pub fn has_lapsed(&self, now_ms: i64) -> bool {
        let begun_ms = time_of(&self.backup).unwrap_or_default().timestamp_millis();
        (begun_ms + i64::from(self.minutes) * 60_000).abs_diff(now_ms) > LASTS_MS
    }

    /// The name of the backup.
    pub fn backup(&self) -> &str {
        &self.backup
    }

    /// The label of whoever copies the blocks.
    pub fn copier(&self) -> &str {
        &self.copier
    }

    /// Returns the name that replaces this one at the time `now_ms`, if a renewal is due.
    pub fn renewed(&self, now_ms: i64) -> Option<Hold> {
        let minutes = u32::try_from((now_ms - time_of(&self.backup)?.timestamp_millis()) / 60_000).ok()?;
        (u64::from(minutes.abs_diff(self.minutes)) >= RENEWAL.as_secs() / 60).then(|| Hold {
            minutes,
            ..self.clone()
        })
    }

    /// Returns the moment of the snapshot. Fails if the snapshot has been deleted.
    pub(super) async fn moment(&self, client: &Client) -> Result<Moment> {
        let name = self.to_string();
        let snapshots = client.snapshots().await?.snapshots;
        let found = snapshots.iter().find(|snapshot| snapshot.name == name);
        found
            .map(|snapshot| Moment::of_change(snapshot.at))
            .ok_or_else(|| {
                Error::NotMoved(format!(
                    "the snapshot {name} was deleted while its blocks were copied: try again"
                ))
            })
    }

    /// Renews the snapshot periodically. Returns only when a renewal fails.
    pub(super) async fn keep_alive(&mut self, client: &Client) -> Error {
        let begun = Instant::now();
        loop {
            tokio::time::sleep(RENEWAL).await;
            if let Err(error) = self.renew(client, begun.elapsed()).await {
                return error;
            }
        }
    }

    /// Replaces the snapshot with one of the same moment that expires later. `time` is how long the backup has been
    /// running.
    async fn renew(&mut self, client: &Client, time: Duration) -> Result<()> {
        let minutes = (time.as_secs() / 60) as u32;
        let later = Hold {
            minutes,
            ..self.clone()
        };
        client
            .at(self.moment(client).await?)
            .create_snapshot(&later.to_string())
            .await?;
        Ok(client
            .delete_snapshot(&std::mem::replace(self, later).to_string())
            .await?)
    }

    /// Deletes the snapshots of backup processes that ran on this machine and have ended.
    pub(super) async fn release_abandoned(client: &Client) -> Result<()> {
        for snapshot in client.snapshots().await?.snapshots {
            let copier = Hold::parse(&snapshot.name).map(|hold| Process(hold.copier));
            if copier.is_some_and(|copier| copier.has_ended()) {
                // Ignore a failure, because another backup may have deleted the snapshot first.
                let _ = client.delete_snapshot(&snapshot.name).await;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshot_lasts_for_an_hour_after_its_last_renewal() {
        const HOUR: i64 = 3_600_000;
        let backup = crate::name_at(10 * HOUR);
        let hold = Hold {
            minutes: 120,
            ..Hold::new(backup.clone(), Process::own().0)
        };
        assert_eq!(Hold::parse(&hold.to_string()).as_ref(), Some(&hold));
        assert_eq!(
            [10, 12, 13, 14].map(|hour| hold.has_lapsed(hour * HOUR)),
            [true, false, false, true]
        );
        for other in [&*backup, "monday-copy-a-1", &format!("{backup}-copy-a-b")] {
            assert_eq!(Hold::parse(other), None);
        }
    }
}
