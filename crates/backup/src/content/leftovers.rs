//! Removes what killed commands have left: temporary files, and states without a manifest. Bundles stay: the next backup uses them.

use minfs_client::Client;

use super::bundle::folder;
use super::lease::Lease;
use crate::directory::TEMPORARY;
use crate::objects::Store;
use crate::{Place, Result, name_at, time_of};

/// The backup that this object is a part of.
fn backup_of(object: &str) -> Option<&str> {
    let last = match object.split('/').collect::<Vec<_>>()[..] {
        [file] => file.get(..name_at(0).len())?,
        ["content", _, backup, _] => backup,
        _ => return None,
    };
    time_of(last).map(|_| last)
}

impl Place {
    /// A failure does no harm: the next command tries again.
    pub(crate) async fn remove_leftovers(&self, client: &Client) {
        let lease = Lease::new(self);
        if !matches!(self.remove_unleased(client, &lease).await, Ok(false)) {
            lease.release().await;
        }
    }

    /// Returns whether there were any.
    async fn remove_unleased(&self, client: &Client, lease: &Lease<'_>) -> Result<bool> {
        // Before the leases are read: a backup has its lease before its first object.
        let mut objects = self.objects("").await?;
        // A bucket has no temporary files, and its listing is not free. There the sweep finds the rest.
        if let Store::Directory(_) = self.store {
            objects.extend(self.objects("content").await?);
        }
        let is_metadata = |object: &str, backup: &str| {
            object == format!("{backup}.state") || object.ends_with("/state") || object.ends_with("/index")
        };
        let mut left = Vec::from_iter(
            objects
                .keys()
                .filter_map(|object| Some((object, backup_of(object)?))),
        );
        left.retain(|(object, backup)| {
            object.ends_with(TEMPORARY)
                || is_metadata(object, backup) && !objects.contains_key(&format!("{backup}.json"))
        });
        if left.is_empty() {
            return Ok(false);
        }
        lease.announce(Vec::new(), Vec::new()).await?;
        let others = lease.others().await?;
        for (object, backup) in left {
            let is_leased = others
                .used
                .iter()
                .chain(&others.doomed)
                .any(|used| used.contains(backup));
            // In this order: a backup ends its lease after it has its manifest.
            let exists = !is_leased && self.get(&format!("{backup}.json")).await?.is_some();
            if is_leased || exists && !object.ends_with(TEMPORARY) {
                continue;
            }
            if !exists && object.starts_with(&format!("{backup}.state")) {
                // Otherwise it expires.
                let _ = client.delete_snapshot(backup).await;
            }
            self.remove(object).await?;
            if object.contains('/') {
                self.remove_folder(folder(object));
            }
        }
        Ok(true)
    }
}
