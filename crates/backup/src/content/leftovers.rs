//! Removes what killed commands have left behind: temporary files, and metadata without a manifest. Bundles are kept,
//! because the next backup reuses them.

use minfs_client::Client;

use super::bundle::folder;
use super::lease::Lease;
use crate::directory::TEMPORARY;
use crate::place::Store;
use crate::{BackupLocation, Result, name_at, time_of};

/// Returns the name of the backup to which the object at this path belongs, if any.
fn backup_of(object: &str) -> Option<&str> {
    let last = match object.split('/').collect::<Vec<_>>()[..] {
        [file] => file.get(..name_at(0).len())?,
        ["content", _, backup, _] => backup,
        _ => return None,
    };
    time_of(last).map(|_| last)
}

impl BackupLocation {
    /// Removes the leftovers of killed commands. Errors are ignored, because the next command tries again.
    pub(crate) async fn remove_leftovers(&self, client: &Client) {
        let lease = Lease::new(self);
        if !matches!(self.remove_unleased(client, &lease).await, Ok(false)) {
            lease.release().await;
        }
    }

    /// Removes the leftovers that no lease protects. Returns whether it found any candidates, and so has written
    /// `lease`.
    async fn remove_unleased(&self, client: &Client, lease: &Lease<'_>) -> Result<bool> {
        // List the objects before reading the leases. A backup writes its lease before its first object, so the lease
        // for each listed object is then visible.
        let mut objects = self.objects("").await?;
        // Skip `content` in an S3 bucket, which has no temporary files and where listing is costly. The sweep removes
        // those leftovers.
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
            // A follower has no lease for the bundles of its steps.
            let is_recent = (chrono::Utc::now() - objects[object].modified).num_hours() == 0;
            if is_recent && self.manifest(backup).await.is_ok_and(|it| it.followed.is_some()) {
                continue;
            }
            // Check for the manifest after reading the leases. A backup writes its manifest before it releases its
            // lease, so one of the two is seen.
            let exists = !is_leased && self.get(&format!("{backup}.json")).await?.is_some();
            if is_leased || exists && !object.ends_with(TEMPORARY) {
                continue;
            }
            if !exists && object.starts_with(&format!("{backup}.state")) {
                // A failure is harmless, because the snapshot expires anyway.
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
