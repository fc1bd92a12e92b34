//! Makes `write` fail under a quota that is already full. Writes are buffered, so a program would otherwise learn of it only
//! from `close`, which shells and many other programs do not check.
//!
//! The first write through a descriptor that makes its file longer asks the servers, unless a write lease or a recent
//! answer shows that there is room. The commit still enforces the quota, so a missing answer lets the write pass.

use std::collections::HashMap;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use fuser::Errno;
use minfs_client::{Client, Moment, Target};

use super::{OpenFile, Placement};
use crate::errno::Result;
use crate::fs::{Fs, locked};

/// For how long the mount relies on the answer that a directory has no quota.
const KNOWN_FOR: Duration = Duration::from_secs(1);

/// How long a write waits for the answer.
const PATIENCE: Duration = Duration::from_secs(1);

/// The directories that recently had no quota above them, each with the time of that answer.
pub(crate) type Unlimited = HashMap<u64, Instant>;

impl OpenFile {
    /// Returns the file's directory and the number of bytes that a write adds, if [`Self::check_quota`] must ask the servers.
    pub(crate) fn unchecked_growth(
        &self,
        fs: &Fs,
        placement: Placement,
        length: usize,
    ) -> Option<(u64, u64)> {
        if self.has_room.load(Ordering::Relaxed) {
            return None;
        }
        let state = self.file.state();
        let growth = match placement {
            Placement::At(offset) => (offset + length as u64).saturating_sub(state.size()),
            Placement::End | Placement::EndWithMore | Placement::MaybeRest => length as u64,
        };
        if growth == 0 {
            return None;
        }
        let directory = state.address.target.directory;
        drop(state);
        let is_unlimited = locked(&fs.unlimited)
            .get(&directory)
            .is_some_and(|at| at.elapsed() < KNOWN_FOR);
        if is_unlimited || fs.leases.has_booked(directory, growth) {
            self.has_room.store(true, Ordering::Relaxed);
            return None;
        }
        Some((directory, growth))
    }

    /// Fails with `EDQUOT` if a quota has no room for a write of `length` bytes.
    pub(crate) async fn check_quota(&self, fs: &Fs, placement: Placement, length: usize) -> Result<()> {
        let Some((directory, growth)) = self.unchecked_growth(fs, placement, length) else {
            return Ok(());
        };
        let client = fs.client(Moment::PRESENT);
        let is_full = async {
            if !fs.lacks_room(&client.lagging(), directory, growth).await {
                return false;
            }
            // Deletions that are still queued may make room.
            let _ = fs.leases.drained().await;
            fs.lacks_room(&client, directory, growth).await
        };
        if tokio::time::timeout(PATIENCE, Box::pin(is_full)).await == Ok(true) {
            return Err(Errno::EDQUOT);
        }
        self.has_room.store(true, Ordering::Relaxed);
        Ok(())
    }
}

impl Fs {
    async fn lacks_room(&self, client: &Client, directory: u64, bytes: u64) -> bool {
        let path = String::new();
        let Ok(node) = client.stat(Target { directory, path }).await else {
            return false;
        };
        if node.bytes_left.is_none() {
            let mut unlimited = locked(&self.unlimited);
            unlimited.retain(|_, at| at.elapsed() < KNOWN_FOR);
            unlimited.insert(directory, Instant::now());
        }
        node.bytes_left.is_some_and(|left| left < bytes)
    }
}
