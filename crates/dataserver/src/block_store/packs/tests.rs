use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::PathBuf;

use bytes::Bytes;
use proptest::prelude::*;
use tempfile::TempDir;

use super::super::tests::{bytes, get, inventory, put, temporary, wait};
use super::super::{BlockStore, ReadError};
use super::*;

mod model;
mod speed;

/// Blocks with fewer bytes are packed.
const PACKED_BELOW: u64 = 2000;

/// A pack is full at this size, so that a few blocks need several.
const PACK_SIZE: u32 = 8000;

/// The pack directories in which to inject a failure: either a full disk on write, or a failed flush.
static FAILING: Mutex<BTreeSet<(PathBuf, io::ErrorKind)>> = Mutex::new(BTreeSet::new());

pub(super) fn fail_if_asked(pack: &Path, kind: io::ErrorKind) -> io::Result<()> {
    let asked = (pack.parent().unwrap().to_owned(), kind);
    if FAILING.lock().unwrap().remove(&asked) {
        return Err(io::Error::new(kind, "it fails for a test"));
    }
    Ok(())
}

fn fail_next(dir: &TempDir, kind: io::ErrorKind) {
    FAILING.lock().unwrap().insert((dir.path().join(FOLDER), kind));
}

fn fail_next_flush(dir: &TempDir) {
    fail_next(dir, io::ErrorKind::Other);
}

fn open(dir: &TempDir) -> BlockStore {
    BlockStore::open_with(dir.path(), Some(0), PACKED_BELOW, Some(PACK_SIZE)).unwrap()
}

/// Simulates the disk after a crash: all flushed data is present, but the newest pack has no footer.
fn crashed(dir: &TempDir) -> TempDir {
    let copy = TempDir::new().unwrap();
    copy_dir(dir.path(), copy.path());
    copy
}

/// A new store with the blocks 1 to `count`, of 1,000 bytes each.
fn with_blocks(count: u64) -> (TempDir, BlockStore) {
    let (dir, store) = temporary(open);
    for id in 1..=count {
        put(&store, id, &bytes(1000, id as u8));
    }
    (dir, store)
}

fn copy_dir(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let to = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy_dir(&entry.path(), &to);
        } else {
            _ = fs::copy(entry.path(), to).unwrap();
        }
    }
}

fn compact(store: &BlockStore) {
    while let Some(mut compaction) = store.compact().unwrap() {
        while compaction.step().unwrap().is_some() {}
    }
}

fn pack(dir: &TempDir, number: u32) -> PathBuf {
    file::path(&dir.path().join(FOLDER), number)
}

fn packs(dir: &TempDir) -> Vec<u32> {
    file::numbers(&dir.path().join(FOLDER)).unwrap()
}

fn contents(dir: &TempDir, number: u32) -> Contents {
    let pack = PackFile::open(&dir.path().join(FOLDER), number).unwrap();
    pack.unwrap().contents().unwrap()
}

fn flip(path: &Path, at: usize) {
    let mut content = fs::read(path).unwrap();
    content[at] ^= 0x10;
    fs::write(path, content).unwrap();
}

#[test]
fn blocks_that_are_put_together_share_a_flush() {
    let (dir, store) = temporary(open);
    let blocks = (1..=5).map(|id| (BlockId(id), vec![bytes(1000, id as u8).into()]));
    assert!(
        wait(store.put_unchecked(blocks.collect()))
            .iter()
            .all(Result::is_ok)
    );
    put(&store, 6, b"later");
    let groups: Vec<u32> = contents(&dir, 1).heads.iter().map(|head| head.group).collect();
    assert!(
        groups[..5].iter().all(|group| *group == groups[0]) && groups[5] > groups[0],
        "{groups:?}"
    );
    let deleted = wait(store.delete_all([1, 9, 3].map(BlockId).to_vec()));
    assert_eq!(
        deleted.into_iter().map(Result::unwrap).collect::<Vec<_>>(),
        [true, false, true]
    );
    let heads = contents(&dir, 1).heads;
    assert!(heads.len() == 8 && heads[6].group == heads[7].group, "{heads:?}");
    assert_eq!(store.inventory(), inventory(&[2, 4, 5, 6], &[]));
}

/// A pack may reuse the disk space of an earlier pack, so valid records of that pack can follow its end.
#[test]
fn records_of_an_earlier_pack_in_the_same_space_do_not_count() {
    let dirs = [TempDir::new().unwrap(), TempDir::new().unwrap()];
    for (dir, data) in dirs.iter().zip([&bytes(500, 1), &bytes(500, 2)]) {
        let store = open(dir);
        put(&store, 1, data);
        put(&store, 2, data);
    }
    let [old, new] = dirs.each_ref().map(|dir| fs::read(pack(dir, 1)).unwrap());
    let second = contents(&dirs[1], 1).heads[1].offset as usize;
    fs::write(pack(&dirs[1], 1), [&new[..second], &old[second..]].concat()).unwrap();
    let store = open(&dirs[1]);
    assert_eq!(store.inventory(), inventory(&[1], &[]));
    assert_eq!(get(&store, 1).unwrap(), bytes(500, 2));
}

#[test]
fn a_damaged_record_does_not_hide_later_ones() {
    let (dir, _store) = with_blocks(4);
    let heads = contents(&dir, 1).heads;
    // The head of a record, its data, and the size of the record.
    for (at, expected) in [
        (8, inventory(&[1, 3, 4], &[])),
        (500, inventory(&[1, 3, 4], &[2])),
        (20, inventory(&[1, 3, 4], &[])),
    ] {
        let copy = crashed(&dir);
        flip(&pack(&copy, 1), heads[1].offset as usize + at);
        let store = open(&copy);
        assert_eq!(store.inventory(), expected, "{at}");
        for id in [1, 3, 4] {
            assert_eq!(get(&store, id).unwrap(), bytes(1000, id as u8));
        }
    }
}

#[test]
fn a_torn_record_does_not_replace_the_block_after_a_second_crash() {
    let (dir, store) = temporary(open);
    put(&store, 1, b"acknowledged");
    let group = [1, 2].map(|id| (BlockId(id), vec![bytes(1000, 1).into()]));
    wait(store.put_unchecked(group.to_vec()));
    for clean_restarts in 0..2 {
        let torn = crashed(&dir);
        flip(&pack(&torn, 1), contents(&dir, 1).heads[1].offset as usize + 500);
        (0..clean_restarts).for_each(|_| open(&torn).close());
        let store = open(&torn);
        put(&store, 3, b"later");
        assert_eq!(get(&open(&crashed(&torn)), 1).unwrap(), b"acknowledged");
    }
}

#[test]
fn after_a_failed_flush_a_new_pack_goes_on() {
    let (dir, store) = temporary(open);
    put(&store, 1, b"one");
    put(&store, 2, b"two");
    let failing = || {
        fail_next_flush(&dir);
        let blocks = [2, 3].map(|id| (BlockId(id), vec![Bytes::from_static(b"lost")]));
        wait(store.put_unchecked(blocks.to_vec()))
    };
    for result in failing() {
        assert!(result.unwrap_err().to_string().contains("it fails for a test"));
    }
    fail_next_flush(&dir);
    wait(store.delete(BlockId(1))).unwrap_err();
    let check = |store: &BlockStore, good: &[u64]| {
        assert_eq!(store.inventory(), inventory(good, &[]));
        assert_eq!(
            (get(store, 1).unwrap(), get(store, 2).unwrap()),
            (b"one".to_vec(), b"two".to_vec())
        );
    };
    check(&store, &[1, 2]);
    put(&store, 4, b"four");
    assert_eq!(packs(&dir), [1, 2, 3]);
    assert_eq!(contents(&dir, 1).heads.len(), 2);
    check(&store, &[1, 2, 4]);
    check(&open(&crashed(&dir)), &[1, 2, 4]);
}

#[test]
fn a_full_disk_can_be_emptied() {
    let (dir, store) = with_blocks(20);
    fail_next(&dir, io::ErrorKind::StorageFull);
    let full = |store: &BlockStore| {
        let put = wait(store.put_unchecked(vec![(BlockId(30), vec![Bytes::from_static(b"x")])]));
        assert_eq!(put[0].as_ref().unwrap_err().kind(), io::ErrorKind::StorageFull);
    };
    full(&store);
    let before = packs(&dir);
    put(&store, 20, b"the pack goes on");
    assert_eq!(packs(&dir), before);
    store.close();

    // Only the reserve is left.
    let store = BlockStore::open_with(dir.path(), Some(u64::MAX), PACKED_BELOW, Some(PACK_SIZE)).unwrap();
    full(&store);
    wait(store.delete_all((3..=20).map(BlockId).collect()))
        .into_iter()
        .for_each(|result| _ = result.unwrap());
    let (size, _) = store.packed_bytes();
    compact(&store);
    assert!(store.packed_bytes().0 < size / 2);
    assert_eq!(store.inventory(), inventory(&[1, 2], &[]));
}

#[test]
fn a_damaged_block_is_known_until_it_is_replaced_or_deleted() {
    let (dir, store) = with_blocks(4);
    for head in &contents(&dir, 1).heads[1..] {
        flip(&pack(&dir, 1), head.offset as usize + 500);
        std::assert_matches!(get(&store, head.block.0), Err(ReadError::Damaged { .. }));
        std::assert_matches!(get(&store, head.block.0), Err(ReadError::Corrupt(_)));
    }
    assert_eq!(store.inventory(), inventory(&[1], &[2, 3, 4]));
    let dir = crashed(&dir);
    let store = open(&dir);
    assert_eq!(store.inventory(), inventory(&[1], &[2, 3, 4]));
    put(&store, 2, b"good again");
    put(&store, 3, &bytes(3000, 0));
    wait(store.delete(BlockId(4))).unwrap();
    store.close();
    let store = open(&dir);
    assert_eq!(store.inventory(), inventory(&[1, 2, 3], &[]));
    assert_eq!(get(&store, 2).unwrap(), b"good again");
    assert_eq!(get(&store, 3).unwrap(), bytes(3000, 0));
}

#[test]
fn compaction_keeps_blocks_readers_and_needed_tombstones() {
    let (dir, store) = with_blocks(35);
    assert_eq!(packs(&dir), [1, 2, 3, 4, 5]);
    // One block of the first pack is deleted, and nearly all of the third one, which is damaged as well.
    let third: Vec<_> = contents(&dir, 3).heads;
    let damaged = third[0];
    let dead = &third[2..];
    wait(store.delete(BlockId(1))).unwrap();
    for head in dead {
        wait(store.delete(head.block)).unwrap();
    }
    flip(&pack(&dir, 3), damaged.offset as usize + 500);
    let mut reader = store.read(third[1].block).unwrap();
    compact(&store);
    assert_eq!(packs(&dir), [1, 2, 4, 5]);
    assert_eq!(
        reader.next(usize::MAX).unwrap().concat(),
        bytes(1000, third[1].block.0 as u8)
    );
    let mut good: Vec<u64> = (2..=35).collect();
    good.retain(|id| *id != damaged.block.0 && dead.iter().all(|head| head.block.0 != *id));
    let expected = inventory(&good, &[damaged.block.0]);
    assert_eq!(store.inventory(), expected);

    // The tombstones must outlive the first pack, which still contains the deleted block.
    for id in good.iter().filter(|id| **id > 20) {
        wait(store.delete(BlockId(*id))).unwrap();
    }
    put(&store, 50, &bytes(1999, 0));
    for id in 51..60 {
        put(&store, id, &bytes(1999, 0));
        wait(store.delete(BlockId(id))).unwrap();
    }
    compact(&store);
    let left = packs(&dir);
    assert!(left[0] == 1 && !left.contains(&5), "{left:?}");
    good.retain(|id| *id <= 20);
    good.push(50);
    let tombstones = |dir: &TempDir| {
        let heads = packs(dir)
            .into_iter()
            .flat_map(|number| contents(dir, number).heads);
        heads
            .filter(|head| head.block == BlockId(1) && head.length.is_none())
            .count()
    };
    assert_eq!(tombstones(&dir), 1);
    assert_eq!(
        open(&crashed(&dir)).inventory(),
        inventory(&good, &[damaged.block.0])
    );
}

#[test]
fn a_crash_during_a_compaction_brings_no_deleted_block_back() {
    let (dir, store) = with_blocks(12);
    for id in 3..=7 {
        wait(store.delete(BlockId(id))).unwrap();
    }
    let first = fs::read(pack(&dir, 1)).unwrap();
    compact(&store);
    assert!(!packs(&dir).contains(&1));
    store.close();
    // The copies were flushed, and the old pack was not removed yet.
    fs::write(pack(&dir, 1), first).unwrap();
    let store = open(&dir);
    assert_eq!(store.inventory(), inventory(&[1, 2, 8, 9, 10, 11, 12], &[]));
    for id in [1, 2] {
        wait(store.delete(BlockId(id))).unwrap();
    }
    for id in 20..60 {
        put(&store, id, &bytes(1000, 0));
        wait(store.delete(BlockId(id))).unwrap();
    }
    let begun = crashed(&dir);
    compact(&store);
    for dir in [&dir, &begun] {
        let copy = crashed(dir);
        let store = open(&copy);
        assert_eq!(store.inventory(), inventory(&[8, 9, 10, 11, 12], &[]));
        compact(&store);
        assert!(!packs(&copy).contains(&1));
        store.close();
        assert_eq!(open(&copy).inventory(), inventory(&[8, 9, 10, 11, 12], &[]));
    }
}

#[test]
fn a_removed_or_truncated_pack_is_noticed() {
    let (dir, store) = with_blocks(20);
    let heads = [1, 2, 3].map(|number| contents(&dir, number).heads);
    fs::remove_file(pack(&dir, 1)).unwrap();
    let cut = File::options().write(true).open(pack(&dir, 2)).unwrap();
    cut.set_len(heads[1][3].offset.into()).unwrap();
    // This is the pack that receives new blocks.
    fs::remove_file(pack(&dir, 3)).unwrap();
    let found = store.rescan().unwrap();
    assert_eq!(found.vanished, heads[0].len() + heads[2].len());
    assert_eq!(found.damaged, heads[1].len() - 3);
    put(&store, 30, b"new");
    let counts = (4, heads[1].len() - 3);
    assert_eq!(store.counts(), counts);
    assert_eq!(open(&crashed(&dir)).counts(), counts);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    /// One wrong bit anywhere in a pack harms one block at most, whether the DataServer runs, was stopped, or has crashed.
    #[test]
    fn a_wrong_bit_harms_one_block(
        sizes in prop::collection::vec(0_usize..1999, 1..12),
        at in any::<prop::sample::Index>(),
        bit in 0_u8..8,
        when in 0..3,
    ) {
        let (dir, store) = temporary(open);
        for (id, size) in (1..).zip(&sizes) {
            put(&store, id, &bytes(*size, id as u8));
        }
        let damage = |dir: &TempDir| {
            let all = packs(dir);
            let path = pack(dir, all[at.index(all.len())]);
            let mut content = fs::read(&path).unwrap();
            let at = at.index(content.len());
            content[at] ^= 1_u8 << bit;
            fs::write(path, content).unwrap();
        };
        let copy = crashed(&dir);
        let store = match when {
            0 => {
                damage(&dir);
                store
            }
            1 => {
                store.close();
                damage(&dir);
                open(&dir)
            }
            _ => {
                damage(&copy);
                open(&copy)
            }
        };
        let mut lost = 0;
        for (id, size) in (1..).zip(&sizes) {
            match get(&store, id) {
                Ok(data) => prop_assert!(data == bytes(*size, id as u8), "block {} is wrong", id),
                Err(_) => lost += 1,
            }
        }
        prop_assert!(lost <= 1, "{} blocks are lost", lost);
        prop_assert_eq!(store.counts().0, sizes.len() - lost);
    }
}
