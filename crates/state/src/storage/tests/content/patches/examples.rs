//! The rules by example, and their limits.

use RefusalKind::{FailedPrecondition, InvalidArgument, NotFound};
use minfs_proto::limits::{MAX_EXTENTS, MAX_PIECES};

use super::*;
use crate::domain::formats::{WITH_CREATION_TIMES, WITH_MOUNTS};
use crate::domain::state::EntryKind;
use crate::storage::tests::access::users::{assert_denied, with_users};
use crate::storage::tests::limits::reclaim_all;

#[test]
fn a_hole_of_any_length_is_one_run() {
    let mut mount = Mount::new(4 * MIB);
    mount.write(mount.cut("/f", 1 << 40)).unwrap();
    assert_eq!(mount.runs(&mount.file("/f")).len(), 1);
    mount.write_at("/f", (1 << 39) + 5, inline(b"x")).unwrap();
    let file = mount.file("/f");
    let tables = mount.tables();
    assert_eq!(
        (file.size, mount.runs(&file).len(), tables.extents.len()),
        (1 << 40, 3, 1)
    );
    let stored = mount.storage.reader().read(|view| view.runs_from(BlockId(0), 10));
    assert_eq!(stored.unwrap().len(), 1, "the upkeep sees only the stored block");
    assert!(!file.needs_rewrite());
    mount.assert_all_goes(&["/f"]);
}

#[test]
fn whole_blocks_stay_stored_and_make_one_piece() {
    let mut mount = Mount::new(4);
    for round in 0..20 {
        let source = mount.stage("/f", &[round; 12]);
        mount.write_at("/f", 12 * u64::from(round), source).unwrap();
    }
    let file = mount.file("/f");
    assert_eq!(
        (file.pieces().len(), file.is_patched(), file.size),
        (1, false, 240)
    );
}

#[test]
fn a_small_write_changes_few_records_until_its_block_is_fragmented() {
    let mut mount = Mount::new(4 * MIB);
    mount.write(mount.cut("/f", 8 * MIB)).unwrap();
    let offset = |index: usize| 4 * MIB + 2 * index as u64;
    for index in 1..MAX_EXTENTS {
        mount.write_at("/f", offset(index), inline(b"x")).unwrap();
    }
    let before = dump(&mount.storage);
    mount.write_at("/f", offset(0), inline(b"x")).unwrap();
    let changed = differences(&before, &dump(&mount.storage));
    // The new stored block, and the patched block before and after.
    assert_eq!(
        (changed["runs"], changed["extents"], changed.get("past")),
        (3, 2, None)
    );
    let one_more = mount.change("/f", [(offset(MAX_EXTENTS), inline(b"x"))]);
    let why = "the block at byte 4194304 has too many extents: /f";
    assert_refused(
        &mut mount.storage,
        vec![(plain(one_more.clone()), FailedPrecondition, why)],
    );

    let old = mount.file("/f");
    let whole = mount.reserve("/f", 4 * MIB).unwrap();
    let mut compaction = Write {
        compacts: true,
        expected: vec![(4 * MIB, old.pieces()[0].first)],
        ..mount.change("/f", [(4 * MIB, whole)])
    };
    let why = "changed since the required version: /f";
    assert_refused(
        &mut mount.storage,
        vec![(plain(compaction.clone()), FailedPrecondition, why)],
    );
    compaction.expected[0].1 = old.pieces()[1].first;
    mount.write(compaction).unwrap();
    let new = mount.file("/f");
    assert_eq!((new.mtime(), new.stored()), (old.mtime(), old.stored()));
    assert_eq!(
        mount.tables().contents.len(),
        0,
        "an amendment frees blocks at once"
    );
    mount.write(one_more).unwrap();
}

#[test]
fn a_few_bytes_cannot_hold_a_whole_block() {
    let mut mount = Mount::new(4 * MIB);
    let whole = mount.reserve("/f", 4 * MIB).unwrap();
    mount.write_at("/f", 0, whole).unwrap();
    let mut cut = mount.cut("/f", 2);
    let why = "the block at byte 0 has too many extents: /f";
    assert_refused(
        &mut mount.storage,
        vec![(plain(cut.clone()), FailedPrecondition, why)],
    );
    cut.ranges = mount.change("/f", [(0, inline(b"ab"))]).ranges;
    mount.write(cut).unwrap();
    assert_eq!(mount.read("/f"), b"ab");
    // The short last block names a full one.
    let long = mount.reserve("/f", 4 * MIB).unwrap();
    mount.write_at("/f", 2, long).unwrap();
}

#[test]
fn runs_beyond_the_limit_are_folded() {
    let mut mount = Mount::new(1);
    let mut bytes = Vec::new();
    for round in 0..22 {
        let start = bytes.len() as u64;
        let part: Vec<u8> = (0..250).map(|index| 1 + (index + round) as u8 % 200).collect();
        let Source::Staged { first, .. } = mount.stage("/f", &part) else {
            unreachable!()
        };
        let ranges = (0..250).map(|offset| {
            (
                start + 2 * offset + 1,
                Source::Staged {
                    first,
                    offset,
                    length: 1,
                },
            )
        });
        mount.write(mount.change("/f", ranges)).unwrap();
        bytes.extend(part.iter().flat_map(|byte| [0, *byte]));
    }
    // The first Write after an open has enough work for all runs, too.
    for _ in 0..3 {
        let amends = false;
        mount
            .write(Write {
                amends,
                ..mount.change("/f", [(0, Source::Zeros(1))])
            })
            .unwrap();
    }
    reclaim_all(&mut mount.storage, Stamp::PRESENT);
    assert!(bytes.len() > MAX_PIECES && mount.runs(&mount.file("/f")).len() <= MAX_PIECES);
    assert!(mount.read("/f") == bytes);
    mount.tables();
    mount.assert_all_goes(&["/f"]);
}

#[test]
fn a_write_takes_only_whole_allocations_of_its_file() {
    let mut mount = Mount::new(4);
    mount.apply(touch("/g")).unwrap();
    mount.apply(mkdir("/d")).unwrap();
    let own = mount.stage("/f", b"abcde");
    let foreign = mount.stage("/g", b"x");
    let f = mount.file("/f").inode.0;
    let g = mount.handle("/g");
    let half = Source::Staged {
        first: BlockId(1),
        offset: 0,
        length: 4,
    };
    let shared = Source::Shared {
        file: g,
        at: Stamp::PRESENT,
        offset: 0,
        length: 4,
    };
    let mut full = mount.change("/f", [(0, inline(b"x"))]);
    full.plan.as_mut().unwrap().servers.clear();
    let once = "the ranges must have each byte of the allocation at block 1 once: /f";
    let not_open = |block| format!("no staged write of inode {f} begins with block {block}: /f");
    let of_other = not_open(3);
    let not_staged = not_open(1);
    let cases = vec![
        (
            plain(mount.change("/f", [(0, foreign)])),
            NotFound,
            of_other.as_str(),
        ),
        (finalize_staged("/f", f, 5, 1), NotFound, not_staged.as_str()),
        (plain(mount.change("/f", [(0, half)])), InvalidArgument, once),
        (
            plain(mount.change("/f", [(0, own.clone()), (9, own.clone())])),
            InvalidArgument,
            once,
        ),
        (
            plain(mount.change("/f", [(0, own.clone()), (8, shared)])),
            FailedPrecondition,
            "only whole blocks can be shared: /f",
        ),
        (
            plain(mount.cut("/d", 1)),
            FailedPrecondition,
            "is a directory: /d",
        ),
        (
            plain(full),
            FailedPrecondition,
            "the MetaServers take no content now: stage it",
        ),
    ];
    assert_refused(&mut mount.storage, cases);
    let too_large = mount.write_at("/f", (1 << 44) - 4, own.clone()).unwrap_err();
    assert!(too_large.message.contains("17592186044417"), "{too_large}");
    mount.apply(rename("/f", "/d/f", Replace::No)).unwrap();
    mount.write_at("/d/f", 0, own).unwrap();
    assert_eq!(mount.read("/d/f"), b"abcde");
}

#[test]
fn a_write_needs_the_right_to_write_its_file_and_to_read_what_it_shares() {
    let mut mount = Mount::new(4);
    mount.storage = with_users(&mount.dir.path().join("users"));
    let foreign = mount.handle("/b/f");
    let size = 4;
    let plan = mount.plan();
    let shared = Source::Shared {
        file: foreign.clone(),
        at: Stamp::PRESENT,
        offset: 0,
        length: 4,
    };
    let ops = vec![
        ClientOp::Stage {
            ahead: false,
            file: foreign,
            size,
            plan,
            wishes: Default::default(),
        }
        .into(),
        plain(mount.cut("/b/f", 1)),
        plain(mount.change("/a/f", [(0, inline(b"x")), (4, shared)])),
    ];
    assert_denied(&mut mount.storage, "anna", ops);
}

#[test]
fn a_full_quota_allows_overwrites_and_bounds_what_is_staged() {
    let mut mount = Mount::new(MIB);
    mount.apply(set_quota("/", Some(2 * MIB), None)).unwrap();
    mount.write(mount.cut("/f", 2 * MIB)).unwrap();
    let [first, second] = [(); 2].map(|()| mount.reserve("/f", 2 * MIB).unwrap());
    assert!(
        mount
            .reserve("/f", 1)
            .unwrap_err()
            .message
            .starts_with("quota exceeded")
    );
    let grown = mount.write_at("/f", 1, first.clone());
    assert!(grown.unwrap_err().message.starts_with("quota exceeded"));
    for source in [first, second] {
        mount.write_at("/f", 0, source).unwrap();
    }
    assert_eq!(mount.tables().directories[&1].reserved.all.bytes, 0);
}

#[test]
fn a_write_removes_what_was_computed_from_the_content() {
    let mut mount = Mount::new(8);
    let mut op = put("/f", b"abc", &[1, 2]);
    if let Op::Client(ClientOp::Put {
        checksums,
        attributes,
        ..
    }) = &mut op
    {
        let json = br#"{"tags":{"b":"1","a":"2"},"version":"v","content":{"etag":"e"}}"#;
        attributes.extended.insert("s3".to_owned(), Some(json.to_vec()));
        attributes.extended.insert("s3.parts".to_owned(), Some(vec![3]));
        *checksums = md5("5ca1ab1e");
    }
    mount.apply(op).unwrap();
    let about = |file: Entry| match file.kind {
        EntryKind::File { checksums, .. } => (checksums, file.attributes.extended),
        other => panic!("{other:?}"),
    };
    let before = about(mount.file("/f"));
    let compacts = true;
    mount
        .write(Write {
            compacts,
            ..mount.change("/f", [(0, inline(b"abc"))])
        })
        .unwrap();
    assert_eq!(about(mount.file("/f")), before);
    mount.write_at("/f", 1, inline(b"x")).unwrap();
    let rest = [("s3".to_owned(), br#"{"tags":{"b":"1","a":"2"}}"#.to_vec())];
    assert_eq!(about(mount.file("/f")), (Checksums::default(), rest.into()));
}

#[test]
fn old_clients_allocate_beside_a_mount_but_do_not_write_in_place() {
    let mut mount = Mount::new(4);
    mount.write_at("/f", 1, inline(b"ab")).unwrap();
    let inode = mount.file("/f").inode.0;
    let why = "a mount has changed it, so it cannot be overwritten in place: delete it first: /f";
    assert_refused(
        &mut mount.storage,
        vec![(finalize("/f", inode, 3), FailedPrecondition, why)],
    );
    let (_, first) = allocated(mount.apply(allocate("/f", 5, 4, &[1, 2])));
    mount.store(first, b"12345");
    mount.write_at("/f", 0, inline(b"x")).unwrap();
    assert_eq!(mount.read("/f"), b"xab");
    mount.apply(finalize("/f", inode, 5)).unwrap();
    assert_eq!(mount.read("/f"), b"12345");
    reclaim_all(&mut mount.storage, Stamp::PRESENT);
    assert_eq!(mount.tables().extents.len(), 0);
}

#[test]
fn the_replicas_of_a_file_are_those_of_its_extents() {
    let mut mount = Mount::new(4);
    let source = mount.stage("/f", b"abcdefgh");
    mount.write_at("/f", 1, source).unwrap();
    let target = target("/f");
    let replicas = 3;
    mount
        .apply(ClientOp::SetReplicas { target, replicas }.into())
        .unwrap();
    let wanted: Vec<_> = mount
        .tables()
        .runs
        .values()
        .map(|used| used.run.replication)
        .collect();
    assert_eq!(wanted, [3; 3]);
    let why = format!("no file has block {PATCHED_FROM}");
    assert_refused(
        &mut mount.storage,
        vec![(move_replica(PATCHED_FROM, 1, 2), NotFound, &why)],
    );
}

#[test]
fn new_blocks_inherit_the_factor_of_their_file() {
    // The plans ask for 2.
    for (format, replicas, inherited) in [
        (WITH_CREATION_TIMES, 3, 3),
        (WITH_CREATION_TIMES, 1, 1),
        (WITH_MOUNTS, 3, 2),
    ] {
        let mut mount = Mount::new(4);
        raise(&mut mount.storage, format);
        mount.write_at("/f", 0, inline(b"abcd")).unwrap();
        let target = target("/f");
        mount
            .apply(ClientOp::SetReplicas { target, replicas }.into())
            .unwrap();
        let check = |mount: &mut Mount, write: Write| {
            mount.write(write).unwrap();
            let runs = mount.tables().runs;
            let factors = BTreeSet::from_iter(runs.values().map(|used| used.run.replication));
            assert!(
                factors.contains(&inherited) && factors.is_subset(&[replicas, inherited].into()),
                "{factors:?}"
            );
        };
        let in_place = mount.change("/f", [(1, inline(b"x"))]);
        let hole = mount.cut("/f", 40);
        check(&mut mount, in_place);
        check(&mut mount, hole);
        let staged = mount.stage("/f", b"appended");
        let append = mount.change("/f", [(40, staged)]);
        let cut = mount.cut("/f", 3);
        check(&mut mount, append);
        check(&mut mount, cut);
        let staged = mount.stage("/f", b"axc");
        let mut compaction = mount.change("/f", [(0, staged)]);
        compaction.compacts = true;
        check(&mut mount, compaction);
    }
}

#[test]
fn both_kinds_of_numbers_jump_with_an_epoch_and_never_meet() {
    let mut mount = Mount::new(4);
    let mut hole_after = |skip: u64, size: u64| {
        mount.apply(UpkeepOp::BeginEpoch { skip }.into()).unwrap();
        mount.apply(plain(mount.cut("/f", size))).unwrap();
        mount.file("/f").pieces().last().unwrap().first.0 - PATCHED_FROM
    };
    assert_eq!((hole_after(800, 4), hole_after(80, 8)), (100, 111));
    let next_inode = counters(&mount.storage).next_inode;
    set_next_numbers(&mount.storage, next_inode, PATCHED_FROM - 2);
    assert!(mount.apply(UpkeepOp::BeginEpoch { skip: 2 }.into()).is_err());
    assert!(mount.reserve("/f", 8).is_err() && mount.reserve("/f", 4).is_ok());
}

#[test]
fn holes_are_the_bytes_that_no_extent_has() {
    let mut mount = Mount::new(100);
    let holes = |mount: &Mount| {
        let file = mount.file("/f");
        mount
            .storage
            .read(|view| crate::domain::content::holes::holes(view, &file))
    };
    mount.write_at("/f", 0, inline(&[1; 100])).unwrap();
    assert_eq!(holes(&mount), 0);
    mount.write_at("/f", 1_000_010, inline(b"end")).unwrap();
    assert_eq!(holes(&mount), 1_000_010 - 100);
    mount.write_at("/f", 5_098, inline(b"across")).unwrap();
    mount.write_at("/f", 10, Source::Zeros(20)).unwrap();
    assert_eq!(holes(&mount), 1_000_010 - 100 - 6 + 20);
}
