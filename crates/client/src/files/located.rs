//! Finds the blocks of a file. Those of a large file come page by page, so that its size does not decide how much memory a
//! reader takes.
//!
//! Invariant: all pages have the content that was located first, also if the file is replaced meanwhile.

use futures::stream::{self, BoxStream, StreamExt, TryStreamExt};
use minfs_proto::blocks::MAX_BLOCK_BYTES;
use minfs_proto::v1::{Block, LocatePageResponse, LocateResponse, Node};

use super::{Files, TransferError};
use crate::client::missing_content;
use crate::{Client, Reason};

/// The largest block, in bytes: blocks are held in memory.
const MAX_BLOCK_SIZE: u64 = 1 << 30;

/// A file in the cluster.
#[derive(Debug)]
pub(super) struct Located {
    pub(super) node: Node,
    /// All of them, or the first page.
    pub(super) blocks: Vec<Block>,
    /// The bytes in a full block, if `blocks` has all.
    pub(super) block_size: u64,
    pub(super) needs_rewrite: bool,
    /// The client that found it, if there are more pages.
    rest: Option<Client>,
}

/// A block and its place in the file.
#[derive(Clone, Debug)]
pub(super) struct Placed {
    pub(super) block: Block,
    /// Its number, from 0.
    pub(super) index: u64,
    /// Where it begins, in bytes.
    pub(super) offset: u64,
}

impl Placed {
    /// Where it ends, in bytes.
    pub(super) fn end(&self) -> u64 {
        self.offset.saturating_add(self.block.size)
    }
}

/// Blocks in the order of the file. None is empty. After a rewrite, a block may begin before the last one has ended.
pub(super) type Blocks = BoxStream<'static, Result<Placed, TransferError>>;

/// Consecutive blocks with their places. The write of an empty file has a block without content, which is left out.
pub(super) fn placed(
    blocks: impl IntoIterator<Item = Block>,
    index: u64,
    mut offset: u64,
) -> impl Iterator<Item = Placed> {
    let all = (index..).zip(blocks).map(move |(index, block)| {
        let placed = Placed { block, index, offset };
        offset = placed.end();
        placed
    });
    all.filter(|placed| placed.block.size > 0)
}

impl Located {
    /// The block of a small file.
    pub(super) fn only_block(&self) -> Option<&Block> {
        match &self.blocks[..] {
            [block] if (1..=MAX_BLOCK_BYTES as u64).contains(&block.size) && self.rest.is_none() => {
                Some(block)
            }
            _ => None,
        }
    }

    /// The blocks that have the bytes `from..to` of the file at `path`.
    pub(super) fn blocks_in(&self, path: &str, from: u64, to: u64) -> Blocks {
        let (mut skipped, mut offset) = (0, 0);
        while let Some(block) = self
            .blocks
            .get(skipped)
            .filter(|block| offset + block.size <= from)
        {
            (skipped, offset) = (skipped + 1, offset + block.size);
        }
        let first = placed(self.blocks[skipped..].iter().cloned(), skipped as u64, offset);
        let first: Vec<_> = first.take_while(|placed| placed.offset < to).collect();
        let next = first.last().map_or(from, Placed::end);
        let first = stream::iter(first).map(Ok);
        let Some(client) = self.rest.clone() else {
            return first.boxed();
        };
        let (file, to) = (
            (client, path.to_owned(), self.node.clone()),
            to.min(self.node.size),
        );
        let pages = stream::try_unfold((file, next), move |(file, next)| async move {
            if next >= to {
                return Ok::<_, TransferError>(None);
            }
            let page = page(&file.0, &file.1, &file.2, next).await?;
            // The reader notices that bytes are missing.
            let Some(end) = page.last().map(Placed::end).filter(|end| *end > next) else {
                return Ok(None);
            };
            let wanted = page
                .into_iter()
                .filter(move |placed| placed.end() > next && placed.offset < to);
            Ok(Some((stream::iter(wanted).map(Ok), (file, end))))
        });
        first.chain(pages.try_flatten()).boxed()
    }
}

async fn page(client: &Client, path: &str, node: &Node, offset: u64) -> Result<Vec<Placed>, TransferError> {
    match client.locate_page(path.into(), node, offset).await {
        Ok(LocatePageResponse {
            blocks,
            offset,
            index,
        }) => {
            check_sizes(path, &blocks)?;
            Ok(placed(blocks, index, offset).collect())
        }
        Err(error) if error.reason() == Some(Reason::ConditionFailed) => Err(changed(path)),
        Err(error) => Err(error.into()),
    }
}

pub(super) fn changed(path: &str) -> TransferError {
    TransferError::Changed(format!("{path} was changed during the transfer"))
}

fn check_sizes(path: &str, blocks: &[Block]) -> Result<(), TransferError> {
    match blocks.iter().find(|block| block.size > MAX_BLOCK_SIZE) {
        None => Ok(()),
        Some(Block { id, size, .. }) => Err(TransferError::DataServers(format!(
            "{path}: block {id} has {size} bytes, more than {MAX_BLOCK_SIZE}"
        ))),
    }
}

impl Files {
    /// The attributes and the first blocks of a file.
    pub(super) async fn locate_first(&self, path: &str) -> Result<Located, TransferError> {
        let mut located = located(path, self.requests.locate(&self.client, path).await?)?;
        let sizes = located.blocks.iter().map(|block| block.size);
        let is_whole = sizes.fold(0, u64::saturating_add) >= located.node.size;
        // A shorter list is that of a damaged file.
        let is_page =
            located.blocks.len() == minfs_proto::blocks::PAGE_BLOCKS && !self.client.options().legacy_server;
        located.rest = (is_page && !is_whole).then(|| self.client.clone());
        Ok(located)
    }

    /// The attributes and all blocks of a file.
    pub(super) async fn locate(&self, path: &str) -> Result<Located, TransferError> {
        match self.locate_first(path).await? {
            Located { rest: Some(_), .. } => located(path, self.client.locate(path).await?),
            whole => Ok(whole),
        }
    }
}

pub(super) fn located(path: &str, answer: LocateResponse) -> Result<Located, TransferError> {
    check_sizes(path, &answer.blocks)?;
    Ok(Located {
        node: answer.node.ok_or_else(|| missing_content("Locate"))?,
        blocks: answer.blocks,
        block_size: answer.block_size,
        needs_rewrite: answer.needs_rewrite,
        rest: None,
    })
}
