//! Cases that random histories do not reach: the limits of stored requests, exhausted numbers and maximum sizes.
//! Also, how many records a command may change.

use minfs_proto::ids::ID_LIMIT;

use super::*;
use crate::domain::apply::requests::{MAX_REQUESTS, REQUEST_TTL_MS};
use crate::domain::command::RefusalKind;
use crate::domain::state::Counters;
use crate::domain::tables::{ReadTables, RequestRecord, Tables};
use crate::encoding::digest;

fn remembers(storage: &Storage, name: &str) -> bool {
    storage.read(|view| view.request(&id(name))).is_some()
}

// --- Repeats ---

#[test]
fn a_repeated_request_gets_the_first_outcome_and_changes_nothing() {
    let (_dir, mut storage) = temporary(open);
    let create = with_id("one", 1, mkdir("/a"));
    let refused = with_id("two", 2, touch("/missing/b"));
    let first = apply(&mut storage, &[create.clone(), refused.clone()]);
    assert_eq!(first[0], Ok(Outcome::Created { inode: InodeId(2) }));
    assert_eq!(
        first[1].as_ref().unwrap_err().to_string(),
        "parent directory not found: /missing"
    );
    apply(
        &mut storage,
        &[at(3, mkdir("/missing")), at(4, remove("/a", false))],
    );

    let before = dump(&storage);
    let again = apply(&mut storage, &[create, refused]);
    assert_eq!(again, first);
    assert_eq!(
        differences(&before, &dump(&storage)),
        [("meta", 1)].into(),
        "only the applied index"
    );
}

/// Client commands, with variants that differ in one parameter.
fn requests_that_differ() -> Vec<Vec<Op>> {
    vec![
        vec![
            touch("/f"),
            touch("/g"),
            mkdir("/f"),
            link("/f", "g"),
            link("/f", "h"),
        ],
        vec![remove("/f", false), remove("/g", false), remove("/f", true)],
        vec![
            rename("/f", "/g", Replace::No),
            rename("/g", "/f", Replace::No),
            rename("/f", "/g", Replace::Yes),
            restore("/f", "/g"),
            copy("/f", Stamp::PRESENT, "/g"),
            copy("/f", Stamp(7), "/g"),
        ],
        vec![
            group(true, [touch("/f"), touch("/g")]),
            group(false, [touch("/f"), touch("/g")]),
            group(true, [touch("/g"), touch("/f")]),
            group(true, [touch("/f")]),
        ],
        vec![
            allocate("/f", 8, 4, &[1, 2]),
            allocate("/g", 8, 4, &[1, 2]),
            allocate("/f", 9, 4, &[1, 2]),
            stage("/f", 8, 4, &[1, 2]),
        ],
        vec![
            finalize("/f", 3, 8),
            finalize("/g", 3, 8),
            finalize("/f", 4, 8),
            finalize("/f", 3, 7),
            finalize_staged("/f", 3, 8, 1),
            finalize_staged("/f", 3, 8, 2),
            with_md5(finalize("/f", 3, 8), "other"),
            // A part of the text moves from the MD5 to the path.
            with_md5(finalize("/f/a", 3, 8), ""),
            with_md5(finalize("/a", 3, 8), "/f"),
        ],
    ]
}

#[test]
fn the_digest_depends_on_the_request_and_not_on_the_plan() {
    let all: Vec<_> = requests_that_differ().concat();
    for (number, op) in all.iter().enumerate() {
        assert_ne!(digest(op), 0, "{op:?}");
        for other in &all[number + 1..] {
            assert_ne!(digest(op), digest(other), "{op:?} {other:?}");
        }
    }
    let first = digest(&allocate("/f", 8, 4, &[1, 2]));
    let elsewhere = allocate("/f", 8, 2, &[7]);
    assert_eq!(digest(&elsewhere), first);
    let mut unplanned = elsewhere;
    if let Op::Client(ClientOp::Allocate { plan, .. }) = &mut unplanned {
        *plan = None;
    }
    assert_eq!(digest(&unplanned), first);
    assert_eq!(digest(&reclaim(1, Stamp(0))), 0);
}

#[test]
fn another_request_with_a_used_id_is_refused() {
    for requests in requests_that_differ() {
        let (_dir, mut storage) = temporary(with_servers);
        let first = with_id("one", 1, requests[0].clone());
        let answer = apply(&mut storage, std::slice::from_ref(&first)).remove(0);
        let before = dump(&storage);
        for other in &requests[1..] {
            let said = apply(&mut storage, &[with_id("one", 2, other.clone())]).remove(0);
            let refusal = said.unwrap_err();
            assert_eq!(refusal.kind, RefusalKind::InvalidArgument, "{other:?}");
            assert!(refusal.message.contains("used for another request"), "{refusal}");
        }
        assert_eq!(apply(&mut storage, &[first]), [answer]);
        assert_eq!(differences(&before, &dump(&storage)), [("meta", 1)].into());
    }
}

#[test]
fn a_repeat_within_one_batch_is_detected() {
    let (_dir, mut storage) = temporary(open);
    let create = with_id("one", 1, mkdir("/a"));
    let answers = apply(&mut storage, &[create.clone(), create]);
    assert_eq!(answers[0], Ok(Outcome::Created { inode: InodeId(2) }));
    assert_eq!(answers[0], answers[1]);
}

#[test]
fn an_expired_request_is_removed_by_the_next_request() {
    let (_dir, mut storage) = temporary(open);
    apply(&mut storage, &[with_id("old", 1_000, mkdir("/a"))]);
    apply(
        &mut storage,
        &[with_id("a", 1_000 + REQUEST_TTL_MS - 1, mkdir("/b"))],
    );
    assert!(remembers(&storage, "old"), "not yet");
    apply(&mut storage, &[at(1_000 + 2 * REQUEST_TTL_MS, mkdir("/c"))]);
    assert!(
        remembers(&storage, "old"),
        "a command without an id forgets nothing"
    );
    apply(&mut storage, &[with_id("b", 1_000 + REQUEST_TTL_MS, mkdir("/d"))]);
    assert!(!remembers(&storage, "old"));
    assert!(remembers(&storage, "a") && remembers(&storage, "b"));
}

#[test]
fn a_request_removes_at_most_two_old_ones_and_never_the_newest() {
    let (_dir, mut storage) = temporary(open);
    let five: Vec<_> = (0..5).map(|n| with_id(&format!("{n}"), 0, mkdir("/a"))).collect();
    apply(&mut storage, &five);
    let known = |storage: &Storage| (0..5).filter(|n| remembers(storage, &n.to_string())).count();
    let late = REQUEST_TTL_MS + 1;
    apply(&mut storage, &[with_id("x", late, mkdir("/a"))]);
    assert_eq!(known(&storage), 3);
    apply(&mut storage, &[with_id("y", late, mkdir("/a"))]);
    assert_eq!(known(&storage), 1);
    apply(&mut storage, &[with_id("z", late * 3, mkdir("/a"))]);
    assert_eq!(known(&storage), 0);
    assert!(!remembers(&storage, "x") && remembers(&storage, "z"));
}

#[test]
fn a_leader_with_a_slow_clock_removes_no_request() {
    let (_dir, mut storage) = temporary(open);
    apply(
        &mut storage,
        &[with_id("ahead", 10 * REQUEST_TTL_MS, mkdir("/a"))],
    );
    apply(&mut storage, &[with_id("behind", 0, mkdir("/b"))]);
    apply(&mut storage, &[with_id("extreme", i64::MIN, mkdir("/c"))]);
    for name in ["ahead", "behind", "extreme"] {
        assert!(remembers(&storage, name), "{name}");
    }
}

#[test]
fn the_number_of_stored_requests_is_bounded() {
    let (_dir, mut storage) = temporary(open);
    // Simulates MAX_REQUESTS - 3 more requests by changing the counters.
    write_directly(&storage, |txn| {
        for sequence in 0..3 {
            let request = RequestRecord {
                sequence,
                time_ms: 1_000,
                digest: 0,
                applied: Ok(Outcome::Deleted),
            };
            txn.put_request(&id(&format!("old {sequence}")), &request)?;
        }
        let counters = txn.counters()?;
        txn.put_counters(Counters {
            next_request: MAX_REQUESTS - 1,
            ..counters
        })
    });
    let known = |storage: &Storage| (0..3).filter(|n| remembers(storage, &format!("old {n}"))).count();
    for (name, left) in [("last that fits", 3), ("one more", 2), ("two more", 1)] {
        apply(&mut storage, &[with_id(name, 1_000, mkdir("/a"))]);
        assert_eq!(known(&storage), left, "{name}");
        let Counters {
            first_request,
            next_request,
            ..
        } = counters(&storage);
        assert_eq!(next_request - first_request, MAX_REQUESTS, "{name}");
    }
}

// --- Refusals ---

#[test]
fn a_refusal_changes_only_the_applied_index() {
    let (_dir, mut storage) = state_after([
        mkdir("/d"),
        touch("/d/f"),
        allocate("/a", 10, 4, &[1, 2, 3]),
        finalize("/a", 4, 10),
    ]);
    let unplanned = Op::Client(allocation(target("/a"), 1, None, false));
    let unnamed = register_server("", "localhost:1");
    let status = set_status(9, crate::domain::state::ServerStatus::Down);
    use RefusalKind::{AlreadyExists, FailedPrecondition, InvalidArgument, NotFound};
    let cases = vec![
        (mkdir("/"), AlreadyExists, "already exists: /"),
        (touch("/d/f"), AlreadyExists, "already exists: /d/f"),
        (touch("/x/y/z"), NotFound, "parent directory not found: /x"),
        (touch("/d/f/g"), FailedPrecondition, "not a directory: /d/f"),
        (
            remove("/", true),
            InvalidArgument,
            "the root cannot be deleted: /",
        ),
        (remove("/d", false), FailedPrecondition, "directory not empty: /d"),
        (remove("/x", true), NotFound, "not found: /x"),
        (remove("/d/f/g", true), NotFound, "not found: /d/f/g"),
        (
            allocate("/", 1, 4, &[1, 2]),
            FailedPrecondition,
            "is a directory: /",
        ),
        (
            allocate("/d", 1, 4, &[1, 2]),
            FailedPrecondition,
            "is a directory: /d",
        ),
        (
            allocate("/x/y", 1, 4, &[1, 2]),
            NotFound,
            "parent directory not found: /x",
        ),
        (
            unplanned,
            InvalidArgument,
            "allocation of 1 bytes without a sound plan: /a",
        ),
        (finalize("/x", 4, 1), NotFound, "not found: /x"),
        (
            finalize("/a", 3, 1),
            FailedPrecondition,
            "/a is inode 4 now, not 3",
        ),
        (
            finalize("/a", 4, 13),
            FailedPrecondition,
            "no write is open, and the file has 10 bytes, not 13: /a",
        ),
        (finalize("/d", 2, 0), FailedPrecondition, "is a directory: /d"),
        (move_replica(9, 1, 3), NotFound, "no file has block 9"),
        (move_replica(1, 1, 9), NotFound, "no DataServer has number 9"),
        (
            move_replica(1, 1, 2),
            AlreadyExists,
            "block 1 has a replica on DataServer 2",
        ),
        (
            move_replica(2, 1, 1),
            FailedPrecondition,
            "block 2 has no replica on DataServer 1",
        ),
        (
            unnamed,
            InvalidArgument,
            "a DataServer needs an id and an address",
        ),
        (status, NotFound, "no DataServer has number 9"),
    ];
    assert_refused(&mut storage, cases);
}

#[test]
fn commands_are_refused_when_numbers_are_exhausted() {
    let (dir, mut storage) = temporary(with_servers);
    set_next_numbers(&storage, ID_LIMIT - 1, ID_LIMIT - 3);
    let last = apply_op(&mut storage, touch("/last")).unwrap();
    assert_eq!(
        last,
        Outcome::Created {
            inode: InodeId(ID_LIMIT - 1)
        }
    );
    for (op, message) in [
        (touch("/more"), "inode numbers are used up"),
        (mkdir("/more"), "inode numbers are used up"),
        (allocate("/more", 4, 4, &[1, 2]), "inode numbers are used up"),
        (allocate("/last", 12, 4, &[1, 2]), "block numbers are used up"),
        (
            allocate("/last", u64::MAX, 1, &[1, 2]),
            "block numbers are used up",
        ),
    ] {
        let before = dump(&storage);
        let refusal = apply_op(&mut storage, op).unwrap_err();
        assert_eq!(refusal.kind, RefusalKind::FailedPrecondition);
        assert_eq!(refusal.message, message);
        assert_eq!(
            differences(&before, &dump(&storage)),
            [("meta", 1)].into(),
            "{message}"
        );
    }
    let blocks = apply_op(&mut storage, allocate("/last", 8, 4, &[1, 2])).unwrap();
    let Outcome::Allocated { blocks, .. } = blocks else {
        panic!("{blocks:?}");
    };
    assert_eq!((blocks.first.0, blocks.count), (ID_LIMIT - 3, 2));
    drop(storage);
    let last = find(&open(dir.path()), "/last");
    assert!(last.is_some(), "the largest numbers survive the disk");
}

#[test]
fn directory_sizes_stay_below_2_to_63() {
    let (_dir, mut storage) = state_after([]);
    let huge = i64::MAX as u64;
    apply_op(&mut storage, mkdir("/d")).unwrap();
    for name in ["/d/a", "/d/b"] {
        apply_op(&mut storage, allocate(name, huge, huge, &[1, 2])).unwrap();
    }
    let size = |storage: &Storage, raw: &str| find(storage, raw).unwrap().size;
    apply_op(&mut storage, finalize("/d/a", 3, huge - 5)).unwrap();
    let refusal = apply_op(&mut storage, finalize("/d/b", 4, 6)).unwrap_err();
    assert_eq!(refusal.kind, RefusalKind::FailedPrecondition);
    let too_much = "all files together would have more than 2^63 bytes";
    assert_eq!(refusal.message, too_much);
    apply_op(&mut storage, finalize("/d/b", 4, 5)).unwrap();
    assert_eq!(
        (size(&storage, "/d"), size(&storage, "/"), size(&storage, "/d/b")),
        (huge, huge, 5)
    );
    // A rename adds nothing.
    apply_op(&mut storage, rename("/d/a", "/a", Replace::No)).unwrap();
    apply_op(&mut storage, rename("/a", "/d/a", Replace::No)).unwrap();
    let copied = apply_op(&mut storage, copy("/d/a", Stamp::PRESENT, "/c")).unwrap_err();
    assert_eq!(copied.message, too_much);
    apply_op(&mut storage, allocate("/d/b", 3, 4, &[1, 2])).unwrap();
    apply_op(&mut storage, finalize("/d/b", 4, 3)).unwrap();
    assert_eq!(size(&storage, "/d"), huge - 2);
    apply_op(&mut storage, remove("/d", true)).unwrap();
    assert_eq!(size(&storage, "/"), 0);
}

// --- What a command costs ---

#[test]
fn an_allocation_is_one_small_record_however_large_the_file() {
    let (_dir, mut storage) = state_after([touch("/f")]);
    let before = dump(&storage);
    let answer = apply_op(&mut storage, allocate("/f", 1 << 44, 4 << 20, &[1, 2, 3]));
    let Ok(Outcome::Allocated { blocks, .. }) = answer else {
        panic!("{answer:?}");
    };
    assert_eq!(blocks.count, 1 << 22);
    let after = dump(&storage);
    assert_eq!(
        differences(&before, &after),
        // The file, the counters and the applied index.
        [("entries", 1), ("writes", 1), ("meta", 2)].into()
    );
    assert!(after["writes"][0].1.len() < 48);
}

#[test]
fn moving_a_replica_touches_one_record() {
    let (_dir, mut storage) = state_after([allocate("/f", 100, 1, &[1, 2]), allocate("/g", 100, 1, &[1, 2])]);
    let before = dump(&storage);
    let moved = move_replica(100, 1, 3);
    apply_op(&mut storage, moved).unwrap();
    assert_eq!(
        differences(&before, &dump(&storage)),
        [("moved", 1), ("meta", 1)].into()
    );
    let replicas = |block: u64| {
        storage.read(|view| {
            let owned = view.run_of(BlockId(block))?.unwrap();
            crate::domain::blocks::replicas::replicas_of(view, &owned.run, BlockId(block))
        })
    };
    assert_eq!(
        replicas(100),
        [ServerId(2), ServerId(3)],
        "in the place of the one that it replaces"
    );
    assert_eq!(replicas(99), [ServerId(1), ServerId(2)]);
    assert_eq!(replicas(101), [ServerId(1), ServerId(2)], "the next file's first");
}

#[test]
fn replicas_are_added_up_to_the_replication_of_the_file() {
    use RefusalKind::{AlreadyExists, FailedPrecondition, NotFound};
    let (_dir, mut storage) = state_after([]);
    let plan = plan_of(1, 3, &[1, 2]);
    let allocate = Op::Client(allocation(target("/f"), 2, Some(plan), false));
    apply_op(&mut storage, allocate).unwrap();
    let add = |block, to| {
        Op::Upkeep(UpkeepOp::AddReplica {
            block: BlockId(block),
            to: ServerId(to),
        })
    };
    apply_op(&mut storage, add(2, 3)).unwrap();
    let replicas = |block| {
        storage.read(|view| {
            let owned = view.run_of(BlockId(block))?.unwrap();
            crate::domain::blocks::replicas::replicas_of(view, &owned.run, BlockId(block))
        })
    };
    assert_eq!(replicas(1), [ServerId(1), ServerId(2)]);
    assert_eq!(replicas(2), [ServerId(2), ServerId(1), ServerId(3)]);
    let fourth = register_server("ds-4", "localhost:8004");
    apply_op(&mut storage, fourth).unwrap();
    let cases = vec![
        (add(3, 3), NotFound, "no file has block 3"),
        (add(1, 9), NotFound, "no DataServer has number 9"),
        (add(1, 2), AlreadyExists, "block 1 has a replica on DataServer 2"),
        (add(2, 4), FailedPrecondition, "block 2 has all its 3 replicas"),
    ];
    assert_refused(&mut storage, cases);
}

#[test]
fn records_of_moved_replicas_stay_until_the_garbage_is_released() {
    let (_dir, mut storage) = state_after([allocate("/f", 4, 1, &[1, 2])]);
    for block in 1..=4 {
        apply_op(&mut storage, move_replica(block, 1, 3)).unwrap();
    }
    let moved = |storage: &Storage| dump(storage)["moved"].len();
    apply_op(&mut storage, finalize("/f", 2, 2)).unwrap();
    assert_eq!(
        moved(&storage),
        4,
        "where truncated blocks are must be known to delete them"
    );
    apply_op(&mut storage, release(&[4])).unwrap();
    assert_eq!(moved(&storage), 4, "no garbage begins at block 4");
    apply_op(&mut storage, release(&[3])).unwrap();
    assert_eq!(moved(&storage), 2);
    apply_op(&mut storage, remove("/f", false)).unwrap();
    apply_op(&mut storage, release(&[1])).unwrap();
    assert_eq!(moved(&storage), 2, "the past has the file");
    apply_op(&mut storage, reclaim(10, Stamp::PRESENT)).unwrap();
    assert_eq!(moved(&storage), 2);
    apply_op(&mut storage, release(&[1])).unwrap();
    assert_eq!(moved(&storage), 0);
}

#[test]
fn a_deletion_touches_nothing_below_the_directory_and_is_reclaimed_in_batches() {
    let (_dir, mut storage) = state_after([mkdir("/d")]);
    for n in 0..10 {
        apply_op(&mut storage, mkdir(&format!("/d/{n}"))).unwrap();
        for m in 0..5 {
            apply_op(&mut storage, allocate(&format!("/d/{n}/{m}"), 1, 1, &[1, 2])).unwrap();
        }
    }
    let before = dump(&storage);
    apply_op(&mut storage, remove("/d", true)).unwrap();
    assert_eq!(
        differences(&before, &dump(&storage)),
        // The directory and the root; the last stamp and the applied index.
        [
            ("entries", 1),
            ("past", 1),
            ("expiry", 1),
            ("directories", 2),
            ("meta", 2)
        ]
        .into()
    );
    assert_eq!(paths(&storage), Vec::<String>::new());
    apply_op(&mut storage, mkdir("/d")).unwrap();
    assert_eq!(paths(&storage), ["/d"], "the name is free at once, and empty");

    let mut batches = 0;
    loop {
        let before = dump(&storage);
        let answer = apply_op(&mut storage, reclaim(7, Stamp::PRESENT)).unwrap();
        let after = dump(&storage);
        let Outcome::Reclaimed { records, more } = answer else {
            panic!("{answer:?}");
        };
        assert!(records <= 7);
        assert!(before["entries"].len() - after["entries"].len() <= 7);
        batches += 1;
        if !more {
            break;
        }
        assert_eq!(records, 7);
    }
    // The past entry, 60 entries below it, and 11 directories.
    assert_eq!(batches, 72_usize.div_ceil(7));
    let after = dump(&storage);
    for table in ["past", "expiry", "expired", "runs", "writes"] {
        assert_eq!(after[table], [], "{table}");
    }
    assert_eq!(after["garbage"].len(), 50);
    assert_eq!(after["entries"].len(), 2, "the root and the new /d");
    assert_eq!(after["directories"].len(), 2);
}

// --- Reading ---

#[test]
fn children_are_listed_in_byte_order() {
    let (_dir, mut storage) = temporary(open);
    for op in [
        mkdir("/b"),
        touch("/b/ü"),
        touch("/b/z"),
        touch("/b/Z"),
        touch("/b/a.b"),
        mkdir("/b/a"),
        touch("/b/a/inner"),
        mkdir("/c"),
        touch("/c/other"),
    ] {
        apply_op(&mut storage, op).unwrap();
    }
    let names: Vec<_> = storage
        .read(|view| view.children(InodeId(2), "", usize::MAX))
        .into_iter()
        .map(|(name, _)| name)
        .collect();
    assert_eq!(names, ["Z", "a", "a.b", "z", "ü"]);
    let mut files = Vec::new();
    let all = storage.reader().read(|view| {
        view.for_each_file(InodeId::ROOT, &CleanPath::root(), &mut |path, _| {
            files.push(path.to_string());
            Ok(files.len() < 4)
        })
    });
    assert!(!all.unwrap(), "stopped by the visitor");
    assert_eq!(files, ["/b/Z", "/b/a/inner", "/b/a.b", "/b/z"]);
}

#[test]
fn names_and_paths_of_maximum_length_can_be_stored() {
    let (_dir, mut storage) = temporary(open);
    let name = "x".repeat(255);
    let mut deep = String::new();
    for _ in 0..16 {
        deep = format!("{deep}/{name}");
        assert!(apply_op(&mut storage, mkdir(&deep)).is_ok());
    }
    assert_eq!(deep.len(), 4096);
    let command = Command {
        request_id: Some(RequestId::new(&[0xff; RequestId::MAX_BYTES]).unwrap()),
        ..command_at(1, remove(&deep, false))
    };
    let answers = apply(&mut storage, &[command.clone(), command]);
    assert_eq!(answers, [Ok(Outcome::Deleted), Ok(Outcome::Deleted)]);
}
