//! Finds the access keys in a backup that newer backups or steps know as deleted, so that a restore leaves them out.
//!
//! A key is usually deleted because it has leaked, or because its holder has left. Going back to older files must not
//! undo that.

use std::collections::BTreeSet;
use std::{fmt, io};

use minfs_backup::records::Records;
use minfs_backup::{BackupLocation, Error, Manifest};
use minfs_proto::limits::is_membership_key;

use crate::encoding::OtherFormat;
use crate::storage::tables::stored_user;

/// The maximum number of keys that the message names.
const NAMED: usize = 20;

/// Identifies a key in all backups of a cluster.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct KeyName {
    pub user: String,
    pub id: String,
    /// Tells a key from a later one with the same id and another secret.
    since_ms: i64,
}

/// The keys that a restore leaves out.
#[derive(Clone, Default)]
pub(crate) struct DeletedKeys {
    pub(super) keys: BTreeSet<KeyName>,
    /// Why some backups could not be compared.
    damage: BTreeSet<String>,
}

async fn keys_in(place: &BackupLocation, state: &Manifest) -> Result<BTreeSet<KeyName>, Error> {
    if OtherFormat::check(state.format).is_err() {
        let Manifest { name, version, .. } = state;
        return Err(Error::Usage(format!("{name} needs version {version}")));
    }
    let mut keys = BTreeSet::new();
    let take = |records: Records| {
        for record in records.iter() {
            let user = stored_user(record).map_err(|error| Error::Damaged {
                name: state.name.clone(),
                what: error.to_string(),
            })?;
            let Some(user) = user else { continue };
            // A membership key stores a person's groups, and admits nobody.
            let own = user.keys.iter().filter(|key| !is_membership_key(&key.id));
            keys.extend(own.map(|key| KeyName {
                user: user.name.clone(),
                id: key.id.clone(),
                since_ms: key.since_ms,
            }));
        }
        Ok::<_, Error>(())
    };
    place.read(state, take).await?;
    Ok(keys)
}

impl DeletedKeys {
    /// Compares the backup or step `restored` with the newer ones in `place`. Skips those that are damaged.
    ///
    /// # Errors
    /// Fails if a newer state is intact but cannot be read, for example without its key.
    pub async fn since(place: &BackupLocation, restored: &Manifest) -> io::Result<DeletedKeys> {
        DeletedKeys::find(place, restored).await.map_err(|error| {
            io::Error::other(format!(
                "cannot find out which keys were deleted after {}: {error}. To restore all keys of that time, add \
                 --with-deleted-keys",
                restored.name
            ))
        })
    }

    async fn find(place: &BackupLocation, restored: &Manifest) -> Result<DeletedKeys, Error> {
        let mut found = DeletedKeys::default();
        let (sequels, damage) = place.sequels_of(restored).await?;
        found.damage.extend(damage.iter().map(Error::to_string));
        if sequels.is_empty() {
            return Ok(found);
        }
        // If the restored backup itself is damaged, the restore reports that.
        let own = found.unless_damaged(place, restored).await?.unwrap_or_default();
        if own.is_empty() {
            return Ok(found);
        }
        for sequel in sequels {
            let mut known = BTreeSet::new();
            for state in &sequel.before {
                // Without that state, any key of the restored backup may have been known.
                let keys = if state == restored {
                    None
                } else {
                    found.unless_damaged(place, state).await?
                };
                known.extend(keys.as_ref().unwrap_or(&own).intersection(&own).cloned());
            }
            for state in &sequel.after {
                if let Some(left) = found.unless_damaged(place, state).await? {
                    found.keys.extend(known.difference(&left).cloned());
                    break;
                }
            }
        }
        Ok(found)
    }

    /// Returns the keys in `state`. If it is damaged, remembers that and returns `None`.
    async fn unless_damaged(
        &mut self,
        place: &BackupLocation,
        state: &Manifest,
    ) -> Result<Option<BTreeSet<KeyName>>, Error> {
        match keys_in(place, state).await {
            Err(error @ Error::Damaged { .. }) => {
                self.damage.insert(error.to_string());
                Ok(None)
            }
            keys => keys.map(Some),
        }
    }
}

impl fmt::Display for DeletedKeys {
    /// Tells the operator which keys and rights come back.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.keys.is_empty() {
            let named = self.keys.iter().take(NAMED);
            let mut named = Vec::from_iter(named.map(|key| format!("{} of {}", key.id, key.user)));
            if self.keys.len() > NAMED {
                named.push(format!("and {} more", self.keys.len() - NAMED));
            }
            writeln!(
                f,
                "These keys stay deleted, because a newer backup or step does not have them: {}. To restore them, too, add \
                 --with-deleted-keys.",
                named.join(", ")
            )?;
        }
        for why in &self.damage {
            writeln!(
                f,
                "The keys were not compared with every newer state, because {why}."
            )?;
        }
        let other = if self.keys.is_empty() { "" } else { "other " };
        write!(
            f,
            "The users, rights and {other}keys of that time will be valid again. Repeat each later deletion or revocation."
        )
    }
}
