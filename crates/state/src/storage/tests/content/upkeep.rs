//! Upkeep commands for blocks that no file uses: abandoned writes, and orphans that become garbage.

use RefusalKind::{FailedPrecondition, NotFound};
use minfs_proto::ids::ID_LIMIT;

use crate::domain::command::{Orphan, RefusalKind};
use crate::domain::state::{Entry, GarbageReason, WriteState};
use crate::storage::tests::*;

fn is_open(storage: &Storage, first: u64) -> bool {
    run_at(storage, first).is_some_and(|used| matches!(used.write, WriteState::Open(_)))
}

fn discard_orphans(orphans: &[(u64, &[u32])]) -> Op {
    let orphan = |(block, holders): &(u64, &[u32])| Orphan {
        block: BlockId(*block),
        holders: holders.iter().copied().map(ServerId).collect(),
    };
    Op::Upkeep(UpkeepOp::DiscardOrphans {
        orphans: orphans.iter().map(orphan).collect(),
    })
}

// --- Abandoned writes ---

#[test]
fn an_abandoned_plain_write_leaves_an_empty_file_without_blocks() {
    let (_dir, mut storage) = state_after([]);
    apply(&mut storage, &[at(10, allocate("/f", 12, 4, &[1, 2]))]);
    let before = dump(&storage);
    let answer = apply(&mut storage, &[at(30, abandon(&[1]))]);
    assert_eq!(answer, [Ok(Outcome::WritesAbandoned { writes: 1 })]);
    assert_eq!(
        differences(&before, &dump(&storage)),
        [("entries", 1), ("writes", 1), ("garbage", 1), ("meta", 1)].into()
    );
    let entry = Entry {
        inode: InodeId(2),
        ..Entry::nothing(Stamp(10 << 16))
    };
    assert_eq!(find(&storage, "/f"), Some(entry));
    assert_eq!(garbage(&storage), [(1, 3, GarbageReason::Abandoned, 30)]);
    let op = finalize("/f", 2, 1);
    let why = "no write is open, and the file has 0 bytes, not 1: /f";
    assert_refused(&mut storage, vec![(op, FailedPrecondition, why)]);
    apply_op(&mut storage, finalize("/f", 2, 0)).unwrap();
    apply_op(&mut storage, allocate("/f", 4, 4, &[1, 2])).unwrap();
    apply_op(&mut storage, finalize("/f", 2, 4)).unwrap();
    assert_eq!(garbage(&storage).len(), 1, "nothing was freed twice");
}

#[test]
fn an_abandoned_staged_write_leaves_only_garbage() {
    let (_dir, mut storage) = state_after([
        allocate("/f", 4, 4, &[1, 2]),
        finalize("/f", 2, 4),
        stage("/f", 8, 4, &[1, 2]),
        stage("/g", 8, 4, &[1, 2]),
    ]);
    let before = dump(&storage);
    let answer = apply(&mut storage, &[at(30, abandon(&[4, 2]))]);
    assert_eq!(answer, [Ok(Outcome::WritesAbandoned { writes: 2 })]);
    assert_eq!(
        differences(&before, &dump(&storage)),
        [("writes", 2), ("garbage", 2), ("meta", 1)].into()
    );
    assert_eq!(paths(&storage), ["/f"]);
    let op = finalize_staged("/f", 3, 8, 2);
    let why = "no staged write of inode 3 begins with block 2: /f";
    assert_refused(&mut storage, vec![(op, NotFound, why)]);
}

#[test]
fn only_open_writes_are_abandoned() {
    let (_dir, mut storage) = state_after([
        allocate("/full", 8, 4, &[1, 2]), // inode 2, blocks 1 and 2
        finalize("/full", 2, 8),
        stage("/staged", 4, 4, &[1, 2]), // inode 3, block 3
        finalize_staged("/staged", 3, 4, 3),
        allocate("/gone", 4, 4, &[1, 2]), // inode 4, block 4
        remove("/gone", false),
        allocate("/again", 4, 4, &[1, 2]), // inode 5, block 5
        finalize("/again", 5, 4),
        allocate("/again", 8, 4, &[1, 2]), // inode 5, blocks 6 and 7
    ]);
    let before = dump(&storage);
    // A finalized write, a deleted file, a block that is not the first one, and a block that was never allocated.
    for runs in [&[][..], &[1, 3, 4, 5, 7, 0, 99, u64::MAX]] {
        let answer = apply_op(&mut storage, abandon(runs));
        assert_eq!(answer, Ok(Outcome::WritesAbandoned { writes: 0 }));
        assert_eq!(differences(&before, &dump(&storage)), [("meta", 1)].into());
    }
    let answer = apply_op(&mut storage, abandon(&[6, 1, 6]));
    assert_eq!(answer, Ok(Outcome::WritesAbandoned { writes: 1 }), "once");
}

#[test]
fn a_write_below_a_deleted_directory_can_be_abandoned_or_reclaimed() {
    let (_dir, mut storage) = state_after([
        mkdir("/d"),                     // inode 2
        allocate("/d/a", 4, 4, &[1, 2]), // block 1
        allocate("/d/b", 4, 4, &[1, 2]), // block 2
        remove("/d", true),
        mkdir("/d"),
        allocate("/d/a", 4, 4, &[1, 2]), // block 3: has the same path, and stays
    ]);
    assert_eq!(
        apply(&mut storage, &[at(50, abandon(&[1]))]),
        [Ok(Outcome::WritesAbandoned { writes: 1 })]
    );
    assert!(is_open(&storage, 3));
    apply(&mut storage, &[at(60, reclaim(100, Stamp::PRESENT))]);
    assert_eq!(
        apply_op(&mut storage, abandon(&[2])),
        Ok(Outcome::WritesAbandoned { writes: 0 })
    );
    assert_eq!(
        garbage(&storage),
        [
            (1, 1, GarbageReason::Abandoned, 50),
            (2, 1, GarbageReason::Abandoned, 60)
        ]
    );
    assert!(is_open(&storage, 3));
}

#[test]
fn replicas_of_open_writes_can_be_moved() {
    let (_dir, mut storage) = state_after([stage("/f", 8, 4, &[1, 2]), move_replica(2, 1, 3), abandon(&[1])]);
    let moved = |storage: &Storage| storage.read(|view| view.moved(BlockId(2)));
    assert_eq!(moved(&storage), Some(vec![ServerId(2), ServerId(3)]));
    assert_refused(
        &mut storage,
        vec![(move_replica(2, 2, 1), NotFound, "no file has block 2")],
    );
    apply_op(&mut storage, release(&[1])).unwrap();
    assert_eq!(moved(&storage), None);
    assert_eq!(garbage(&storage), []);
}

// --- Orphans ---

#[test]
fn only_allocated_blocks_without_a_record_are_discarded() {
    let (_dir, mut storage) = state_after([
        allocate("/f", 12, 4, &[1, 2]), // blocks 1 to 3
        finalize("/f", 2, 12),
        stage("/g", 8, 4, &[1, 2]),     // blocks 4 and 5
        allocate("/h", 12, 4, &[1, 2]), // blocks 6 to 8
        move_replica(7, 1, 3),
        remove("/h", false),
        allocate("/i", 8, 4, &[1, 2]), // blocks 9 and 10, still open
    ]);
    let before = dump(&storage);
    let none = Ok(Outcome::OrphansDiscarded { blocks: 0 });
    for known in 1..=10 {
        let answer = apply_op(&mut storage, discard_orphans(&[(known, &[1])]));
        assert_eq!(answer, none, "block {known}: a run or garbage contains it");
    }
    for never in [0, 11, 12, ID_LIMIT, u64::MAX] {
        let answer = apply_op(&mut storage, discard_orphans(&[(never, &[1])]));
        assert_eq!(answer, none, "block {never} was never given out");
    }
    assert_eq!(apply_op(&mut storage, discard_orphans(&[])), none);
    assert_eq!(differences(&before, &dump(&storage)), [("meta", 1)].into());

    apply_op(&mut storage, release(&[6])).unwrap();
    let before = dump(&storage);
    assert_eq!(
        apply_op(&mut storage, discard_orphans(&[(7, &[])])),
        none,
        "nobody holds it"
    );
    assert_eq!(differences(&before, &dump(&storage)), [("meta", 1)].into());

    // Unsorted, with a duplicate block and a duplicate holder.
    let orphans = discard_orphans(&[(8, &[2]), (1, &[1]), (7, &[3, 1, 3]), (8, &[1])]);
    assert_eq!(
        apply(&mut storage, &[at(90, orphans)]),
        [Ok(Outcome::OrphansDiscarded { blocks: 2 })]
    );
    let orphaned = GarbageReason::Orphaned;
    assert_eq!(garbage(&storage), [(7, 1, orphaned, 90), (8, 1, orphaned, 90)]);
    let discarded = storage.read(|view| view.garbage(BlockId(7))).unwrap();
    let holders: Vec<_> = discarded.run.placed(BlockId(7)).collect();
    assert_eq!(holders, [ServerId(1), ServerId(3)]);
    assert_eq!(
        apply_op(&mut storage, discard_orphans(&[(7, &[2])])),
        none,
        "it is garbage now"
    );
    // After its release the block is reported again, and becomes garbage again.
    apply_op(&mut storage, release(&[7])).unwrap();
    assert_eq!(
        apply_op(&mut storage, discard_orphans(&[(7, &[2])])),
        Ok(Outcome::OrphansDiscarded { blocks: 1 })
    );
}

#[test]
fn an_allocation_never_reuses_a_discarded_block() {
    let (_dir, mut storage) = state_after([]);
    // A DataServer of another cluster reports block numbers that this cluster has not used yet.
    let foreign = discard_orphans(&[(1, &[1]), (2, &[1])]);
    assert_eq!(
        apply_op(&mut storage, foreign.clone()),
        Ok(Outcome::OrphansDiscarded { blocks: 0 })
    );
    let answer = apply_op(&mut storage, allocate("/f", 4, 4, &[1, 2]));
    assert_eq!(allocated(answer), (2, 1));
    assert_eq!(
        apply_op(&mut storage, foreign),
        Ok(Outcome::OrphansDiscarded { blocks: 0 })
    );
    let answer = apply_op(&mut storage, allocate("/g", 4, 4, &[1, 2]));
    assert_eq!(allocated(answer), (3, 2));
    assert_eq!(garbage(&storage), []);
}
