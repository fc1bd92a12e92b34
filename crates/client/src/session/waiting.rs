//! One change in the queue of a session, and its conversion to the steps of a request.
//!
//! The content of a closed file is normally uploaded to DataServers. If they are slow or unavailable, the content is
//! sent through the Raft log instead, as one `Write` per [`MAX_INLINE_BYTES`]. A change that was already reported to
//! its program as done therefore depends only on the MetaServers.

use std::sync::Arc;

use minfs_proto::blocks::MAX_INLINE_BYTES;
use minfs_proto::v1::write_range::Source;
use minfs_proto::v1::{self, Expected, Step, Time, Write, WriteRange};
use tokio::sync::oneshot;

use crate::files::{Files, Patch, Staged};
use crate::{Operation, Outcome, Result};

#[derive(Debug)]
pub(super) struct QueuedChange {
    pub operation: Operation,
    pub time: Time,
    pub expected: Expected,
    pub answer: Option<oneshot::Sender<Result<Outcome>>>,
    /// The bytes of a `Write` whose caller does not wait for the commit. `staged` says where they are stored.
    pub content: Option<Arc<(Files, Patch)>>,
    pub staged: Option<Staged>,
    /// Whether the content is sent inline in several parts instead of being uploaded to DataServers. `content` then
    /// holds the parts that are not committed yet.
    pub is_in_parts: bool,
    /// Whether the content has already been prepared for a request. If the change did not fit into that request, the
    /// next request is sent without delay.
    pub is_due: bool,
    /// The error message if the change's content could not be stored.
    pub failure: Option<String>,
    pub was_sent: bool,
    /// Whether this change must be sent in a request of its own, because it may have caused a whole batch to be
    /// refused.
    pub goes_alone: bool,
}

/// Returns whether `patch` writes the whole content of a file that is still empty, and is too large for one inline
/// `Write`.
pub(super) fn has_parts(patch: &Patch) -> bool {
    patch.ahead_in.is_some() && matches!(&patch.content[..], [(_, data)] if data.len() > MAX_INLINE_BYTES)
}

/// Returns what remains of a multi-part patch after its first inline part. The remainder is sent as an append, because
/// the quota that the session has booked covers it only in that form.
fn rest_of(patch: &Patch) -> Option<Patch> {
    let (offset, data) = patch.content.first().filter(|_| has_parts(patch))?;
    let mut rest = Patch {
        content: vec![(offset + MAX_INLINE_BYTES as u64, data.slice(MAX_INLINE_BYTES..))],
        appends: true,
        ..patch.clone()
    };
    (rest.write.amends, rest.write.is_same_save) = (true, true);
    Some(rest)
}

fn first_part_of(
    Patch {
        mut write,
        content,
        appends,
        ..
    }: Patch,
) -> Write {
    write
        .ranges
        .extend(content.into_iter().map(|(offset, data)| WriteRange {
            offset: (!appends).then_some(offset),
            source: Some(Source::Content(data.slice(..data.len().min(MAX_INLINE_BYTES)))),
        }));
    write
}

impl QueuedChange {
    pub fn new(operation: Operation, time: Time) -> Self {
        QueuedChange {
            operation,
            time,
            expected: Expected::default(),
            answer: None,
            content: None,
            staged: None,
            is_in_parts: false,
            is_due: false,
            failure: None,
            was_sent: false,
            goes_alone: false,
        }
    }

    pub fn needs_staging(&self) -> bool {
        self.content.is_some() && self.staged.is_none() && !self.is_in_parts
    }

    /// Returns the request steps for this change, each with its approximate size in bytes.
    pub fn steps(&self, has_returned: bool) -> Vec<(Step, usize)> {
        let step = |mut operation: Operation| {
            if let Operation::Write(write) = &mut operation {
                self.staged.iter().for_each(|staged| staged.add_to(write));
                write.content_crc32c = content_crc32c(write);
            }
            let bytes = 64 + operation.encoded_len();
            let operation = Some(operation);
            let step = Step {
                operation: Some(v1::Operation { operation }),
                time: Some(self.time),
                has_returned,
                expected: Some(self.expected).filter(|it| *it != Expected::default()),
            };
            (step, bytes)
        };
        match self.content.as_ref().filter(|_| self.is_in_parts) {
            Some(content) => std::iter::successors(Some(content.1.clone()), rest_of)
                .map(|patch| step(Operation::Write(first_part_of(patch))))
                .collect(),
            None => vec![step(self.operation.clone())],
        }
    }

    /// Records that the first remaining step of this change is committed. Returns whether more steps remain.
    pub fn advance(&mut self) -> bool {
        let content = self.content.as_deref().filter(|_| self.is_in_parts);
        let Some((files, rest)) = content.and_then(|(files, patch)| Some((files.clone(), rest_of(patch)?)))
        else {
            return false;
        };
        self.operation = Operation::Write(rest.write.clone());
        self.content = Some(Arc::new((files, rest)));
        true
    }

    /// Switches between uploading the content to DataServers and sending it inline, after the servers have refused the
    /// current method.
    pub fn change_way(&mut self) {
        self.is_in_parts =
            self.staged.take().is_some() && self.content.as_ref().is_some_and(|it| has_parts(&it.1));
    }

    pub fn tell(self, result: Result<Outcome>) {
        if let Some(answer) = self.answer {
            let _ = answer.send(result);
        }
    }
}

/// Returns the checksum of the inline content of `write`, or `None` if it has none.
fn content_crc32c(write: &Write) -> Option<u32> {
    let contents = write.ranges.iter().filter_map(|range| match &range.source {
        Some(Source::Content(content)) => Some(content),
        Some(_) | None => None,
    });
    contents.fold(None, |crc32c, content| {
        Some(crc32c::crc32c_append(crc32c.unwrap_or(0), content))
    })
}
