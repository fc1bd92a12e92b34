//! Names of up to 255 bytes that are too long for the cluster, because bytes that are not UTF-8 take three bytes there.
//!
//! The cluster gets the beginning of such a name and a digest. An extended attribute of the file has the whole name for listings. It
//! is set before the file gets the name.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;

use minfs_client::Node;
use minfs_client::names::{escape, unescape};
use minfs_client::proto::path::MAX_NAME_BYTES;
use sha2::{Digest, Sha256};

use crate::inodes::Place;

/// The hexadecimal digits of the digest.
const DIGITS: usize = 32;

/// The extended attribute for a shortened name. A file with hard links can have several.
fn attribute_of(name: &str) -> Option<String> {
    let (_, digest) = name.rsplit_once('~')?;
    (digest.len() == DIGITS).then(|| format!("mount.name.{digest}"))
}

/// The name in the cluster, and whether it is shortened.
fn cluster_name(local: &OsStr) -> (String, bool) {
    let name = escape(local);
    if name.len() <= MAX_NAME_BYTES || local.len() > MAX_NAME_BYTES {
        return (name, false);
    }
    let digest = Sha256::digest(local.as_bytes());
    let digest: String = digest[..DIGITS / 2]
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect();
    let beginning = &name[..name.floor_char_boundary(MAX_NAME_BYTES - DIGITS - 1)];
    (format!("{beginning}~{digest}"), true)
}

/// The name that a listing shows for `node`.
pub(crate) fn local_name(node: &Node) -> Box<OsStr> {
    let whole = attribute_of(&node.name).and_then(|attribute| node.extended.get(&attribute));
    match whole
        .map(|whole| OsStr::from_bytes(whole))
        .filter(|whole| cluster_name(whole).0 == node.name)
    {
        Some(whole) => whole.into(),
        None => unescape(&node.name).into(),
    }
}

impl Place {
    pub(crate) fn new(parent: u64, local: &OsStr) -> Self {
        let (name, is_shortened) = cluster_name(local);
        Self {
            parent,
            name: name.into(),
            whole: is_shortened.then(|| Arc::from(local)),
        }
    }

    /// The name for the kernel.
    pub(crate) fn local_name(&self) -> Box<OsStr> {
        self.whole
            .as_deref()
            .map_or_else(|| unescape(&self.name).into(), Box::from)
    }

    /// The extended attribute that a file with this name needs.
    pub(crate) fn attribute(&self) -> Option<(String, Vec<u8>)> {
        let whole = self.whole.as_ref()?.as_bytes().to_vec();
        Some((attribute_of(&self.name)?, whole))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// These names are stored in clusters, so they never change.
    #[test]
    fn a_name_of_255_escaped_bytes_fits_and_comes_back() {
        let local = OsStr::from_bytes(&[0xff; 255]);
        let place = Place::new(1, local);
        assert_eq!(
            *place.name,
            "\u{efff}".repeat(74) + "~299e8a432bfff7d46b9af5796a3114bb"
        );
        let node = Node {
            name: place.name.to_string(),
            extended: place.attribute().into_iter().collect(),
            ..Node::default()
        };
        assert_eq!(&*local_name(&node), local);
        assert_eq!(Place::new(1, OsStr::from_bytes(&[0xff; 85])).attribute(), None);
    }
}
