//! Decides how programs see a name that is not valid UTF-8. Only the names that the kernel sends and receives pass
//! through this module; the rest of the mount always works with the original bytes.

use std::borrow::Cow;
use std::ffi::OsStr;

use minfs_client::names::{shorten, unescape};

use crate::inodes::ChildName;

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
    /// Returns the entry of `parent` that the kernel means by `given`.
    pub(crate) fn place(self, parent: u64, given: &OsStr) -> ChildName {
        match self {
            Self::Original => ChildName::new(parent, given),
            Self::Stored => ChildName::new(parent, &given.to_str().map_or_else(|| given.into(), unescape)),
        }
    }

    /// Returns the name under which the kernel knows `original`.
    pub(crate) fn shown(self, original: &OsStr) -> Cow<'_, OsStr> {
        match self {
            Self::Original => original.into(),
            Self::Stored => Cow::Owned(shorten(original).0.into()),
        }
    }
}
