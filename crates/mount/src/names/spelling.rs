//! Decides how programs see a name that is not valid UTF-8. Only the names that the kernel sends and receives pass
//! through this module; the rest of the mount always works with the original bytes.

use std::borrow::Cow;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

use minfs_client::names::{shorten, unescape};

/// The option that selects [`Spelling::Stored`].
pub(crate) const UTF8_NAMES: &str = "utf8_names";

#[derive(Clone, Copy, Default)]
pub(crate) enum Spelling {
    /// Programs see the bytes with which the name was created.
    #[default]
    Original,
    /// Programs see the escaped name that the cluster stores. Samba ends a listing at a name that is not UTF-8.
    Stored,
}

impl Spelling {
    /// Returns the original bytes of a name or a path that the kernel has sent.
    pub(crate) fn original(self, given: &OsStr) -> Cow<'_, OsStr> {
        match (self, given.to_str()) {
            (Self::Stored, Some(text)) => unescape(text).into(),
            _ => given.into(),
        }
    }

    /// Returns the form in which the kernel knows the name or the path `original`.
    pub(crate) fn shown(self, original: &OsStr) -> Cow<'_, OsStr> {
        match self {
            Self::Original => original.into(),
            Self::Stored => {
                let names = original.as_bytes().split(|byte| *byte == b'/');
                let stored = Vec::from_iter(names.map(|name| shorten(OsStr::from_bytes(name)).0));
                Cow::Owned(stored.join("/").into())
            }
        }
    }
}
