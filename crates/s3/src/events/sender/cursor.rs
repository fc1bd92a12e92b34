//! Stores the delivery progress of one target in the extended attributes of a file in the cluster. The progress
//! survives a restart, and the next sending gateway resumes from it.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use minfs_client::view::Statuses;
use minfs_client::{AttributeChange, Client, Error, Result};
use tokio::time::timeout;

use crate::events::file_at;
use crate::events::targets::Target;

/// The extended attribute with the stamp up to which the events of all changes have been sent, as a decimal number.
const CURSOR: &str = "s3.cursor";
/// The extended attribute that stores [`Target::lost`], as a decimal number.
const LOST: &str = "s3.lost";

/// The attribute with the refused events that the cursor has already passed.
const PARKED: &str = "s3.refused";

/// The attribute with the cluster id. A restore from a backup or a recovery changes the last part of the id, which lets
/// the sender detect both.
const CLUSTER: &str = "s3.cluster";

/// The timeout for storing the cursor. When their disks are full, the servers make a change wait. Giving up is safe: at
/// worst, some events are sent twice.
const STORED_WITHIN: Duration = Duration::from_secs(1);

pub(super) struct Cursor {
    file: String,
    cluster: String,
    /// The attribute values that were last read or successfully stored.
    stored: BTreeMap<String, Vec<u8>>,
}

impl Cursor {
    pub(super) fn at(file: String) -> Cursor {
        Cursor {
            file,
            cluster: String::new(),
            stored: BTreeMap::new(),
        }
    }

    fn number(&self, name: &str) -> u64 {
        let text = self.stored.get(name).and_then(|text| str::from_utf8(text).ok());
        text.and_then(|text| text.parse().ok()).unwrap_or(0)
    }

    /// Reads the target's file and returns the cursor. Also loads the refused events and the time of the last loss into
    /// `target`.
    ///
    /// `gateway` must be the gateway's own client, not acting for a user. The MetaServers reveal the cluster id only to
    /// such a client.
    pub(super) async fn read(&mut self, client: &Client, gateway: &Client, target: &Target) -> Result<u64> {
        self.stored = file_at(client, &self.file).await?.extended.into_iter().collect();
        let statuses = Statuses::of_members(gateway, None).await;
        let newest = statuses
            .answered()
            .filter(|it| it.leader.is_some())
            .max_by_key(|it| it.term);
        // The id stays empty if the gateway runs with a user's token, which does not permit this query.
        self.cluster = newest.map(|it| it.cluster_id.clone()).unwrap_or_default();
        target.lost.fetch_max(self.number(LOST), Ordering::Relaxed);
        target
            .outbox
            .restore(self.stored.get(PARKED).map_or(&[], Vec::as_slice));
        let cursor = self.number(CURSOR);
        let before = self.stored.get(CLUSTER);
        if !self.cluster.is_empty() && before.is_none_or(|it| it != self.cluster.as_bytes()) {
            if before.is_some() {
                let why =
                    "the site was restored or recovered, so objects may be older than their last events";
                target.note_loss("changes in all buckets", why);
            }
            // A failure can be ignored, because the cluster id is also stored with the next cursor.
            let _ = self
                .store(client, target, cursor, target.outbox.checkpoint().1)
                .await;
        }
        Ok(cursor)
    }

    /// Stores the cursor and the other attributes, unless all of them are unchanged.
    pub(super) async fn store(
        &mut self,
        client: &Client,
        target: &Target,
        cursor: u64,
        parked: Vec<u8>,
    ) -> Result<()> {
        let numbers = [
            (CURSOR, cursor.max(self.number(CURSOR))),
            (LOST, target.lost.load(Ordering::Relaxed)),
        ];
        let cluster = (!self.cluster.is_empty()).then(|| (CLUSTER, self.cluster.clone().into_bytes()));
        let all = numbers.map(|(name, number)| (name, number.to_string().into_bytes()));
        let all = all.into_iter().chain([(PARKED, parked)]).chain(cluster);
        let all = BTreeMap::from_iter(all.map(|(name, value)| (name.to_owned(), value)));
        if all
            .iter()
            .all(|(name, value)| self.stored.get(name) == Some(value))
        {
            return Ok(());
        }
        let change = AttributeChange {
            set_extended: all.clone().into_iter().collect(),
            ..AttributeChange::default()
        };
        let stored = async {
            file_at(client, &self.file).await?;
            client.set_attributes(&self.file, change).await
        };
        let late = |_| Err(Error::Unavailable("the servers take too long".to_owned()));
        timeout(STORED_WITHIN, stored).await.unwrap_or_else(late)?;
        self.stored = all;
        Ok(())
    }
}
