//! The metadata of a backup: writes the state of a MetaServer to a place, and reads it.

use futures::TryStreamExt;
use futures::future::BoxFuture;
use minfs_client::view::NODE_TIMEOUT;
use minfs_client::{Client, StatePieces, host_port};
use minfs_proto::admin::{ReadStateRequest, StateSummary, StoredBlocks};
use object_store::WriteMultipart;

use crate::cipher::NOT_AUTHENTIC;
use crate::manifest::Manifest;
use crate::records::{Reader, Records, Summary};
use crate::{Error, Place, Result, private_file};

/// The bytes of one part of an upload. S3 takes 10,000 parts. With larger ones, a slow server would let the connection to the
/// MetaServer wait for too long.
const PART_BYTES: usize = 8 << 20;

/// How many parts are on their way at once.
const PARTS: usize = 2;

impl Place {
    /// Makes a backup without content: reads the state from a follower, writes it, reads it back, and compares its hash.
    ///
    /// # Errors
    /// All of [`Error`]. Nothing of the backup is left then, as far as the place and the cluster still answer.
    pub fn create<'a>(&'a self, client: &'a Client) -> BoxFuture<'a, Result<Manifest>> {
        Box::pin(async move {
            let (summary, pieces) = self.read_state(client, String::new()).await?;
            let name = summary.snapshot.clone();
            let object = format!("{name}.state");
            let made = async {
                self.check_new(&summary.cluster_id).await?;
                self.close_earlier().await?;
                let manifest = self
                    .write_state((&name, &object), summary, pieces, &mut drop)
                    .await?;
                self.verify(&manifest).await?;
                self.put_manifest(&manifest).await.map(|()| manifest)
            };
            let made = made.await;
            if made.is_err() {
                // What is left does no harm: without its manifest it is no backup, and the schedule removes it one day.
                let _ = self.remove(&object).await;
                let _ = client.delete_snapshot(&name).await;
            }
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
            let cluster = client
                .node_status(&host_port(&leader), NODE_TIMEOUT)
                .await?
                .cluster_id;
            key_id = self.cipher_for(&cluster).id().unwrap_or_default();
        }
        Ok(client
            .read_state_with(ReadStateRequest { copier, key_id })
            .await?)
    }

    /// Writes the state of the backup `name` to `object`, and hands out its blocks. Returns the manifest, without the content.
    pub(crate) async fn write_state(
        &self,
        (name, object): (&str, &str),
        summary: StateSummary,
        mut pieces: StatePieces,
        take: &mut (dyn FnMut(Vec<StoredBlocks>) + Send),
    ) -> Result<Manifest> {
        let cipher = self.cipher_for(&summary.cluster_id);
        let mut upload = WriteMultipart::new_with_chunk_size(self.begin_put(object).await?, PART_BYTES);
        let damaged = |what| Error::damaged(name, what);
        let written = async {
            let (mut reader, mut sealer) = (Reader::default(), cipher.sealer(object));
            while let Some((piece, blocks)) = pieces.try_next().await? {
                reader.read(&piece).map_err(damaged)?;
                take(blocks);
                upload.wait_for_capacity(PARTS).await.map_err(self.failed())?;
                sealer
                    .push(piece)
                    .into_iter()
                    .for_each(|sealed| upload.put(sealed));
            }
            sealer.finish().into_iter().for_each(|sealed| upload.put(sealed));
            reader.end().map_err(damaged)
        };
        let read: Summary = match written.await {
            Ok(read) => read,
            Err(error) => {
                let _ = upload.abort().await;
                return Err(error);
            }
        };
        upload.finish().await.map_err(self.failed())?;
        if read.hash.to_bytes()[..] != summary.hash {
            return Err(damaged(format!(
                "its state hash is {} and not that of {}",
                read.hash, summary.node
            )));
        }
        Ok(Manifest::new(name.to_owned(), summary, read, cipher.id()))
    }

    /// Closes the backups in a directory to other accounts. The directory is the operator's, and keeps its mode.
    async fn close_earlier(&self) -> Result<()> {
        let Some(dir) = &self.directory else { return Ok(()) };
        for end in [".state", ".json"] {
            for name in self.names_with(end).await? {
                private_file::close(&dir.join(name + end));
            }
        }
        Ok(())
    }

    /// Reads the state of a backup and compares it with its manifest.
    ///
    /// # Errors
    /// [`Error::Damaged`], [`Error::Key`], [`Error::Place`].
    pub async fn verify(&self, manifest: &Manifest) -> Result<()> {
        self.read(manifest, |_| Ok::<_, Error>(())).await
    }

    /// The same, and hands out the records.
    ///
    /// # Errors
    /// Those of [`Place::verify`] and of `take`.
    pub async fn read<E: From<Error>>(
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
        let mut read = |opened: Option<bytes::Bytes>| {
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
