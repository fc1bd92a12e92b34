//! Adapts the metadata of a backup to the site at which it is restored. That site may have different DataServers, a
//! different replication factor and a different `secrets.key`.
//!
//! `restore.rs` calls these functions before the first MetaServer starts, so they write to the state directly and not
//! through the Raft log.

use std::io;
use std::ops::Range;
use std::path::Path;

use minfs_backup::records::Records;
use minfs_backup::{Hold, Manifest};
use minfs_daemon::disk::durable;
use minfs_security::Secrets;

use super::revocations::{Point, Revocations};
use crate::actors::gateway::owner_of;
use crate::domain::history::thinning::drop_lost_versions;
use crate::domain::state::{DataServer, Index, ServerMode, ServerStatus, Stamp};
use crate::domain::tables::{ReadTables, Tables};
use crate::raft::clock::own_ms;
use crate::storage::tables::{StateTxn, with_replication};
use crate::storage::{Storage, StorageError};

/// Writes records of the backup to `storage`. If `defaults` gives the `cluster.default_replication` of the old and the
/// new cluster, the replication factors are adjusted.
pub(super) fn put_records(
    storage: &mut Storage,
    records: &Records,
    defaults: Option<(u32, u32)>,
) -> Result<(), StorageError> {
    let Some((old, new)) = defaults.filter(|(old, new)| old != new) else {
        return storage.put_records(records.iter());
    };
    let changed = records
        .iter()
        .map(|record| with_replication(record, |own| replication(own, old, new)));
    let changed = changed.collect::<Result<Vec<_>, _>>()?;
    let records = records.iter().zip(&changed);
    storage.put_records(
        records.map(|((table, key, value), changed)| (table, key, changed.as_deref().unwrap_or(value))),
    )
}

/// Returns the new replication factor for a file that had the factor `own`. A file that had the `old` default gets the
/// `new` default. Any other file keeps its factor, but is capped at `new` if the default has decreased.
fn replication(own: u32, old: u32, new: u32) -> u32 {
    if own == old || new < old.min(own) {
        new
    } else {
        own
    }
}

/// Changes the state in one transaction, without a new log entry.
fn edit(
    storage: &mut Storage,
    write: impl FnOnce(&mut StateTxn<'_>) -> Result<(), StorageError>,
) -> Result<(), StorageError> {
    let applied = storage.progress()?.applied.unwrap_or_default();
    storage.fill(&applied, write)
}

/// Removes the temporary snapshot that protected the blocks during the backup. If `are_lost` is set, also marks all
/// DataServers as forgotten. A forgotten DataServer that does send a heartbeat is registered again.
pub(super) fn leave_behind(storage: &mut Storage, are_lost: bool) -> Result<(), StorageError> {
    edit(storage, |txn| {
        // A snapshot taken at the backup's last change protects no deleted files, because nothing was deleted after it.
        // So its record can simply be removed.
        let now = txn.counters()?.last_stamp;
        for snapshot in txn.snapshots()? {
            if snapshot.at == now && Hold::parse(&snapshot.name).is_some() {
                txn.remove_snapshot(&snapshot)?;
            }
        }
        for server in txn.servers()?.into_iter().filter(|_| are_lost) {
            txn.put_server(&DataServer {
                // Clear the DataServer's address. At the new site, that address may belong to another cluster's
                // DataServer, which stores different data under the same block numbers.
                addr: String::new(),
                status: ServerStatus::Down,
                mode: ServerMode::Forgotten,
                ..server
            })?;
        }
        Ok(())
    })
}

/// Drops the earlier versions that use one of the sorted blocks that the backup lacks. The cluster deleted those blocks
/// while the backup was made, so the history must not offer these versions.
pub(super) fn drop_versions_without(storage: &mut Storage, lacking: &[u64]) -> Result<(), StorageError> {
    if lacking.is_empty() {
        return Ok(());
    }
    let is_lost = |blocks: Range<u64>| {
        lacking
            .get(lacking.partition_point(|block| *block < blocks.start))
            .is_some_and(|block| *block < blocks.end)
    };
    edit(storage, |txn| {
        drop_lost_versions(txn, own_ms(), &is_lost).map(drop)
    })
}

/// Makes the history's age count from the restore. The new site's `history.keep` may be shorter than the old one
/// until the operator has set it.
pub(super) fn renew_history(storage: &mut Storage) -> Result<(), StorageError> {
    edit(storage, |txn| {
        let counters = txn.counters()?;
        // With this horizon, the new mark replaces all others.
        txn.put_mark(counters.served_ms.max(1), counters.last_stamp, Stamp::PRESENT)?;
        // `has_restored_history` looks for this mark.
        txn.put_mark(0, Stamp::default(), Stamp::default())
    })
}

/// Lifts the requirement for encryption at rest, and returns whether it was set. After a disaster, a backup must be
/// restorable even on a disk that cannot encrypt.
pub(super) fn end_rule_of_encryption(storage: &mut Storage) -> io::Result<bool> {
    let mut counters = storage.reader().read(|view| view.counters())?;
    let was_required = std::mem::take(&mut counters.encryption_required);
    if was_required {
        edit(storage, |txn| txn.put_counters(counters))?;
    }
    Ok(was_required)
}

/// Records that the new `epoch` of the cluster begins with the state of `backup`.
pub(super) fn record_origin(
    storage: &mut Storage,
    epoch: &str,
    backup: &Manifest,
) -> Result<(), StorageError> {
    edit(storage, |txn| {
        let origin = Point::of(backup, &txn.users()?);
        txn.set_indexed(Index::Origin, epoch, Some(&origin.to_string()))
    })
}

/// Removes the keys, users and rights that were taken away after the backup. Returns a sentence for each bucket whose ACLs
/// are suspended.
pub(super) fn repeat_revocations(
    storage: &mut Storage,
    revocations: &Revocations,
) -> Result<Vec<String>, StorageError> {
    let mut blocked = Vec::new();
    edit(storage, |txn| {
        blocked = revocations.repeat(txn, own_ms())?;
        Ok(())
    })?;
    Ok(blocked)
}

/// Makes the users' access keys usable at the new site. `former` is the backup's `secrets.key`. If the directory
/// `security` has no secret yet, `former` is stored there; otherwise the keys are re-encrypted with the existing
/// secret.
pub(super) fn carry_keys_over(storage: &mut Storage, former: Vec<u8>, security: &Path) -> io::Result<()> {
    let Some(secrets) = Secrets::open(security).map_err(io::Error::other)? else {
        durable::create_dir_all(security)?;
        return durable::replace_file(&security.join(Secrets::FILE), &former);
    };
    let former = Secrets::new(former).map_err(io::Error::other)?;
    let mut users = storage.reader().read(|view| view.users())?;
    for user in &mut users {
        for key in &mut user.keys {
            let owner = owner_of(&user.name, &key.id);
            if let Ok(secret) = former.unseal(&owner, &key.sealed) {
                key.sealed = secrets.seal(&owner, &secret).map_err(io::Error::other)?;
            }
        }
    }
    Ok(edit(storage, |txn| {
        users.iter().try_for_each(|user| txn.put_user(user))
    })?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::domain::command::UpkeepOp;
    use crate::domain::history::expiry::{has_restored_history, horizon_for};
    use crate::storage::testing::{command_at, log_record, mkdir, storage_options};

    #[test]
    fn the_restored_history_expires_only_after_the_new_site_has_served_for_its_retention() {
        let dir = tempfile::tempdir().unwrap();
        let mut storage = Storage::open(&storage_options(dir.path(), 1 << 26)).unwrap();
        let served = || UpkeepOp::AddServedTime { ms: 1000 }.into();
        let commands = [mkdir("/a"), served(), served(), served()].map(|op| command_at(1, op));
        storage.apply(&[log_record(1, &commands)]).unwrap();
        let reader = storage.reader();
        let expires_at = |ms| reader.read(|view| horizon_for(view, ms, 500)).unwrap() > Stamp::default();
        assert!(expires_at(3000));
        renew_history(&mut storage).unwrap();
        assert_eq!([3000, 3499, 3500].map(expires_at), [false, false, true]);
        let horizon = Stamp::PRESENT;
        let steps = [served(), UpkeepOp::Reclaim { limit: 1, horizon }.into(), served()];
        for (index, op) in (2..).zip(steps) {
            assert!(reader.read(|view| has_restored_history(view)).unwrap());
            storage.apply(&[log_record(index, &[command_at(1, op)])]).unwrap();
        }
        assert!(!reader.read(|view| has_restored_history(view)).unwrap());
    }

    #[test]
    fn files_follow_the_default_replication_of_the_new_cluster() {
        let of_files = |old, new| [1, 2, 3, 5].map(|own| replication(own, old, new));
        assert_eq!(of_files(3, 1), [1, 1, 1, 1]);
        assert_eq!(of_files(3, 2), [1, 2, 2, 2]);
        assert_eq!(of_files(1, 3), [3, 2, 3, 5]);
    }
}
