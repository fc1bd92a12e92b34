//! Supports names that are valid on Linux (up to 255 bytes) but too long for the cluster once escaped. Escaping turns
//! each byte that is not valid UTF-8 into three bytes.
//!
//! The cluster stores such a name as a prefix plus a hash. An extended attribute of the file contains the full name for
//! listings. The attribute is set before the file gets the name.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;

use minfs_client::Node;
use minfs_client::names::{self, shorten, unescape, whole_name_attribute};

use crate::inodes::ChildName;

/// Returns the full, unescaped name that a directory listing shows for `node`.
pub(crate) fn local_name(node: &Node) -> Box<OsStr> {
    names::local_name(&node.name, |key| Some(node.extended.get(key)?)).into()
}

impl ChildName {
    pub(crate) fn new(parent: u64, local: &OsStr) -> Self {
        let (name, is_shortened) = shorten(local);
        Self {
            parent,
            name: name.into(),
            whole: is_shortened.then(|| Arc::from(local)),
        }
    }

    /// Returns the full, unescaped name, as the kernel knows it.
    pub(crate) fn local_name(&self) -> Box<OsStr> {
        self.whole
            .as_deref()
            .map_or_else(|| unescape(&self.name).into(), Box::from)
    }

    /// Returns the extended attribute that stores the full name, or `None` if the name was not shortened.
    pub(crate) fn attribute(&self) -> Option<(String, Vec<u8>)> {
        let whole = self.whole.as_ref()?.as_bytes().to_vec();
        Some((whole_name_attribute(&self.name)?, whole))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Clusters store the shortened names, so the way of shortening a name must never change.
    #[test]
    fn a_name_of_255_escaped_bytes_fits_and_comes_back() {
        let local = OsStr::from_bytes(&[0xff; 255]);
        let place = ChildName::new(1, local);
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
        assert_eq!(
            ChildName::new(1, OsStr::from_bytes(&[0xff; 85])).attribute(),
            None
        );
    }
}
