//! Runs the compaction of packs and the rescan of block files in the background, each at a limited pace.

use std::time::Duration;

use minfs_net::RateLimit;
use tokio::time::Instant;

use crate::block_store::BlockStore;

/// How often the DataServer checks whether a pack (a file that holds many small blocks) should be compacted.
const COMPACTION_INTERVAL: Duration = Duration::from_secs(10);
/// The rate limit of compaction, in bytes per second.
const COMPACTION_RATE: u64 = 32 << 20;

/// The pause after a rescan of the block files is at least this many times the rescan's duration, so rescans take at
/// most 1% of the time.
const RESCAN_SHARE: u32 = 100;

/// Frees the space of deleted small blocks.
pub(crate) async fn compact(store: BlockStore) {
    let limit = RateLimit::new(COMPACTION_RATE);
    loop {
        let begun = store.clone();
        let mut compaction = match tokio::task::spawn_blocking(move || begun.compact()).await {
            Ok(Ok(compaction)) => compaction,
            Ok(Err(e)) => {
                log::warn!("the space of deleted blocks cannot be freed: {e}");
                None
            }
            Err(_) => return,
        };
        while let Some(mut running) = compaction.take() {
            let began = Instant::now();
            let step = tokio::task::spawn_blocking(move || running.step().map(|bytes| (bytes, running)));
            match step.await {
                Ok(Ok((Some(bytes), same))) => {
                    compaction = Some(same);
                    limit.wait(bytes as u64, began.elapsed()).await;
                }
                Ok(Ok((None, _))) => (),
                Ok(Err(e)) => log::warn!("the space of deleted blocks cannot be freed: {e}"),
                Err(_) => return,
            }
        }
        tokio::time::sleep(COMPACTION_INTERVAL).await;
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
            tokio::task::spawn_blocking(move || store.rescan())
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
