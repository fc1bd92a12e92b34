//! The last step of writing a new file: the commit that makes its content visible.
//!
//! | size of the content | how the content is sent |
//! |---|---|
//! | up to 16 KiB | inline: to the MetaServers, inside the commit request |
//! | up to 256 KiB | to DataServers, in a round that batches many small files |
//! | larger | to DataServers, before the commit |
//!
//! A file of up to 16 KiB also goes into a round if the MetaServers refuse inline content, or if the rounds are busy
//! anyway.

use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::join;
use minfs_proto::blocks::MAX_INLINE_BYTES;
use minfs_proto::v1::{AttributeChange, Compose, Condition, Finalize, Put};

use super::destination::Destination;
use super::upload::{Upload, Written};
use super::{Result, Work};
use crate::client::missing_content;
use crate::files::{Content, Files, TransferError};
use crate::namespace::changes::{checked, finalization, finalized, putting};
use crate::{Error, Operation, Reason};

/// The options of [`Files::create`] and [`Files::edit`].
#[derive(Debug, Clone, Default)]
pub struct WriteOptions {
    /// A hint for how many bytes will be written. With this hint, the writer reserves only that much quota and buffers
    /// less data.
    pub size: Option<u64>,
    /// The attributes of the new version. Attributes that are not set keep their current values.
    pub attributes: AttributeChange,
    /// The version that the file must have at the commit. With `None`, [`Files::create`] replaces any version, and
    /// [`Files::edit`] requires the version that it opened.
    pub condition: Option<Condition>,
}

/// A version that a [`Writer`](super::Writer) has committed.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Committed {
    /// The file's new version, as in [`Node::version`](crate::Node::version). A later write can use it as its
    /// condition.
    pub version: u64,
    /// The size of the file in bytes.
    pub size: u64,
    /// The hexadecimal MD5 digest of the file. It is `None` after an edit of an existing file, because an edit does not
    /// read the whole file.
    pub md5: Option<String>,
    /// The number of new blocks with fewer replicas than wanted. The servers create the missing ones.
    pub under_replicated_blocks: u64,
}

/// The parameters of a commit: everything about the new file version except its content.
pub(super) struct Commit {
    pub(super) to: Destination,
    /// How many bytes will be written, if that is known.
    pub(super) size: Option<u64>,
    pub(super) attributes: AttributeChange,
    pub(super) condition: Option<Condition>,
    /// The MD5 digest that the content must match, and the name of the source for the error message.
    pub(super) md5: Option<(String, PathBuf)>,
    /// An operation that is applied atomically with the commit: either both succeed, or neither does.
    pub(super) then: Option<Operation>,
}

impl Commit {
    pub(super) fn new(to: Destination, options: WriteOptions) -> Self {
        Self {
            to,
            size: options.size,
            attributes: options.attributes,
            condition: options.condition,
            md5: None,
            then: None,
        }
    }

    pub(super) fn of(to: Destination, content: &Content) -> Self {
        Self {
            to,
            size: content.size,
            attributes: content.attributes.clone(),
            condition: content.condition,
            md5: content.md5.clone().map(|md5| (md5, content.name.clone())),
            then: None,
        }
    }
}

impl Files {
    /// Returns whether a new file of `size` bytes should be sent inline, inside the request to the MetaServers.
    pub(super) fn goes_inline(&self, size: u64) -> bool {
        size <= MAX_INLINE_BYTES as u64
            && !self.options.read_back
            && !self.client.options().legacy_server
            && self.requests.contents_are_taken()
    }

    /// Uploads and commits a small file, either inline in the request to the MetaServers, or in a batch of small files
    /// (round).
    pub(super) async fn publish_small(self: Arc<Self>, commit: Commit, data: Bytes) -> Result<Committed> {
        let bytes = data.len();
        let rounds = &self.requests.rounds;
        let needs_block = !self.goes_inline(bytes as u64);
        if !needs_block && !rounds.are_busy() {
            return self.publish(&commit, &Written::inline(data)).await;
        }
        let given_up = || Error::OutcomeUnknown("the request was given up".to_owned());
        let files = self.clone();
        let put = async move {
            let written = upload(files.clone(), &commit, data.clone());
            let (written, md5) = join(written, files.requests.rounds.md5(data)).await;
            let mut written = written?;
            written.md5 = md5.ok_or_else(given_up)?;
            files.publish(&commit, &written).await
        };
        rounds.run(bytes, needs_block, put).await.ok_or_else(given_up)?
    }

    /// Commits `written` as the file's new content. If the MetaServers refuse inline content, stores it on DataServers
    /// and commits again.
    pub(super) fn publish<'a>(&'a self, commit: &'a Commit, written: &'a Written) -> Work<'a, Committed> {
        Box::pin(async move {
            if let Some((expected, name)) = &commit.md5
                && !expected.eq_ignore_ascii_case(&written.md5)
            {
                let name = name.display();
                let md5 = &written.md5;
                let why = format!("{name}: damaged: MD5 {md5} instead of {expected}");
                return Err(TransferError::Damaged(why));
            }
            let operation = |condition| operation(commit, written, condition);
            let version = match &commit.then {
                None => self.commit(&commit.to, commit.condition, &operation).await,
                Some(then) => {
                    let steps = vec![operation(commit.condition)?, then.clone()];
                    let outcomes = self.client.change_all(steps).await;
                    let first = |all: Vec<_>| all.into_iter().next().ok_or_else(|| missing_content("Change"));
                    outcomes.and_then(first).and_then(finalized)
                }
            };
            let version = match (version, &written.inline) {
                (Err(error), Some(data)) if takes_no_content(&error) => {
                    let mut blocks = upload(Arc::new(self.clone()), commit, data.clone()).await?;
                    blocks.md5.clone_from(&written.md5);
                    let committed = self.publish(commit, &blocks).await?;
                    self.requests.contents_were_refused();
                    return Ok(committed);
                }
                (version, _) => version?,
            };
            written.keep();
            Ok(Committed {
                version,
                size: written.size(),
                md5: Some(written.md5.clone()),
                under_replicated_blocks: written.under_replicated_blocks,
            })
        })
    }
}

/// Uploads the content of a small file to DataServers, without computing its MD5.
fn upload(files: Arc<Files>, commit: &Commit, data: Bytes) -> Work<'static, Written> {
    let upload = Upload::new(files, commit.to.target.clone(), &|_| ());
    Box::pin(upload.finish_with(data))
}

/// Builds the operation that commits `written`: `Put` for inline content, `Finalize` for one allocation, and `Compose`
/// for several.
fn operation(commit: &Commit, written: &Written, condition: Option<Condition>) -> crate::Result<Operation> {
    let target = commit.to.target.clone();
    let attributes = Some(commit.attributes.clone());
    let md5 = written.md5.clone();
    let crc32c = written.crc32c();
    match (&written.inline, &written.allocations[..]) {
        (Some(content), _) => {
            let put = Put {
                content: content.clone(),
                md5,
                crc32c,
                attributes,
                condition,
                ..Put::default()
            };
            putting(target, put)
        }
        (None, [allocated]) => {
            let finalize = Finalize {
                size: written.size(),
                md5,
                crc32c: Some(crc32c),
                attributes,
                condition,
                block_checksums: written.block_checksums(),
                ..Finalize::default()
            };
            finalization(target, allocated, finalize)
        }
        (None, _) => Ok(Operation::Compose(Compose {
            target: Some(checked(target)?),
            parts: written.parts().collect(),
            block_checksums: written.block_checksums(),
            md5,
            crc32c: Some(crc32c),
            attributes,
            condition,
        })),
    }
}

/// Returns whether `error` may mean only that the MetaServers refuse inline content, so that writing to DataServers
/// could still succeed.
fn takes_no_content(error: &Error) -> bool {
    // Content that is larger than the cluster's block size is an invalid argument. If the request really is invalid,
    // the fallback through DataServers reports that, too.
    matches!(
        error.reason(),
        Some(Reason::InlineRefused | Reason::InvalidArgument)
    )
}
