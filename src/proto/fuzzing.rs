//! The fuzz targets of this crate. `minfs::fuzzing` explains them.

use minfs_input::pem::{self, Block, PemKind};

use crate::objects::object_keys::{MAX_KEY_BYTES, Meaning, names_of, path_of, stamp_of, version_id};
use crate::path::CleanPath;

type Target = fn(&[u8]);

/// All targets, by name.
pub const TARGETS: [(&str, Target); 2] = [("object_key", object_key), ("pem", pem)];

/// Checks that every object key maps to a clean path that maps back to the key. Each `*` in the input expands to 61
/// letters, so that short inputs also produce long components.
fn object_key(data: &[u8]) {
    let text = String::from_utf8_lossy(data).replace('*', &"x".repeat(61));
    let key = &text[..text.floor_char_boundary(MAX_KEY_BYTES)];
    // `Meaning::of` must accept any name, because programs other than the S3 gateway can store arbitrary names.
    let _ = Meaning::of(key);
    assert!(stamp_of(key).is_none_or(|stamp| version_id(stamp) == key));
    if key.contains('\0') {
        return;
    }
    let path = path_of(key);
    assert_eq!(
        CleanPath::parse(&path).as_ref().map(CleanPath::as_str),
        Ok(&*path)
    );
    let names: Vec<_> = key.split('/').flat_map(names_of).collect();
    assert_eq!(names, path[1..].split('/').collect::<Vec<_>>());
    let parts = names.iter().map(|name| match Meaning::of(name) {
        Meaning::Part(part) => format!("{part}/"),
        Meaning::Beginning(piece) => piece.to_owned(),
        Meaning::Itself | Meaning::Uploads => panic!("{key:?} has the name {name}"),
    });
    assert_eq!(parts.collect::<String>(), format!("{key}/"));
}

/// Checks that parsed PEM blocks survive being written and parsed again, and that the parser drops no block of a file
/// that it accepts.
fn pem(data: &[u8]) {
    for content in [
        PemKind::Certificates,
        PemKind::Chain,
        PemKind::Key,
        PemKind::Lists,
    ] {
        let Ok(blocks) = pem::parse(data, content) else {
            continue;
        };
        let written: String = blocks.iter().map(Block::to_pem).collect();
        assert!(pem::parse(written.as_bytes(), content).as_ref() == Ok(&blocks));
        if matches!(content, PemKind::Certificates | PemKind::Lists) && !data.contains(&b'#') {
            let is_begin = |part: &&[u8]| matches!(*part, b"-BEGIN CERT" | b"-BEGIN X509");
            assert!(data.windows(11).filter(is_begin).count() <= blocks.len());
        }
    }
}

#[cfg(test)]
include!("../../fuzz/replay.rs");
