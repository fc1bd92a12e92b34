//! Writes the metadata of a cluster (the MetaServers' *state*) to a backup location, and reads it back.

use std::fs::File;
use std::io::{Seek, Write};

use bytes::Bytes;
use futures::TryStreamExt;
use futures::future::BoxFuture;
use minfs_client::view::NODE_TIMEOUT;
use minfs_client::{Client, StatePieces, host_port};
use minfs_proto::admin::{ReadStateRequest, StateSummary, StoredBlocks};

use crate::cipher::NOT_AUTHENTIC;
use crate::content::Lease;
use crate::manifest::Manifest;
use crate::place::Store;
use crate::records::{Reader, Records, Summary};
use crate::s3::Bucket;
use crate::{BackupLocation, Error, Result, blocking, objects};

/// The minimum part size for a multipart upload, in bytes. Parts are larger if the upload would exceed S3's limit of
/// 10,000 parts.
const PART_BYTES: u64 = 8 << 20;

impl BackupLocation {
    /// Makes a metadata-only backup: reads the state from a follower, writes it, reads it back, and compares its hash.
    ///
    /// # Errors
    /// Can fail with any variant of [`Error`]. The partial backup is then removed, if the backup location and the
    /// cluster are still reachable.
    pub fn create_metadata_only<'a>(&'a self, client: &'a Client) -> BoxFuture<'a, Result<Manifest>> {
        Box::pin(async move {
            self.remove_leftovers(client).await;
            let (summary, pieces) = self.read_state(client, String::new()).await?;
            let name = summary.snapshot.clone();
            let lease = Lease::new(self);
            let object = format!("{name}.state");
            let made = async {
                let sequence = self.check_new(&summary.cluster_id).await?;
                self.close_earlier().await?;
                lease.announce(vec![object.clone()], Vec::new()).await?;
                let manifest = self
                    .write_state(&lease, &name, &object, summary, pieces, &mut drop)
                    .await?;
                let manifest = Manifest { sequence, ..manifest };
                self.verify(&manifest).await?;
                lease.keep().await?;
                self.put_manifest(manifest).await
            };
            let made = async {
                tokio::select! {
                    made = made => made,
                    error = lease.keep_alive() => Err(error),
                }
            };
            let made = made.await;
            if made.is_err() {
                // Ignore errors during the cleanup. Without a manifest the leftovers are not a backup, and the next
                // backup removes them.
                let _ = self.remove(&object).await;
                let _ = client.delete_snapshot(&name).await;
            }
            lease.release().await;
            made
        })
    }

    /// Asks the cluster for its state. See [`ReadStateRequest`] for `copier`.
    pub(crate) async fn read_state(
        &self,
        client: &Client,
        copier: String,
    ) -> Result<(StateSummary, StatePieces)> {
        let mut key_id = String::new();
        if self.has_key()
            && let Some(leader) = client.leader().await?.leader
        {
            let leader = host_port(&leader);
            client.await_dns(&leader).await;
            let cluster = client.node_status(&leader, NODE_TIMEOUT).await?.cluster_id;
            key_id = self.cipher_for(&cluster).id().unwrap_or_default();
        }
        Ok(client
            .read_state_with(ReadStateRequest { copier, key_id })
            .await?)
    }

    /// Writes the state of the backup `name` to `object`, and passes the ranges of blocks that the state uses to
    /// `take`. Returns the manifest, whose `content` is not filled in yet.
    pub(crate) async fn write_state(
        &self,
        lease: &Lease<'_>,
        name: &str,
        object: &str,
        summary: StateSummary,
        mut pieces: StatePieces,
        take: &mut (dyn FnMut(Vec<StoredBlocks>) + Send),
    ) -> Result<Manifest> {
        let cipher = self.cipher_for(&summary.cluster_id);
        let damaged = |what| Error::damaged(name, what);
        let mut receive = async |write: &mut (dyn FnMut(Vec<Bytes>) -> Result<()> + Send)| {
            let mut reader = Reader::default();
            let mut sealer = cipher.sealer(object);
            while let Some((piece, blocks)) = pieces.try_next().await? {
                reader.read(&piece).map_err(damaged)?;
                take(blocks);
                write(sealer.push(piece))?;
            }
            write(Vec::from_iter(sealer.finish()))?;
            reader.end().map_err(damaged)
        };
        let read: Summary = match &self.store {
            Store::Directory(dir) => {
                let mut file = dir.create(object).map_err(self.file_failed(object))?;
                let read =
                    receive(&mut |chunks| file.write(&chunks).map_err(self.file_failed(object))).await?;
                blocking(move || file.keep())
                    .await
                    .map_err(self.file_failed(object))?;
                read
            }
            // Buffer the state in a local file, so that the MetaServer need not wait for a slow link, or for minutes of
            // retries.
            Store::Bucket(bucket) => {
                let local = |error| Error::local(&self.scratch, error);
                let mut file = tempfile::tempfile_in(&self.scratch).map_err(local)?;
                let mut write = |chunks: Vec<Bytes>| {
                    chunks
                        .iter()
                        .try_for_each(|chunk| file.write_all(chunk))
                        .map_err(local)
                };
                let read = receive(&mut write).await?;
                self.upload(bucket, lease, object, file).await?;
                read
            }
        };
        if read.hash.to_bytes()[..] != summary.hash {
            return Err(damaged(format!(
                "its state hash is {} and not that of {}",
                read.hash, summary.node
            )));
        }
        Ok(Manifest::new(name.to_owned(), summary, read, &cipher))
    }

    /// Uploads the content of `file`. A multipart upload is recorded in the lease, so that it is aborted if this
    /// process fails or is killed.
    async fn upload(&self, bucket: &Bucket, lease: &Lease<'_>, object: &str, mut file: File) -> Result<()> {
        let local = |error| Error::local(&self.scratch, error);
        let size = file.stream_position().map_err(local)?;
        file.rewind().map_err(local)?;
        let mut pieces = objects::pieces(file, PART_BYTES.max(size.div_ceil(10_000)));
        if size <= PART_BYTES {
            return self.put(object, pieces.try_collect().await.map_err(local)?).await;
        }
        let upload = (
            object.to_owned(),
            bucket.begin_upload(object).await.map_err(self.failed())?,
        );
        lease.set_upload(Some(upload.clone())).await?;
        let mut parts = Vec::new();
        while let Some(piece) = pieces.try_next().await.map_err(local)? {
            parts.push(
                bucket
                    .put_part(&upload, parts.len(), piece)
                    .await
                    .map_err(self.failed())?,
            );
        }
        bucket.complete(&upload, parts).await.map_err(self.failed())?;
        lease.set_upload(None).await
    }

    /// Makes the files of earlier backups unreadable for other accounts. The directory itself belongs to the operator,
    /// and keeps its permissions.
    async fn close_earlier(&self) -> Result<()> {
        let Store::Directory(dir) = &self.store else {
            return Ok(());
        };
        for end in [".state", ".json"] {
            for name in self.names_with(end).await? {
                dir.close(&(name + end));
            }
        }
        Ok(())
    }

    /// Reads the state of a backup and compares it with its manifest.
    ///
    /// # Errors
    /// Fails with [`Error::Damaged`] if the state does not match the manifest, with [`Error::Key`] if the key is
    /// missing or wrong, and with [`Error::Place`] if the backup location cannot be read.
    pub async fn verify(&self, manifest: &Manifest) -> Result<()> {
        if !manifest.base().is_intact() {
            return Err(Error::damaged(&manifest.name, crate::place::NOT_INTACT));
        }
        self.read(manifest, |_| Ok::<_, Error>(())).await
    }

    /// Reads the state of a backup, passes its records to `take`, and finally compares the state with the manifest.
    ///
    /// # Errors
    /// Fails with the same errors as [`BackupLocation::verify`], or with an error from `take`.
    pub async fn read<E: From<Error>>(
        &self,
        manifest: &Manifest,
        mut take: impl FnMut(Records) -> std::result::Result<(), E>,
    ) -> std::result::Result<(), E> {
        let Some(step) = &manifest.step else {
            return self.read_stored(manifest, take).await;
        };
        let mut overlay = self.overlay(step).await?;
        self.read_stored(&step.base, |records| take(overlay.unchanged(&records)))
            .await?;
        take(
            overlay
                .finish()
                .map_err(|what| Error::damaged(&manifest.name, what))?,
        )
    }

    async fn read_stored<E: From<Error>>(
        &self,
        manifest: &Manifest,
        mut take: impl FnMut(Records) -> std::result::Result<(), E>,
    ) -> std::result::Result<(), E> {
        let damaged = |what: String| Error::damaged(&manifest.name, what);
        let object = manifest.state();
        let mut opener = self.cipher_of(manifest)?.opener(&object);
        let pieces = self.get_pieces(&object).await?;
        let mut pieces = pieces.ok_or_else(|| damaged("its records are missing".to_owned()))?;
        let mut reader = Reader::default();
        let mut read = |opened: Option<Bytes>| {
            let piece = opened.ok_or_else(|| damaged(format!("its state {NOT_AUTHENTIC}")))?;
            take(reader.read(&piece).map_err(damaged)?)
        };
        while let Some(piece) = pieces.try_next().await? {
            read(opener.push(piece))?;
        }
        read(opener.finish())?;
        Ok(manifest.check(reader.end().map_err(damaged)?).map_err(damaged)?)
    }
}
