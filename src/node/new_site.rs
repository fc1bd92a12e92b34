//! Fits the state of a backup to the machines that get it: other DataServers, another number of them, another secret.
//!
//! It changes the state before the first node starts, so there is no log entry for it.

use std::io;
use std::path::Path;

use minfs_backup::Hold;
use minfs_backup::records::Records;
use minfs_daemon::durable;
use minfs_security::Secrets;

use crate::actors::gateway::owner_of;
use crate::domain::state::{DataServer, ServerMode, ServerStatus};
use crate::domain::tables::{ReadTables, Tables};
use crate::storage::tables::with_replication;
use crate::storage::{Storage, StorageError};

/// Writes records of the backup. `defaults`: `cluster.default_replication` of the old cluster and of the new one.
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

/// Files with the default follow it. Others keep their number, unless the new cluster is smaller.
fn replication(own: u32, old: u32, new: u32) -> u32 {
    if own == old || new < old.min(own) {
        new
    } else {
        own
    }
}

/// Removes the snapshot that kept the blocks while they were copied, and forgets the DataServers if they `are_lost`. One that reports
/// all the same is back.
pub(super) fn leave_behind(storage: &mut Storage, are_lost: bool) -> Result<(), StorageError> {
    let applied = storage.progress()?.applied.unwrap_or_default();
    storage.fill(&applied, |txn| {
        // Nothing has ended since that moment, so it keeps nothing.
        let now = txn.counters()?.last_stamp;
        for snapshot in txn.snapshots()? {
            if snapshot.at == now && Hold::parse(&snapshot.name).is_some() {
                txn.remove_snapshot(&snapshot)?;
            }
        }
        for server in txn.servers()?.into_iter().filter(|_| are_lost) {
            txn.put_server(&DataServer {
                // A DataServer of another cluster may have it here, and other blocks with the same numbers.
                addr: String::new(),
                status: ServerStatus::Down,
                mode: ServerMode::Forgotten,
                ..server
            })?;
        }
        Ok(())
    })
}

/// Returns whether there was such a rule. After a disaster, a backup must be restorable on any disk.
pub(super) fn end_rule_of_encryption(storage: &mut Storage) -> io::Result<bool> {
    let mut counters = storage.reader().read(|view| view.counters())?;
    let was_required = std::mem::take(&mut counters.encryption_required);
    if was_required {
        let applied = storage.progress()?.applied.unwrap_or_default();
        storage.fill(&applied, |txn| txn.put_counters(counters))?;
    }
    Ok(was_required)
}

/// Lets the keys of users work. `former` is the `secrets.key` of the backup. A `security` directory without one gets it.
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
    let applied = storage.progress()?.applied.unwrap_or_default();
    Ok(storage.fill(&applied, |txn| {
        users.iter().try_for_each(|user| txn.put_user(user))
    })?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_follow_the_default_replication_of_the_new_cluster() {
        let of_files = |old, new| [1, 2, 3, 5].map(|own| replication(own, old, new));
        assert_eq!(of_files(3, 1), [1, 1, 1, 1]);
        assert_eq!(of_files(3, 2), [1, 2, 2, 2]);
        assert_eq!(of_files(1, 3), [3, 2, 3, 5]);
    }
}
