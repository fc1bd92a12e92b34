//! The snapshot that keeps the blocks of a backup in the cluster while they are copied.
//!
//! Its name says who copies, and until when it is needed. The copier renews it by making one with a later name. So the snapshot of a
//! copier that was killed goes by itself, and the MetaServers keep nothing else about backups.

use std::fmt;
use std::time::{Duration, Instant};

use minfs_client::{Client, Moment};

use super::lease::Process;
use crate::{Error, Result, time_of};

/// How often a snapshot is renewed.
const RENEWAL: Duration = Duration::from_secs(10 * 60);

/// For how long it lasts, in milliseconds.
const LASTS_MS: u64 = 3_600_000;

const COPY: &str = "-copy-";

/// The name of such a snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hold {
    pub(super) backup: String,
    copier: String,
    /// Of the last renewal, since the backup began. So only the clocks of MetaServers are compared.
    minutes: u32,
}

impl fmt::Display for Hold {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{COPY}{}-{}", self.backup, self.copier, self.minutes)
    }
}

impl Hold {
    /// The first one of a backup.
    pub fn new(backup: String, copier: String) -> Hold {
        Hold {
            backup,
            copier,
            minutes: 0,
        }
    }

    /// `None`: it is another snapshot.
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

    /// Whether nobody has renewed it in time. One from a clock that was far ahead does not last, either.
    pub fn has_lapsed(&self, now_ms: i64) -> bool {
        let begun_ms = time_of(&self.backup).unwrap_or_default().timestamp_millis();
        (begun_ms + i64::from(self.minutes) * 60_000).abs_diff(now_ms) > LASTS_MS
    }

    /// The moment of the snapshot. An error if it is gone.
    pub(super) async fn moment(&self, client: &Client) -> Result<Moment> {
        let (name, snapshots) = (self.to_string(), client.snapshots().await?.snapshots);
        let found = snapshots.iter().find(|snapshot| snapshot.name == name);
        found
            .map(|snapshot| Moment::of_change(snapshot.at))
            .ok_or_else(|| {
                Error::NotMoved(format!(
                    "the snapshot {name} was deleted while its blocks were copied: try again"
                ))
            })
    }

    /// Renews the snapshot until that fails.
    pub(super) async fn keep_alive(&mut self, client: &Client) -> Error {
        let begun = Instant::now();
        loop {
            tokio::time::sleep(RENEWAL).await;
            if let Err(error) = self.renew(client, begun.elapsed()).await {
                return error;
            }
        }
    }

    /// Replaces the snapshot by one that lasts longer. The backup has run for this `time`.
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

    /// Deletes the snapshots of copiers that have ended on this machine.
    pub(super) async fn release_abandoned(client: &Client) -> Result<()> {
        for snapshot in client.snapshots().await?.snapshots {
            let copier = Hold::parse(&snapshot.name).map(|hold| Process(hold.copier));
            if copier.is_some_and(|copier| copier.has_ended()) {
                // Another backup may be faster.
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
