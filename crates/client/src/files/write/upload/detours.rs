//! Writes the blocks of an upload to other DataServers after a failure.
//!
//! If the DataServers of a block fail, the block is written to a new allocation. A file can use only a prefix of an
//! allocation, so all later blocks must move, too. Each block's task therefore keeps its bytes until the previous block
//! is stored. For example, when block 2 fails:
//!
//! ```text
//! first allocation    0 stored   1 stored   2 failed   3 stored, bytes still in memory
//! second allocation                         2          3    (avoids the failed DataServers)
//! the file            blocks 0 and 1 of the first allocation, then the second allocation
//! ```
//!
//! The DataServers may be back a moment later, and until then the blocks get replicas where they should get shards. So
//! the upload avoids them only for a stretch of bytes, the *detour*, and then tries them again. The detour doubles with
//! each further failure, so a long outage costs few attempts.

use bytes::Bytes;
use futures::TryFutureExt;
use futures::future::try_join_all;
use minfs_proto::blocks::QUORUM;
use minfs_proto::limits::MAX_AVOIDED;
use minfs_proto::v1::Allocated;

use super::sending::UnplacedBlock;
use super::{Result, Upload, died};
use crate::files::blocks::{NotStored, Payload};

/// The maximum number of reallocations after DataServer failures: for the same bytes, and for the whole upload. Each
/// reallocation fragments the file further.
const NEW_PLACES: (usize, usize) = (4, 100);

impl Upload<'_> {
    /// Writes a failed block and all later blocks to a new, replicated allocation. Returns the original error if the
    /// new allocation offers no better DataServers.
    pub(super) async fn place_anew(&mut self, homeless: UnplacedBlock) -> Result<()> {
        let mut all = vec![homeless];
        while let Some(ended) = self.sending.join_next().await {
            match ended.map_err(died)? {
                Ok(stored) => self.count(stored),
                Err(homeless) => all.push(homeless),
            }
        }
        all.sort_by_key(|homeless| homeless.at);
        let mut at = all[0].at;
        let failure = all[0].failure.take();
        let data = Bytes::from(Vec::from_iter(all.into_iter().map(|homeless| homeless.data)).concat());
        let NotStored {
            mut error,
            mut failed,
            mut is_early,
            ..
        } = failure.unwrap_or_else(|| died("a block was given up").into());
        (self.last_stored, self.permit) = (None, None);
        for tries in 1..=NEW_PLACES.0 {
            // For an erasure-coded block, retry even if no DataServer is listed as failed: a DataServer that does not
            // accept shards may still accept replicas.
            let was_coded = self.sent.allocations[at.0]
                .blocks
                .get(at.1)
                .is_some_and(|it| it.shards.is_some());
            if failed.is_empty() && !was_coded || self.new_places == NEW_PLACES.1 {
                break;
            }
            self.new_places += 1;
            self.avoided.retain(|addr| !failed.contains(addr));
            self.avoided.splice(..0, failed.iter().cloned());
            self.avoided.truncate(MAX_AVOIDED);
            self.give_up_from(at).await;
            let size = data.len() as u64;
            let offset = self.sent.size - data.len() as u64;
            if !self
                .allocate_behind(offset, Some(size), false)
                .await
                .is_ok_and(|room| room >= size)
            {
                break;
            }
            at = (self.sent.allocations.len() - 1, 0);
            let Allocated {
                blocks, replication, ..
            } = &mut self.sent.allocations[at.0];
            let others = blocks[0].locations.iter().filter(|addr| !failed.contains(addr));
            let is_better = others.count() >= QUORUM.min(*replication as usize);
            if !is_better && !was_coded && !is_early {
                break;
            }
            let may_move = is_better && tries < NEW_PLACES.0;
            let mut rest = data.clone();
            let writes = blocks.iter_mut().map(|block| {
                let part = rest.split_to(rest.len().min(block.size as usize));
                // Later bytes go into another allocation, so the last block must not count as full.
                block.size = part.len() as u64;
                let length = part.len();
                let payload = Payload::new(part);
                block.crc32c = Some(payload.crc32c);
                let written = self
                    .files
                    .try_block(block.clone(), *replication, may_move, payload);
                written.map_ok(move |missing| (length, missing))
            });
            match try_join_all(Vec::from_iter(writes)).await {
                Ok(stored) => {
                    self.begin_detour(offset);
                    self.used = stored.len();
                    stored.into_iter().for_each(|stored| self.count(stored));
                    return Ok(());
                }
                // If the first failure came from shards or from giving up early, report this error instead. It is more
                // informative, for example about full disks.
                Err(again) => {
                    if was_coded || is_early {
                        error = again.error;
                    }
                    (failed, is_early) = (again.failed, again.is_early);
                }
            }
        }
        Err(error)
    }

    /// Decides for how many further bytes the upload avoids the DataServers that failed for the bytes from `offset` on.
    fn begin_detour(&mut self, offset: u64) {
        let has_recovered_since = offset > self.detour_end.saturating_add(self.next_detour);
        if has_recovered_since {
            self.next_detour = 0;
        }
        self.detour_end = self.sent.size.saturating_add(self.next_detour);
        self.next_detour = self.next_detour.saturating_mul(2).max(self.sent.size - offset);
    }
}
