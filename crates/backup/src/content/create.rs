//! Makes a backup with content. It writes the metadata (the *state*), the bundles, the index, and last the manifest.
//!
//! An interrupted backup leaves its bundles behind. The next backup captures a later moment, and reuses those bundles.

use std::sync::Arc;

use futures::future::BoxFuture;
use minfs_client::StatePieces;
use minfs_client::files::Files;
use minfs_proto::admin::StateSummary;

use super::bundle::folder;
use super::copy::{Copied, Copier};
use super::hold::Hold;
use super::index::{Index, NO_BUNDLE};
use super::lease::{Lease, Process};
use super::reuse::Draft;
use super::{Damage, FORMAT, Job};
use crate::manifest::folder_of;
use crate::{BackupLocation, ContentSummary, Error, Manifest, Result};

/// The maximum number of attempts for one backup. A snapshot does not protect a file from being deleted permanently. If
/// that happens before the file is copied, the backup starts again at a later moment. Each attempt has less left to
/// copy.
pub(super) const ATTEMPTS: u32 = 4;

/// A backup that is ready to be committed: its manifest, its index, and the files that could not be copied.
type UnfinishedBackup = (Manifest, Index, Vec<Damage>);

impl BackupLocation {
    /// Makes a backup with content. Also returns the files that could not be read from the cluster. The backup contains
    /// everything else.
    ///
    /// # Errors
    /// Can fail with any variant of [`Error`]. Earlier backups stay intact.
    pub fn create_with_content<'a>(
        &'a self,
        files: &'a Files,
        job: &'a Job<'a>,
    ) -> BoxFuture<'a, Result<(Manifest, Vec<Damage>)>> {
        Box::pin(async move {
            Hold::release_abandoned(files.client()).await?;
            self.remove_leftovers(files.client()).await;
            let mut copied_bytes = 0;
            for attempt in 1.. {
                let lease = Lease::new(self);
                let made = self
                    .attempt(files, job, &lease, &mut copied_bytes, attempt == ATTEMPTS)
                    .await;
                lease.release().await;
                if let Some(made) = made? {
                    return Ok(made);
                }
            }
            unreachable!("the last attempt ends the backup")
        })
    }

    /// Makes one attempt at a backup. Returns `None` if the caller must start again, because a file was permanently
    /// deleted before it was copied.
    async fn attempt(
        &self,
        files: &Files,
        job: &Job<'_>,
        lease: &Lease<'_>,
        copied_bytes: &mut u64,
        is_last: bool,
    ) -> Result<Option<(Manifest, Vec<Damage>)>> {
        let client = files.client();
        let (summary, pieces) = self.read_state(client, Process::own().0).await?;
        let Some(mut hold) = Hold::parse(&summary.snapshot) else {
            client.delete_snapshot(&summary.snapshot).await?;
            let node = summary.node;
            let version = summary.version;
            return Err(Error::Usage(format!(
                "{node} has version {version}, which makes no backups with content: upgrade it"
            )));
        };
        let name = hold.backup.clone();
        let own = folder_of(&summary.cluster_id, &hold.backup);
        let made = tokio::select! {
            made = self.copy_all(files, job, lease, &name, summary, pieces) => made,
            error = lease.keep_alive() => Err(error),
            error = hold.keep_alive(client) => Err(error),
        };
        let finished = async {
            let (mut manifest, index, damage) = made?;
            let content = manifest.content.get_or_insert_default();
            *copied_bytes += content.copied_bytes;
            content.copied_bytes = *copied_bytes;
            if content.erased_files > 0 {
                if !is_last {
                    return Ok(None);
                }
                hold.moment(client).await?;
            }
            Ok(Some((self.commit(lease, manifest, &index).await?, damage)))
        };
        let finished = finished.await;
        if !matches!(finished, Ok(Some(_))) {
            self.discard(&name, &own).await;
        }
        // A failure is harmless, because the snapshot expires when it is not renewed.
        let _ = client.delete_snapshot(&hold.to_string()).await;
        finished
    }

    /// Removes the metadata that a failed attempt has written into the folder `own`. On a full disk, this makes room for
    /// the sweep that frees unused content.
    pub(super) async fn discard(&self, name: &str, own: &str) {
        if matches!(self.manifest(name).await, Err(Error::NotFound(_))) {
            let _ = self.remove(&format!("{own}/state")).await;
            self.remove_folder(own);
        }
    }

    pub(super) async fn copy_all(
        &self,
        files: &Files,
        job: &Job<'_>,
        lease: &Lease<'_>,
        name: &str,
        summary: StateSummary,
        pieces: StatePieces,
    ) -> Result<UnfinishedBackup> {
        let sequence = self.check_new(&summary.cluster_id).await?;
        let own = folder_of(&summary.cluster_id, name);
        let replication = summary.replication;
        lease.announce(vec![own.clone()], Vec::new()).await?;
        // Two MetaServers, or two copies of a cluster, can choose the same name for a backup.
        if lease.others().await?.used.contains(&own) || self.names().await?.iter().any(|other| other == name)
        {
            return Err(self.problem(format!("another backup is also called {name}: try again")));
        }
        let mut draft = Draft::default();
        let mut take = |runs: Vec<_>| runs.iter().for_each(|run| draft.add(run));
        let mut manifest = self
            .write_state(lease, name, &format!("{own}/state"), summary, pieces, &mut take)
            .await?;
        (manifest.sequence, manifest.content) = (sequence, Some(ContentSummary::default()));
        self.verify(&manifest).await?;
        self.reuse(lease, &manifest, &mut draft).await?;

        let is_sealed = draft.is_sealed();
        let mut index = { draft }.index;
        let copier = Copier {
            place: self,
            files: Arc::new(files.clone()),
            cipher: self.cipher_of(&manifest)?,
            folder: own,
            progress: job.progress,
            first_failure: Default::default(),
            next_bundle: Default::default(),
        };
        let mut copied = copier.copy(&mut index).await?;
        if !is_sealed {
            index = self
                .replace_wrong(&manifest, job, &copier, index, &mut copied)
                .await?;
        }
        index.drop_unused_bundles();
        let mut damage = vec![
            Damage::new(
                None,
                format!("the cluster cannot deliver them: {}", copied.why),
                copied.unreadable,
            ),
            Damage::new(
                None,
                "they were deleted forever while the backup was made",
                copied.gone,
            ),
        ];
        self.name_files(&manifest, job, &mut damage).await?;
        let stored = || index.entries.iter().filter(|entry| entry.bundle != NO_BUNDLE);
        manifest.content = Some(ContentSummary {
            format: FORMAT,
            blocks: stored().count() as u64,
            bytes: stored().map(|entry| u64::from(entry.block.length)).sum(),
            copied_bytes: copied.bytes,
            index_checksum: String::new(),
            replication,
            unreadable_files: damage[0].files.len() as u64,
            erased_files: damage[1].files.len() as u64,
        });
        // Do not report missing blocks that only the history uses. History expires all the time, so this is normal.
        damage.retain(|damage| !damage.files.is_empty());
        Ok((manifest, index, damage))
    }

    /// Compares the blocks that are not sealed with the checksums of their files. An earlier backup may have stored wrong
    /// bytes for one of them, or this one has read a wrong replica. Such blocks are copied again, and count as unreadable if
    /// they stay wrong.
    async fn replace_wrong(
        &self,
        manifest: &Manifest,
        job: &Job<'_>,
        copier: &Copier<'_>,
        mut index: Index,
        copied: &mut Copied,
    ) -> Result<Index> {
        for is_last in [false, true] {
            let wrong;
            (_, index, wrong) = self.compare(manifest, job, index).await?;
            if wrong.is_empty() {
                break;
            }
            for entry in index
                .entries
                .iter_mut()
                .filter(|entry| wrong.binary_search(&entry.block.id).is_ok())
            {
                entry.bundle = NO_BUNDLE;
            }
            if is_last {
                copied.why =
                    "they do not match the checksums of their files: run `minfs fsck --deep`".to_owned();
                copied.unreadable.extend(wrong);
            } else {
                let again = copier.copy(&mut index).await?;
                *copied = Copied {
                    bytes: copied.bytes + again.bytes,
                    ..again
                };
            }
        }
        Ok(index)
    }

    /// Writes the index, checks that all objects are there, and writes the manifest.
    pub(super) async fn commit(
        &self,
        lease: &Lease<'_>,
        mut manifest: Manifest,
        index: &Index,
    ) -> Result<Manifest> {
        let checksum = self.put_index(&manifest, index).await?;
        manifest.content.get_or_insert_default().index_checksum = checksum;
        self.index(&manifest).await?;
        let objects = self.objects(folder(&manifest.folder())).await?;
        let state = (
            manifest.state(),
            self.cipher_of(&manifest)?.sealed_length(manifest.bytes as usize) as u64,
        );
        for (name, size) in index.bundles.iter().chain([&state]) {
            if objects.get(name).is_none_or(|object| object.size != *size) {
                return Err(self.problem(format!(
                    "{name} was deleted or changed while the backup was made: try again"
                )));
            }
        }
        lease.keep().await?;
        self.put_manifest(manifest).await
    }
}
