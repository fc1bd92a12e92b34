//! Local names as names in the cluster, and back. A local name is any bytes; a name in the cluster is UTF-8.
//!
//! A byte that is not part of a UTF-8 character is written as the private-use character U+EF00 plus its value:
//! `caf\xe9` becomes `caf\u{efe9}`. A local name that looks like the result of this is escaped once more: each of these
//! characters is written as its three bytes. Every other name stays as it is.
//!
//! Invariant: [`escape`] and [`unescape`] are inverse to each other for all input. So two names never become one, in
//! either direction, also if a program stored private-use characters without knowing this rule.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::{OsStrExt, OsStringExt};

use minfs_proto::path::MAX_NAME_BYTES;
use sha2::{Digest, Sha256};

/// An escaped byte becomes the code point `BASE` plus its value. Only bytes from 0x80 upwards are escaped.
const BASE: u32 = 0xEF00;

/// Converts a local name, which may contain any bytes, to its UTF-8 name in the cluster. A path, such as the target of
/// a link, is escaped component by component.
///
/// An escaped byte takes three bytes, so the result can exceed the maximum length of a name.
///
/// ```
/// use std::ffi::OsStr;
/// use std::os::unix::ffi::OsStrExt;
///
/// use minfs_client::names::{escape, unescape};
///
/// let latin1 = OsStr::from_bytes(b"caf\xe9");
/// assert_eq!(escape(latin1), "caf\u{efe9}");
/// assert_eq!(unescape("caf\u{efe9}"), latin1);
/// ```
pub fn escape(local: &OsStr) -> String {
    let parts = local.as_bytes().split(|byte| *byte == b'/');
    let parts = parts.map(|part| match str::from_utf8(part) {
        Ok(text) if original(text).is_none() => text.to_owned(),
        Ok(_) | Err(_) => encode(part),
    });
    parts.collect::<Vec<_>>().join("/")
}

/// Converts a name or path in the cluster to its local form. This is the inverse of [`escape`].
pub fn unescape(name: &str) -> OsString {
    let parts = name.split('/');
    let parts = parts.map(|part| original(part).unwrap_or_else(|| part.into()));
    OsString::from_vec(parts.collect::<Vec<_>>().join(&b'/'))
}

/// The number of hexadecimal digits of the digest in a shortened name.
const DIGITS: usize = 32;

/// Returns the name under which a mount stores the local name `local`, and whether that name was shortened.
///
/// A valid local name can exceed the limit of 255 bytes once it is escaped. The stored name then consists of a prefix
/// and a digest, and the mount keeps the full name in the extended attribute [`whole_name_attribute`].
pub fn shorten(local: &OsStr) -> (String, bool) {
    let name = escape(local);
    if name.len() <= MAX_NAME_BYTES || local.len() > MAX_NAME_BYTES {
        return (name, false);
    }
    let digest = minfs_security::hex(&Sha256::digest(local.as_bytes())[..DIGITS / 2]);
    let beginning = &name[..name.floor_char_boundary(MAX_NAME_BYTES - DIGITS - 1)];
    (format!("{beginning}~{digest}"), true)
}

/// Returns the name of the extended attribute that holds the full form of the shortened `name`, or `None` if `name`
/// does not look shortened. A file with hard links can have several such attributes.
pub fn whole_name_attribute(name: &str) -> Option<String> {
    let (_, digest) = name.rsplit_once('~')?;
    (digest.len() == DIGITS).then(|| format!("mount.name.{digest}"))
}

/// The local name that a mount shows. `attribute` looks up an extended attribute of the file.
pub fn local_name<'a>(name: &str, attribute: impl FnOnce(&str) -> Option<&'a [u8]>) -> OsString {
    let whole = whole_name_attribute(name)
        .and_then(|key| attribute(&key))
        .map(OsStr::from_bytes);
    whole
        .filter(|whole| shorten(whole).0 == name)
        .map_or_else(|| unescape(name), OsStr::to_owned)
}

/// Converts a cluster path that a user typed. Components that are valid UTF-8 stay unchanged, because they are names as
/// listings show them. Other components are escaped.
pub fn escape_typed(path: &OsStr) -> String {
    let parts = path.as_bytes().split(|byte| *byte == b'/');
    let parts = parts.map(|part| str::from_utf8(part).map_or_else(|_| encode(part), str::to_owned));
    parts.collect::<Vec<_>>().join("/")
}

/// Undoes one level of escaping. Returns `None` unless `name` is the result of escaping a non-UTF-8 name one or more
/// times.
fn original(name: &str) -> Option<Vec<u8>> {
    if !name.chars().any(|c| byte_of(c).is_some()) {
        return None;
    }
    let bytes = decode(name);
    // The recursion ends, because `bytes` is shorter than `name`.
    let needs_escape = str::from_utf8(&bytes).map_or(true, |text| original(text).is_some());
    (needs_escape && encode(&bytes) == name).then_some(bytes)
}

fn encode(bytes: &[u8]) -> String {
    let escaped = |byte: &u8| char::from_u32(BASE + u32::from(*byte));
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            match byte_of(c) {
                Some(_) => text.extend(c.encode_utf8(&mut [0; 4]).as_bytes().iter().filter_map(escaped)),
                None => text.push(c),
            }
        }
        text.extend(chunk.invalid().iter().filter_map(escaped));
    }
    text
}

fn decode(text: &str) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(text.len());
    for c in text.chars() {
        match byte_of(c) {
            Some(byte) => bytes.push(byte),
            None => bytes.extend(c.encode_utf8(&mut [0; 4]).as_bytes()),
        }
    }
    bytes
}

fn byte_of(c: char) -> Option<u8> {
    let byte = u8::try_from(u32::from(c).checked_sub(BASE)?).ok()?;
    (!byte.is_ascii()).then_some(byte)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// These names are stored in clusters, so they never change.
    #[test]
    fn only_what_is_not_utf8_or_looks_escaped_is_changed() {
        for (local, name) in [
            ("café/\u{e000}\u{ef2f}".as_bytes(), "café/\u{e000}\u{ef2f}"),
            (b"caf\xe9", "caf\u{efe9}"),
            (b"/../\xff\x80/a", "/../\u{efff}\u{ef80}/a"),
            ("\u{efe9}".as_bytes(), "\u{efee}\u{efbf}\u{efa9}"),
            // Escaping never produces this name, because its bytes would be the valid UTF-8 "é".
            ("\u{efc3}\u{efa9}".as_bytes(), "\u{efc3}\u{efa9}"),
        ] {
            let local = OsStr::from_bytes(local);
            assert_eq!((escape(local).as_str(), &*unescape(name)), (name, local));
        }
        let typed = OsStr::from_bytes(b"/\xee\xbf\xa9/\xe9");
        assert_eq!(escape_typed(typed), "/\u{efe9}/\u{efe9}");
    }

    /// Bytes that form the private-use characters, and other characters.
    const BYTES: [u8; 8] = [0xee, 0xbe, 0xbf, 0xa9, 0xc3, 0xff, b'a', b'/'];

    proptest! {
        #[test]
        fn names_come_back_in_both_directions(bytes in prop::collection::vec(prop::sample::select(&BYTES[..]), 0..7)) {
            let mut local = OsString::from_vec(bytes.clone());
            let each = bytes.iter().map(|byte| encode(&[*byte]));
            let mut name: String = each.collect();
            for _ in 0..3 {
                prop_assert_eq!(&unescape(&escape(&local)), &local);
                prop_assert_eq!(&escape(&unescape(&name)), &name);
                (local, name) = (encode(local.as_bytes()).into(), encode(name.as_bytes()));
            }
        }
    }
}
