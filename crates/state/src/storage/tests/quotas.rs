//! Quotas by example: what open writes reserve, who may end a quota, and whose past goes first.

use std::collections::BTreeSet;

use minfs_proto::limits::{STREAM_PART, STREAM_START};

use super::access::users::{assert_denied, by, subject, with_users};
use super::limits::{raise, reclaim_all, write};
use super::*;
use crate::domain::formats::WITH_LIMITS;
use crate::domain::history::past_shares::{Share, Shares, Shortage, Sums};
use crate::domain::state::Reserved;

const KB: u64 = 1000;
const MIB: u64 = 1 << 20;

/// `anna` writes `/a`, which may have so many bytes.
fn with_quota(dir: &Path, bytes: u64) -> Storage {
    let mut storage = with_users(dir);
    apply_op(&mut storage, set_quota("/a", Some(bytes), None)).unwrap();
    storage
}

fn begin(storage: &mut Storage, raw: &str, size: u64) -> Result<(u64, u64), String> {
    let answer = apply_op(storage, stage(raw, size, MIB, &[1, 2]));
    Ok(allocated(Ok(answer.map_err(|refusal| refusal.message)?)))
}

fn give_up((inode, first): (u64, u64)) -> Op {
    let inode = InodeId(inode);
    let first = BlockId(first);
    Op::Client(ClientOp::Abandon { inode, first })
}

fn review(runs: &[u64]) -> Op {
    let runs = runs.iter().copied().map(BlockId).collect();
    Op::Upkeep(UpkeepOp::ReviewWrites { runs })
}

fn reserved(storage: &Storage) -> Reserved {
    let inode = find(storage, "/a").unwrap().inode;
    storage.read(|view| view.directory(inode)).unwrap().reserved
}

#[test]
fn an_open_write_counts_until_it_ends_or_is_given_up() {
    let (_dir, mut storage) = temporary(|dir| with_quota(dir, 10 * KB));
    let too_large = "quota exceeded: /a may have 10000 bytes";
    assert_eq!(begin(&mut storage, "/a/x", 10 * KB + 1).unwrap_err(), too_large);
    let first = begin(&mut storage, "/a/d/x", 6 * KB).unwrap();
    let second = begin(&mut storage, "/a/y", 4 * KB).unwrap();
    let taken = "quota exceeded: /a may have 10000 bytes, and unfinished writes have 10000";
    let kind = RefusalKind::FailedPrecondition;
    let more = vec![
        (stage("/a/z", 2, MIB, &[1, 2]), kind, taken),
        (put("/a/z", b"x", &[1, 2]), kind, taken),
    ];
    assert_refused(&mut storage, more);
    apply_op(&mut storage, finalize_staged("/a/y", second.0, 4 * KB, second.1)).unwrap();

    // Only who may write there ends it.
    by(&mut storage, subject("bert"), give_up(first)).unwrap();
    assert!(run_at(&storage, first.1).is_some());
    for write in [first, second] {
        by(&mut storage, subject("anna"), give_up(write)).unwrap();
    }
    assert_eq!(
        garbage(&storage).iter().map(|found| found.0).collect::<Vec<_>>(),
        [first.1]
    );
    assert_eq!(reserved(&storage), Reserved::default());
    write(&mut storage, "/a/z", 6 * KB, MIB).unwrap();
    // The quota is full, but an empty file fits.
    let empty = begin(&mut storage, "/a/empty", 1).unwrap();
    apply_op(&mut storage, finalize_staged("/a/empty", empty.0, 0, empty.1)).unwrap();
}

#[test]
fn an_overwrite_that_fits_in_the_end_succeeds_but_not_any_number_at_once() {
    let (_dir, mut storage) = temporary(|dir| with_quota(dir, 10 * KB));
    write(&mut storage, "/a/x", 10 * KB, MIB).unwrap();
    let writes = [(); 2].map(|()| begin(&mut storage, "/a/x", 10 * KB).unwrap());
    assert!(
        begin(&mut storage, "/a/x", 2)
            .unwrap_err()
            .ends_with("unfinished writes have 20000")
    );
    for (inode, first) in writes {
        apply_op(&mut storage, finalize_staged("/a/x", inode, 10 * KB, first)).unwrap();
    }
    assert_eq!(reserved(&storage), Reserved::default());
}

#[test]
fn a_file_that_replaces_its_parts_counts_once() {
    let (_dir, mut storage) = temporary(|dir| with_quota(dir, 10 * KB));
    write(&mut storage, "/a/d/part", 6 * KB, MIB).unwrap();
    let mut complete = |parts: &[&str]| {
        let mut command = at(
            9000,
            group(true, [join("/a/object", parts), remove("/a/d", true)]),
        );
        command.max_file_size = Some(MIB);
        apply(&mut storage, &[command])
            .remove(0)
            .map_err(|refusal| refusal.message)
    };
    assert_eq!(
        complete(&["/a/d/part"; 2]).unwrap_err(),
        "quota exceeded: /a may have 10000 bytes"
    );
    complete(&["/a/d/part"]).unwrap();
    assert_eq!(find(&storage, "/a").unwrap().size, 6 * KB);
}

#[test]
fn open_writes_count_as_files() {
    let (_dir, mut storage) = temporary(with_users);
    apply_op(&mut storage, set_quota("/a", None, Some(3))).unwrap();
    begin(&mut storage, "/a/new", 1).unwrap();
    let refusal = begin(&mut storage, "/a/more", 1).unwrap_err();
    assert_eq!(
        refusal,
        "quota exceeded: /a may have 3 files, and unfinished writes have 1"
    );
    begin(&mut storage, "/a/f", 1).unwrap();
}

#[test]
fn a_write_that_a_quota_refuses_in_the_end_is_freed_at_once() {
    let (_dir, mut storage) = temporary(|dir| with_quota(dir, 10 * KB));
    let (inode, first) = begin(&mut storage, "/a/x", 2).unwrap();
    let (plain_inode, plain) = allocated(apply_op(&mut storage, allocate("/a/f", 2, MIB, &[1, 2])));
    apply_op(&mut storage, finalize_staged("/a/x", inode, MIB, first)).unwrap_err();
    apply_op(&mut storage, finalize("/a/f", plain_inode, MIB)).unwrap_err();
    let freed: Vec<_> = garbage(&storage).iter().map(|found| (found.0, found.2)).collect();
    assert_eq!(
        freed,
        [first, plain].map(|block| (block, GarbageReason::Abandoned))
    );
    soundness::decoded(&dump(&storage)).assert_sound(&BTreeSet::new());
}

#[test]
fn deleting_its_directory_frees_a_reservation_only_with_its_blocks() {
    let (_dir, mut storage) = temporary(|dir| with_quota(dir, 10 * KB));
    let (_, first) = begin(&mut storage, "/a/d/x", 10 * KB).unwrap();
    assert_eq!(
        apply_op(&mut storage, review(&[first])),
        Ok(Outcome::WritesAbandoned { writes: 0 })
    );
    apply_op(&mut storage, remove("/a/d", true)).unwrap();
    begin(&mut storage, "/a/x", 2).unwrap_err();
    assert_eq!(
        apply_op(&mut storage, review(&[first])),
        Ok(Outcome::WritesAbandoned { writes: 1 })
    );
    begin(&mut storage, "/a/x", 10 * KB).unwrap();
}

#[test]
fn the_allocation_of_an_old_client_counts_once_a_block_is_reported() {
    let (_dir, mut storage) = temporary(|dir| with_quota(dir, 10 * KB));
    apply_op(&mut storage, allocate("/a/f", 10 * KB + 1, MIB, &[1, 2])).unwrap_err();
    let names = ["/a/1", "/a/2", "/a/3"];
    let writes = names.map(|raw| allocated(apply_op(&mut storage, allocate(raw, 9 * KB, MIB, &[1, 2]))));
    write(&mut storage, "/a/x", KB, MIB).unwrap();
    // Far beyond the quota, the blocks do not stay.
    let reviewed = apply_op(&mut storage, review(&writes.map(|(_, first)| first)));
    assert_eq!(reviewed, Ok(Outcome::WritesAbandoned { writes: 1 }));
    assert_eq!(reserved(&storage).growth.bytes, 18 * KB);
    begin(&mut storage, "/a/y", 2).unwrap_err();
    let ends = [0, 1, 2].map(|n| apply_op(&mut storage, finalize(names[n], writes[n].0, 9 * KB)).is_ok());
    assert_eq!(ends, [true, false, false]);
    assert_eq!(reserved(&storage), Reserved::default());
}

#[test]
fn content_of_unknown_size_gets_what_the_quota_has() {
    let (_dir, mut storage) = temporary(|dir| with_quota(dir, 100 * MIB));
    let mut part = |before: u64| {
        let mut op = stage("/a/x", STREAM_PART, MIB, &[1, 2]);
        if let Op::Client(ClientOp::Allocate { before: of_op, .. }) = &mut op {
            *of_op = before;
        }
        let (_, first) = allocated(Ok(apply_op(&mut storage, op).ok()?));
        Some(run_at(&storage, first)?.run.count * MIB)
    };
    let mut parts = Vec::new();
    let mut sum = 0;
    while let Some(size) = part(sum) {
        parts.push(size / MIB);
        sum += size;
    }
    assert_eq!(parts, [50, 25, 13, 6, 3, 2, 1]);

    let (_dir, mut storage) = temporary(|dir| with_quota(dir, STREAM_START - 1));
    begin(&mut storage, "/a/x", STREAM_PART).unwrap_err();
}

#[test]
fn only_who_may_set_a_quota_may_end_it() {
    let (_dir, mut storage) = temporary(with_users);
    for op in [
        mkdir("/a/d/q"),
        mkdir("/a/other"),
        set_quota("/a/d/q", Some(KB), None),
        set_quota("/b/d", None, Some(1)),
    ] {
        apply_op(&mut storage, op).unwrap();
    }
    let ends = vec![
        remove("/a/d/q", false),
        remove("/a/d", true),
        remove("/a", true),
        rename("/a/d/q", "/a/q", Replace::No),
        rename("/a/d", "/a/e", Replace::No),
        rename("/a/other", "/a/d/q", Replace::Yes),
        rename("/a/other", "/a/d", Replace::Exchange),
    ];
    assert_denied(&mut storage, "anna", ends);
    by(&mut storage, subject("bert"), remove("/b/d", true)).unwrap();
    by(&mut storage, subject("anna"), remove("/a/other", true)).unwrap();
    apply_op(&mut storage, set_quota("/a/d/q", None, None)).unwrap();
    by(&mut storage, subject("anna"), remove("/a", true)).unwrap();
}

#[test]
fn the_quotas_of_an_older_format_are_counted_while_they_change() {
    let (_dir, mut storage) = state_after([]);
    raise(&mut storage, WITH_LIMITS - 1);
    apply_op(&mut storage, mkdir("/top")).unwrap();
    for raw in (0..100).map(|n| format!("/top/{n}")) {
        apply_op(
            &mut storage,
            group(true, [mkdir(&raw), set_quota(&raw, Some(KB), None)]),
        )
        .unwrap();
    }
    raise(&mut storage, WITH_LIMITS);
    apply_op(&mut storage, reclaim(1, Stamp(0))).unwrap();
    assert!(counters(&storage).uncounted_from.is_some());
    let changes = [
        set_quota("/top/0", None, None),
        set_quota("/top/99", None, None),
        remove("/top/1", true),
        remove("/top/98", true),
    ];
    apply_op(&mut storage, group(true, changes)).unwrap();
    reclaim_all(&mut storage, Stamp(0));
    let tables = soundness::decoded(&dump(&storage));
    tables.assert_sound(&BTreeSet::new());
    assert_eq!(tables.directories[&1].quotas, 96);
}

fn shares(storage: &Storage) -> (Vec<Share>, Sums) {
    let mut found = Vec::new();
    let mut sums = Sums::default();
    let read =
        |view: &StateView<'_>| Shares::new(Shortage::Blocks).read(view, 100, |share| found.push(share));
    assert!(!storage.read(read));
    found.iter().for_each(|share| sums.add(share));
    (found, sums)
}

#[test]
fn the_past_of_a_heavy_directory_goes_first_and_is_not_shown_in_part() {
    let (_dir, mut storage) = temporary(|dir| with_quota(dir, 10 * KB));
    let mut write_and_delete = |raw, size| {
        write(&mut storage, raw, size, MIB).unwrap();
        let stood = counters(&storage).last_stamp;
        apply_op(&mut storage, remove(raw, false)).unwrap();
        (stood, shares(&storage).1.heavy().is_some())
    };
    let (of_bert, _) = write_and_delete("/b/old", 50 * KB);
    let (in_snapshot, _) = write_and_delete("/a/kept", KB);
    let (of_anna, is_heavy) = write_and_delete("/a/d/x", 9 * KB);
    assert!(!is_heavy, "the past is not larger than the quota");
    write_and_delete("/a/d/y", 9 * KB);
    apply_op(&mut storage, snapshot_of("s", in_snapshot)).unwrap();

    let (found, sums) = shares(&storage);
    let anna = find(&storage, "/a").unwrap().inode;
    assert_eq!(sums.heavy(), Some(([anna].into(), 18 * KB)));
    let entries = found
        .into_iter()
        .filter(|share| share.owner.is_some())
        .map(|share| share.key)
        .collect();
    apply_op(&mut storage, UpkeepOp::ExpireEarly { entries }.into()).unwrap();
    assert_eq!(garbage(&storage).len(), 2);
    let read = |raw, at| {
        let find =
            |view: &StateView<'_>| tree::find(view, Demand::UNCHECKED, &target(raw), at, LastLink::Keep);
        storage.read(find).map(|found| found.is_some())
    };
    assert_eq!(
        (read("/b/old", of_bert), read("/a/kept", in_snapshot)),
        (Ok(true), Ok(true))
    );
    assert_eq!(read("/a/d", in_snapshot), Ok(true));
    for raw in ["/a/d", "/a/d/x"] {
        assert!(
            read(raw, of_anna)
                .unwrap_err()
                .message
                .starts_with("the past is kept from")
        );
    }
    apply_op(&mut storage, snapshot_of("with-a-hole", of_anna)).unwrap_err();
    apply_op(&mut storage, restore("/b/old", "/b/old")).unwrap();
}

#[test]
fn a_quota_from_the_same_log_entry_is_counted_with_those_of_an_older_format() {
    let (_dir, mut storage) = state_after([]);
    raise(&mut storage, WITH_LIMITS - 1);
    let with_quota = |raw| group(true, [mkdir(raw), set_quota(raw, Some(KB), None)]);
    apply_op(&mut storage, with_quota("/old")).unwrap();
    raise(&mut storage, WITH_LIMITS);
    apply(
        &mut storage,
        &[at(9000, with_quota("/new")), at(9000, reclaim(1, Stamp(0)))],
    );
    assert_eq!(counters(&storage).uncounted_from, None);
    assert_eq!(soundness::decoded(&dump(&storage)).directories[&1].quotas, 2);
}
