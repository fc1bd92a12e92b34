//! Staged and plain writes: which records they change, and when they are refused.

use RefusalKind::{FailedPrecondition, InvalidArgument, NotFound};
use minfs_proto::ids::ID_LIMIT;

use crate::domain::command::RefusalKind;
use crate::domain::state::{Entry, EntryKind, GarbageReason, OpenWrite, Piece, WriteState};
use crate::storage::tests::*;

// --- Staged allocations ---

#[test]
fn a_staged_allocation_writes_only_its_run_and_the_counters() {
    let (_dir, mut storage) = state_after([
        mkdir("/d"),
        touch("/d/empty"),
        allocate("/d/open", 8, 4, &[1, 2]),
        allocate("/d/full", 8, 4, &[1, 2]),
        finalize("/d/full", 5, 8),
    ]);
    for (name, inode, first) in [
        ("missing", 6, 5),
        ("empty", 7, 8),
        ("open", 8, 11),
        ("full", 9, 14),
        ("full", 10, 17),
    ] {
        let before = dump(&storage);
        let old = counters(&storage);
        let answer = apply(
            &mut storage,
            &[at(5_000, stage(&format!("/d/{name}"), 9, 4, &[3, 1]))],
        );
        assert_eq!(allocated(answer[0].clone()), (inode, first), "{name}");
        assert_eq!(
            differences(&before, &dump(&storage)),
            [("writes", 1), ("meta", 2)].into(), // counters and applied index
            "{name}"
        );
        let expected = Counters {
            next_inode: inode + 1,
            next_block: first + 3,
            last_stamp: old.last_stamp.next(5_000),
            ..old
        };
        assert_eq!(counters(&storage), expected);
        let used = run_at(&storage, first).unwrap();
        assert_eq!(used.run.count, 3);
        let open = OpenWrite {
            for_write: false,
            reservation: None,
            inode: InodeId(inode),
            since_ms: 5_000,
            size: 9,
            parent: InodeId(2),
            name: name.to_owned(),
            staged: true,
        };
        assert_eq!(used.write, WriteState::Open(open));
    }
}

#[test]
fn a_staged_allocation_is_refused_for_an_invalid_path() {
    let (_dir, mut storage) = state_after([mkdir("/d"), touch("/f")]);
    let unplanned = Op::Client(allocation(target("/g"), 1, None, true));
    for (path, kind, why) in [
        ("/", FailedPrecondition, "is a directory: /"),
        ("/d", FailedPrecondition, "is a directory: /d"),
        ("/x/y", NotFound, "parent directory not found: /x"),
        ("/f/y", FailedPrecondition, "not a directory: /f"),
    ] {
        assert_refused(&mut storage, vec![(stage(path, 1, 4, &[1, 2]), kind, why)]);
    }
    for (op, size) in [
        (stage("/g", 0, 4, &[1, 2]), 0),
        (stage("/g", 1, 4, &[1, 1]), 1),
        (unplanned, 1),
    ] {
        let why = format!("allocation of {size} bytes without a sound plan: /g");
        assert_refused(&mut storage, vec![(op, InvalidArgument, &why)]);
    }
    set_next_numbers(&storage, ID_LIMIT, 1);
    let used_up = (stage("/f", 1, 4, &[1, 2]), "inode numbers are used up");
    assert_refused(&mut storage, vec![(used_up.0, FailedPrecondition, used_up.1)]);
    set_next_numbers(&storage, ID_LIMIT - 1, ID_LIMIT - 3);
    let used_up = (stage("/f", 12, 4, &[1, 2]), "block numbers are used up");
    assert_refused(&mut storage, vec![(used_up.0, FailedPrecondition, used_up.1)]);
    let last = apply_op(&mut storage, stage("/f", 8, 4, &[1, 2]));
    assert_eq!(allocated(last), (ID_LIMIT - 1, ID_LIMIT - 3));
}

// --- Finalizing staged writes ---

fn file(inode: u64, at: Stamp, size: u64, first: u64) -> Entry {
    let kind = EntryKind::File {
        checksums: md5("5ca1ab1e"),
        pieces: vec![Piece {
            first: BlockId(first),
            count: size.div_ceil(4),
        }],
        uneven: false,
        open: vec![],
    };
    Entry {
        inode: InodeId(inode),
        size,
        kind,
        ..Entry::nothing(at)
    }
}

#[test]
fn finalizing_a_staged_write_creates_the_file_in_one_step() {
    let (_dir, mut storage) = state_after([mkdir("/d"), stage("/d/f", 9, 4, &[1, 2])]);
    assert_eq!(paths(&storage), ["/d"]);
    let before = dump(&storage);
    let answer = apply(&mut storage, &[at(7_000, finalize_staged("/d/f", 3, 9, 1))]);
    let since = Stamp(7_000 << 16);
    assert_eq!(answer, [Ok(Outcome::Finalized { since })]);
    assert_eq!(
        differences(&before, &dump(&storage)),
        [
            ("entries", 1),
            ("directories", 2),
            ("runs", 1),
            ("writes", 1),
            ("meta", 2)
        ]
        .into()
    );
    assert_eq!(find(&storage, "/d/f"), Some(file(3, since, 9, 1)));
    let written = run_at(&storage, 1).unwrap();
    let state = WriteState::Written {
        at_ms: 7_000,
        size: 9,
        references: 1,
    };
    assert_eq!((written.write, written.run.count), (state, 3));
    let above = find(&storage, "/d").unwrap();
    assert_eq!((above.size, above.mtime_ms), (9, 7_000));
    assert_eq!(find(&storage, "/").unwrap().size, 9);
}

#[test]
fn finalizing_a_staged_write_replaces_the_file_in_one_step() {
    let (_dir, mut storage) = state_after([
        mkdir("/d"),
        allocate("/d/f", 12, 4, &[1, 2]),
        finalize("/d/f", 3, 12),
        stage("/d/f", 5, 4, &[2, 3]),
    ]);
    let old = find(&storage, "/d/f").unwrap();
    assert_eq!((old.inode, old.size), (InodeId(3), 12), "readable until then");
    apply(&mut storage, &[at(7_000, finalize_staged("/d/f", 4, 5, 4))])
        .remove(0)
        .unwrap();
    let new = find(&storage, "/d/f").unwrap();
    assert_eq!((new.inode, new.size, new.mtime_ms), (InodeId(4), 5, 7_000));
    assert_eq!(find(&storage, "/").unwrap().size, 5);
    let op = finalize("/d/f", 3, 1);
    let why = "/d/f is inode 4 now, not 3";
    assert_refused(&mut storage, vec![(op, FailedPrecondition, why)]);
    // The old blocks are garbage when the past has expired.
    assert_eq!(garbage(&storage), []);
    apply(&mut storage, &[at(8_000, reclaim(10, Stamp::PRESENT))]);
    assert_eq!(garbage(&storage), [(1, 3, GarbageReason::Expired, 8_000)]);
    // From here on, the file behaves like any other file.
    apply_op(&mut storage, finalize("/d/f", 4, 5)).unwrap();
    assert_eq!(find(&storage, "/d").unwrap().size, 5);
}

#[test]
fn a_staged_write_can_be_finalized_shorter_than_allocated() {
    let (_dir, mut storage) = state_after([stage("/f", 12, 4, &[1, 2, 3]), stage("/g", 12, 4, &[1, 2, 3])]);
    apply(&mut storage, &[at(7_000, finalize_staged("/f", 2, 4, 1))]);
    assert_eq!(run_at(&storage, 1).unwrap().run.count, 1);
    apply(&mut storage, &[at(8_000, finalize_staged("/g", 3, 0, 4))]);
    assert_eq!(run_at(&storage, 4), None);
    let empty = find(&storage, "/g").unwrap();
    let kind = EntryKind::File {
        checksums: md5("5ca1ab1e"),
        pieces: vec![],
        uneven: false,
        open: vec![],
    };
    assert_eq!((empty.inode, empty.size, empty.kind), (InodeId(3), 0, kind));
    let truncated = GarbageReason::Truncated;
    assert_eq!(
        garbage(&storage),
        [(2, 2, truncated, 7_000), (4, 3, truncated, 8_000)]
    );
}

#[test]
fn finalizing_a_staged_write_is_refused_if_a_parameter_does_not_match() {
    let (_dir, mut storage) = state_after([
        mkdir("/d"),                         // inode 2
        stage("/d/f", 8, 4, &[1, 2]),        // inode 3, blocks 1 and 2
        stage("/d/g", 8, 4, &[1, 2]),        // inode 4, blocks 3 and 4
        allocate("/d/plain", 8, 4, &[1, 2]), // inode 5, blocks 5 and 6
        allocate("/d/full", 4, 4, &[1, 2]),  // inode 6, block 7
        finalize("/d/full", 6, 4),
        mkdir("/d/dir"),      // inode 7
        mkdir("/other"),      // inode 8
        touch("/d/existing"), // inode 9
    ]);
    assert_refused(
        &mut storage,
        vec![
            (
                finalize_staged("/", 3, 8, 1),
                FailedPrecondition,
                "is a directory: /",
            ),
            (
                finalize_staged("/d/dir", 3, 8, 1),
                FailedPrecondition,
                "is a directory: /d/dir",
            ),
            (finalize_staged("/x/f", 3, 8, 1), NotFound, "not found: /x/f"),
            (
                finalize_staged("/d/full/f", 3, 8, 1),
                NotFound,
                "not found: /d/full/f",
            ),
            (
                finalize_staged("/d/f", 3, 9, 1),
                FailedPrecondition,
                "size 9 is beyond the 8 bytes allocated: /d/f",
            ),
            // A plain finalize with the inode of a staged write, with and without a file at the path.
            (finalize("/d/f", 3, 8), NotFound, "not found: /d/f"),
            (
                finalize("/d/existing", 3, 8),
                FailedPrecondition,
                "/d/existing is inode 9 now, not 3",
            ),
        ],
    );
    for (path, inode, size, first) in [
        // The first block of another inode, a block that is not the first one, and a missing block.
        ("/d/f", 4, 8, 1),
        ("/d/f", 3, 8, 2),
        ("/d/f", 3, 8, 99),
        // A plain write, and a finalized write.
        ("/d/plain", 5, 8, 5),
        ("/d/full", 6, 4, 7),
    ] {
        let op = finalize_staged(path, inode, size, first);
        let why = format!("no staged write of inode {inode} begins with block {first}: {path}");
        assert_refused(&mut storage, vec![(op, NotFound, &why)]);
    }
    // Another name, with and without a file; another directory.
    for (path, parent) in [("/d/new", 2), ("/d/existing", 2), ("/d/g", 2), ("/other/f", 8)] {
        let op = finalize_staged(path, 3, 8, 1);
        let why = format!("block 1 was staged for f in directory 2, not for {path} in directory {parent}");
        assert_refused(&mut storage, vec![(op, FailedPrecondition, &why)]);
    }
    apply_op(&mut storage, finalize_staged("/d/f", 3, 8, 1)).unwrap();
    apply_op(&mut storage, finalize_staged("/d/g", 4, 8, 3)).unwrap();
}

#[test]
fn staged_writes_respect_the_maximum_size_of_all_files() {
    let (_dir, mut storage) = state_after([]);
    let huge = i64::MAX as u64;
    for op in [
        allocate("/a", huge, huge, &[1, 2]),
        finalize("/a", 2, huge - 5),
        stage("/b", huge, huge, &[1, 2]),
        stage("/a", huge, huge, &[1, 2]),
    ] {
        apply_op(&mut storage, op).unwrap();
    }
    let op = finalize_staged("/b", 3, 6, 2);
    let why = "all files together would have more than 2^63 bytes";
    assert_refused(&mut storage, vec![(op, FailedPrecondition, why)]);
    // The size of the replaced file does not count.
    apply_op(&mut storage, finalize_staged("/a", 4, huge, 3)).unwrap();
    assert_eq!(find(&storage, "/").unwrap().size, huge);
}

#[test]
fn a_staged_write_can_be_finalized_only_once() {
    let (_dir, mut storage) = state_after([
        stage("/f", 8, 4, &[1, 2]),
        stage("/g", 8, 4, &[1, 2]),
        finalize_staged("/f", 2, 8, 1),
        finalize_staged("/g", 3, 0, 3),
    ]);
    assert_refused(
        &mut storage,
        vec![
            (
                finalize_staged("/f", 2, 8, 1),
                NotFound,
                "no staged write of inode 2 begins with block 1: /f",
            ),
            (
                finalize_staged("/g", 3, 0, 3),
                NotFound,
                "no staged write of inode 3 begins with block 3: /g",
            ),
        ],
    );
}

#[test]
fn a_repeated_staged_finalize_does_not_undo_a_later_write() {
    let (_dir, mut storage) = state_after([]);
    let ask = with_id("stage", 1, stage("/f", 8, 4, &[1, 2]));
    let end = with_id("end", 2, finalize_staged("/f", 2, 8, 1));
    let first = apply(&mut storage, &[ask.clone(), end.clone()]);
    apply_op(&mut storage, stage("/f", 4, 4, &[1, 2])).unwrap();
    apply_op(&mut storage, finalize_staged("/f", 3, 4, 3)).unwrap();
    let before = dump(&storage);
    assert_eq!(
        apply(&mut storage, &[end, ask]),
        [first[1].clone(), first[0].clone()]
    );
    assert_eq!(differences(&before, &dump(&storage)), [("meta", 1)].into());
    assert_eq!(find(&storage, "/f").unwrap().inode, InodeId(3));
}

#[test]
fn a_staged_write_ends_with_its_directory() {
    let (_dir, mut storage) = state_after([
        mkdir("/d"),
        stage("/d/f", 8, 4, &[1, 2]), // inode 3
        remove("/d", false),          // empty: a staged file is not in it yet
    ]);
    let finish = || finalize_staged("/d/f", 3, 8, 1);
    assert_refused(&mut storage, vec![(finish(), NotFound, "not found: /d/f")]);
    apply_op(&mut storage, touch("/d")).unwrap();
    assert_refused(&mut storage, vec![(finish(), NotFound, "not found: /d/f")]);
    apply_op(&mut storage, remove("/d", false)).unwrap();
    apply_op(&mut storage, mkdir("/d")).unwrap();
    let another = "block 1 was staged for f in directory 2, not for /d/f in directory 5";
    assert_refused(&mut storage, vec![(finish(), FailedPrecondition, another)]);

    // A staged write also ends when a whole subtree is deleted, both before and after the subtree is reclaimed.
    for op in [
        mkdir("/d/e"),                  // inode 6
        touch("/d/e/x"),                // inode 7
        stage("/d/e/f", 8, 4, &[1, 2]), // inode 8
        remove("/d", true),
    ] {
        apply_op(&mut storage, op).unwrap();
    }
    let finish = || finalize_staged("/d/e/f", 8, 8, 3);
    assert_refused(&mut storage, vec![(finish(), NotFound, "not found: /d/e/f")]);
    apply_op(&mut storage, reclaim(100, Stamp::PRESENT)).unwrap();
    assert_refused(&mut storage, vec![(finish(), NotFound, "not found: /d/e/f")]);
    assert_eq!(garbage(&storage), []);
    assert_eq!(
        apply(&mut storage, &[at(9_000, abandon(&[1, 3]))]),
        [Ok(Outcome::WritesAbandoned { writes: 2 })]
    );
    let abandoned = GarbageReason::Abandoned;
    assert_eq!(
        garbage(&storage),
        [(1, 2, abandoned, 9_000), (3, 2, abandoned, 9_000)]
    );
}

#[test]
fn the_staged_write_that_is_finalized_last_replaces_the_other() {
    let (_dir, mut storage) = state_after([
        stage("/f", 4, 4, &[1, 2]),     // inode 2, block 1
        stage("/f", 8, 4, &[1, 2]),     // inode 3, blocks 2 and 3
        finalize_staged("/f", 3, 8, 2), //
        finalize_staged("/f", 2, 4, 1), //
    ]);
    let found = find(&storage, "/f").unwrap();
    assert_eq!((found.inode, found.size), (InodeId(2), 4));
    apply_op(&mut storage, restore("/f", "/other")).unwrap();
    assert_eq!(find(&storage, "/other").unwrap().size, 8);
}

#[test]
fn staged_and_plain_writes_of_one_file_are_independent() {
    let (_dir, mut storage) = state_after([
        stage("/f", 4, 4, &[1, 2]),    // inode 2, block 1
        allocate("/f", 8, 4, &[1, 2]), // inode 3, blocks 2 and 3
        finalize_staged("/f", 2, 4, 1),
    ]);
    assert_eq!(
        run_at(&storage, 2),
        None,
        "the open plain write was overwritten with its file"
    );
    let op = finalize("/f", 3, 8);
    let why = "/f is inode 2 now, not 3";
    assert_refused(&mut storage, vec![(op, FailedPrecondition, why)]);
    // A staged write can be finalized after its file was deleted, and after a new file was created.
    for op in [
        stage("/f", 4, 4, &[1, 2]), // inode 4, block 4
        stage("/f", 4, 4, &[1, 2]), // inode 5, block 5
        remove("/f", false),
        finalize_staged("/f", 4, 4, 4),
        remove("/f", false),
        touch("/f"), // inode 6
        finalize_staged("/f", 5, 4, 5),
    ] {
        apply_op(&mut storage, op).unwrap();
    }
    assert_eq!(find(&storage, "/f").unwrap().inode, InodeId(5));
    apply_op(&mut storage, reclaim(10, Stamp::PRESENT)).unwrap();
    assert_eq!(dump(&storage)["runs"].len(), 1);
}

// --- Open and finalized writes ---

#[test]
fn a_plain_write_is_open_until_it_is_finalized() {
    let (_dir, mut storage) = state_after([]);
    let state = |storage: &Storage, first| run_at(storage, first).unwrap().write;
    let open = |since_ms, size| {
        WriteState::Open(OpenWrite {
            for_write: false,
            reservation: None,
            inode: InodeId(2),
            since_ms,
            size,
            parent: InodeId::ROOT,
            name: "f".to_owned(),
            staged: false,
        })
    };
    let written = |at_ms, references| WriteState::Written {
        at_ms,
        size: 8,
        references,
    };
    apply(&mut storage, &[at(5, allocate("/f", 8, 4, &[1, 2]))]);
    assert_eq!(state(&storage, 1), open(5, 8));
    apply(&mut storage, &[at(6, finalize("/f", 2, 8))]);
    assert_eq!(state(&storage, 1), written(6, 1));
    apply(&mut storage, &[at(7, finalize("/f", 2, 8))]);
    assert_eq!(state(&storage, 1), written(6, 1), "a repeat writes nothing");
    apply(&mut storage, &[at(8, allocate("/f", 4, 4, &[1, 2]))]);
    assert_eq!(state(&storage, 1), written(6, 1));
    assert_eq!(state(&storage, 3), open(8, 4));
    // An hour later, the repeat is a version of its own, with the same blocks.
    apply(&mut storage, &[at(3_600_000, finalize("/f", 2, 8))]);
    assert_eq!(state(&storage, 1), written(6, 2));
}

// --- Allocations without finalize, and allocations of other clients ---

fn content(storage: &Storage, raw: &str) -> Option<u64> {
    match find(storage, raw).unwrap().kind {
        EntryKind::File { pieces, .. } => pieces.first().map(|piece| piece.first.0),
        EntryKind::Directory | EntryKind::Symlink { .. } => panic!("{raw} is no file"),
    }
}

#[test]
fn an_allocation_without_finalize_does_not_change_the_file() {
    let (_dir, mut storage) = state_after([allocate("/f", 12, 4, &[1, 2]), finalize("/f", 2, 12)]);
    let root = find(&storage, "/");
    let before = find(&storage, "/f");
    let (inode, first) = allocated(apply_op(&mut storage, allocate("/f", 5, 4, &[1, 2])));
    assert_eq!((inode, first), (2, 4), "the same inode");
    let open = find(&storage, "/f").unwrap();
    let seen = |entry: &Entry| (entry.size, entry.mtime_ms);
    assert_eq!(Some(seen(&open)), before.as_ref().map(seen));
    assert_eq!(content(&storage, "/f"), Some(1));
    apply_op(&mut storage, abandon(&[4])).unwrap();
    assert_eq!((find(&storage, "/"), find(&storage, "/f")), (root, before));
    let too_late = "no write is open, and the file has 12 bytes, not 5: /f";
    assert_refused(
        &mut storage,
        vec![(finalize("/f", 2, 5), FailedPrecondition, too_late)],
    );
}

/// A client that reads may ask with an old size, and so allocates blocks. This test covers such requests before and
/// after the writer's, with a smaller, equal and larger size, for files with and without content.
#[test]
fn a_write_gets_its_own_blocks_when_other_clients_allocate_too() {
    let cases = [0, 12].into_iter().flat_map(|old| {
        let readers = [1, 8, 100].into_iter();
        readers.flat_map(move |reader| [[reader, 8], [8, reader]].map(|order| (old, order)))
    });
    for (old, order) in cases {
        let (_dir, mut storage) = temporary(with_servers);
        apply_op(&mut storage, touch("/f")).unwrap();
        if old > 0 {
            apply_op(&mut storage, allocate("/f", old, 4, &[1, 2])).unwrap();
            apply_op(&mut storage, finalize("/f", 2, old)).unwrap();
        }
        let mut first = BTreeMap::new();
        for size in order.into_iter().chain(order) {
            let (inode, block) = allocated(apply_op(&mut storage, allocate("/f", size, 4, &[1, 2])));
            assert_eq!(inode, 2);
            assert_eq!(
                *first.entry(size).or_insert(block),
                block,
                "asked again: the same"
            );
            assert_eq!(find(&storage, "/f").unwrap().size, old, "readable until the end");
        }
        // The second finalize is a repeat. It must not use the other allocation.
        for _ in 0..2 {
            apply_op(&mut storage, finalize("/f", 2, 8)).unwrap();
            assert_eq!(content(&storage, "/f"), Some(first[&8]), "{old} {order:?}");
            assert_eq!(find(&storage, "/").unwrap().size, 8);
        }
        // The unused allocation ends with the file.
        apply_op(&mut storage, remove("/f", false)).unwrap();
        assert_eq!(dump(&storage)["writes"], []);
    }
}

#[test]
fn a_shorter_finalize_uses_the_newest_allocation_with_enough_room() {
    let (_dir, mut storage) = state_after([]);
    for size in [8, 12, 5] {
        apply_op(&mut storage, allocate("/f", size, 4, &[1, 2])).unwrap(); // blocks 1, 3 and 6
    }
    apply_op(&mut storage, finalize("/f", 2, 7)).unwrap();
    assert_eq!(content(&storage, "/f"), Some(3));
    // A second writer finalizes, too.
    apply_op(&mut storage, finalize("/f", 2, 8)).unwrap();
    assert_eq!(content(&storage, "/f"), Some(1));
    assert_eq!(dump(&storage)["writes"].len(), 1, "one is open");
}

#[test]
fn the_number_of_open_allocations_of_a_file_is_bounded() {
    let (_dir, mut storage) = state_after([]);
    for size in 1..=8 {
        apply_op(&mut storage, allocate("/f", size, 4, &[1, 2])).unwrap();
    }
    let refused = "8 writes of other sizes are not finalized: /f";
    assert_refused(
        &mut storage,
        vec![(allocate("/f", 9, 4, &[1, 2]), FailedPrecondition, refused)],
    );
    apply_op(&mut storage, allocate("/f", 3, 4, &[1, 2])).unwrap();
    apply_op(&mut storage, finalize("/f", 2, 3)).unwrap();
    apply_op(&mut storage, allocate("/f", 9, 4, &[1, 2])).unwrap();
}
