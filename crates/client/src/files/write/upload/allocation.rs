//! Asks the MetaServers for the blocks of an upload, and gives up those that it will not use.

use minfs_proto::errors::refusals;
use minfs_proto::limits::MAX_ALLOCATED_BLOCKS;
use minfs_proto::v1::Wishes;

use super::{SMALL, Upload, room_of};
use crate::Error;
use crate::files::writes_given_up;

/// An allocation request carries the checksums of the earlier blocks once there are this many. This limits the size of
/// the commit.
const UNSEALED_BLOCKS: usize = 4096;

/// The shortest detour, in blocks, on an allocation that the leader could not erasure-code.
const FIRST_DETOUR: u64 = 4;

impl Upload<'_> {
    /// Allocates blocks before any data has arrived. If `size` is unknown, the blocks are not erasure-coded, because
    /// the file may turn out to be small.
    pub(in crate::files::write) async fn allocate_first(&mut self, size: Option<u64>) -> crate::Result<u64> {
        self.allocate_behind(0, size, size.is_some()).await
    }

    /// Allocates blocks for `size` more bytes, up to the limit of one allocation, or up to the end of a detour.
    pub(super) async fn allocate(&mut self, size: Option<u64>) -> crate::Result<()> {
        let offset = self.sent.size;
        let detour = self.detour_end.saturating_sub(offset);
        if detour == 0 {
            self.avoided.clear();
        } else if size.is_none_or(|size| size > detour)
            && self.allocate_behind(offset, Some(detour), true).await.is_ok()
        {
            return Ok(());
        }
        self.allocate_behind(offset, size, true).await?;
        let last = self.sent.allocations.len() - 1;
        let allocated = &self.sent.allocations[last];
        // The allocations of a stream grow step by step anyway.
        if allocated.should_be_coded
            && size.is_some()
            && let Some(first) = allocated.blocks.first()
        {
            self.next_detour = self.next_detour.saturating_mul(2).max(FIRST_DETOUR * first.size);
            let kept = self.next_detour.div_ceil(first.size.max(1));
            if kept < allocated.blocks.len() as u64 {
                self.give_up_from((last, kept as usize)).await;
            }
        }
        Ok(())
    }

    /// Allocates blocks for the bytes of this upload from `offset` on.
    pub(super) async fn allocate_behind(
        &mut self,
        offset: u64,
        size: Option<u64>,
        takes_shards: bool,
    ) -> crate::Result<u64> {
        let files = &self.files;
        let part = self.files.part;
        let before = self.before + offset;
        // Request at least one byte, so that an empty file is committed like any other file and just uses no block. If
        // the size is unknown, each allocation is as large as all earlier allocations together, which keeps their
        // number small.
        let mut asked = size.map_or(before.max(part), |size| size.max(1));
        let is_reserved = size.is_some_and(|size| size > 0 && offset + size <= self.reserved_to);
        let mut checksums = self.sent.block_checksums();
        if checksums.iter().map(|list| list.crc32c.len()).sum::<usize>() < UNSEALED_BLOCKS {
            checksums.clear();
        }
        let (allocated, open) = loop {
            let wishes = Wishes {
                takes_shards,
                avoid: self.avoided.clone(),
                is_reserved,
                edits: self.edits,
            };
            let allocated = files.requests.allocate(
                &files.client,
                self.target.clone(),
                before,
                asked,
                wishes,
                checksums.clone(),
            );
            match allocated.await {
                // The guessed size exceeds the maximum file size, so try half of it.
                Err(Error::InvalidArgument(_)) if size.is_none() && asked > part / 16 => asked /= 2,
                allocated => break allocated?,
            }
        };
        // Under a quota, the servers may mistake the size for the guess of a stream of unknown length, and allocate
        // less.
        let room = room_of(&allocated);
        if room < size.unwrap_or(1) && (allocated.blocks.len() as u64) < MAX_ALLOCATED_BLOCKS {
            return Err(refusals::beyond_quota(asked, &self.target.path).into());
        }
        if !checksums.is_empty() {
            self.sent.sealed = self.sent.allocations.len();
        }
        self.sent.allocations.push(allocated);
        self.sent.open.push(open);
        self.used = 0;
        Ok(room)
    }

    /// Allocates blocks right away if a large file is expected, so that the servers can refuse it before the caller
    /// produces the data.
    pub(in crate::files::write) async fn allocate_expected(&mut self) -> crate::Result<()> {
        if self.next_block().is_none() && self.left().is_some_and(|left| left > SMALL) {
            self.allocate(self.left()).await?;
        }
        Ok(())
    }

    /// Gives up the given block and all later blocks, and abandons the allocations that become unused.
    pub(super) async fn give_up_from(&mut self, (allocation, block): (usize, usize)) {
        if block > 0 {
            let end = self.sent.allocations[..=allocation].iter().map(room_of).sum();
            self.reserved_to = self.reserved_to.max(end);
        }
        self.sent.allocations[allocation].blocks.truncate(block);
        let kept = allocation + usize::from(block > 0);
        self.sent.allocations.truncate(kept);
        self.sent.open.truncate(kept);
        self.sent.sealed = self.sent.sealed.min(kept);
        // Wait until the abandoned allocations are freed, because they count against quotas until then.
        writes_given_up().await;
    }
}
