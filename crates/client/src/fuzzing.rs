//! The fuzz target of this crate. `minfs::fuzzing` explains it.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

use crate::names::{escape, escape_typed, unescape};

type Target = fn(&[u8]);

/// All targets, by name.
pub const TARGETS: [(&str, Target); 1] = [("local_name", local_name)];

/// Checks that `escape` and `unescape` are inverses of each other, in both directions.
fn local_name(data: &[u8]) {
    let local = OsStr::from_bytes(data);
    let escaped = escape(local);
    assert_eq!(unescape(&escaped), local);
    assert_eq!(
        escaped.split('/').count(),
        data.split(|byte| *byte == b'/').count()
    );
    assert!(escaped.len() <= 3 * data.len());
    // An escaped name is a local name, too.
    assert_eq!(unescape(&escape(OsStr::new(&escaped))), *escaped);
    let stored = String::from_utf8_lossy(data);
    assert_eq!(escape(&unescape(&stored)), stored);
    assert_eq!(escape_typed(OsStr::new(&*stored)), stored);
}

#[cfg(test)]
include!("../../../fuzz/replay.rs");
