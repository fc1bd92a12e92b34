//! Conversions and helpers for building the messages of `minfs.proto` and `blocks.proto`.

use std::ops::Range;

use tonic::Status;

use crate::errors::causes::FailureKind;
use crate::{blocks, dfs, v1};

/// Builds the result for a block that could not be stored.
impl From<Status> for blocks::WriteResult {
    fn from(status: Status) -> Self {
        blocks::WriteResult {
            code: status.code() as u32,
            message: status.message().to_owned(),
            cause: FailureKind::of(&status)
                .and_then(FailureKind::word)
                .unwrap_or_default()
                .to_owned(),
            ..blocks::WriteResult::default()
        }
    }
}

/// Builds the result for a block that could not be read.
impl From<Status> for blocks::ReadResult {
    fn from(status: Status) -> Self {
        blocks::ReadResult {
            code: status.code() as u32,
            message: status.message().to_owned(),
            ..blocks::ReadResult::default()
        }
    }
}

/// Builds a target whose path is resolved from the root directory.
impl<T: AsRef<str> + ?Sized> From<&T> for v1::Target {
    fn from(path: &T) -> Self {
        v1::Target {
            directory: 0,
            path: path.as_ref().to_owned(),
        }
    }
}

impl v1::ByteRange {
    /// Resolves this range to byte offsets in a file of `size` bytes. A range without an offset means the last `length`
    /// bytes.
    pub fn within(&self, size: u64) -> Range<u64> {
        let start = self.offset.unwrap_or(size.saturating_sub(self.length)).min(size);
        start..start.saturating_add(self.length).min(size)
    }
}

impl From<Range<u64>> for v1::ByteRange {
    fn from(range: Range<u64>) -> Self {
        v1::ByteRange {
            offset: Some(range.start),
            length: range.end.saturating_sub(range.start),
        }
    }
}

/// Converts a file type of the legacy protocol, which has no symbolic links.
impl From<dfs::FileType> for v1::Kind {
    fn from(kind: dfs::FileType) -> Self {
        match kind {
            dfs::FileType::Directory => v1::Kind::Directory,
            dfs::FileType::File | dfs::FileType::Unknown | dfs::FileType::Volume => v1::Kind::File,
        }
    }
}

impl v1::Version {
    /// Returns the target that finds this version of a timeline at the moment `at`, whatever has become of its directory.
    pub fn place(&self) -> v1::Target {
        let name = self.node.as_ref().map_or("", |node| &node.name);
        v1::Target {
            directory: self.directory,
            path: if name.is_empty() { "/" } else { name }.to_owned(),
        }
    }
}

impl v1::Condition {
    /// The condition that the file does not exist yet.
    pub const MISSING: Self = v1::Condition { version: 0 };
}
