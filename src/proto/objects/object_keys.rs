//! Keys of objects as paths. The S3 gateway stores an object under the path that this module gives its key, and
//! MetaServers list directories as keys.
//!
//! A key is any text, and the path of `a/b.txt` is `a/b.txt`. Only what cannot be a path is written differently, always with
//! names that begin with `%`:
//!
//! | key | path |
//! |---|---|
//! | `a` beside `a/b` | `a/%self` |
//! | an empty part, `.`, `..` | `%`, `%.`, `%..` |
//! | a part over 255 bytes | directories `%~…` with up to 250 bytes each, and the rest |
//! | a part that looks like one of these | with one more `%` at its beginning |
//!
//! Invariant: two keys never have the same path, and a path stands for one key at most.

use std::borrow::Cow;

use crate::path::MAX_NAME_BYTES;

/// The maximum length of an object key, in bytes.
pub const MAX_KEY_BYTES: usize = 1024;

/// The file name for an object whose key is also a directory. For example, if `a/b` exists, the object `a` is stored as
/// `a/%self`.
pub const ITSELF: &str = "%self";

/// The directory inside a bucket that holds the parts of unfinished multipart uploads.
pub const UPLOADS: &str = "%uploads";

/// The file whose history records the deleted versions that still need an event. Its history is never thinned out.
pub const ERASED: &str = ".erased";

/// The extended attribute of a directory that exists only because the key of an object leads through it. Every other
/// directory is an object itself, with a slash at the end of its key.
pub const IMPLICIT: &str = "s3.implicit";

/// The file name for an object whose key ends with a slash: the content of `a/` is stored as `a/%`. If the object is
/// empty, the directory alone represents it.
pub const FOLDER: &str = "%";

/// The extended attribute of a bucket's directory that says whether its objects have versions: `Enabled` or `Suspended`.
pub const VERSIONING: &str = "s3.versioning";

/// The extended attribute of a bucket's directory with its lifecycle rules, as JSON.
pub const LIFECYCLE: &str = "s3.lifecycle";

/// The extended attribute of a bucket's directory with its CORS rules, as JSON.
pub const CORS: &str = "s3.cors";

/// The extended attribute of a bucket's directory with its tags, as JSON.
pub const BUCKET_TAGS: &str = "s3.tags";

/// The extended attribute of a bucket's directory with its event notification rules, as JSON.
pub const NOTIFICATION: &str = "s3.notification";

/// The extended attributes that configure a bucket. Copying a directory does not copy them.
pub const BUCKET_SETTINGS: [&str; 5] = [VERSIONING, LIFECYCLE, CORS, BUCKET_TAGS, NOTIFICATION];

/// The value of `Node::access` for an undeleted bucket whose restore has not finished, so that it may still contain
/// newer files. Gateways cannot parse this value, and therefore deny all requests.
pub const RESTORING: &[u8] = br#"{"restoring":true}"#;

/// Returns whether a [`LIFECYCLE`] value contains a rule that expires noncurrent versions. Setting, changing or
/// removing such a value needs the right to administer. Gateways apply such rules only if this function returns `true`,
/// so unusual JSON spelling cannot bypass the check.
pub fn expires_versions(lifecycle: &[u8]) -> bool {
    const FIELD: &[u8] = b"\"noncurrent_days\"";
    lifecycle.windows(FIELD.len()).any(|part| part == FIELD)
}

/// The extended attribute with the headers, metadata and tags of an object, as JSON. Gateways of the release 0.3.0 put the
/// version id there, too.
pub const ATTRIBUTES: &str = "s3";

/// The extended attribute with the sizes of an object's parts, if they are too many for [`ATTRIBUTES`]: each as an unsigned LEB128.
/// 10,000 parts of up to 5 GiB take 50,000 bytes at most, and all attributes of a file may have 65,536.
pub const PART_SIZES: &str = "s3.parts";

/// The extended attribute with a copy of the object's public ACL, which proves that an administrator of the bucket has set
/// that ACL. Any writer can change [`ATTRIBUTES`], but the MetaServers accept this attribute only from such an administrator.
pub const APPROVED_ACL: &str = "s3.approved";

/// Returns whether an [`ATTRIBUTES`] value belongs to an object that is encrypted with a customer-provided key (SSE-C).
/// User-supplied text cannot cause a false match, because its quotes are escaped and a tag's value is never a JSON
/// object.
pub fn is_sealed(attributes: &[u8]) -> bool {
    const FIELD: &[u8] = b"\"sealed\":{";
    attributes.windows(FIELD.len()).any(|part| part == FIELD)
}

/// Returns whether an [`ATTRIBUTES`] value belongs to an object whose content comes from a multipart upload.
pub fn is_multipart(attributes: &[u8]) -> bool {
    const FIELDS: [&[u8]; 2] = [b"\"parts\":[", b"\"has_packed_parts\":true"];
    FIELDS
        .iter()
        .any(|field| attributes.windows(field.len()).any(|part| part == *field))
}

/// The fields of [`ATTRIBUTES`] that may change while a version is locked, or noncurrent.
pub const CHANGING_FIELDS: [&str; 2] = ["acl", "tags"];

/// The extended attribute of a file that a gateway of the release 0.3.0 creates and deletes at once, to get a delete marker.
pub const MARKED: &str = "s3.marked";

/// The id of the version that was stored while versioning was not enabled.
pub const NULL: &str = "null";

/// Returns the S3 version id of the object version or delete marker that was created by the change with this stamp
/// (change number).
pub fn version_id(stamp: u64) -> String {
    format!("{stamp:016x}")
}

/// Extracts the stamp (change number) from an S3 version id. Returns `None` if `id` is not in the format of
/// [`version_id`].
pub fn stamp_of(id: &str) -> Option<u64> {
    let stamp = u64::from_str_radix(id, 16).ok();
    stamp.filter(|stamp| version_id(*stamp) == id)
}

/// The range of special moments that select an object version instead of a time. The moment `VERSION_MOMENTS.start + s`
/// selects the version that was stored at the stamp `s`. Any call that takes a moment can therefore read a version,
/// even one that is older than the history.
pub const VERSION_MOMENTS: std::ops::Range<u64> = 1 << 63..(1 << 63) + (1 << 61);

/// The name prefix of a directory that holds one piece of a key component that is too long for a file name.
const LONG: &str = "%~";

/// The maximum length in bytes of one piece of an overlong key component.
const PIECE: usize = 250;

/// The minimum length in bytes of a piece that is cut off an overlong key component. Pieces are cut at character
/// boundaries, and a character has up to four bytes.
const LEAST_PIECE: usize = PIECE - 3;

/// What a name in a directory means in a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Meaning<'n> {
    /// The name represents this component of the key, or the end of an overlong component.
    Part(&'n str),
    /// The name is a piece of an overlong component, which the names inside this directory continue.
    Beginning(&'n str),
    /// The name is [`ITSELF`]: the object whose key is the path of the parent directory.
    Itself,
    /// The name is [`UPLOADS`]: the directory of unfinished multipart uploads.
    Uploads,
}

impl Meaning<'_> {
    /// Decodes the name of a directory entry into the part of an S3 object key that it represents.
    pub fn of(name: &str) -> Meaning<'_> {
        match name {
            ITSELF => Meaning::Itself,
            UPLOADS => Meaning::Uploads,
            name if !is_reserved(name) => Meaning::Part(name),
            name => match name.strip_prefix(LONG) {
                Some(piece) => Meaning::Beginning(piece),
                None => Meaning::Part(&name[1..]),
            },
        }
    }
}

/// Returns whether `name` looks like one of the special names that start with `%`, so that a key component with this
/// text must be escaped.
pub fn is_reserved(name: &str) -> bool {
    let rest = name.trim_start_matches('%');
    rest.len() < name.len()
        && match rest {
            "" | "." | ".." | "self" | "uploads" => true,
            _ => rest.starts_with('~') && rest.len() > LEAST_PIECE,
        }
}

/// Appends to `path` the names that represent one component of a key, each preceded by a slash.
pub fn push_part(path: &mut String, mut part: &str) {
    let is_quoted = |part: &str| matches!(part, "" | "." | "..") || is_reserved(part);
    while part.len() + usize::from(is_quoted(part)) > MAX_NAME_BYTES {
        let piece = &part[..part.floor_char_boundary(PIECE)];
        path.extend(["/", LONG, piece]);
        part = &part[piece.len()..];
    }
    path.push('/');
    if is_quoted(part) {
        path.push('%');
    }
    path.push_str(part);
}

/// Returns the path of a key relative to its bucket, with a leading slash. The key `a/` gives `/a/%`, but that file
/// exists only if the object has content; an empty object is the directory `/a` itself.
pub fn path_of(key: &str) -> String {
    let mut path = String::with_capacity(key.len() + 1);
    key.split('/').for_each(|part| push_part(&mut path, part));
    path
}

/// Returns whether a directory with this name can be used as a bucket. The rule is looser than in AWS, because users
/// also create directories without S3; the name only has to be usable in a URL.
pub fn is_bucket_name(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    (1..=255).contains(&name.len())
        && name.bytes().all(is_allowed)
        && name.starts_with(|first: char| first.is_ascii_alphanumeric())
}

/// Converts a path relative to its bucket to the object key, without a leading slash. Returns `None` if the path
/// belongs to an unfinished multipart upload.
pub fn key_of(path: &str) -> Option<String> {
    let mut key = String::new();
    for name in path.split('/').filter(|name| !name.is_empty()) {
        match Meaning::of(name) {
            Meaning::Part(part) => key.extend([part, "/"]),
            Meaning::Beginning(piece) => key.push_str(piece),
            Meaning::Itself => (),
            Meaning::Uploads => return None,
        }
    }
    key.pop();
    Some(key)
}

/// Returns a hash of an object's location. The object's ACL stores this hash, and applies only at that location.
/// `inode` is the bucket's inode, or `None` for a bucket that was created before state format 15.
pub fn acl_place(inode: Option<u64>, bucket: &str, key: &str) -> String {
    let inode = inode.map(|inode| format!("/{inode}/")).unwrap_or_default();
    format!(
        "{:032x}",
        xxhash_rust::xxh3::xxh3_128(format!("{inode}{bucket}/{key}").as_bytes())
    )
}

/// Returns the file names that represent one component of a key. An overlong component needs several names.
pub fn names_of(part: &str) -> Vec<Cow<'_, str>> {
    if part.len() < MAX_NAME_BYTES && !matches!(part, "" | "." | "..") && !is_reserved(part) {
        return vec![part.into()];
    }
    let mut path = String::new();
    push_part(&mut path, part);
    path[1..].split('/').map(|name| name.to_owned().into()).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::path::{CleanPath, MAX_PATH_BYTES};

    /// The key of a path, by the meanings of its names.
    fn key_of(path: &str) -> String {
        let mut key = String::new();
        let mut joined = true;
        for name in path[1..].split('/') {
            if !std::mem::take(&mut joined) {
                key.push('/');
            }
            match Meaning::of(name) {
                Meaning::Part(part) => key.push_str(part),
                Meaning::Beginning(piece) => {
                    key.push_str(piece);
                    joined = true;
                }
                other => panic!("{name}: {other:?}"),
            }
        }
        key
    }

    fn assert_has_a_path(key: &str) {
        let path = path_of(key);
        let clean = CleanPath::parse(&path).unwrap();
        assert_eq!(clean.as_str(), path, "{key:?}");
        assert_eq!(key_of(&path), key);
        let names: Vec<_> = key.split('/').flat_map(names_of).collect();
        assert_eq!(names, path[1..].split('/').collect::<Vec<_>>());
    }

    #[test]
    fn usual_keys_are_their_paths() {
        for key in [
            "a", "a/b.txt", "100%", "%20", "%a/~", "...", "ä/ö", "self", "%~short",
        ] {
            assert_eq!(path_of(key), format!("/{key}"));
            assert_has_a_path(key);
        }
    }

    #[test]
    fn what_cannot_be_a_path_is_written_differently() {
        for (key, path) in [
            ("a/", "/a/%"),
            ("/a", "/%/a"),
            ("a//b", "/a/%/b"),
            ("./../x", "/%./%../x"),
            ("%", "/%%"),
            ("%self/%%", "/%%self/%%%"),
            ("%uploads", "/%%uploads"),
        ] {
            assert_eq!(path_of(key), path);
            assert_has_a_path(key);
        }
    }

    #[test]
    fn the_longest_keys_have_paths() {
        let long = "x".repeat(MAX_KEY_BYTES);
        let looks_long = format!("%~{}", "y".repeat(253));
        let all = [
            "/".repeat(MAX_KEY_BYTES),
            "./".repeat(MAX_KEY_BYTES / 2),
            "%/".repeat(MAX_KEY_BYTES / 2),
            "😀".repeat(MAX_KEY_BYTES / 4),
            path_of(&long)[1..].to_owned(),
            looks_long.clone(),
            looks_long[..254].to_owned(),
            "x".repeat(255),
            "x".repeat(256),
            long,
        ];
        for key in all {
            assert_has_a_path(&key);
            assert!(
                path_of(&key).len() < MAX_PATH_BYTES * 3 / 4,
                "there is room for the bucket"
            );
        }
    }

    proptest! {
        #[test]
        fn every_key_has_a_path_of_its_own(key in "([%./~a😀]|self|uploads|b{240,260}){1,12}") {
            assert_has_a_path(&key);
        }
    }
}
