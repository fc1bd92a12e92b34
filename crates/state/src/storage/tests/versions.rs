//! The versions of objects in a bucket with versioning, by example. [`random`] compares them with a model.

use std::collections::BTreeSet;

use minfs_proto::objects::object_keys::{
    ATTRIBUTES, IMPLICIT, ITSELF, MARKED, NULL, VERSION_MOMENTS, VERSIONING, path_of, version_id,
};

use super::soundness::decoded;
use super::*;
use crate::domain::formats::WITH_VERSIONS;
use crate::domain::history::read_versions::{Versions, View};
use crate::domain::history::resolve::place_at;
use crate::domain::objects::listing::{ListItemKind, Position, Question, list};
use crate::domain::state::Quota;

mod aging;
mod imports;
mod locks;
mod random;
mod watchers;

/// A version id, and the size. `None`: a delete marker.
type Listed = (String, Option<u64>);

/// A state with the bucket `/b`.
struct Bucket {
    storage: Storage,
    _dir: tempfile::TempDir,
}

fn setting(raw: &str, name: &str, value: Option<&str>) -> Op {
    Op::Client(ClientOp::SetAttributes {
        target: target(raw),
        attributes: extended(name, value),
    })
}

fn extended(name: &str, value: Option<&str>) -> AttributeChange {
    AttributeChange {
        extended: [(name.to_owned(), value.map(Vec::from))].into(),
        ..AttributeChange::default()
    }
}

fn of_size(raw: &str, size: usize) -> Op {
    put(raw, &b"12345678"[..size], &[1, 2])
}

fn delete_object(key: &str) -> Op {
    Op::Client(ClientOp::DeleteObject {
        bucket: target("/b"),
        key: key.to_owned(),
        condition: Condition::Any,
        imported: Vec::new(),
    })
}

impl Bucket {
    fn new(format: u32) -> Self {
        let (dir, storage) = temporary(with_servers);
        let mut bucket = Bucket { storage, _dir: dir };
        bucket.apply(UpkeepOp::RaiseFormat { format }.into());
        bucket.apply(mkdir("/b"));
        bucket
    }

    fn enabled() -> Self {
        let mut bucket = Bucket::new(WITH_VERSIONS);
        bucket.apply(setting("/b", VERSIONING, Some("Enabled")));
        bucket
    }

    /// Returns the id that a version of this change has.
    #[track_caller]
    fn apply(&mut self, op: Op) -> String {
        let applied = apply_op(&mut self.storage, op.clone());
        assert!(applied.is_ok(), "{op:?}: {applied:?}");
        decoded(&dump(&self.storage)).assert_sound(&BTreeSet::new());
        version_id(counters(&self.storage).last_stamp.0)
    }

    fn refusal(&mut self, op: Op) -> String {
        apply_op(&mut self.storage, op).unwrap_err().message
    }

    fn expire_all(&mut self) {
        let done = Ok(Outcome::Reclaimed {
            records: 0,
            more: false,
        });
        while apply_op(&mut self.storage, reclaim(3, Stamp::PRESENT)) != done {
            decoded(&dump(&self.storage)).assert_sound(&BTreeSet::new());
        }
    }

    /// Makes room for the file of a key, as the gateway does.
    fn file_for(&mut self, key: &str) -> String {
        let path = format!("/b{}", path_of(key));
        for (end, _) in path.match_indices('/').skip(2) {
            let above = &path[..end];
            match find(&self.storage, above) {
                None => self.apply(create_with(
                    above,
                    NewKind::Directory,
                    extended(IMPLICIT, Some("")),
                )),
                Some(entry) if entry.is_file() || path[end..] == *"/%" => self.apply(
                    ClientOp::MoveInside {
                        target: target(above),
                    }
                    .into(),
                ),
                Some(_) => continue,
            };
        }
        self.file_of(key)
    }

    fn file_of(&self, key: &str) -> String {
        let path = format!("/b{}", path_of(key));
        if find(&self.storage, &path).is_some_and(|entry| entry.is_directory()) {
            format!("{path}/{ITSELF}")
        } else {
            path
        }
    }

    /// All that a list shows, page by page.
    fn list(&self, with_versions: bool, limit: usize) -> Vec<(String, ListItemKind)> {
        let bucket = find(&self.storage, "/b").unwrap();
        let mut all = Vec::new();
        let mut next = Some(Position::default());
        while let Some(after) = next {
            let page = self.storage.reader().read(|view| {
                let question = Question {
                    at: (!with_versions).then_some(Stamp::PRESENT),
                    view: with_versions.then_some(View::of(view, &bucket)?),
                    after: after.clone(),
                    records: 5,
                    ..objects::question("", "", limit)
                };
                list(view, bucket.inode, &question)
            });
            let page = page.unwrap();
            assert_ne!(page.next, Some(after), "no progress");
            all.extend(page.found.into_iter().map(|found| (found.key, found.what)));
            next = page.next;
        }
        all
    }

    /// The versions of each key, the newest first. Checks that each can be read.
    fn versions(&self, limit: usize) -> BTreeMap<String, Vec<Listed>> {
        let mut all: BTreeMap<String, Vec<Listed>> = BTreeMap::new();
        for (key, what) in self.list(true, limit) {
            let ListItemKind::Listed(version) = what else {
                panic!("{what:?}")
            };
            let file = target(&format!("/b{}", path_of(&key)));
            let at = VERSION_MOMENTS.start + version.stored.0;
            let read =
                |view: &StateView<'_>| place_at(view, Demand::UNCHECKED, &file, Stamp(at), LastLink::Follow);
            let read = self.storage.read(read).ok().and_then(|place| place.entry);
            assert_eq!(read.as_ref(), version.entry(), "{key}");
            let of_key = all.entry(key).or_default();
            assert_eq!(version.is_latest, of_key.is_empty());
            of_key.push((version.id.clone(), read.map(|entry| entry.size)));
        }
        all
    }

    fn sizes(&self, key: &str) -> Vec<Option<u64>> {
        let versions = self.versions(2).remove(key).unwrap_or_default();
        versions.into_iter().map(|(_, size)| size).collect()
    }

    /// Bytes of what is present, and of noncurrent versions.
    fn bytes(&self) -> (u64, u64) {
        let root = decoded(&dump(&self.storage)).directories.remove(&1).unwrap();
        (root.totals.bytes, root.versions.bytes)
    }
}

#[test]
fn versions_count_for_quotas_and_a_delete_never_fails_for_them() {
    let mut bucket = Bucket::enabled();
    let quota = Quota {
        bytes: Some(10),
        files: Some(3),
    };
    bucket.apply(mkdir("/b/d"));
    bucket.apply(rules("/b/d", Some(quota), None));
    let first = bucket.apply(of_size("/b/d/k", 5));
    bucket.apply(of_size("/b/d/k", 5));
    let full = "quota exceeded: /b/d may have 10 bytes";
    assert_eq!(bucket.refusal(of_size("/b/d/k", 1)), full);
    assert_eq!(bucket.refusal(rename("/b/d/k", "/b/d/j", Replace::No)), full);
    bucket.apply(of_size("/b/d/k", 0));
    bucket.apply(delete_object("d/k"));
    assert_eq!(
        bucket.refusal(delete_object("d/k")),
        "quota exceeded: /b/d may have 3 files"
    );
    bucket.apply(delete_version("d/k", &first, false));
    bucket.apply(of_size("/b/d/k", 5));
    assert_eq!(bucket.sizes("d/k"), [Some(5), None, Some(0), Some(5)]);
}

#[test]
fn what_was_overwritten_without_versioning_is_no_version() {
    let mut bucket = Bucket::new(WITH_VERSIONS);
    bucket.apply(of_size("/b/k", 1));
    bucket.apply(of_size("/b/k", 2));
    assert_eq!(bucket.sizes("k"), [Some(2), Some(1)], "the past is a gift");
    bucket.apply(setting("/b", VERSIONING, Some("Enabled")));
    assert_eq!(bucket.versions(1)["k"], [(NULL.to_owned(), Some(2))]);
    bucket.apply(delete_version("k", NULL, false));
    assert_eq!((bucket.sizes("k"), find(&bucket.storage, "/b/k")), (vec![], None));
}

#[test]
fn a_deleted_version_goes_for_good_and_an_expired_one_stays_in_the_past() {
    for (expired, left) in [(false, None), (true, Some(1))] {
        let mut bucket = Bucket::enabled();
        let id = bucket.apply(of_size("/b/k", 1));
        let then = counters(&bucket.storage).last_stamp;
        for op in [
            chmod("/b/k", 0o600),
            snapshot_of("s", then),
            of_size("/b/k", 2),
            delete_version("k", &id, expired),
        ] {
            bucket.apply(op);
        }
        let read = |view: &StateView<'_>| tree::entry_at(view, InodeId(2), "k", then);
        assert_eq!(bucket.storage.read(read).map(|entry| entry.size), left);
        assert_eq!(garbage(&bucket.storage).is_empty(), expired);
    }
}

#[test]
fn a_restored_directory_has_its_versions_and_no_delete_markers() {
    let mut bucket = Bucket::enabled();
    let quota = Quota {
        bytes: Some(3),
        files: None,
    };
    for op in [
        rules("/b", Some(quota), None),
        mkdir("/b/d"),
        of_size("/b/d/k", 1),
        of_size("/b/d/k", 2),
        remove("/b/d", true),
    ] {
        bucket.apply(op);
    }
    assert_eq!(
        (bucket.sizes("d/k"), bucket.bytes()),
        (vec![None, Some(2), Some(1)], (0, 3))
    );
    bucket.apply(restore("/b/d", "/b/d"));
    assert_eq!(
        (bucket.sizes("d/k"), bucket.bytes()),
        (vec![Some(2), Some(1)], (2, 1))
    );
    // A second delete marker is nothing that could be restored.
    for op in [
        rules("/b", Some(Quota::default()), None),
        delete_object("d/k"),
        delete_object("d/k"),
        restore("/b/d/k", "/b/d/k"),
    ] {
        bucket.apply(op);
    }
    assert_eq!(bucket.sizes("d/k"), [Some(2), None, None, Some(2), Some(1)]);
}

#[test]
fn a_listing_goes_on_behind_a_deleted_version_of_a_moved_directory() {
    let mut bucket = Bucket::enabled();
    bucket.apply(mkdir("/b/moved"));
    let id = bucket.apply(of_size("/b/moved/k", 1));
    let seen = counters(&bucket.storage).last_stamp;
    for op in [mkdir("/b/d"), of_size("/b/d/k", 2), remove("/b/d", true)] {
        bucket.apply(op);
    }
    bucket.apply(rename("/b/moved", "/b/d", Replace::No));
    assert_eq!(bucket.sizes("d/k"), [Some(1), None, Some(2)]);
    bucket.apply(delete_version("d/k", &id, false));
    let rest = Versions::of_key(InodeId(2), "d/k", View::KEPT);
    let rest = bucket
        .storage
        .reader()
        .read(|view| rest.page(view, Some(seen), 10));
    let sizes = rest
        .unwrap()
        .into_iter()
        .map(|it| it.entry().map(|entry| entry.size));
    assert_eq!(Vec::from_iter(sizes), [None, Some(2)]);
}

#[test]
fn a_file_that_is_created_and_written_in_one_request_is_one_version() {
    let mut bucket = Bucket::enabled();
    bucket.apply(group(true, [touch("/b/k"), of_size("/b/k", 1)]));
    bucket.apply(touch("/b/empty"));
    bucket.apply(of_size("/b/empty", 1));
    assert_eq!(
        (bucket.sizes("k"), bucket.sizes("empty")),
        (vec![Some(1)], vec![Some(1), Some(0)])
    );
}

#[test]
fn a_rewrite_and_the_parts_of_uploads_are_no_versions() {
    let mut bucket = Bucket::enabled();
    for op in [
        mkdir("/b/%uploads"),
        of_size("/b/%uploads/1", 1),
        of_size("/b/%uploads/1", 2),
    ] {
        bucket.apply(op);
    }
    let id = bucket.apply(join("/b/k", &["/b/%uploads/1", "/b/%uploads/1"]));
    bucket.apply(remove("/b/%uploads", true));
    let old = find(&bucket.storage, "/b/k").unwrap();
    bucket.apply(rewrite(&old, of_size("/b/k", 4)));
    assert!(old.needs_rewrite() && !find(&bucket.storage, "/b/k").unwrap().needs_rewrite());
    assert_eq!(bucket.versions(9), [("k".to_owned(), vec![(id, Some(4))])].into());
    assert_eq!(bucket.bytes(), (4, 0));
}

/// The commands are those of a gateway of the release 0.3.0.
#[test]
fn the_versions_of_an_older_format_stay() {
    let with_id = |raw: &str, size, id: &str| {
        let mut op = of_size(raw, size);
        if let Op::Client(ClientOp::Put { attributes, .. }) = &mut op {
            *attributes = extended(
                ATTRIBUTES,
                Some(&format!(r#"{{"metadata":{{"version":"x"}},"version":"{id}"}}"#)),
            );
        }
        op
    };
    let mut bucket = Bucket::new(10);
    for op in [
        of_size("/b/k", 8),
        of_size("/b/k", 1),
        of_size("/outside", 1),
        of_size("/outside", 2),
        group(
            true,
            [
                setting("/b", VERSIONING, Some("Enabled")),
                rules("/b", None, Some(true)),
            ],
        ),
        with_id("/b/k", 2, "two"),
        chmod("/b/k", 0o600),
        with_id("/b/k", 3, "three"),
        create_with("/b/d", NewKind::Directory, extended(IMPLICIT, Some(""))),
        with_id("/b/d/f", 4, "four"),
    ] {
        bucket.apply(op);
    }
    let of_file = bucket.apply(remove("/b/k", false));
    let of_directory = bucket.apply(remove("/b/d", true));
    let marked = create_with("/b/m", NewKind::File, extended(MARKED, Some("")));
    let of_nothing = bucket.apply(group(true, [marked, remove("/b/m", false)]));
    bucket.apply(
        UpkeepOp::RaiseFormat {
            format: WITH_VERSIONS,
        }
        .into(),
    );
    assert!(
        bucket
            .refusal(delete_version("k", "two", false))
            .starts_with("the upgrade of")
    );
    bucket.expire_all();

    let version = |id: &str, size| (id.to_owned(), Some(size));
    let expected = [
        ("d/f", vec![(of_directory, None), version("four", 4)]),
        (
            "k",
            vec![
                (of_file.clone(), None),
                version("three", 3),
                version("two", 2),
                version(NULL, 1),
            ],
        ),
        ("m", vec![(of_nothing, None)]),
    ];
    assert_eq!(
        bucket.versions(2),
        expected.map(|(key, versions)| (key.to_owned(), versions)).into()
    );
    assert_eq!(bucket.bytes(), (2, 10));
    // A file that `minfs put` replaces has the attributes of the old one, but not its id.
    bucket.apply(delete_version("k", &of_file, false));
    let id = bucket.apply(of_size("/b/k", 5));
    assert_eq!(bucket.versions(2)["k"][..2], [(id, Some(5)), version("three", 3)]);
}
