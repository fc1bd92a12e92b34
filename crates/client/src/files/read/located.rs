//! Finds the blocks of a file. Those of a large file come page by page, so that its size does not decide how much memory a
//! reader takes.
//!
//! Invariant: all pages have the content that was located first, also if the file is replaced meanwhile.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use minfs_proto::v1::{Block, Handle, LocateResponse, Node};

use crate::client::missing_content;
use crate::files::TransferError;
use crate::files::blocks::stored_blocks;
use crate::namespace::has_tickets;
use crate::{Client, Reason};

/// The largest block, in bytes: blocks are held in memory.
const MAX_BLOCK_SIZE: u64 = 1 << 30;

/// How long tickets are valid at least. A new page is cheaper than a new ticket for each read.
const TICKETS_VALID: Duration = Duration::from_secs(15 * 60);

/// One version of a file in the cluster.
#[derive(Debug)]
pub(super) struct Located {
    /// What error messages call it.
    pub(super) name: String,
    pub(super) node: Node,
    /// The bytes in a full block, if `first` has all blocks.
    pub(super) block_size: u64,
    pub(super) needs_rewrite: bool,
    /// The blocks that came with `node`.
    pub(super) first: Arc<Page>,
    /// The page that was asked for last.
    recent: Mutex<Arc<Page>>,
    /// Who knows other pages, and of which file. The inode is 0 if it was opened by its name.
    origin: Option<(Client, Handle)>,
}

/// Consecutive blocks of a file.
#[derive(Debug)]
pub(super) struct Page {
    pub(super) blocks: Vec<Block>,
    /// Where each block begins in the file, and where the last one ends.
    bounds: Vec<u64>,
    /// The number of the first block in the file, from 0.
    index: u64,
    /// When its tickets came, if it has any.
    ticketed: Option<Instant>,
}

/// A block and its place in the file.
pub(super) struct Placed<'p> {
    pub(super) block: &'p Block,
    pub(super) index: u64,
    /// Where it begins, in bytes.
    pub(super) offset: u64,
}

impl Page {
    fn new(name: &str, blocks: Vec<Block>, index: u64, offset: u64) -> Result<Arc<Page>, TransferError> {
        let mut bounds = vec![offset];
        for Block { id, size, .. } in &blocks {
            if *size > MAX_BLOCK_SIZE {
                let why = format!("{name}: block {id} has {size} bytes, more than {MAX_BLOCK_SIZE}");
                return Err(TransferError::DataServers(why));
            }
            bounds.push(bounds[bounds.len() - 1].saturating_add(*size));
        }
        let ticketed = blocks.iter().any(has_tickets).then(Instant::now);
        Ok(Arc::new(Page {
            blocks,
            bounds,
            index,
            ticketed,
        }))
    }

    /// Where its last block ends in the file.
    pub(super) fn end(&self) -> u64 {
        self.bounds[self.blocks.len()]
    }

    /// The block with this byte of the file.
    pub(super) fn block_at(&self, byte: u64) -> Option<Placed<'_>> {
        let number = self
            .bounds
            .partition_point(|bound| *bound <= byte)
            .checked_sub(1)?;
        Some(Placed {
            block: self.blocks.get(number)?,
            index: self.index.saturating_add(number as u64),
            offset: self.bounds[number],
        })
    }

    fn has_old_tickets(&self) -> bool {
        self.ticketed.is_some_and(|since| since.elapsed() > TICKETS_VALID)
    }
}

impl Located {
    /// `origin`: the client that got `answer`, and the file. Without it, no other blocks are ever asked for.
    pub(super) fn new(
        name: String,
        answer: LocateResponse,
        origin: Option<(Client, Handle)>,
    ) -> Result<Located, TransferError> {
        let first = Page::new(&name, answer.blocks, answer.index, answer.offset)?;
        Ok(Located {
            name,
            node: answer.node.ok_or_else(|| missing_content("Locate"))?,
            block_size: answer.block_size,
            needs_rewrite: answer.needs_rewrite,
            recent: Mutex::new(first.clone()),
            first,
            // Such a server has no versions, so it could answer with the blocks of another content.
            origin: origin.filter(|(client, _)| !client.options().legacy_server),
        })
    }

    fn recent(&self) -> MutexGuard<'_, Arc<Page>> {
        self.recent.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A page with this byte, unless the file has no block there.
    pub(super) async fn page_at(&self, byte: u64) -> Result<Arc<Page>, TransferError> {
        let known = [self.recent().clone(), self.first.clone()];
        match known.into_iter().find(|page| page.block_at(byte).is_some()) {
            Some(page) if page.has_old_tickets() => Ok(self.ask(byte).await.unwrap_or(page)),
            Some(page) => Ok(page),
            None => self.ask(byte).await,
        }
    }

    /// Whether this byte is somewhere else than in the replicas of `block`: these were moved, or the file was rewritten.
    ///
    /// # Errors
    /// [`TransferError::Changed`]: the cluster does not have this version any more.
    pub(super) async fn has_moved(&self, byte: u64, block: &Block) -> Result<bool, TransferError> {
        match self.ask(byte).await {
            Ok(page) => Ok(page
                .block_at(byte)
                .is_some_and(|now| is_elsewhere(block, now.block))),
            Err(changed @ TransferError::Changed(_)) => Err(changed),
            Err(stale) if stale.reason() == Some(Reason::StaleHandle) => Err(stale),
            // The error of the read says more.
            Err(_) => Ok(false),
        }
    }

    async fn ask(&self, byte: u64) -> Result<Arc<Page>, TransferError> {
        let Some((client, file)) = &self.origin else {
            return Ok(self.first.clone());
        };
        let page = match client.locate_page(file, &self.node, byte).await {
            Ok(page) => Page::new(&self.name, page.blocks, page.index, page.offset)?,
            Err(error) if error.reason() == Some(Reason::ConditionFailed) => return Err(changed(&self.name)),
            Err(error) => return Err(error.into()),
        };
        *self.recent() = page.clone();
        Ok(page)
    }

    pub(super) fn damaged(&self, why: &str) -> TransferError {
        TransferError::Damaged(format!("{}: damaged: {why}", self.name))
    }

    /// Compares the CRC-32C of the whole content with that of the file.
    pub(super) fn check(&self, crc32c: u32) -> Result<(), TransferError> {
        match self.node.crc32c.filter(|expected| *expected != crc32c) {
            Some(expected) => Err(self.damaged(&format!("CRC-32C {crc32c:08x} instead of {expected:08x}"))),
            None => Ok(()),
        }
    }
}

/// Whether the bytes that were in `block` can be read at a new place.
fn is_elsewhere(block: &Block, now: &Block) -> bool {
    let has_moved = |stored: &Block| {
        let same = stored_blocks(now).find(|now| now.id == stored.id);
        same.is_none_or(|now| is_elsewhere(stored, now))
    };
    now.id != block.id
        || now.shards != block.shards
        || now.locations.iter().any(|addr| !block.locations.contains(addr))
        || stored_blocks(block).any(has_moved)
}

pub(super) fn changed(name: &str) -> TransferError {
    TransferError::Changed(format!("{name} was changed during the transfer"))
}
