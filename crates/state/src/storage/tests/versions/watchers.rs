//! Watchers learn of the changes that give a path no new version.

use super::locks::{change, configure};
use super::*;
use crate::domain::command::VersionChange;
use crate::domain::formats::FORMAT;
use crate::domain::state::RetentionMode;

impl Bucket {
    /// Applies `op`, and asserts that watchers learn only of a change in place of `name` in `directory`.
    #[track_caller]
    fn assert_notes(&mut self, op: impl Into<Op>, directory: &str, name: &str) {
        let before = counters(&self.storage).last_stamp;
        apply_op(&mut self.storage, op.into()).unwrap();
        let directory = find(&self.storage, directory).unwrap().inode;
        let changes = self.storage.reader().changes().borrow().after(before, 9).unwrap();
        assert_eq!(changes.len(), 1);
        assert_eq!(changes[0].in_place, [(directory, name.to_owned())]);
        assert_eq!(changes[0].names, []);
    }
}

#[test]
fn locks_and_older_versions_are_noted_at_the_path_of_their_key() {
    let mut bucket = Bucket::new(FORMAT);
    bucket.apply(setting("/b", VERSIONING, Some("Enabled")));
    bucket.assert_notes(configure(None), "/", "b");
    bucket.apply(mkdir("/b/d"));
    let ids = [1, 2, 3, 4].map(|size| bucket.apply(of_size("/b/d/k", size)));
    let hold = VersionChange {
        legal_hold: Some(true),
        ..change("d/k", "")
    };
    let retention = VersionChange {
        retention: Some(Some((RetentionMode::Governance, 2_000_000_000_000))),
        ..change("d/k", &ids[3])
    };
    let tags = VersionChange {
        field: Some(("tags".to_owned(), "[]".to_owned())),
        ..change("d/k", &ids[0])
    };
    for change in [hold, retention, tags] {
        bucket.assert_notes(ClientOp::ChangeVersion(Box::new(change)), "/b/d", "k");
    }
    bucket.assert_notes(delete_version("d/k", &ids[0], false), "/b/d", "k");
    bucket.assert_notes(delete_object("absent"), "/b", "absent");

    bucket.file_for("d/k/below");
    bucket.assert_notes(delete_version("d/k", &ids[1], false), "/b/d/k", ITSELF);
    bucket.apply(remove("/b/d", true));
    bucket.assert_notes(delete_version("d/k", &ids[2], true), "/b", "d/k");
}

#[test]
fn rules_and_erased_history_are_noted() {
    let mut bucket = Bucket::new(FORMAT);
    bucket.assert_notes(rules("/b", None, Some(true)), "/", "b");
    bucket.apply(touch("/b/f"));
    bucket.assert_notes(
        ClientOp::SetReplicas {
            target: target("/b/f"),
            replicas: 2,
        },
        "/b",
        "f",
    );
    bucket.apply(remove("/b/f", false));
    let change = counters(&bucket.storage).last_stamp;
    bucket.assert_notes(
        ClientOp::ForgetChange {
            target: target("/b/f"),
            change,
        },
        "/b",
        "f",
    );
    bucket.apply(remove("/b/f", false));
    bucket.assert_notes(delete_forever("/b/f", false), "/b", "f");
}

#[test]
fn a_change_that_is_rolled_back_is_not_noted() {
    let mut bucket = Bucket::new(FORMAT);
    let before = counters(&bucket.storage).last_stamp;
    let refused = group(true, [rules("/b", None, Some(true)), mkdir("/b")]);
    apply(&mut bucket.storage, &[at(1, refused), at(1, mkdir("/c"))]);
    let changes = bucket
        .storage
        .reader()
        .changes()
        .borrow()
        .after(before, 9)
        .unwrap();
    assert_eq!(changes[0].in_place, []);
}
