//! Finds the keys, users and rights in a backup that newer backups or steps know as taken away, so that a restore leaves
//! them out.
//!
//! A key is usually deleted because it has leaked, and a user because she has left. Going back to older files must not
//! undo that.
//!
//! Invariant: what a newer backup lacks counts as revoked only if that backup's site once had it. A site that was restored
//! from an even older backup never had the later keys. So each restore records its origin in the state.

mod admissions;
mod s3_limits;

use std::collections::{BTreeMap, BTreeSet};
use std::{fmt, io};

use minfs_backup::{BackupLocation, Error, Manifest, Sequel};
use minfs_proto::raft::PersonRecord;

pub(super) use self::admissions::Point;
use self::admissions::{Admission, Admissions};
use self::s3_limits::S3Limits;
use crate::domain::access::indexes::{edit_user, retire_uid};
use crate::domain::access::{revocation, users};
use crate::domain::state::{Index, Right};
use crate::domain::tables::Tables;

/// The maximum number of revocations that the message names.
const NAMED: usize = 20;

/// What a restore leaves out.
#[derive(Clone, Default)]
pub(crate) struct Revocations {
    /// Each admission with the name of its user.
    revoked: BTreeSet<(String, Admission)>,
    s3_limits: S3Limits,
    /// The deleted people whom the backup does not know, by their ids. Their old tokens may not have expired yet.
    later_people: BTreeMap<String, PersonRecord>,
    /// The uids that were given out after the backup, each with its user. Files elsewhere may still have them.
    later_uids: BTreeMap<u32, String>,
    /// What the operator must know besides, such as which backups were not compared.
    notes: BTreeSet<String>,
}

impl Revocations {
    /// Compares the backup or step `restored` with the newer ones in `place`. Skips those that are damaged.
    ///
    /// # Errors
    /// Fails if a newer state is intact but cannot be read, for example without its key.
    pub async fn since(place: &BackupLocation, restored: &Manifest) -> io::Result<Revocations> {
        Revocations::find(place, restored).await.map_err(|error| {
            io::Error::other(format!(
                "cannot find out which keys were deleted after {}: {error}. To restore all keys, users and rights of that \
                 time, add --with-deleted-keys",
                restored.name
            ))
        })
    }

    async fn find(place: &BackupLocation, restored: &Manifest) -> Result<Revocations, Error> {
        let mut found = Revocations::default();
        let (sequels, damage) = place.sequels_of(restored).await?;
        for error in &damage {
            found.note_damage(error);
        }
        if sequels.is_empty() {
            return Ok(found);
        }
        // If the restored backup itself is damaged, the restore reports that.
        let Some(own) = found.unless_damaged(place, restored).await? else {
            return Ok(found);
        };
        for sequel in &sequels {
            found.compare(place, restored, &own, sequel).await?;
        }
        found.keep_an_administrator(&own);
        Ok(found)
    }

    /// Adds what the backup `restored`, which has `own`, has lost in the newest intact state of `sequel`.
    async fn compare(
        &mut self,
        place: &BackupLocation,
        restored: &Manifest,
        own: &Admissions,
        sequel: &Sequel,
    ) -> Result<(), Error> {
        let mut newest = None;
        for state in &sequel.after {
            newest = self
                .unless_damaged(place, state)
                .await?
                .map(|it| (&state.cluster, it));
            if newest.is_some() {
                break;
            }
        }
        let Some((epoch, newest)) = newest else {
            return Ok(());
        };
        let mut lacking = own.all();
        lacking.retain(|(user, admission)| !newest.has(user, admission));
        let mut witnesses = sequel.before.clone();
        if let Some(fork) = own.fork(&newest) {
            let descends = fork.cluster == restored.cluster && fork.log_index == restored.log_index;
            let was_at_fork = |(_, admission): &mut (String, Admission)| {
                descends
                    || matches!(admission, Admission::Key { since_ms, .. } if *since_ms <= fork.newest_key_ms)
            };
            self.revoked.extend(lacking.extract_if(.., was_at_fork));
            witnesses.retain(|it| it.cluster == *epoch);
            let mut earlier = place.manifests().await?;
            earlier
                .retain(|it| it.is_intact() && it.cluster == fork.cluster && it.log_index <= fork.log_index);
            witnesses.extend(earlier.into_iter().max_by_key(|it| it.log_index));
        }
        for state in &witnesses {
            if lacking.is_empty() {
                break;
            }
            // A damaged state may have had anything.
            let had = self.unless_damaged(place, state).await?;
            let was_known = |(user, admission): &mut (String, Admission)| {
                had.as_ref().is_none_or(|had| had.has(user, admission))
            };
            self.revoked.extend(lacking.extract_if(.., was_known));
        }
        self.s3_limits.add(own, &newest);
        let mut people = newest.people;
        people.retain(|id, person| person.revocations > 0 && !own.people.contains_key(id));
        self.later_people.append(&mut people);
        let later = newest
            .uids
            .into_iter()
            .filter(|(uid, _)| !own.uids.contains_key(uid));
        self.later_uids.extend(later);
        Ok(())
    }

    /// Returns who has access in `state`. If it is damaged, remembers that and returns `None`.
    async fn unless_damaged(
        &mut self,
        place: &BackupLocation,
        state: &Manifest,
    ) -> Result<Option<Admissions>, Error> {
        match Admissions::read(place, state).await {
            Err(error @ Error::Damaged { .. }) => {
                self.note_damage(&error);
                Ok(None)
            }
            read => read.map(Some),
        }
    }

    fn note_damage(&mut self, error: &Error) {
        self.notes.insert(format!(
            "The keys were not compared with every newer state, because {error}."
        ));
    }

    /// Keeps the administrators of `own`, without their deleted keys, if none of them would be left.
    fn keep_an_administrator(&mut self, own: &Admissions) {
        let root = Admission::Right {
            path: "/".to_owned(),
            right: Right::Administer,
        };
        if own
            .administrators()
            .any(|name| !self.revoked.contains(&(name.clone(), root.clone())))
        {
            return;
        }
        for name in own.administrators() {
            self.revoked
                .retain(|(user, admission)| user != name || matches!(admission, Admission::Key { .. }));
            self.notes.insert(format!(
                "{name} administers / again, because no other administrator of that time is left."
            ));
        }
    }

    /// Takes the same access away in the restored `tables`. Returns a sentence for each bucket whose ACLs are suspended.
    pub(super) fn repeat<T: Tables>(&self, tables: &mut T, now_ms: i64) -> Result<Vec<String>, T::Error> {
        for (name, admission) in &self.revoked {
            match admission {
                Admission::User | Admission::SignIns { .. } => users::delete(tables, now_ms, name)?,
                Admission::Key { id, .. } => {
                    edit_user(tables, name, |user| user.keys.retain(|key| key.id != *id))?
                }
                Admission::Right { path, right } => edit_user(tables, name, |user| {
                    let lower = match right {
                        Right::Read => None,
                        Right::Write => Some(Right::Read),
                        Right::Administer => Some(Right::Write),
                    };
                    if let Some(left) = user.grants.remove(path).min(lower) {
                        user.grants.insert(path.clone(), left);
                    }
                })?,
                Admission::Backup => tables.set_indexed(Index::Follower, &format!("{name}/"), None)?,
            }
        }
        for person in self.later_people.values() {
            revocation::remember(tables, person)?;
        }
        for (uid, name) in &self.later_uids {
            retire_uid(tables, *uid, name)?;
        }
        self.s3_limits.repeat(tables)
    }

    /// Describes each revocation that does not follow from another one.
    fn descriptions(&self) -> Vec<String> {
        let mut all = Vec::new();
        let mut last_path = None;
        for (user, admission) in &self.revoked {
            let is_deleted = self.revoked.contains(&(user.clone(), Admission::User));
            match admission {
                Admission::User => all.push(format!("the user {user}")),
                Admission::SignIns { .. } => all.push(format!("the sign-ins of {user}")),
                Admission::Key { id, .. } => all.push(format!("the key {id} of {user}")),
                Admission::Right { .. } | Admission::Backup if is_deleted => {}
                // The lowest lost right at a path comes first.
                Admission::Right { path, right } => {
                    if last_path.replace((user, path)) != Some((user, path)) {
                        all.push(format!("the right of {user} to {right} {path}"));
                    }
                }
                Admission::Backup => all.push(format!("the right of {user} to back up")),
            }
        }
        all.extend(self.s3_limits.descriptions());
        all
    }
}

impl fmt::Display for Revocations {
    /// Tells the operator which keys and rights come back.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut named = self.descriptions();
        let count = named.len();
        if count > NAMED {
            named.truncate(NAMED);
            named.push(format!("and {} more", count - NAMED));
        }
        if count > 0 {
            writeln!(
                f,
                "These stay deleted, because a newer backup or step does not have them: {}. To restore them, too, add \
                 --with-deleted-keys.",
                named.join(", ")
            )?;
        }
        for note in &self.notes {
            writeln!(f, "{note}")?;
        }
        let other = if count == 0 { "" } else { "other " };
        write!(
            f,
            "The {other}users, rights, keys and bucket policies of that time will be valid again. Repeat each later deletion \
             or revocation."
        )
    }
}
