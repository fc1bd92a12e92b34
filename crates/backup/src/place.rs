//! Where backups lie: a directory, or a part of an S3 bucket.

use std::fmt;
use std::sync::Arc;

use chrono::{DateTime, Utc};
use futures::future::BoxFuture;
use futures::{StreamExt, TryStreamExt, stream};
use minfs_client::{Client, StateStream};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{MultipartUpload, ObjectStore, ObjectStoreExt, PutPayload, WriteMultipart};

use crate::manifest::{Manifest, time_of};
use crate::private_file::{self, PrivateFile};
use crate::records::{Reader, Records, Summary};
use crate::{Error, Result, aws, s3};

const S3: &str = "s3://";

/// The bytes of one part of an upload. S3 takes 10,000 parts. With larger ones, a slow server would let the connection to the
/// MetaServer wait for too long.
const PART_BYTES: usize = 8 << 20;

/// How many parts are on their way at once.
const PARTS: usize = 2;

/// How many manifests are read at once.
const MANIFESTS: usize = 16;

/// A directory, or a part of an S3 bucket. Cheap to clone.
#[derive(Clone)]
pub struct Place {
    text: String,
    prefix: Path,
    store: Arc<dyn ObjectStore>,
    /// `None`: it is in S3.
    directory: Option<std::path::PathBuf>,
}

/// A backup in a list.
#[derive(Debug)]
pub struct Listed {
    /// Its name.
    pub name: String,
    /// Its manifest, or why it cannot be read.
    pub manifest: Result<Manifest>,
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.text.fmt(f)
    }
}

impl Place {
    /// Opens `s3://bucket/path` or a directory, which must exist. At the end of `text` there may be the name of a backup,
    /// which is returned, too. The settings of S3 come from the environment and from the shared files, as for every
    /// program of AWS.
    ///
    /// # Errors
    /// [`Error::Usage`] or [`Error::Place`].
    pub fn open(text: &str) -> Result<(Place, Option<String>)> {
        let trimmed = text.trim_end_matches('/');
        let (place, name) = match trimmed.rsplit_once('/') {
            Some((place, name)) if time_of(name).is_some() => (place, Some(name.to_owned())),
            _ => (trimmed, None),
        };
        let place = match place.strip_prefix(S3) {
            Some(address) => Place::s3(place, address)?,
            None if text.contains("://") => {
                let why = format!("{text}: backups go to a directory or to s3://bucket/path");
                return Err(Error::Usage(why));
            }
            // Only the root is empty without its last slash.
            None if place.is_empty() => Place::directory("/")?,
            None => Place::directory(&minfs_proto::home::expand(place).to_string_lossy())?,
        };
        Ok((place, name))
    }

    fn s3(text: &str, address: &str) -> Result<Place> {
        let (bucket, prefix) = address.split_once('/').unwrap_or((address, ""));
        let usage = |why: &dyn fmt::Display| Error::Usage(format!("{text}: {why}"));
        if bucket.is_empty() {
            return Err(usage(&"the name of the bucket is missing"));
        }
        let settings = aws::settings(aws::environment()).map_err(|why| usage(&why))?;
        let store = s3::connect(bucket, &settings).map_err(|why| usage(&why))?;
        Ok(Place {
            text: text.to_owned(),
            prefix: Path::parse(prefix).map_err(|error| usage(&error))?,
            store: Arc::new(store),
            directory: None,
        })
    }

    fn directory(text: &str) -> Result<Place> {
        // A missing directory is not created: a disk may not be mounted.
        let found = std::fs::read_dir(text).map(drop);
        found.map_err(|error| Error::Place {
            place: text.to_owned(),
            why: error.to_string(),
        })?;
        let store = LocalFileSystem::new_with_prefix(text).map_err(|error| failed(text, error))?;
        Ok(Place {
            text: text.to_owned(),
            prefix: Path::default(),
            store: Arc::new(store.with_fsync(true)),
            directory: Some(text.into()),
        })
    }

    fn failed(&self) -> impl Fn(object_store::Error) -> Error + '_ {
        |error| failed(&self.text, error)
    }

    fn state_of(&self, name: &str) -> Path {
        self.prefix.clone().join(format!("{name}.state"))
    }

    fn manifest_of(&self, name: &str) -> Path {
        self.prefix.clone().join(format!("{name}.json"))
    }

    /// The names of the backups, the oldest first.
    ///
    /// # Errors
    /// [`Error::Place`].
    pub async fn names(&self) -> Result<Vec<String>> {
        self.names_with(".json").await
    }

    async fn names_with(&self, end: &str) -> Result<Vec<String>> {
        let prefix = Some(&self.prefix).filter(|prefix| !prefix.is_root());
        let found = self.store.list_with_delimiter(prefix).await;
        let found = found.map_err(self.failed())?.objects;
        let names = found
            .iter()
            .filter_map(|object| object.location.filename()?.strip_suffix(end));
        let mut names: Vec<_> = names
            .filter(|name| time_of(name).is_some())
            .map(str::to_owned)
            .collect();
        names.sort();
        Ok(names)
    }

    /// The backups, the oldest first.
    ///
    /// # Errors
    /// [`Error::Place`].
    pub async fn list(&self) -> Result<Vec<Listed>> {
        let read = |name: String| async {
            let manifest = self.manifest(&name).await;
            Listed { name, manifest }
        };
        let manifests = stream::iter(self.names().await?).map(read);
        Ok(manifests.buffered(MANIFESTS).collect().await)
    }

    /// The manifest of a backup; of the newest one without a name.
    ///
    /// # Errors
    /// [`Error::NotFound`], [`Error::Place`], [`Error::Damaged`].
    pub fn find(&self, name: Option<String>) -> BoxFuture<'_, Result<Manifest>> {
        Box::pin(async move {
            let name = match name {
                Some(name) => name,
                None => {
                    let newest = self.newest().await?;
                    newest.ok_or_else(|| Error::NotFound(format!("there is no backup in {self}")))?
                }
            };
            self.manifest(&name).await
        })
    }

    /// The name of the newest backup.
    async fn newest(&self) -> Result<Option<String>> {
        let last = self.names().await?.pop();
        if !last.as_deref().is_some_and(is_in_future) {
            return Ok(last);
        }
        // A clock is or was wrong, so the names do not tell the order.
        let newest = newest_by_log(&self.manifests().await?).map(|newest| newest.name.clone());
        Ok(newest.or(last))
    }

    /// The manifests that are not damaged, in the order of their names.
    async fn manifests(&self) -> Result<Vec<Manifest>> {
        let manifests = self.list().await?.into_iter().map(|listed| listed.manifest);
        manifests
            .filter(|manifest| !matches!(manifest, Err(Error::Damaged { .. } | Error::NotFound(_))))
            .collect()
    }

    /// The newest backup of the cluster with this id, in any epoch.
    ///
    /// # Errors
    /// [`Error::Usage`]: another cluster makes its backups here. Each would delete those of the other. [`Error::Place`],
    /// [`Error::Damaged`].
    pub fn newest_of<'a>(&'a self, cluster: &'a str) -> BoxFuture<'a, Result<Option<Manifest>>> {
        Box::pin(async move {
            let Some(newest) = self.newest().await? else {
                return Ok(None);
            };
            let newest = self.manifest(&newest).await?;
            let number = |id: &str| id.split('.').next().map(str::to_owned);
            match number(&newest.cluster) == number(cluster) {
                true => Ok(Some(newest)),
                false => Err(Error::Usage(format!(
                    "{self} has backups of cluster {}, and this is cluster {cluster}: use another place",
                    newest.cluster
                ))),
            }
        })
    }

    async fn manifest(&self, name: &str) -> Result<Manifest> {
        let found = self.store.get(&self.manifest_of(name)).await;
        let found = found.map_err(|error| match error {
            object_store::Error::NotFound { .. } => {
                Error::NotFound(format!("there is no backup {name} in {self}"))
            }
            error => failed(&self.text, error),
        })?;
        let bytes = found.bytes().await.map_err(self.failed())?;
        let manifest: Manifest = serde_json::from_slice(&bytes).map_err(|error| Error::Damaged {
            name: name.to_owned(),
            what: format!("its manifest: {error}"),
        })?;
        Ok(manifest)
    }

    /// Makes a backup: reads the state from a follower, writes it, reads it back, and compares its hash.
    ///
    /// # Errors
    /// All of [`Error`]. Nothing of the backup is left then, as far as the place and the cluster still answer.
    pub fn create<'a>(&'a self, client: &'a Client) -> BoxFuture<'a, Result<Manifest>> {
        Box::pin(async move {
            let state = client.read_state().await?;
            let name = state.summary.snapshot.clone();
            let made = match self.newest_of(&state.summary.cluster_id).await {
                Ok(_) => self.write(state).await,
                Err(error) => Err(error),
            };
            if made.is_err() {
                // What is left does no harm: without its manifest it is no backup, and the schedule removes it one day.
                let _ = self.store.delete(&self.state_of(&name)).await;
                let _ = client.delete_snapshot(&name).await;
            }
            made
        })
    }

    async fn write(&self, state: StateStream) -> Result<Manifest> {
        let (summary, mut pieces) = (state.summary, state.records);
        let name = summary.snapshot.clone();
        self.close_earlier().await?;
        let upload = match &self.directory {
            Some(dir) => PrivateFile::create(dir, &format!("{name}.state")).map(|file| Box::new(file) as _),
            None => self.store.put_multipart(&self.state_of(&name)).await,
        };
        let mut upload = WriteMultipart::new_with_chunk_size(upload.map_err(self.failed())?, PART_BYTES);
        let mut reader = Reader::default();
        let damaged = |what| Error::Damaged {
            name: name.clone(),
            what,
        };
        let written = async {
            while let Some(piece) = pieces.try_next().await? {
                reader.read(&piece).map_err(damaged)?;
                upload.wait_for_capacity(PARTS).await.map_err(self.failed())?;
                upload.put(piece);
            }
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
            let what = format!("its state hash is {} and not that of {}", read.hash, summary.node);
            return Err(damaged(what));
        }
        let manifest = Manifest::new(summary, read);
        self.verify(&manifest).await?;
        let text = serde_json::to_vec_pretty(&manifest).map_err(|error| damaged(error.to_string()))?;
        self.put_manifest(&name, text.into())
            .await
            .map_err(self.failed())?;
        Ok(manifest)
    }

    async fn put_manifest(&self, name: &str, text: PutPayload) -> object_store::Result<()> {
        let Some(dir) = &self.directory else {
            return self.store.put(&self.manifest_of(name), text).await.map(drop);
        };
        let mut file = PrivateFile::create(dir, &format!("{name}.json"))?;
        file.put_part(text).await?;
        file.complete().await.map(drop)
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

    /// Reads a backup and compares it with its manifest.
    ///
    /// # Errors
    /// [`Error::Damaged`], [`Error::Place`].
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
        let damaged = |what| Error::Damaged {
            name: manifest.name.clone(),
            what,
        };
        let found = self.store.get(&self.state_of(&manifest.name)).await;
        let found = found.map_err(|error| match error {
            object_store::Error::NotFound { .. } => damaged("its records are missing".to_owned()),
            error => failed(&self.text, error),
        })?;
        let mut pieces = found.into_stream();
        let mut reader = Reader::default();
        while let Some(piece) = pieces.try_next().await.map_err(self.failed())? {
            take(reader.read(&piece).map_err(damaged)?)?;
        }
        let read = reader.end().map_err(damaged)?;
        manifest.check(read).map_err(damaged)?;
        Ok(())
    }

    /// Deletes a backup and its snapshot. The blocks that only the snapshot kept are deleted later.
    ///
    /// # Errors
    /// [`Error::NotFound`], [`Error::Place`], [`Error::Cluster`]. It can be repeated.
    pub async fn delete(&self, client: &Client, name: &str) -> Result<()> {
        let states = self.names_with(".state").await?;
        if !states.iter().any(|state| state == name) {
            self.manifest(name).await?;
        }
        // Without its manifest it is no backup any more.
        for object in [self.manifest_of(name), self.state_of(name)] {
            match self.store.delete(&object).await {
                Ok(()) | Err(object_store::Error::NotFound { .. }) => {}
                Err(error) => return Err(failed(&self.text, error)),
            }
        }
        match client.delete_snapshot(name).await {
            // The cluster has deleted it already.
            Ok(()) | Err(minfs_client::Error::NotFound(_)) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Deletes all backups that began before `time`, but never the newest one. Also deletes what is left of backups that
    /// were not finished. A backup whose name is in the future goes with the next one. Returns the names.
    ///
    /// # Errors
    /// Those of [`Place::delete`].
    pub fn delete_before<'a>(
        &'a self,
        client: &'a Client,
        time: DateTime<Utc>,
    ) -> BoxFuture<'a, Result<Vec<String>>> {
        Box::pin(async move {
            let is_old = |name: &str| time_of(name).is_some_and(|begun| begun < time);
            let manifests = self.manifests().await?;
            let newest = [
                newest_by_log(&manifests).map(|newest| newest.name.clone()),
                self.newest().await?,
            ];
            let is_outlived = |name: &str| {
                let own = manifests.iter().find(|own| own.name == name);
                own.is_some_and(|own| {
                    manifests
                        .iter()
                        .any(|later| is_old(&later.name) && later.is_after(own))
                })
            };
            let mut old = self.names_with(".state").await?;
            old.retain(|name| is_old(name) || (is_in_future(name) && is_outlived(name)));
            old.retain(|name| !newest.iter().flatten().any(|newest| newest == name));
            for name in &old {
                self.delete(client, name).await?;
            }
            Ok(old)
        })
    }
}

fn is_in_future(name: &str) -> bool {
    time_of(name).is_some_and(|begun| begun > Utc::now())
}

/// The newest backup, whatever the clocks said.
fn newest_by_log(manifests: &[Manifest]) -> Option<&Manifest> {
    let later = |newest, next| {
        if Manifest::is_after(newest, next) {
            newest
        } else {
            next
        }
    };
    manifests.iter().reduce(later)
}

/// Converts the error of a store. The name of the library's type is left out.
fn failed(place: &str, error: object_store::Error) -> Error {
    let why = match error {
        object_store::Error::Generic { source, .. } => s3::with_causes(&*source),
        error => s3::with_causes(&error),
    };
    Error::Place {
        place: place.to_owned(),
        why,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_place_may_end_with_the_name_of_a_backup() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().to_str().unwrap();
        let name = crate::name_at(1);
        for (typed, named) in [(path.to_owned(), None), (format!("{path}/{name}/"), Some(name))] {
            let (place, found) = Place::open(&typed).unwrap();
            assert_eq!((place.to_string(), found), (path.to_owned(), named));
        }
        let problem = |typed: &str| Place::open(typed).err().map(|error| error.to_string());
        let missing = format!("{path}/missing");
        for (typed, why) in [
            (&*missing, "No such file or directory"),
            ("gs://bucket", "s3://bucket/path"),
            ("s3:///path", "the name of the bucket is missing"),
        ] {
            assert!(
                problem(typed).unwrap().contains(why),
                "{typed}: {:?}",
                problem(typed)
            );
        }
    }

    /// Writes the manifest of a backup that began at this time.
    fn store(dir: &std::path::Path, unix_ms: i64, cluster: &str, log_index: u64) -> Manifest {
        let manifest = Manifest {
            name: crate::name_at(unix_ms),
            time: DateTime::default(),
            cluster: cluster.to_owned(),
            log_index,
            state_hash: String::new(),
            files: 1,
            file_bytes: 1,
            bytes: 1,
            checksum: String::new(),
            format: 1,
            version: String::new(),
            members: std::collections::BTreeMap::new(),
        };
        let text = serde_json::to_vec(&manifest).unwrap();
        std::fs::write(dir.join(format!("{}.json", manifest.name)), text).unwrap();
        manifest
    }

    #[tokio::test]
    async fn a_place_belongs_to_one_cluster_in_all_its_epochs() {
        let dir = tempfile::tempdir().unwrap();
        let (place, _) = Place::open(dir.path().to_str().unwrap()).unwrap();
        assert!(place.newest_of("a").await.unwrap().is_none());
        let manifest = store(dir.path(), 1, "a.7", 1);
        assert_eq!(place.newest_of("a").await.unwrap(), Some(manifest));
        assert!(matches!(place.newest_of("b").await, Err(Error::Usage(_))));
    }

    #[tokio::test]
    async fn a_backup_from_a_clock_that_was_ahead_is_not_the_newest_for_ever() {
        let dir = tempfile::tempdir().unwrap();
        let (place, _) = Place::open(dir.path().to_str().unwrap()).unwrap();
        let next_year = Utc::now().timestamp_millis() + 365 * 86_400_000;
        store(dir.path(), 1, "a", 10);
        for (unix_ms, cluster, log_index) in [(next_year, "a", 20), (2, "a", 30), (3, "a.1", 15)] {
            let made = store(dir.path(), unix_ms, cluster, log_index);
            assert_eq!(place.find(None).await.unwrap(), made);
        }
    }
}
