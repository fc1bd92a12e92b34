//! The history, restores and erasures agree with an oracle that copies the whole tree after each operation.
//!
//! `tests/undo/main.py` does the work, and takes the arguments in `MINFS_UNDO`.

use super::crossings::run_model;

#[test]
fn undo_has_its_nine_properties() {
    run_model("tests/undo/main.py", "MINFS_UNDO");
}
