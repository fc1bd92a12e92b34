//! Random changes, through the commands of S3 and through those of files, are compared with a list of versions for each key. The
//! past expires in between, and no version goes with it.

use proptest::prelude::*;
use proptest::sample::{Index, select};

use super::*;
use crate::domain::state::Totals;

const KEYS: [&str; 7] = ["a", "a/", "a//x", "a/b", "a/b/", "a/b/c", "d"];

#[derive(Clone, Debug)]
enum Step {
    Put(&'static str, usize),
    MakeDirectory(&'static str),
    Chmod(&'static str),
    Rename(&'static str, &'static str),
    Remove(&'static str),
    RemoveTree(&'static str),
    DeleteObject(&'static str),
    DeleteVersion(&'static str, Index, bool),
    Enable(bool),
    Snapshot,
    Expire,
}

fn a_step() -> impl Strategy<Value = Step> {
    let key = || select(&KEYS[..]);
    let directory = || select(&["a", "a/b"][..]);
    prop_oneof![
        8 => (key(), 0..9_usize).prop_map(|(key, size)| Step::Put(key, size)),
        2 => directory().prop_map(Step::MakeDirectory),
        2 => key().prop_map(Step::Chmod),
        2 => (key(), key()).prop_map(|(from, to)| Step::Rename(from, to)),
        1 => key().prop_map(Step::Remove),
        2 => directory().prop_map(Step::RemoveTree),
        3 => key().prop_map(Step::DeleteObject),
        8 => (key(), any::<Index>(), any::<bool>()).prop_map(|(key, which, expired)| Step::DeleteVersion(key, which, expired)),
        2 => any::<bool>().prop_map(Step::Enable),
        1 => Just(Step::Snapshot),
        2 => Just(Step::Expire),
    ]
}

/// The versions of each key as AWS documents them, the newest first.
#[derive(Default)]
struct Model {
    keys: BTreeMap<String, Vec<Listed>>,
    is_suspended: bool,
    has_snapshot: bool,
}

impl Model {
    fn add(&mut self, key: &str, id: String, size: Option<u64>) {
        let versions = self.keys.entry(key.to_owned()).or_default();
        if self.is_suspended {
            versions.retain(|(id, _)| id != NULL);
        }
        versions.insert(0, (if self.is_suspended { NULL.to_owned() } else { id }, size));
    }

    fn present(&self, key: &str) -> Option<u64> {
        self.keys.get(key)?.first()?.1
    }

    fn play(&mut self, bucket: &mut Bucket, step: &Step) {
        let is_file = |bucket: &Bucket, key| find(&bucket.storage, &bucket.file_of(key)).is_some();
        let is_directory = |bucket: &Bucket, key| {
            find(&bucket.storage, &format!("/b/{key}")).is_some_and(|entry| entry.is_directory())
        };
        match *step {
            Step::Put(key, size) => {
                let file = bucket.file_for(key);
                self.add(key, bucket.apply(of_size(&file, size)), Some(size as u64));
            }
            Step::MakeDirectory(key) if self.present(&format!("{key}/")).is_none() => {
                let path = bucket.file_for(key).replace("/%self", "");
                bucket.apply(
                    ClientOp::MoveInside {
                        target: target(&path),
                    }
                    .into(),
                );
                let op = if is_directory(bucket, key) {
                    setting(&path, IMPLICIT, None)
                } else {
                    mkdir(&path)
                };
                self.add(&format!("{key}/"), bucket.apply(op), Some(0));
            }
            Step::Chmod(key) if is_file(bucket, key) => {
                drop(bucket.apply(chmod(&bucket.file_of(key), 0o600)))
            }
            Step::Rename(from, to) if from != to && is_file(bucket, from) => {
                let file = bucket.file_for(to);
                let size = self.present(from);
                let id = bucket.apply(rename(&bucket.file_of(from), &file, Replace::Yes));
                self.add(from, id.clone(), None);
                self.add(to, id, size);
            }
            Step::Remove(key) if is_file(bucket, key) => {
                self.add(key, bucket.apply(remove(&bucket.file_of(key), false)), None)
            }
            Step::RemoveTree(top) if is_directory(bucket, top) => {
                let id = bucket.apply(remove(&format!("/b/{top}"), true));
                let is_below = |key: &str| key == top || key.starts_with(&format!("{top}/"));
                for (_, versions) in self
                    .keys
                    .iter_mut()
                    .filter(|(key, versions)| is_below(key) && versions[0].1.is_some())
                {
                    versions.insert(0, (id.clone(), None));
                }
            }
            Step::DeleteObject(key) => self.add(key, bucket.apply(delete_object(key)), None),
            Step::DeleteVersion(key, which, expired) => self.delete_version(bucket, key, which, expired),
            Step::Enable(is_on) => {
                bucket.apply(setting(
                    "/b",
                    VERSIONING,
                    Some(if is_on { "Enabled" } else { "Suspended" }),
                ));
                self.is_suspended = !is_on;
            }
            Step::Snapshot => drop(bucket.apply(if std::mem::replace(&mut self.has_snapshot, true) {
                group(true, [delete_snapshot("s"), snapshot_of("s", Stamp::PRESENT)])
            } else {
                snapshot_of("s", Stamp::PRESENT)
            })),
            Step::Expire => bucket.expire_all(),
            _ => {}
        }
    }

    fn delete_version(&mut self, bucket: &mut Bucket, key: &str, which: Index, expired: bool) {
        let Some(versions) = self.keys.get_mut(key) else {
            return assert!(
                bucket
                    .refusal(delete_version(key, NULL, expired))
                    .starts_with("version not found")
            );
        };
        let index = which.index(versions.len());
        let op = delete_version(key, &versions[index].0, expired);
        if expired && index == 0 && (versions.len() > 1 || versions[0].1.is_some()) {
            return assert!(bucket.refusal(op).starts_with("changed since"));
        }
        bucket.apply(op);
        versions.remove(index);
        self.keys.retain(|_, versions| !versions.is_empty());
    }

    fn assert_shown_by(&self, bucket: &Bucket, limit: usize) {
        assert_eq!(bucket.versions(limit), self.keys);
        let objects = bucket
            .list(false, limit)
            .into_iter()
            .map(|(key, what)| match what {
                ListItemKind::Stood(version) => (key, version.entry.size),
                other => panic!("{other:?}"),
            });
        let present = self
            .keys
            .keys()
            .filter_map(|key| Some((key.clone(), self.present(key)?)));
        assert_eq!(objects.collect::<Vec<_>>(), present.clone().collect::<Vec<_>>());
        let all: u64 = self.keys.values().flatten().filter_map(|(_, size)| *size).sum();
        let present: u64 = present.map(|(_, size)| size).sum();
        assert_eq!(bucket.bytes(), (present, all - present));
    }
}

proptest! {
    #![proptest_config(match std::env::var_os("PROPTEST_CASES") {
        Some(_) => ProptestConfig::default(),
        None => ProptestConfig::with_cases(60),
    })]

    #[test]
    fn random_changes_leave_the_versions_that_s3_promises(steps in prop::collection::vec(a_step(), 1..50), empties: bool, seeks: bool) {
        let mut bucket = Bucket::enabled();
        let mut model = Model::default();
        if seeks {
            bucket.apply(UpkeepOp::RaiseFormat { format: crate::domain::formats::WITH_STEADY_WRITES }.into());
        }
        for (number, step) in steps.iter().enumerate() {
            model.play(&mut bucket, step);
            model.assert_shown_by(&bucket, 1 + number % 4);
        }
        // Nothing is left when each version is deleted, or the bucket.
        if empties {
            for (key, versions) in &model.keys {
                for (id, _) in versions {
                    bucket.apply(delete_version(key, id, false));
                }
            }
            assert_eq!(bucket.bytes(), (0, 0));
        } else {
            bucket.apply(remove("/b", true));
        }
        if model.has_snapshot {
            bucket.apply(delete_snapshot("s"));
        }
        bucket.expire_all();
        let tables = decoded(&dump(&bucket.storage));
        tables.assert_no_past();
        assert_eq!((tables.runs.len(), tables.directories[&1].versions), (0, Totals::default()));
    }
}
