//! What a save is, and which versions the leader thins out later.

use minfs_proto::objects::object_keys::VERSIONING;

use super::undo::{of_format, set, text, write};
use super::*;
use crate::domain::formats::WITH_EVERY_SAVE;
use crate::domain::history::busy_names::{BusyNames, KEPT_SAVES, MAX_SAVES};
use crate::domain::state::PastEntry;
use crate::domain::tree::walk::entry_at;

const HOUR_MS: u64 = 3_600_000;

impl Rig {
    fn history_of(&self, name: &str) -> Vec<PastEntry> {
        let mut past = decoded(&dump(&self.storage)).past;
        past.remove(&(InodeId::ROOT.0, name.to_owned()))
            .unwrap_or_default()
    }

    /// The sizes of the earlier saves of a file in the root.
    fn saves_of(&self, name: &str) -> Vec<u64> {
        let saves = self
            .history_of(name)
            .into_iter()
            .filter(|past| !past.is_interim());
        saves.map(|past| past.entry.size).collect()
    }

    /// Does what the leader does, after it has served for `ms` more.
    fn thin_after(&mut self, names: &mut BusyNames, ms: u64) {
        self.ok(UpkeepOp::AddServedTime { ms: 1 });
        self.ok(UpkeepOp::AddServedTime { ms });
        self.now += ms as i64;
        let mut entries = Vec::new();
        while self
            .storage
            .read(|view| names.read(view, self.now, false, &mut entries))
        {}
        entries.sort();
        let commands = entries.chunks(200).map(|entries| {
            let entries = entries.to_vec();
            Op::from(UpkeepOp::Thin { entries })
        });
        self.all(commands);
    }

    fn busy_names(&self) -> BusyNames {
        self.storage.read(|view| BusyNames::new(view))
    }
}

#[test]
fn quick_saves_empty_saves_and_short_lived_files_are_kept() {
    let mut rig = of_format(WITH_EVERY_SAVE);
    let session = rig.open_session();
    rig.all(["good", "", "1", "22", "333"].map(|content| text("/put", content)));
    assert_eq!(rig.saves_of("put"), [4, 0, 1, 2]);

    rig.step(session, touch("/doc")).unwrap();
    let file = rig.handle("/doc");
    rig.step(session, write(&file, Some("good"), true, true)).unwrap();
    for content in ["1", "22"] {
        rig.step(session, write(&file, None, false, true)).unwrap();
        rig.step(session, write(&file, Some(content), true, true))
            .unwrap();
    }
    rig.step(session, remove("/doc", false)).unwrap();
    assert_eq!(rig.saves_of("doc"), [4, 1, 2]);

    rig.step(session, touch("/brief")).unwrap();
    rig.step(session, write(&rig.handle("/brief"), Some("1"), true, true))
        .unwrap();
    rig.step(session, set_mode(&rig.handle("/brief"), 0o600)).unwrap();
    rig.step(session, remove("/brief", false)).unwrap();
    assert_eq!(rig.past_of("brief"), 1);
}

#[test]
fn in_an_open_file_a_pause_keeps_the_version_and_with_an_fsync_it_ends_the_save() {
    for (pause_ms, is_synced, next, versions, saves) in [
        (900, false, Some("333"), 0, 0),
        (90, true, Some("333"), 0, 0),
        (110, true, Some("333"), 1, 0),
        (1100, true, Some("333"), 1, 1),
        (1100, false, Some("333"), 1, 0),
        (1100, false, None, 1, 1),
    ] {
        let mut rig = of_format(WITH_EVERY_SAVE);
        let session = rig.open_session();
        rig.step(session, touch("/f")).unwrap();
        let file = rig.handle("/f");
        rig.step(session, write(&file, Some("22"), true, true)).unwrap();
        rig.now += pause_ms;
        rig.step(session, write(&file, next, true, !is_synced)).unwrap();
        let found = (rig.past_of("f"), rig.saves_of("f").len());
        assert_eq!(
            found,
            (versions, saves),
            "{pause_ms} ms, synced: {is_synced}, {next:?}"
        );
    }
}

#[test]
fn a_database_that_never_pauses_keeps_one_state_a_second() {
    let mut rig = of_format(WITH_EVERY_SAVE);
    let session = rig.open_session();
    rig.step(session, touch("/db")).unwrap();
    let file = rig.handle("/db");
    for _ in 0..70 {
        rig.step(session, write(&file, Some("1"), true, false)).unwrap();
        rig.now += 50;
    }
    assert_eq!((rig.past_of("db"), rig.saves_of("db").len()), (3, 0));
}

#[test]
fn with_versioning_a_save_of_an_open_file_is_a_save_but_no_s3_version() {
    let mut rig = of_format(WITH_EVERY_SAVE);
    let session = rig.open_session();
    rig.all([mkdir("/b"), set("/b", VERSIONING, "Enabled")]);
    rig.step(session, touch("/b/f")).unwrap();
    let file = rig.handle("/b/f");
    rig.step(session, write(&file, Some("22"), true, true)).unwrap();
    rig.now += 1100;
    rig.step(session, write(&file, Some("333"), true, false)).unwrap();
    let mut past = decoded(&dump(&rig.storage)).past.into_values().flatten();
    let save = past.find(|it| it.entry.is_file() && it.entry.size == 2).unwrap();
    assert!(!save.is_interim() && !save.is_version() && !save.is_marker());
}

#[test]
fn after_an_hour_only_a_busy_file_falls_back_to_whole_minutes_and_snapshots() {
    let mut rig = of_format(WITH_EVERY_SAVE);
    let mut names = rig.busy_names();
    let mut moments = Vec::new();
    for save in 0..150 {
        rig.now += 1000;
        rig.ok(text("/busy", "1"));
        moments.push(counters(&rig.storage).last_stamp);
        if save < KEPT_SAVES {
            rig.ok(text("/calm", "1"));
            rig.ok(chmod("/calm", 0o600));
        }
    }
    rig.ok(snapshot_of("s", moments[10]));
    rig.thin_after(&mut names, HOUR_MS - 1);
    assert_eq!(rig.past_of("busy"), 149);

    rig.thin_after(&mut names, 1);
    assert_eq!(
        rig.past_of("busy"),
        KEPT_SAVES + 2,
        "a snapshot and a whole minute"
    );
    assert_eq!(
        rig.history_of("calm").iter().filter(|it| it.is_version()).count(),
        KEPT_SAVES - 1
    );
    let read = |at| {
        rig.storage
            .read(|view| entry_at(view, InodeId::ROOT, "busy", at))
            .unwrap()
    };
    assert!(moments.iter().all(|at| read(*at).since >= *at), "exact or later");
    for at in [moments[10], Stamp::end_of(120_000), Stamp::end_of(180_000)] {
        assert!(read(at).since <= at);
    }
}

#[test]
fn a_journal_keeps_its_newest_thousand_versions() {
    let mut rig = of_format(WITH_EVERY_SAVE);
    let mut names = rig.busy_names();
    let commits =
        (0..MAX_SAVES + 150).map(|_| group(true, [text("/journal", "1"), remove("/journal", false)]));
    let commits = Vec::from_iter(commits.map(|commit| at(rig.now, commit)));
    for commits in commits.chunks(100) {
        apply(&mut rig.storage, commits);
    }
    let all = rig.history_of("journal");
    rig.thin_after(&mut names, 0);
    let kept = rig.history_of("journal");
    assert_eq!(kept[1..], all[151..]);
    assert_eq!(
        kept[0].entry.first(),
        all[0].entry.since,
        "it stands in for the others"
    );
}

#[test]
fn a_dropped_save_does_not_stay_under_its_temporary_name() {
    let mut rig = of_format(WITH_EVERY_SAVE);
    let mut names = rig.busy_names();
    for save in 0..KEPT_SAVES + 6 {
        let temporary = format!("/sed{save}");
        rig.ok(text(&temporary, "1"));
        rig.ok(rename(&temporary, "/f", Replace::Yes));
    }
    rig.thin_after(&mut names, HOUR_MS);
    assert_eq!(rig.past_of("f"), KEPT_SAVES);
    assert_eq!(["sed4", "sed5"].map(|name| rig.past_of(name)), [0, 1]);
    assert_eq!(garbage(&rig.storage).len(), 5);
}
