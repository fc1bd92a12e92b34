//! Runs the compaction of packs and the rescan of block files in the background, each at a limited pace.

use std::io;
use std::time::Duration;

use minfs_net::RateLimit;
use tokio::task::spawn_blocking;
use tokio::time::Instant;

use crate::block_store::BlockStore;

/// How often the DataServer checks whether a pack (a file that holds many small blocks) should be compacted.
const COMPACTION_INTERVAL: Duration = Duration::from_secs(2);
const AFTER_FAILURE: Duration = Duration::from_secs(10);
/// The rate at which compaction copies live blocks, in bytes per second. It does not apply on a nearly full disk.
const COMPACTION_RATE: u64 = 32 << 20;

/// The pause after a rescan of the block files is at least this many times the rescan's duration, so rescans take at
/// most 1% of the time.
const RESCAN_SHARE: u32 = 100;

/// Frees the space of deleted small blocks.
pub(crate) async fn compact(store: BlockStore) {
    let limit = RateLimit::new(COMPACTION_RATE);
    loop {
        match compact_one(&store, &limit).await {
            Ok(true) => {}
            Ok(false) => tokio::time::sleep(COMPACTION_INTERVAL).await,
            Err(e) => {
                log::warn!("the space of deleted blocks cannot be freed: {e}");
                tokio::time::sleep(AFTER_FAILURE).await;
            }
        }
    }
}

/// Compacts the pack that needs it most. Returns whether there was one.
async fn compact_one(store: &BlockStore, limit: &RateLimit) -> io::Result<bool> {
    let store = store.clone();
    let Some(mut compaction) = spawn_blocking(move || store.compact()).await?? else {
        return Ok(false);
    };
    loop {
        let began = Instant::now();
        let step = spawn_blocking(move || compaction.step().map(|copied| (copied, compaction)));
        let (Some(copied), same) = step.await?? else {
            return Ok(true);
        };
        compaction = same;
        if !compaction.is_urgent() {
            limit.wait(copied as u64, began.elapsed()).await;
        }
    }
}

/// Regularly checks for changes that other programs made to the block files. The first check starts at once.
pub(crate) async fn rescan(store: BlockStore, interval: Duration) {
    // The first rescan reads the footer of every block file, so it is unusually slow. Do not derive the first pause
    // from its duration.
    let mut share = 0;
    loop {
        let began = Instant::now();
        let scanning = {
            let store = store.clone();
            spawn_blocking(move || store.rescan())
        };
        match scanning.await {
            Ok(Ok(found)) if found == Default::default() => (),
            Ok(Ok(found)) => log::warn!(
                "another program changed the block files: {} removed, {} added, {} damaged",
                found.vanished,
                found.appeared,
                found.damaged
            ),
            Ok(Err(e)) => log::warn!("the blocks cannot be listed: {e}"),
            Err(_) => return,
        }
        let took = began.elapsed();
        tokio::time::sleep_until(began + took + interval.max(took * share)).await;
        share = RESCAN_SHARE;
    }
}
