//! The past by example: what is kept, how it comes back, and when it expires.

use std::collections::BTreeSet;

use RefusalKind::{AlreadyExists, FailedPrecondition, InvalidArgument, NotFound};

use super::*;
use crate::domain::history::expiry::horizon_for;
use crate::domain::history::past::check_readable;
use crate::domain::state::{Change, EntryKind};

const SECOND: i64 = 1_000;
const MINUTE: i64 = 60 * SECOND;

/// Writes a file of this size in one step.
fn write(storage: &mut Storage, now: i64, raw: &str, size: u64) {
    let Counters {
        next_inode,
        next_block,
        ..
    } = counters(storage);
    let steps = [
        stage(raw, size, 4, &[1, 2]),
        finalize_staged(raw, next_inode, size, next_block),
    ];
    apply(storage, &[at(now, group(true, steps))]).remove(0).unwrap();
}

fn do_at(storage: &mut Storage, now: i64, op: Op) -> Outcome {
    apply(storage, &[at(now, op)]).remove(0).unwrap()
}

/// The sizes of the files as they were at a moment, by path.
fn sizes(storage: &Storage, at: Stamp, raws: &[&str]) -> Vec<Option<u64>> {
    let size = |raw: &&str| {
        storage
            .read(|view| tree::find(view, Demand::UNCHECKED, &target(raw), at, LastLink::Keep))
            .unwrap()
            .map(|entry| entry.size)
    };
    raws.iter().map(size).collect()
}

/// The past of a name at the root: size, first second, last second, and what ended it.
fn past(storage: &Storage, name: &str) -> Vec<(u64, i64, i64, Change)> {
    let tables = soundness::decoded(&dump(storage));
    let versions = tables
        .past
        .get(&(1, name.to_owned()))
        .cloned()
        .unwrap_or_default();
    let short = |stamp: Stamp| stamp.ms() / SECOND;
    versions
        .into_iter()
        .map(|past| {
            (
                past.entry.size,
                short(past.entry.first()),
                short(past.until),
                past.ended_by,
            )
        })
        .collect()
}

/// The last format that drops a version when its successor is replaced.
fn in_format_17(dir: &Path) -> Storage {
    let mut storage = with_servers(dir);
    do_at(&mut storage, 1, UpkeepOp::RaiseFormat { format: 17 }.into());
    storage
}

// --- What is kept ---

#[test]
fn a_name_stays_at_its_moments_and_a_stand_in_shows_that_it_is_one() {
    use Change::{Modified, Renamed, Replaced};
    let (_dir, mut storage) = temporary(in_format_17);
    do_at(&mut storage, SECOND, mkdir("/d"));
    do_at(&mut storage, 2 * SECOND, touch("/f"));
    for size in 3..=5 {
        write(&mut storage, size * SECOND, "/f", size as u64);
    }
    do_at(&mut storage, 6 * SECOND, chmod("/f", 0o600));
    do_at(&mut storage, 7 * SECOND, rename("/f", "/g", Replace::No));
    do_at(&mut storage, 8 * SECOND, rename("/d", "/e", Replace::No));
    assert_eq!(
        past(&storage, "f"),
        [(4, 2, 5, Replaced), (5, 5, 6, Modified), (5, 6, 7, Renamed)]
    );
    assert_eq!(past(&storage, "d"), [(0, 1, 8, Renamed)]);
    let read = |view: &StateView<'_>| tree::entry_at(view, InodeId::ROOT, "f", Stamp::end_of(3 * SECOND));
    let stand_in = storage.read(read).unwrap();
    assert_eq!((stand_in.size, stand_in.since.ms()), (4, 4 * SECOND));
}

#[test]
fn in_format_17_versions_within_a_minute_count_as_one_except_the_last_before_the_present() {
    use Change::Replaced;
    type Kept<'a> = &'a [(u64, i64, i64, Change)];
    let cases: [(&str, &[i64], Kept<'_>); 5] = [
        ("one version", &[10], &[]),
        ("an overwrite", &[10, 20], &[(1, 10, 20, Replaced)]),
        (
            "the first of three was seen by nobody",
            &[10, 20, 30],
            &[(2, 10, 30, Replaced)],
        ),
        (
            "the first stood at the end of a minute",
            &[10, 70, 80, 90],
            &[(1, 10, 70, Replaced), (3, 70, 90, Replaced)],
        ),
        (
            "each did",
            &[10, 60, 120, 180],
            &[
                (1, 10, 60, Replaced),
                (2, 60, 120, Replaced),
                (3, 120, 180, Replaced),
            ],
        ),
    ];
    for (what, written, kept) in cases {
        let (_dir, mut storage) = temporary(in_format_17);
        for (size, second) in (1..).zip(written) {
            // Not in the millisecond that ends the minute.
            write(&mut storage, second * SECOND + 1, "/f", size);
        }
        assert_eq!(past(&storage, "f"), kept, "{what}");
    }
}

/// A node that applies the log of an older release must get the same state as that release.
#[test]
fn older_formats_thin_out_what_lives_on() {
    use Change::{Modified, Renamed, Replaced};
    let (_dir, mut storage) = state_after([]);
    write(&mut storage, 10 * SECOND, "/f", 1);
    write(&mut storage, 70 * SECOND, "/f", 2);
    do_at(&mut storage, 80 * SECOND, chmod("/f", 0o600));
    assert_eq!(past(&storage, "f"), [(1, 10, 80, Replaced)]);
    do_at(&mut storage, 90 * SECOND, rename("/f", "/g", Replace::No));
    assert_eq!(past(&storage, "f"), [(1, 10, 90, Replaced)]);
    do_at(&mut storage, 200 * SECOND, chmod("/g", 0o644));
    do_at(&mut storage, 300 * SECOND, rename("/g", "/f", Replace::No));
    assert_eq!(
        past(&storage, "g"),
        [(2, 90, 200, Modified), (2, 200, 300, Renamed)]
    );
}

/// The change of the new directory is not kept, and must not touch the past entry of the old one.
#[test]
fn a_replaced_directory_comes_back_after_a_quick_change_of_the_new_one() {
    let (_dir, mut storage) = temporary(open);
    for op in [
        mkdir("/old"),
        mkdir("/new"),
        rename("/new", "/old", Replace::Yes),
        chmod("/old", 0o700),
        chmod("/old", 0o755),
        rename("/old", "/new", Replace::No),
        restore("/old", "/old"),
    ] {
        do_at(&mut storage, 1, op);
        soundness::decoded(&dump(&storage)).assert_sound(&BTreeSet::new());
    }
    assert_eq!(find(&storage, "/old").unwrap().inode, InodeId(2));
}

/// The version before it has expired, so that one cannot take its time.
#[test]
fn a_version_that_stood_at_the_horizon_is_kept() {
    let (_dir, mut storage) = temporary(open);
    do_at(&mut storage, 1, touch("/f"));
    do_at(&mut storage, MINUTE + 1, chmod("/f", 0o600));
    do_at(&mut storage, MINUTE + 2, reclaim(9, Stamp::PRESENT));
    let horizon = counters(&storage).horizon;
    do_at(&mut storage, MINUTE + 3, chmod("/f", 0o644));
    assert_eq!(sizes(&storage, horizon, &["/f"]), [Some(0)]);
}

#[test]
fn a_directory_can_keep_every_version() {
    let (_dir, mut storage) = state_after([]);
    for op in [mkdir("/d"), mkdir("/d/e"), keep_versions("/d", true)] {
        do_at(&mut storage, 1, op);
    }
    for size in 1..=9 {
        write(&mut storage, 2, "/d/e/f", size);
        write(&mut storage, 2, "/f", size);
    }
    let kept = |storage: &Storage| dump(storage)["past"].len();
    assert_eq!(kept(&storage), 8 + 1);
    do_at(&mut storage, 2, keep_versions("/d", false));
    write(&mut storage, 2, "/d/e/f", 10);
    assert_eq!(
        kept(&storage),
        8 + 1,
        "the last one before takes the place of another"
    );
}

// --- How it comes back ---

/// A storage after these changes, one an hour.
fn after(dir: &Path, ops: &[Op]) -> Storage {
    let mut storage = with_servers(dir);
    for (hour, op) in (1..).zip(ops) {
        do_at(&mut storage, hour * 60 * MINUTE, op.clone());
    }
    storage
}

#[test]
fn a_deleted_thing_comes_back_in_one_step() {
    let tree = [mkdir("/p"), mkdir("/p/d"), touch("/p/d/f"), touch("/p/g")];
    let all = ["/p", "/p/d", "/p/g", "/p/d/f"];
    type Case<'a> = (&'a str, &'a [Op], (&'a str, &'a str), bool, &'a [&'a str]);
    let cases: [Case<'_>; 8] = [
        ("a file", &[remove("/p/g", false)], ("/p/g", "/p/g"), true, &all),
        ("a directory", &[remove("/p", true)], ("/p", "/p"), true, &all),
        (
            "to another place",
            &[remove("/p/d", true)],
            ("/p/d", "/x"),
            true,
            &["/p", "/x", "/p/g", "/x/f"],
        ),
        (
            "a directory below a deleted one",
            &[remove("/p", true)],
            ("/p/d", "/d"),
            true,
            &["/d", "/d/f"],
        ),
        (
            "a file below a deleted directory",
            &[remove("/p", true)],
            ("/p/d/f", "/f"),
            true,
            &["/f"],
        ),
        (
            "the newest of several",
            &[remove("/p", true), mkdir("/p"), remove("/p", true)],
            ("/p", "/p"),
            true,
            &["/p"],
        ),
        (
            "something that lives elsewhere is copied, without its content",
            &[rename("/p/d", "/x", Replace::No)],
            ("/p/d", "/p/d"),
            false,
            &["/p", "/x", "/p/d", "/p/g", "/x/f"],
        ),
        (
            "what was replaced by a rename",
            &[
                mkdir("/e"),
                rename("/e", "/p/e", Replace::No),
                mkdir("/e"),
                rename("/p/e", "/e", Replace::Yes),
            ],
            ("/e", "/old"),
            true,
            &["/e", "/old", "/p", "/p/d", "/p/g", "/p/d/f"],
        ),
    ];
    for (what, ops, (from, to), complete, found) in cases {
        let dir = tempfile::tempdir().unwrap();
        let mut storage = after(dir.path(), &[&tree, ops].concat());
        let outcome = apply_op(&mut storage, restore(from, to)).unwrap();
        std::assert_matches!(outcome, Outcome::Restored { complete: is, .. } if is == complete, "{what}: {outcome:?}");
        assert_eq!(paths(&storage), found, "{what}");
        soundness::decoded(&dump(&storage)).assert_sound(&BTreeSet::new());
    }
}

#[test]
fn a_directory_comes_back_without_what_was_taken_out_of_it() {
    let dir = tempfile::tempdir().unwrap();
    let ops = [
        mkdir("/p"),
        mkdir("/p/d"),
        touch("/p/d/f"),
        remove("/p", true),
        restore("/p/d", "/d"),
        restore("/p", "/p"),
    ];
    let storage = after(dir.path(), &ops);
    assert_eq!(paths(&storage), ["/d", "/p", "/d/f"]);
    // Before the deletion, it was there.
    let before = Stamp::end_of(4 * 60 * MINUTE - 1);
    assert_eq!(sizes(&storage, before, &["/p/d/f", "/d"]), [Some(0), None]);
}

#[test]
fn an_overwritten_file_gets_its_version_before_again() {
    let (_dir, mut storage) = state_after([]);
    write(&mut storage, MINUTE, "/f", 5);
    write(&mut storage, 2 * MINUTE, "/f", 7);
    for (minute, size) in [(3, 5), (4, 7), (5, 5)] {
        let outcome = do_at(&mut storage, minute * MINUTE, restore("/f", "/f"));
        let at = Stamp::end_of((minute - 1) * MINUTE);
        std::assert_matches!(outcome, Outcome::Restored { at: found, complete: true } if found < at);
        assert_eq!(
            find(&storage, "/f").unwrap().size,
            size,
            "a restore can be undone"
        );
    }
    assert_eq!(dump(&storage)["runs"].len(), 2, "no block was copied");
}

#[test]
fn a_restore_is_refused_if_there_is_nothing_or_something() {
    let dir = tempfile::tempdir().unwrap();
    let ops = [
        mkdir("/d"),
        touch("/f"),
        touch("/g"),
        remove("/g", false),
        touch("/h"),
    ];
    let mut storage = after(dir.path(), &ops);
    let cases = vec![
        (restore("/x", "/x"), NotFound, "nothing was deleted: /x"),
        (restore("/d", "/d"), NotFound, "nothing was deleted: /d"),
        (restore("/", "/x"), NotFound, "nothing was deleted: /"),
        (restore("/g", "/f"), AlreadyExists, "already exists: /f"),
        (restore("/g", "/x/g"), NotFound, "parent directory not found: /x"),
    ];
    assert_refused(&mut storage, cases);
    apply_op(&mut storage, reclaim(0, Stamp::PRESENT)).unwrap();
    let refusal = apply_op(&mut storage, restore("/g", "/g")).unwrap_err();
    assert_eq!(refusal.kind, FailedPrecondition);
    assert_eq!(
        refusal.message,
        "the past is kept from 1970-01-01T05:00:00.000Z on; 1970-01-01T03:59:59.999Z is earlier"
    );
    apply_op(&mut storage, reclaim(9, Stamp(0))).unwrap();
    assert_refused(
        &mut storage,
        vec![(restore("/g", "/g"), NotFound, "nothing was deleted: /g")],
    );
}

/// A path can have 2,048 names, so neither a walk nor a search may be recursive.
#[test]
fn the_deepest_directory_comes_back() {
    let (_dir, mut storage) = temporary(open);
    // Each directory is put above the others, because a change at the bottom touches everything above it.
    let steps = [
        mkdir("/x"),
        rename("/d", "/x/d", Replace::No),
        rename("/x", "/d", Replace::No),
    ];
    let steps = (1..2048).flat_map(|_| steps.clone());
    let create: Vec<_> = [mkdir("/d")]
        .into_iter()
        .chain(steps)
        .map(|op| at(1, op))
        .collect();
    for answer in apply(&mut storage, &create) {
        answer.unwrap();
    }
    let deepest = "/d".repeat(2048);
    apply_op(&mut storage, remove(&deepest, false)).unwrap();
    apply_op(&mut storage, restore(&deepest, &deepest)).unwrap();
    apply_op(&mut storage, remove("/d", true)).unwrap();
    apply_op(&mut storage, restore(&deepest, "/x")).unwrap();
    assert_eq!(paths(&storage), ["/x"]);
    apply_op(&mut storage, reclaim(9_000, Stamp::PRESENT)).unwrap();
    assert_eq!(dump(&storage)["directories"].len(), 2);
}

// --- Copies, snapshots and expiry ---

#[test]
fn a_copy_has_the_same_blocks_until_the_last_of_both_has_expired() {
    let (_dir, mut storage) = state_after([]);
    write(&mut storage, MINUTE, "/f", 5);
    do_at(&mut storage, 2 * MINUTE, remove("/f", false));
    let then = Stamp::end_of(MINUTE);
    do_at(&mut storage, 3 * MINUTE, copy("/f", then, "/g"));
    let old = past(&storage, "f");
    let new = find(&storage, "/g").unwrap();
    assert_eq!((old, new.size), (vec![(5, 60, 120, Change::Deleted)], 5));
    let expire = |storage: &mut Storage| do_at(storage, 5 * MINUTE, reclaim(9, Stamp::PRESENT));
    expire(&mut storage);
    assert_eq!(garbage(&storage), []);
    do_at(&mut storage, 4 * MINUTE, remove("/g", false));
    expire(&mut storage);
    assert_eq!(garbage(&storage), [(1, 2, GarbageReason::Expired, 5 * MINUTE)]);
}

fn sizes_of_kept_files(storage: &Storage) -> Vec<u64> {
    use crate::domain::history::kept_files::{Position, Walk};
    storage.read(|view| {
        let mut walk = Walk::new(view, Position::before(InodeId::ROOT))?;
        let mut sizes = Vec::new();
        while walk.position().is_some() {
            sizes.extend(walk.step()?.map(|file| file.entry.size));
        }
        sizes.sort_unstable();
        Ok(sizes)
    })
}

#[test]
fn a_snapshot_keeps_its_moment_until_it_is_deleted() {
    let (_dir, mut storage) = state_after([]);
    do_at(&mut storage, MINUTE, mkdir("/d"));
    write(&mut storage, MINUTE, "/d/f", 5);
    write(&mut storage, MINUTE, "/d/same", 4);
    let Outcome::SnapshotCreated { at: moment } =
        do_at(&mut storage, MINUTE, snapshot_of("s", Stamp::PRESENT))
    else {
        panic!("no snapshot");
    };
    write(&mut storage, MINUTE, "/d/f", 6);
    write(&mut storage, MINUTE, "/d/g", 7);
    do_at(&mut storage, MINUTE, remove("/d", true));
    // `minfs fsck` finds the snapshot's files at each step of the directory's expiry.
    for _ in 0..12 {
        assert_eq!(sizes_of_kept_files(&storage), [4, 5]);
        do_at(&mut storage, 2 * MINUTE, reclaim(1, Stamp::PRESENT));
    }
    do_at(&mut storage, 2 * MINUTE, reclaim(99, Stamp::PRESENT));
    assert_eq!(sizes_of_kept_files(&storage), [4, 5]);
    assert_eq!(
        sizes(&storage, moment, &["/d/f", "/d/same", "/d/g"]),
        [Some(5), Some(4), None],
        "to the change, not to the minute"
    );
    let second = do_at(&mut storage, 2 * MINUTE, snapshot_of("t", moment));
    assert_eq!(second, Outcome::SnapshotCreated { at: moment });
    let is_readable = |storage: &Storage| storage.read(|view| check_readable(view, moment)).is_ok();
    for (name, readable) in [("s", true), ("t", false)] {
        do_at(&mut storage, 2 * MINUTE, delete_snapshot(name));
        do_at(&mut storage, 2 * MINUTE, reclaim(99, Stamp(0)));
        assert_eq!(is_readable(&storage), readable);
        assert_eq!(dump(&storage)["runs"].len(), if readable { 2 } else { 0 });
    }
    soundness::decoded(&dump(&storage)).assert_no_past();
    assert_refused(
        &mut storage,
        vec![
            (delete_snapshot("s"), NotFound, "snapshot not found: s"),
            (
                snapshot_of("s", moment),
                FailedPrecondition,
                "the past is kept from 1970-01-01T00:01:00.000Z on; 1970-01-01T00:01:00.000Z is earlier",
            ),
        ],
    );
}

/// Leaders record every ten minutes how long they have served. Their clocks jump meanwhile.
#[test]
fn the_age_of_the_past_is_time_of_service() {
    const HOUR: u64 = 3_600_000;
    const MONTH: i64 = 30 * 24 * HOUR as i64;
    let (_dir, mut storage) = temporary(open);
    let mut deleted = Vec::new();
    for (name, clock) in [("a", 0), ("b", MONTH), ("c", -MONTH), ("d", 1), ("e", MONTH)] {
        let now = 100 * MONTH + clock;
        do_at(&mut storage, now, touch(&format!("/{name}")));
        do_at(&mut storage, now, remove(&format!("/{name}"), false));
        deleted.push(counters(&storage).last_stamp);
        do_at(
            &mut storage,
            now,
            Op::Upkeep(UpkeepOp::AddServedTime { ms: HOUR }),
        );
    }
    assert!(deleted.is_sorted(), "{deleted:?}");
    let horizon = |keep| {
        let served = counters(&storage).served_ms;
        storage.read(|view| horizon_for(view, served, keep))
    };
    for (keep, expired) in [
        (0, Stamp::PRESENT),
        (1, deleted[3]),
        (HOUR, deleted[3]),
        (HOUR + 1, deleted[2]),
        (4 * HOUR, deleted[0]),
        (4 * HOUR + 1, Stamp(0)),
        (99 * HOUR, Stamp(0)),
    ] {
        assert_eq!(horizon(keep), expired, "{keep} ms are kept");
    }
    // Marks before the horizon go, except the last of them.
    do_at(&mut storage, 1, reclaim(9, deleted[2]));
    do_at(&mut storage, 1, Op::Upkeep(UpkeepOp::AddServedTime { ms: HOUR }));
    let marks = dump(&storage)["marks"]
        .iter()
        .map(|(hours, _)| hours[..].to_vec())
        .collect::<Vec<_>>();
    assert_eq!(marks, [3, 4, 5, 6].map(|hours| (hours * HOUR).to_be_bytes()));
    let left = dump(&storage)["past"].len();
    assert_eq!(left, 2, "d and e");
}

// --- Quotas, groups, renames ---

#[test]
fn a_quota_is_refused_by_the_name_of_its_directory() {
    let (_dir, mut storage) = state_after([
        mkdir("/a"),
        mkdir("/a/b"),
        touch("/a/b/f"),
        touch("/x"),
        set_quota("/a", Some(9), Some(2)),
    ]);
    apply_op(&mut storage, allocate("/a/b/f", 12, 4, &[1, 2])).unwrap();
    let files = "quota exceeded: /a may have 2 files";
    let bytes = "quota exceeded: /a may have 9 bytes";
    assert_refused(
        &mut storage,
        vec![
            (touch("/a/b/g"), FailedPrecondition, files),
            (allocate("/a/b/g", 1, 4, &[1, 2]), FailedPrecondition, files),
            (rename("/x", "/a/x", Replace::No), FailedPrecondition, files),
            (copy("/x", Stamp::PRESENT, "/a/x"), FailedPrecondition, files),
            (finalize("/a/b/f", 4, 10), FailedPrecondition, bytes),
        ],
    );
    // What does not grow is allowed, also beyond the quota.
    apply_op(&mut storage, finalize("/a/b/f", 4, 9)).unwrap();
    apply_op(&mut storage, set_quota("/a", Some(1), Some(1))).unwrap();
    apply_op(&mut storage, rename("/a/b/f", "/a/f", Replace::No)).unwrap();
    apply_op(&mut storage, rename("/x", "/a/f", Replace::Exchange)).unwrap();
    apply_op(&mut storage, remove("/a", true)).unwrap();
    apply_op(&mut storage, restore("/a", "/a")).unwrap();
}

#[test]
fn an_atomic_group_happens_in_one_millisecond_or_not_at_all() {
    let (_dir, mut storage) = temporary(open);
    do_at(&mut storage, 5, mkdir("/d"));
    do_at(&mut storage, 5, touch("/d/f"));
    let swap = [
        rename("/d", "/e", Replace::No),
        mkdir("/d"),
        snapshot_of("s", Stamp::PRESENT),
        remove("/e", true),
        touch("/d/new"),
    ];
    let before = dump(&storage);
    let spoiled = group(
        true,
        swap.clone()
            .map(|op| if op == swap[4] { touch("/e/new") } else { op }),
    );
    assert_refused(
        &mut storage,
        vec![(spoiled.clone(), NotFound, "parent directory not found: /e")],
    );
    assert_eq!(differences(&before, &dump(&storage)), [("meta", 1)].into());
    assert_hashed(&storage);

    let Outcome::Group(answers) = do_at(&mut storage, 9, group(true, swap)) else {
        panic!("no group");
    };
    assert!(answers.iter().all(Result::is_ok), "{answers:?}");
    assert_eq!(paths(&storage), ["/d", "/d/new"]);
    assert_eq!(counters(&storage).last_stamp.ms(), 9);
    // Without `atomic`, each change is by itself.
    let Op::Group(Group { ops, .. }) = spoiled else {
        panic!("no group");
    };
    let Outcome::Group(answers) = do_at(&mut storage, 9, Op::Group(Group { ops, atomic: false })) else {
        panic!("no group");
    };
    let refused = answers.iter().filter(|answer| answer.is_err()).count();
    assert_eq!(
        (answers.len(), refused),
        (5, 2),
        "the snapshot exists, and /e is deleted"
    );
}

#[test]
fn renames_are_refused_by_the_rules_of_posix() {
    let dir = tempfile::tempdir().unwrap();
    let ops = [mkdir("/d"), mkdir("/d/e"), touch("/f"), mkdir("/empty")];
    let mut storage = after(dir.path(), &ops);
    use Replace::{Exchange, No, Yes};
    assert_refused(
        &mut storage,
        vec![
            (rename("/x", "/y", No), NotFound, "not found: /x"),
            (
                rename("/f", "/x/y", No),
                NotFound,
                "parent directory not found: /x",
            ),
            (rename("/f", "/d", No), AlreadyExists, "already exists: /d"),
            (rename("/f", "/d", Yes), FailedPrecondition, "is a directory: /d"),
            (rename("/d", "/f", Yes), FailedPrecondition, "not a directory: /f"),
            (
                rename("/empty", "/d", Yes),
                FailedPrecondition,
                "directory not empty: /d",
            ),
            (rename("/f", "/x", Exchange), NotFound, "not found: /x"),
            (
                rename("/", "/x", No),
                InvalidArgument,
                "the root cannot be renamed: /",
            ),
            (
                rename("/f", "/", Exchange),
                InvalidArgument,
                "the root cannot be renamed: /",
            ),
            (
                rename("/d", "/d/e/x", No),
                InvalidArgument,
                "a directory cannot be moved into itself: /d to /d/e/x",
            ),
            (
                rename("/d/e", "/d", Exchange),
                FailedPrecondition,
                "a directory cannot be moved into itself: /d",
            ),
        ],
    );
    apply_op(&mut storage, rename("/f", "/d", Exchange)).unwrap();
    apply_op(&mut storage, rename("/f/e", "/empty", Yes)).unwrap();
    assert_eq!(paths(&storage), ["/d", "/empty", "/f"]);
    std::assert_matches!(find(&storage, "/d").unwrap().kind, EntryKind::File { .. });
}

#[test]
fn a_tree_of_any_size_is_moved_deleted_and_restored_by_changing_as_many_records() {
    let changed_records = |files: usize| {
        let (_dir, mut storage) = temporary(open);
        let format = encoding::FORMAT;
        let mut ops = vec![UpkeepOp::RaiseFormat { format }.into(), mkdir("/a"), mkdir("/c")];
        ops.extend((0..files).map(|n| touch(&format!("/a/{n}"))));
        for op in ops {
            apply_op(&mut storage, op).unwrap();
        }
        let steps = [
            (rename("/a", "/b", Replace::No), Some("/b")),
            (rename("/b", "/c", Replace::Exchange), Some("/c")),
            (remove("/c", true), None),
            (restore("/c", "/c"), Some("/c")),
        ];
        steps.map(|(op, place)| {
            let before = dump(&storage);
            apply_op(&mut storage, op).unwrap();
            for top in ["/a", "/b", "/c"] {
                let found = (0..files).filter_map(|n| find(&storage, &format!("{top}/{n}")));
                assert_eq!(found.count(), if place == Some(top) { files } else { 0 }, "{top}");
            }
            differences(&before, &dump(&storage))
        })
    };
    assert_eq!(changed_records(1), changed_records(200));
}
