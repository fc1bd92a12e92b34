//! Locates the blocks of a file. The block list of a large file is fetched page by page, so that a reader's memory use
//! does not grow with the file's size.
//!
//! Invariant: all pages belong to the version that was located first, even if the file is replaced in the meantime.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use minfs_proto::v1::{Block, Handle, LocateResponse, Node};

use crate::client::missing_content;
use crate::files::TransferError;
use crate::files::blocks::stored_blocks;
use crate::namespace::has_tickets;
use crate::{Client, Reason};

/// The largest block size that a reader accepts, in bytes. The limit exists because blocks are held in memory.
const MAX_BLOCK_SIZE: u64 = 1 << 30;

/// The minimum lifetime of the tickets that authorize block reads. After this time the reader fetches the page of
/// blocks again, which is cheaper than renewing a ticket for each read.
const TICKETS_VALID: Duration = Duration::from_mins(15);

/// One version of a file in the cluster.
#[derive(Debug)]
pub(super) struct Located {
    /// The name of the file in error messages.
    pub(super) name: String,
    pub(super) node: Node,
    /// The size of a full block in bytes. The value is valid only if `first` lists all blocks.
    pub(super) block_size: u64,
    pub(super) needs_rewrite: bool,
    /// The page of blocks that arrived when the file was opened.
    pub(super) first: Arc<Page>,
    /// The most recently fetched page of the file's block list.
    recent: Mutex<Arc<Page>>,
    /// The client and the file handle for fetching further pages. The handle's inode is 0 if the file was opened by
    /// name.
    origin: Option<(Client, Handle)>,
}

/// Consecutive blocks of a file.
#[derive(Debug)]
pub(super) struct Page {
    pub(super) blocks: Vec<Block>,
    /// Where each block begins in the file, and where the last one ends.
    bounds: Vec<u64>,
    /// The index in the file of this page's first block, counted from 0.
    index: u64,
    /// When the page was received, if its blocks carry tickets.
    ticketed: Option<Instant>,
}

/// A block, with its index and its byte offset in the file.
pub(super) struct Placed<'p> {
    pub(super) block: &'p Block,
    pub(super) index: u64,
    /// The byte offset of the block in the file.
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

    /// Returns the file offset at which the page's last block ends.
    pub(super) fn end(&self) -> u64 {
        self.bounds[self.blocks.len()]
    }

    /// Returns the block that contains the file offset `byte`, if it is on this page.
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
    /// Builds the located file from a MetaServer's `answer`. `origin` gives the client and the file handle for fetching
    /// further pages. Without it, only the blocks in `answer` can be read.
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
            // The legacy Go server has no file versions, so a later request could return the blocks of different
            // content.
            origin: origin.filter(|(client, _)| !client.options().legacy_server),
        })
    }

    fn recent(&self) -> MutexGuard<'_, Arc<Page>> {
        self.recent.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the page that covers the file offset `byte`, and fetches it if needed. If the file has no block at that
    /// offset, the returned page does not cover it.
    pub(super) async fn page_at(&self, byte: u64) -> Result<Arc<Page>, TransferError> {
        let known = [self.recent().clone(), self.first.clone()];
        match known.into_iter().find(|page| page.block_at(byte).is_some()) {
            Some(page) if page.has_old_tickets() => Ok(self.ask(byte).await.unwrap_or(page)),
            Some(page) => Ok(page),
            None => self.ask(byte).await,
        }
    }

    /// Locates the file offset `byte` again, and returns whether its data has a location that `block` does not list.
    /// That happens when replicas are moved or the file is rewritten.
    ///
    /// # Errors
    /// Returns [`TransferError::Changed`] if the cluster has discarded this version of the file.
    pub(super) async fn has_moved(&self, byte: u64, block: &Block) -> Result<bool, TransferError> {
        match self.ask(byte).await {
            Ok(page) => Ok(page
                .block_at(byte)
                .is_some_and(|now| is_elsewhere(block, now.block))),
            Err(changed @ TransferError::Changed(_)) => Err(changed),
            Err(stale) if stale.reason() == Some(Reason::StaleHandle) => Err(stale),
            // Let the caller report its original read error, which is more informative.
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

/// Returns whether the freshly located block `now` offers a location for the data that `block` did not.
fn is_elsewhere(block: &Block, now: &Block) -> bool {
    let has_moved = |stored: &Block| {
        let same = stored_blocks(now).find(|now| now.id == stored.id);
        same.is_none_or(|now| is_elsewhere(stored, now))
    };
    now.id != block.id
// The earlier answer may have been damaged on its way.
|| (now.crc32c, &now.content) != (block.crc32c, &block.content) || now.shards != block.shards
        || now.locations.iter().any(|addr| !block.locations.contains(addr))
        || stored_blocks(block).any(has_moved)
}

pub(super) fn changed(name: &str) -> TransferError {
    TransferError::Changed(format!("{name} was changed during the transfer"))
}
