//! Composed files by example. Random histories compare them with the model.

use RefusalKind::{FailedPrecondition, NotFound};

use crate::storage::tests::*;

/// A file `/f` of `size` bytes in one block.
fn with_file(dir: &Path, size: u64) -> Storage {
    let mut storage = with_servers(dir);
    apply_op(&mut storage, stage("/f", size, size, &[1, 2])).unwrap();
    apply_op(&mut storage, finalize_staged("/f", 2, size, 1)).unwrap();
    storage
}

#[test]
fn a_composed_file_has_a_largest_number_of_pieces_and_of_bytes() {
    let (_dir, mut storage) = temporary(|dir| with_file(dir, 4));
    apply_op(&mut storage, join("/many", &["/f"; 1024])).unwrap();
    assert_eq!(find(&storage, "/many").unwrap().size, 4096);
    let too_many = "a composed file can have at most 1024 pieces: /more";
    let cases = vec![(join("/more", &["/many", "/f"]), FailedPrecondition, too_many)];
    assert_refused(&mut storage, cases);

    let (_dir, mut storage) = temporary(|dir| with_file(dir, 1 << 62));
    // The sum of five sizes does not fit into 64 bits.
    let too_large = "a file can have less than 2^63 bytes: /more";
    for count in [2, 5] {
        let cases = vec![(join("/more", &vec!["/f"; count]), FailedPrecondition, too_large)];
        assert_refused(&mut storage, cases);
    }
}

#[test]
fn what_is_deleted_forever_leaves_nothing_although_a_snapshot_has_it() {
    let (_dir, mut storage) = state_after([
        mkdir("/d"),
        stage("/d/f", 4, 4, &[1, 2]),
        finalize_staged("/d/f", 3, 4, 1),
        snapshot_of("s", Stamp::PRESENT),
        remove("/d", true),
    ]);
    let forever = delete_forever("/d", false);
    apply_op(&mut storage, forever.clone()).unwrap();
    apply_op(&mut storage, reclaim(10, Stamp(0))).unwrap();
    let tables = soundness::decoded(&dump(&storage));
    assert_eq!(
        (tables.past.len(), tables.runs.len(), tables.garbage.len()),
        (0, 0, 1)
    );
    assert_refused(&mut storage, vec![(forever, NotFound, "not found: /d")]);
}
