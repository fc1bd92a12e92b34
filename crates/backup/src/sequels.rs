//! Finds the backups and steps that tell what happened after an older backup, so that its restore can leave out the keys,
//! users and rights that were taken away since.
//!
//! A location can hold several epochs of a cluster, and each of them goes on from another backup. What a newer state
//! lacks was deleted only if its epoch once had it. So each epoch is compared with its own beginning.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use minfs_proto::cluster::cluster_id::{is_later_epoch, without_epoch};

use crate::{BackupLocation, Error, Manifest, Result};

/// What one epoch has stored after a given backup.
#[derive(Debug, PartialEq, Eq)]
pub struct Sequel {
    /// States that the epoch has passed through, and the one that it has probably started from.
    pub before: Vec<Manifest>,
    /// The epoch's states that are newer than the given backup, the newest first.
    pub after: Vec<Manifest>,
}

fn is_newer(state: &Manifest, than: &Manifest) -> bool {
    if state.cluster == than.cluster {
        state.log_index > than.log_index
    } else if state.step.is_some() || than.step.is_some() {
        // A step has no sequence number of its own.
        state.time > than.time
    } else {
        (state.sequence, state.time) > (than.sequence, than.time)
    }
}

/// Returns a sequel for each epoch that has one of the `states` after `restored`.
fn sequels(restored: &Manifest, states: &[Manifest]) -> Vec<Sequel> {
    let mut epochs = BTreeMap::<&str, Vec<&Manifest>>::new();
    for state in states {
        epochs.entry(&state.cluster).or_default().push(state);
    }
    let mut found = Vec::new();
    for (epoch, mut own) in epochs {
        own.sort_by_key(|state| Reverse(state.log_index));
        let (after, earlier): (Vec<_>, Vec<_>) = own.into_iter().partition(|state| is_newer(state, restored));
        let Some(&first) = after.last() else {
            continue;
        };
        let before = if epoch == restored.cluster {
            vec![restored]
        } else if let Some(&last) = earlier.first() {
            vec![last]
        } else if is_later_epoch(epoch, &restored.cluster) {
            // This guess is for an epoch that has not recorded its origin. A restore or recovery continues the log, so the
            // epoch began at a lower log index. Assume the newest such state: that rather leaves out a key than brings a
            // deleted one back.
            let older = states.iter().filter(|state| is_newer(restored, state));
            let origins = older
                .chain([restored])
                .filter(|state| state.log_index < first.log_index);
            let origin = origins.max_by_key(|state| state.log_index);
            origin.into_iter().chain([first]).collect()
        } else {
            vec![first]
        };
        found.push(Sequel {
            before: before.into_iter().cloned().collect(),
            after: after.into_iter().cloned().collect(),
        });
    }
    found
}

impl BackupLocation {
    /// Returns what each epoch of the cluster has stored here after the backup or step `restored`. Also returns the damage
    /// that makes later steps unusable.
    ///
    /// # Errors
    /// Fails if the backup location cannot be read, or if the key of a follower's steps is missing or wrong.
    pub async fn sequels_of(&self, restored: &Manifest) -> Result<(Vec<Sequel>, Vec<Error>)> {
        let mut states = self.manifests().await?;
        states.retain(|it| it.is_intact() && without_epoch(&it.cluster) == without_epoch(&restored.cluster));
        // In each epoch, only the last backup of a follower can have the newest step.
        let followed = states.iter().filter(|it| it.followed.is_some());
        let bases = BTreeMap::from_iter(followed.map(|it| (it.cluster.clone(), it.clone())));
        let mut damage = Vec::new();
        for base in bases.values() {
            let (last, of_steps) = self.last_step(base, None).await?;
            damage.extend(of_steps);
            if last.step.is_some() {
                states.push(last);
            }
        }
        Ok((sequels(restored, &states), damage))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::place::tests::manifest;

    /// Takes each backup as its cluster id and its log index, the oldest first, and restores the one at the position
    /// `restored`. Returns the log indexes before and after, for each sequel.
    fn compared(backups: &[(&str, u64)], restored: usize) -> Vec<[Vec<u64>; 2]> {
        let states = Vec::from_iter(
            (1..)
                .zip(backups)
                .map(|(sequence, (cluster, log_index))| Manifest {
                    sequence,
                    ..manifest(1, cluster, *log_index)
                }),
        );
        let indexes = |states: Vec<Manifest>| Vec::from_iter(states.iter().map(|it| it.log_index));
        let found = sequels(&states[restored], &states).into_iter();
        found.map(|it| [indexes(it.before), indexes(it.after)]).collect()
    }

    #[test]
    fn each_epoch_is_compared_with_a_state_that_it_once_had() {
        let one_epoch = [("a", 10), ("a", 20), ("a", 30)];
        assert_eq!(compared(&one_epoch, 0), [[vec![10], vec![30, 20]]]);
        assert!(compared(&one_epoch, 2).is_empty());
        // The site was restored from the second backup, or from the first one.
        assert_eq!(
            compared(&[("a", 10), ("a", 20), ("a.1", 25)], 1),
            [[vec![20, 25], vec![25]]]
        );
        assert_eq!(
            compared(&[("a", 10), ("a", 20), ("a.1", 15)], 1),
            [[vec![10, 15], vec![15]]]
        );
        // A rehearsal has ended before the restored backup was made.
        assert!(compared(&[("a", 10), ("a.1", 50), ("a", 20)], 2).is_empty());
        // The original has made a late backup, and never knew the keys of the restored site.
        assert_eq!(
            compared(&[("a", 10), ("a.1", 50), ("a", 20)], 1),
            [[vec![10], vec![20]]]
        );
    }
}
