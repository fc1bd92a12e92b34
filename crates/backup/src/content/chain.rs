//! Reads a follower's backup together with its steps, so that each step can be used like a backup of its own.
//!
//! Invariant: a step counts only if all steps between it and its backup are intact, and its state has the source's hash.

use std::collections::BTreeMap;
use std::sync::Arc;

use chrono::{DateTime, Utc};
use futures::stream::BoxStream;
use futures::{StreamExt, stream};
use minfs_proto::cluster::state_hash::{CONTENTS, REMOVED, record_hash};
use serde::Serialize;

use super::index::Index;
use super::step::{Head, StepName, StoredStep, hash_of, steps_folder};
use crate::records::{Record, Records};
use crate::{BackupLocation, Error, Followed, Manifest, Result, time_of};

/// The number of steps that are read or deleted at once.
const AT_ONCE: usize = 16;

/// The way from a backup to one of its steps.
#[derive(Debug, PartialEq, Eq)]
pub struct Step {
    pub(crate) base: Manifest,
    pub(super) way: Vec<StepName>,
}

/// The steps after a backup.
#[derive(Debug, Serialize)]
pub struct Steps {
    /// The name of each step, the oldest first. It can be used like the name of a backup.
    pub names: Vec<String>,
    /// Their size without the content of files.
    pub bytes: u64,
    /// The number of files, directories and links after the last step. `None` if there is no step, or if that step cannot
    /// be read, for example without the key.
    pub files: Option<u64>,
}

/// The records that the steps on a way have changed.
#[derive(Default)]
pub(crate) struct Overlay {
    /// The last value, if any, for each table and key.
    changed: BTreeMap<u8, BTreeMap<Vec<u8>, Option<Vec<u8>>>>,
    /// The hash that the new records must have together, once all replaced records are added to it.
    expected: u128,
}

/// Returns the hash of `records` without inline content, of which a backup has only a part.
fn bare_hash<'r>(records: impl Iterator<Item = Record<'r>>) -> u128 {
    let mut scratch = Vec::new();
    let hashes = records
        .filter(|record| record.0 != CONTENTS)
        .map(|(table, key, value)| record_hash(table, key, value, &mut scratch));
    hashes.fold(0, u128::wrapping_add)
}

impl Overlay {
    /// Returns those of the backup's `records` that no step has changed.
    pub fn unchanged(&mut self, records: &Records) -> Records {
        let is_changed = |(table, key, _): &Record<'_>| {
            self.changed
                .get(table)
                .is_some_and(|keys| keys.contains_key(*key))
        };
        let (replaced, kept): (Vec<_>, Vec<_>) = records.iter().partition(is_changed);
        self.expected = self.expected.wrapping_add(bare_hash(replaced.into_iter()));
        Records::of(kept.into_iter())
    }

    /// Returns the new records, after [`Self::unchanged`] has seen all records of the backup.
    pub fn finish(self) -> std::result::Result<Records, &'static str> {
        let all = self.changed.iter().flat_map(|(table, keys)| {
            keys.iter()
                .filter_map(|(key, value)| Some((*table, &key[..], value.as_deref()?)))
        });
        let records = Records::of(all);
        if bare_hash(records.iter()) != self.expected {
            return Err("its steps do not lead to the state hash of the source");
        }
        Ok(records)
    }
}

/// Describes the last step of `way`, which begins at `base`.
fn manifest_of(base: &Manifest, way: Vec<(StepName, Head, u64)>) -> Manifest {
    let Some((last, head, _)) = way.last() else {
        return base.clone();
    };
    let mut content = base.content.clone().unwrap_or_default();
    content.bytes += way.iter().map(|(_, head, _)| head.copied_bytes).sum::<u64>();
    content.blocks += way.iter().map(|(_, head, _)| head.copied_blocks).sum::<u64>();
    content.copied_bytes = head.copied_bytes;
    Manifest {
        name: last.name.clone(),
        time: time_of(&last.name).unwrap_or_default(),
        log_index: last.log_index,
        manifest_checksum: None,
        state_hash: head.whole_hash.clone(),
        files: head.files,
        file_bytes: head.file_bytes,
        members: head.members.clone(),
        bytes: base.bytes + way.iter().map(|(.., bytes)| bytes).sum::<u64>(),
        content: Some(content),
        followed: base.followed.as_ref().map(|it| Followed {
            at: it.at,
            whole_hash: head.whole_hash.clone(),
        }),
        step: Some(Arc::new(Step {
            base: base.clone(),
            way: way.iter().map(|(name, ..)| name.clone()).collect(),
        })),
        ..base.clone()
    }
}

impl BackupLocation {
    /// Lists the steps after the backup `base`, each with its size.
    async fn step_names(&self, base: &str) -> Result<BTreeMap<StepName, u64>> {
        let objects = self.objects(&steps_folder(base)).await?;
        Ok(objects
            .iter()
            .filter_map(|(object, listed)| Some((StepName::parse(object)?, listed.size)))
            .collect())
    }

    /// Lists the steps after `base`. It reads only the last one.
    ///
    /// # Errors
    /// Fails with [`Error::Place`] if the backup location cannot be listed.
    pub async fn steps(&self, base: &Manifest) -> Result<Steps> {
        let all = self.step_names(&base.name).await?;
        let last = match all.last_key_value() {
            Some((name, _)) => self.read_step(base, name).await.ok(),
            None => None,
        };
        Ok(Steps {
            files: last.map(|step| step.head.files),
            bytes: all.values().sum(),
            names: all.into_keys().map(|it| it.name).collect(),
        })
    }

    fn read_steps<'a>(
        &'a self,
        base: &'a Manifest,
        names: Vec<StepName>,
    ) -> BoxStream<'a, (Result<StoredStep>, StepName)> {
        stream::iter(names)
            .map(move |name| async move { (self.read_step(base, &name).await, name) })
            .buffered(AT_ONCE)
            .boxed()
    }

    /// Returns the last usable step after `base` up to the time `until`, or `base` if there is none. Also returns the
    /// damage that makes later steps unusable.
    ///
    /// # Errors
    /// Fails if the backup location cannot be read, or if the key is missing or wrong.
    pub async fn last_step(
        &self,
        base: &Manifest,
        until: Option<DateTime<Utc>>,
    ) -> Result<(Manifest, Option<Error>)> {
        let Some(followed) = base.followed.as_ref().filter(|_| base.step.is_none()) else {
            return Ok((base.clone(), None));
        };
        let mut names = Vec::from_iter(self.step_names(&base.name).await?.into_keys());
        if until.is_some() {
            // After a wrong clock, the times are not in order. The step that is closest to `until` counts.
            let times = names.iter().map(|it| time_of(&it.name)).zip(1..);
            let closest = times
                .filter(|(time, _)| *time <= until && *time >= Some(base.time).min(until))
                .max();
            names.truncate(closest.map_or(0, |(_, count)| count));
        }
        // Several steps can follow one state: after damage, the follower goes on from the last intact step.
        let mut reached = BTreeMap::<u64, (StepName, Head, u64)>::new();
        let mut damage = None;
        let mut steps = self.read_steps(base, names);
        while let Some((read, name)) = steps.next().await {
            let before = reached
                .get(&name.since)
                .map_or(&followed.whole_hash, |(_, head, _)| &head.whole_hash);
            match read {
                Ok(step) if step.head.since_hash == *before => {
                    reached.insert(name.log_index, (name, step.head, step.bytes));
                    damage = None;
                }
                Ok(_) => {
                    damage = damage.or(Some(Error::damaged(
                        &base.name,
                        format!("its step before {} is missing", name.name),
                    )))
                }
                Err(error @ Error::Damaged { .. }) => damage = damage.or(Some(error)),
                Err(error) => return Err(error),
            }
        }
        let newest = reached.pop_last().map(|(_, step)| step);
        let mut way = Vec::from_iter(std::iter::successors(newest, |(name, ..)| {
            reached.remove(&name.since)
        }));
        way.reverse();
        Ok((manifest_of(base, way), damage))
    }

    /// Finds the step `name`.
    pub(crate) async fn step_named(&self, name: &str) -> Result<Option<Manifest>> {
        for base in self
            .manifests()
            .await?
            .iter()
            .rev()
            .filter(|it| it.followed.is_some())
        {
            if self
                .step_names(&base.name)
                .await?
                .keys()
                .any(|it| it.name == name)
            {
                let (last, damage) = self.last_step(base, time_of(name)).await?;
                return damage.map_or(Ok(Some(last).filter(|it| it.name == name)), Err);
            }
        }
        Ok(None)
    }

    pub(crate) async fn overlay(&self, step: &Step) -> Result<Overlay> {
        let mut overlay = Overlay::default();
        let mut steps = self.read_steps(&step.base, step.way.clone());
        while let Some((read, _)) = steps.next().await {
            let StoredStep { head, records, .. } = read?;
            overlay.expected = overlay.expected.wrapping_add(hash_of(&head.hash_change));
            for (table, key, value) in records.iter() {
                overlay
                    .changed
                    .entry(table & !REMOVED)
                    .or_default()
                    .insert(key.to_vec(), (table & REMOVED == 0).then(|| value.to_vec()));
            }
        }
        Ok(overlay)
    }

    /// Adds the blocks of all steps up to `step` to the `index` of its backup.
    pub(super) async fn add_indexes(&self, step: &Step, index: &mut Index) -> Result<()> {
        let mut steps = self.read_steps(&step.base, step.way.clone());
        while let Some((read, _)) = steps.next().await {
            index.merge(read?.index);
        }
        index.drop_unused_bundles();
        Ok(())
    }

    /// Deletes the steps after the backup `base`. The newest go first, so that an interruption leaves a shorter chain.
    pub(crate) async fn remove_steps(&self, base: &str) -> Result<()> {
        let folder = steps_folder(base);
        let objects = Vec::from_iter(self.objects(&folder).await?.into_keys().rev());
        for some in objects.chunks(AT_ONCE) {
            futures::future::try_join_all(Vec::from_iter(some.iter().map(|object| self.remove(object))))
                .await?;
        }
        self.remove_folder(&folder);
        Ok(())
    }
}
