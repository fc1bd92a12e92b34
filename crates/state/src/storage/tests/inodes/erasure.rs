//! An erasure is complete, or it names what holds the content.

use minfs_proto::objects::object_keys::{VERSIONING, version_id};

use super::undo::{of_format, set, text, write};
use super::*;
use crate::domain::formats::WITH_COMPLETE_ERASURE;
use crate::domain::history::erasure::{Search, Step};

impl Rig {
    /// Erases the paths, and returns the holders and the messages of the refusals.
    fn erase(&mut self, paths: &[&str]) -> Vec<String> {
        let mut search = Search::new(paths.iter().map(|raw| target(raw)).collect(), true);
        let steps = loop {
            let read = |view: &StateView<'_>| {
                let access = Access::of(view, &self.subject, self.now)?.unwrap();
                search.read(view, &access, self.now)
            };
            if let Some(steps) = self.storage.read(read) {
                break steps;
            }
        };
        let mut said = Vec::new();
        for (_, step) in steps {
            match step {
                Step::Operation(op) => drop(self.ok(op)),
                Step::Holder(holder) => said.push(holder),
                Step::Refused(refusal) => said.push(refusal.message),
            }
        }
        self.subject = Subject::Anyone;
        self.ok(reclaim(1000, Stamp::default()));
        self.all([]);
        said
    }

    /// The sizes of all files that have content, in the tree and in the history.
    fn sizes(&self) -> Vec<u64> {
        let tables = decoded(&dump(&self.storage));
        let past = tables.past.values().flatten().map(|past| &past.entry);
        let sizes = past.chain(tables.entries.values()).map(|entry| entry.size);
        let mut sizes = Vec::from_iter(sizes.filter(|size| *size > 0));
        sizes.sort_unstable();
        sizes
    }
}

fn moved(from: &str, to: &str) -> Op {
    rename(from, to, Replace::Yes)
}

const NOTHING: [&str; 0] = [];

#[test]
fn former_names_are_erased_and_other_files_of_those_names_stay() {
    let mut rig = of_format(WITH_COMPLETE_ERASURE);
    rig.all([
        mkdir("/d"),
        text("/a", "1"),
        remove("/a", false),
        text("/a", "secret"),
    ]);
    rig.all([
        snapshot_of("s", Stamp::PRESENT),
        text("/a", "secret2"),
        chmod("/a", 0o600),
    ]);
    rig.all([
        moved("/a", "/b"),
        moved("/b", "/d/c"),
        text("/a", "22"),
        text("/tmp", "secret33"),
    ]);
    rig.all([moved("/tmp", "/d/c")]);
    assert_eq!(rig.erase(&["/d/c"]), NOTHING);
    assert_eq!(rig.sizes(), [1, 2]);
    assert_eq!(rig.erase(&["/d/c"]), ["not found: /d/c"]);
}

#[test]
fn a_path_is_erased_in_deleted_directories() {
    for has_versions in [false, true] {
        let mut rig = of_format(WITH_COMPLETE_ERASURE);
        rig.all([mkdir("/b")]);
        rig.all(has_versions.then(|| set("/b", VERSIONING, "Enabled")));
        for _ in 0..2 {
            rig.all([mkdir("/b/d"), mkdir("/b/d/e"), text("/b/d/e/other", "1")]);
            rig.all([
                text("/b/d/e/key", "secret"),
                text("/b/d/e/key", "secret"),
                remove("/b/d", true),
            ]);
        }
        assert_eq!(rig.erase(&["/b/d/e/key"]), NOTHING);
        assert_eq!(rig.sizes(), [1, 1]);
        assert_eq!(rig.erase(&["/b/d/e"]), NOTHING);
        assert_eq!(rig.sizes(), [0; 0]);
    }
}

#[test]
fn an_erased_directory_has_nothing_under_its_former_name_or_those_of_its_files() {
    let mut rig = of_format(WITH_COMPLETE_ERASURE);
    let then = rig.all([
        mkdir("/old"),
        text("/old/f", "secret"),
        text("/download", "secret"),
    ]);
    rig.all([moved("/old", "/new"), moved("/download", "/new/g")]);
    assert_eq!(rig.erase(&["/new"]), NOTHING);
    assert_eq!(rig.size_at("/old/f", then), Err(Reason::NotFound));
    assert_eq!(rig.sizes(), [0; 0]);
}

#[test]
fn copies_later_names_and_directories_that_live_elsewhere_are_named_and_stay() {
    let copied = || copy("/d/f", Stamp::PRESENT, "/copy");
    for (ops, holder) in [
        (vec![copied()], "/copy"),
        (vec![copied(), remove("/copy", false)], "the history of /copy"),
        (vec![moved("/d/f", "/later")], "/later"),
        (vec![moved("/d", "/trash")], "/trash/f"),
        (
            vec![moved("/d", "/trash"), mkdir("/d"), text("/d/f", "1")],
            "/trash/f",
        ),
    ] {
        let mut rig = of_format(WITH_COMPLETE_ERASURE);
        rig.all([mkdir("/d"), text("/d/f", "secret")]);
        rig.all(ops);
        assert_eq!(rig.erase(&["/d/f"]), [holder]);
        assert_eq!(rig.sizes(), [6]);
    }
    let mut rig = of_format(WITH_COMPLETE_ERASURE);
    rig.all([mkdir("/d"), text("/d/f", "secret"), copied()]);
    assert_eq!(rig.erase(&["/d/f", "/copy"]), NOTHING);
    assert_eq!(rig.sizes(), [0; 0]);
}

#[test]
fn a_copy_that_was_edited_in_place_and_the_former_target_of_a_link_are_named() {
    let mut rig = of_format(WITH_COMPLETE_ERASURE);
    let session = rig.open_session();
    rig.all([text("/f", "secret"), copy("/f", Stamp::PRESENT, "/copy")]);
    rig.step(session, write(&rig.handle("/copy"), Some("S"), false, true))
        .unwrap();
    rig.expire_all();
    assert_eq!(rig.erase(&["/f"]), ["/copy"]);

    rig.all([
        mkdir("/v1"),
        mkdir("/v2"),
        text("/v1/f", "secret"),
        link("/current", "v1"),
    ]);
    rig.all([remove("/current", false), link("/current", "v2")]);
    assert_eq!(rig.erase(&["/current/f"]), ["/v1/f"]);
}

#[test]
fn a_former_name_that_the_user_may_not_administer_stays_and_is_not_revealed() {
    let mut rig = of_format(WITH_COMPLETE_ERASURE);
    rig.all([
        mkdir("/anna"),
        text("/inbox", "secret"),
        moved("/inbox", "/anna/f"),
    ]);
    rig.add_user("anna", "/anna");
    let change = UserChange::Grant {
        path: path("/anna"),
        right: Right::Administer,
    };
    let user_name = "anna".to_owned();
    rig.ok(Op::User(UserOp {
        user: user_name,
        change,
    }));
    let until = rig.entry("/anna/f").since;
    rig.subject = user("anna", Vec::new());
    let erase = ClientOp::ErasePast {
        target: target("/inbox"),
        until,
    };
    assert_eq!(refused(rig.apply(erase)), Reason::PermissionDenied);
    assert_eq!(rig.erase(&["/anna/f"]), ["a path that you may not read"]);
    assert_eq!(rig.sizes(), [6]);
}

#[test]
fn a_locked_version_stays_under_every_name() {
    let mut rig = of_format(WITH_COMPLETE_ERASURE);
    rig.lock("/b");
    rig.all([
        text("/b/k", "secret"),
        moved("/b/k", "/out"),
        mkdir("/b/d"),
        text("/b/d/k", "1"),
    ]);
    let d = rig.entry("/b/d").inode;
    rig.all([remove("/b/d", true)]);
    assert_eq!(rig.erase(&["/out"]), ["the history of /b/k"]);
    assert_eq!(rig.erase(&["/b/d/k"]), ["the history of /b/d/k"]);
    let erase = ClientOp::ErasePast {
        target: below(d.0, "/k"),
        until: Stamp::PRESENT,
    };
    assert_eq!(refused(rig.apply(erase)), Reason::ObjectLocked);
}

#[test]
fn only_an_erasure_takes_a_version_out_of_a_snapshot() {
    let mut rig = of_format(WITH_COMPLETE_ERASURE);
    let then = rig.all([
        mkdir("/b"),
        set("/b", VERSIONING, "Enabled"),
        text("/b/k", "rows"),
    ]);
    let later = rig.all([snapshot_of("s", then), text("/b/k", "1")]);
    let forget = ClientOp::ForgetChange {
        target: target("/b/k"),
        change: then,
    };
    assert_eq!(refused(rig.apply(forget)), Reason::ConditionFailed);
    rig.all([then, later].map(|stored| delete_version("k", &version_id(stored.0), false)));
    assert_eq!(rig.versions("k"), []);
    rig.all([remove("/b", false)]);
    assert_eq!(rig.size_at("/b/k", later), Ok(1));
    rig.expire_all();
    assert_eq!(rig.size_at("/b/k", then), Ok(4));
    assert_eq!(rig.erase(&["/b/k"]), NOTHING);
    assert_eq!(rig.sizes(), [0; 0]);
}
