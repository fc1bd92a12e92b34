//! Finds the events again that were skipped because the outbox was full of refused events of their bucket.
//!
//! Invariant: the stored cursor stays before each skipped event.

use minfs_client::Result;

use super::{Sender, removals_in};
use crate::events::changes::Listing;
use crate::events::outbox::Room;

/// The skipped events of one bucket.
#[derive(Default)]
pub(super) struct Backlog {
    /// Events after this stamp were skipped, and no search for them has begun.
    skipped: Option<u64>,
    /// The running search for the changes after a stamp.
    search: Option<(u64, Listing)>,
    /// Whether the search is queuing a page, of which nothing is skipped.
    is_queuing: bool,
}

impl Backlog {
    /// The stamp up to which no event is missing.
    pub fn after(&self) -> u64 {
        let searched = self.search.as_ref().map(|(after, _)| *after);
        searched.into_iter().chain(self.skipped).min().unwrap_or(u64::MAX)
    }

    /// Notes that an event after the stamp `after` is skipped. Returns `false` if it must be queued all the same.
    pub fn skip(&mut self, after: u64) -> bool {
        if !self.is_queuing {
            self.skipped = Some(self.skipped.map_or(after, |earlier| earlier.min(after)));
        }
        !self.is_queuing
    }
}

impl Sender<'_> {
    /// Queues the next page of each backlog whose bucket has room again.
    pub(super) async fn work_off_backlogs(&mut self) -> Result<()> {
        for bucket in Vec::from_iter(self.backlogs.keys().cloned()) {
            if !self.buckets.contains_key(&bucket) {
                self.backlogs.remove(&bucket);
                self.target.note_loss(
                    &removals_in(&bucket),
                    "it refused the events of that bucket, which is gone",
                );
            } else if self.target.outbox.room_for(&bucket) == Room::Free {
                let done = self.done;
                let queued = self.queue_page(&bucket).await;
                self.done = done;
                self.backlogs.entry(bucket).or_default().is_queuing = false;
                queued?;
            }
        }
        self.backlogs.retain(|_, backlog| backlog.after() != u64::MAX);
        Ok(())
    }

    /// Sets `done` back to the beginning of the backlog, and queues a page of the changes since then.
    async fn queue_page(&mut self, bucket: &String) -> Result<()> {
        let first = self.listing(bucket, "", true, 1000);
        let backlog = self.backlogs.entry(bucket.clone()).or_default();
        let (after, mut listing) = backlog
            .search
            .get_or_insert_with(|| (backlog.skipped.take().unwrap_or(0), first))
            .clone();
        backlog.is_queuing = true;
        self.done = Some(after);
        let rest = if let Some(mut changes) = listing.next(&self.client).await? {
            changes.retain(|change| change.stamp > after);
            self.send_or_hold(changes).await?;
            Some((after, listing))
        } else {
            for (change, versions) in self
                .erased()
                .await?
                .into_iter()
                .filter(|(it, _)| it.bucket == *bucket)
            {
                self.send_erased(&change, versions).await?;
            }
            self.check_history(std::slice::from_ref(bucket)).await?;
            None
        };
        self.backlogs.entry(bucket.clone()).or_default().search = rest;
        Ok(())
    }
}
