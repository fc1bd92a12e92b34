//! What is stored for one target, as extended attributes of its file. It survives a restart, and passes to the gateway that sends next.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use minfs_client::view::Statuses;
use minfs_client::{AttributeChange, Client, Error, Result};
use tokio::time::timeout;

use crate::events::file_at;
use crate::events::targets::Target;

/// In decimal: the stamp up to which all changes are sent, and [`Target::lost`].
const CURSOR: &str = "s3.cursor";
const LOST: &str = "s3.lost";

/// The refused events from before the cursor.
const PARKED: &str = "s3.refused";

/// The id of the cluster. A restore from a backup and a recovery change its end.
const CLUSTER: &str = "s3.cluster";

/// On a full disk the servers would let a change wait. The only harm of giving up is that events come twice.
const STORED_WITHIN: Duration = Duration::from_secs(1);

pub(super) struct Cursor {
    file: String,
    cluster: String,
    /// The attributes, as far as they are known to be stored.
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

    /// Reads the file, and gives `target` what belongs to it. Returns the cursor. The MetaServers tell their cluster only to a `gateway`
    /// that acts for nobody.
    pub(super) async fn read(&mut self, client: &Client, gateway: &Client, target: &Target) -> Result<u64> {
        self.stored = file_at(client, &self.file).await?.extended.into_iter().collect();
        let statuses = Statuses::of_members(gateway, None).await;
        let newest = statuses
            .answered()
            .filter(|it| it.leader.is_some())
            .max_by_key(|it| it.term);
        // A gateway with the token of a user may not ask.
        self.cluster = newest.map(|it| it.cluster_id.clone()).unwrap_or_default();
        target.lost.fetch_max(self.number(LOST), Ordering::Relaxed);
        target
            .outbox
            .restore(self.stored.get(PARKED).map_or(&[], Vec::as_slice));
        let (cursor, before) = (self.number(CURSOR), self.stored.get(CLUSTER));
        if !self.cluster.is_empty() && before.is_none_or(|it| it != self.cluster.as_bytes()) {
            if before.is_some() {
                let why =
                    "the site was restored or recovered, so objects may be older than their last events";
                target.note_loss("changes in all buckets", why);
            }
            // It is stored with the next cursor otherwise.
            let _ = self
                .store(client, target, cursor, target.outbox.checkpoint().1)
                .await;
        }
        Ok(cursor)
    }

    /// Stores what has changed.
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
