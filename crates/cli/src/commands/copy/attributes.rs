//! Updates the attributes of destination directories, and of destination files whose content is unchanged.
//!
//! While a copy runs, each local directory is writable for its owner, and gives other users no more access than its
//! final mode will. Directories get their final attributes at the end, because every new entry changes a directory's
//! modification time.

use std::sync::PoisonError;

use futures::future::join_all;
use minfs_client::proto::v1::{Require, SetAttributes};
use minfs_client::{AttributeChange, Error, Operation};

use super::local_tree::{self, blocking};
use super::location::TreePath;
use super::{Copying, EntryInfo, Location, Report};
use crate::shared::failure::Failure;
use crate::shared::local::Kind;
use crate::shared::remote::batch::MAX_CHANGES;

/// An attribute change for a destination file whose content is already correct.
pub(super) struct FileChange {
    pub(super) location: Location,
    pub(super) attributes: AttributeChange,
    /// For a file in the cluster, its version at the time of the comparison. The change fails if the file has changed
    /// since.
    pub(super) version: u64,
}

impl Copying<'_> {
    /// Gives the directory these attributes when the copy ends.
    pub(super) fn set_at_end(&self, directory: &Location, attributes: AttributeChange) {
        let mut directories = self.directories.lock().unwrap_or_else(PoisonError::into_inner);
        directories.insert(directory.key(), (directory.clone(), attributes));
    }

    /// Adjusts the permissions of an existing destination directory before entries are copied into it. `has` is its
    /// current mode, if known. In archive mode the directory ends up with the attributes of `source`; otherwise it
    /// keeps its own.
    pub(super) async fn prepare(
        &self,
        directory: &Location,
        has: Option<u32>,
        source: &EntryInfo,
    ) -> Result<(), Failure> {
        let allowed = if self.archive { source.mode } else { 0o7777 };
        if self.archive {
            let mut attributes = source.attributes(self.owners);
            // Do not set a mode that is already equal. If source and destination have an ACL, setting the mode would
            // narrow the ACL's mask.
            attributes
                .mode
                .take_if(|mode| has == Some(*mode) && !directory.is_local());
            self.set_at_end(directory, attributes);
        }
        match directory {
            Location::Local(local) => {
                let had = blocking(local, move |it| Ok(local_tree::unlock(it, allowed))).await?;
                if had.is_some() && !self.archive {
                    let mut directories = self.directories.lock().unwrap_or_else(PoisonError::into_inner);
                    let restore = || (directory.clone(), only_mode(had));
                    directories.entry(directory.key()).or_insert_with(restore);
                }
            }
            Location::Remote(place) if has.is_some_and(|has| has & !allowed != 0) => {
                let set = set_attributes(place, only_mode(Some(allowed)));
                self.target.client().change(set).await?;
            }
            Location::Remote(_) => (),
        }
        Ok(())
    }

    /// Gives the directories their final attributes, subdirectories before their parents.
    pub(super) async fn finish_directories(&self, report: &mut Report) {
        let directories =
            std::mem::take(&mut *self.directories.lock().unwrap_or_else(PoisonError::into_inner));
        let mut remote = Vec::new();
        for (location, attributes) in directories.into_values().rev() {
            match &location {
                Location::Local(local) => {
                    let set = blocking(local, move |it| {
                        local_tree::set_attributes(it, Kind::Directory, &attributes)
                    });
                    if let Err(failure) = set.await {
                        report.fail(location.shown(), &failure);
                    }
                }
                Location::Remote(place) => remote.push((set_attributes(place, attributes), location)),
            }
        }
        self.change_each(remote, report).await;
    }

    /// Sends `changes` to the cluster in batches, and returns how many succeeded. It is not an error if another client
    /// has deleted an entry in the meantime.
    pub(super) async fn change_each(&self, changes: Vec<(Operation, Location)>, report: &mut Report) -> u64 {
        let mut done = 0;
        for changes in changes.chunks(MAX_CHANGES) {
            if report.stopped {
                break;
            }
            let operations = changes.iter().map(|(operation, _)| operation.clone());
            let results = self.target.client().change_each(operations.collect()).await;
            let results = results.unwrap_or_else(|error| vec![Err(error); changes.len()]);
            for ((_, location), result) in changes.iter().zip(results) {
                match result {
                    Ok(_) => done += 1,
                    Err(Error::NotFound(_)) => (),
                    Err(error) => report.fail_at(location.shown(), location, &error.into()),
                }
            }
        }
        done
    }

    pub(super) async fn change_files(&self, changes: Vec<FileChange>, report: &mut Report) {
        let mut remote = Vec::new();
        for FileChange {
            location,
            attributes,
            version,
        } in changes
        {
            match &location {
                Location::Local(local) => {
                    let set = blocking(local, move |it| {
                        local_tree::set_attributes(it, Kind::File, &attributes)
                    });
                    if let Err(failure) = set.await {
                        report.fail(location.shown(), &failure);
                    }
                }
                Location::Remote(place) => {
                    // Require that the file still has the version that `sync` compared. If a symbolic link has replaced
                    // the file, the MetaServers would otherwise change the link's target.
                    let target = Some(place.target.clone());
                    let require = Operation::Require(Require { target, version });
                    remote.push(([require, set_attributes(place, attributes)], location));
                }
            }
        }
        let client = self.target.client();
        for changes in remote.chunks(MAX_CHANGES) {
            if report.stopped {
                break;
            }
            let all = changes.iter().flat_map(|(operations, _)| operations.clone());
            let results = match client.change_all(all.collect()).await {
                Ok(_) => continue,
                // One refused change fails the whole batch, so retry each file separately.
                Err(error) if error.is_user_mistake() => {
                    join_all(changes.iter().map(|(each, _)| client.change_all(each.to_vec()))).await
                }
                Err(error) => vec![Err(error); changes.len()],
            };
            for ((_, location), result) in changes.iter().zip(results) {
                if let Err(error) = result {
                    report.fail_at(location.shown(), location, &error.into());
                }
            }
        }
    }
}

fn only_mode(mode: Option<u32>) -> AttributeChange {
    AttributeChange {
        mode,
        ..AttributeChange::default()
    }
}

pub(super) fn set_attributes(place: &TreePath, attributes: AttributeChange) -> Operation {
    Operation::SetAttributes(SetAttributes {
        target: Some(place.target.clone()),
        attributes: Some(attributes),
    })
}
