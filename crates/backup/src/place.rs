//! Where backups lie: a directory, or a part of an S3 bucket.

use std::fmt;
use std::sync::Arc;

use chrono::Utc;
use futures::future::BoxFuture;
use futures::{StreamExt, stream};
use minfs_proto::cluster_id::without_epoch;
use object_store::ObjectStore;
use object_store::local::LocalFileSystem;
use object_store::path::Path;

use crate::cipher::{Cipher, Key};
use crate::manifest::{Manifest, time_of};
use crate::objects::failed;
use crate::{Error, Result, aws, s3};

const S3: &str = "s3://";

/// How many manifests are read at once.
const MANIFESTS: usize = 16;

/// A directory, or a part of an S3 bucket. Cheap to clone.
#[derive(Clone)]
pub struct Place {
    text: String,
    pub(crate) prefix: Path,
    pub(crate) store: Arc<dyn ObjectStore>,
    /// `None`: it is in S3.
    pub(crate) directory: Option<std::path::PathBuf>,
    key: Option<Key>,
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
            key: None,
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
            key: None,
        })
    }

    /// The same place with the key in this file: it encrypts new backups, and decrypts those that are there.
    ///
    /// # Errors
    /// Those of [`Key::read`].
    pub fn with_key_file(self, file: Option<&std::path::Path>) -> Result<Place> {
        let key = file.map(Key::read).transpose()?;
        Ok(Place { key, ..self })
    }

    pub(crate) fn has_key(&self) -> bool {
        self.key.is_some()
    }

    /// What encrypts new backups of this cluster.
    pub(crate) fn cipher_for(&self, cluster: &str) -> Cipher {
        self.key
            .as_ref()
            .map(|key| key.cipher(cluster))
            .unwrap_or_default()
    }

    /// What decrypts this backup.
    pub(crate) fn cipher_of(&self, manifest: &Manifest) -> Result<Cipher> {
        let name = &manifest.name;
        match (&manifest.key_id, &self.key) {
            (None, _) => Ok(Cipher::default()),
            (Some(_), None) => Err(Error::Key(format!(
                "{self}/{name} is encrypted: name the file with its key (--key-file, or backup.key_file)"
            ))),
            (Some(_), Some(key)) => Some(key.cipher(&manifest.cluster))
                .filter(|cipher| cipher.id() == manifest.key_id)
                .ok_or_else(|| {
                    Error::Key(format!(
                        "wrong key: {self}/{name} is not encrypted with the key in {key}"
                    ))
                }),
        }
    }

    /// Checks that the backup can be decrypted.
    ///
    /// # Errors
    /// [`Error::Key`].
    pub fn check_key(&self, manifest: &Manifest) -> Result<()> {
        self.cipher_of(manifest).map(drop)
    }

    /// The content of the cluster's `secrets.key`, if the backup has it.
    ///
    /// # Errors
    /// [`Error::Key`], [`Error::Damaged`].
    pub fn secret_of(&self, manifest: &Manifest) -> Result<Option<Vec<u8>>> {
        let Some(sealed) = &manifest.sealed_secret else {
            return Ok(None);
        };
        let secret = self.cipher_of(manifest)?.open_secret(sealed);
        Ok(Some(secret.ok_or_else(|| {
            Error::damaged(&manifest.name, "its secret cannot be decrypted")
        })?))
    }

    /// The names of the backups, the oldest first.
    ///
    /// # Errors
    /// [`Error::Place`].
    pub async fn names(&self) -> Result<Vec<String>> {
        self.names_with(".json").await
    }

    pub(crate) async fn names_with(&self, end: &str) -> Result<Vec<String>> {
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

    /// The same, of backups with content.
    ///
    /// # Errors
    /// Also [`Error::Usage`]: the named one has no content.
    pub fn find_with_content(&self, name: Option<String>) -> BoxFuture<'_, Result<Manifest>> {
        Box::pin(async move {
            let is_named = name.is_some();
            let found = self.find(name).await?;
            if found.content.is_some() {
                return Ok(found);
            }
            let older = if is_named {
                None
            } else {
                self.newest_with_content().await?
            };
            older.ok_or_else(|| {
                let name = found.name;
                Error::Usage(format!(
                    "{self}/{name} holds no content of files: it was made without --with-content"
                ))
            })
        })
    }

    /// The newest backup with content.
    ///
    /// # Errors
    /// [`Error::Place`].
    pub fn newest_with_content(&self) -> BoxFuture<'_, Result<Option<Manifest>>> {
        Box::pin(async move {
            let mut all = self.manifests().await?;
            all.retain(|manifest| manifest.content.is_some());
            Ok(newest_among(&all).cloned())
        })
    }

    /// Whether the manifest of this backup can be read now.
    pub fn has<'a>(&'a self, name: &'a str) -> BoxFuture<'a, bool> {
        Box::pin(async move { self.manifest(name).await.is_ok() })
    }

    /// The name of the newest backup.
    pub(crate) async fn newest(&self) -> Result<Option<String>> {
        let last = self.names().await?.pop();
        if !last.as_deref().is_some_and(is_in_future) {
            return Ok(last);
        }
        // A clock is or was wrong, so the names do not tell the order.
        let newest = newest_by_log(&self.manifests().await?).map(|newest| newest.name.clone());
        Ok(newest.or(last))
    }

    /// The manifests that are not damaged, in the order of their names.
    pub(crate) async fn manifests(&self) -> Result<Vec<Manifest>> {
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
            match without_epoch(&newest.cluster) == without_epoch(cluster) {
                true => Ok(Some(newest)),
                false => Err(Error::Usage(format!(
                    "{self} has backups of cluster {}, and this is cluster {cluster}: use another place",
                    newest.cluster
                ))),
            }
        })
    }

    /// Checks that this cluster may add a backup. Another key would silently begin a second series of backups.
    pub(crate) async fn check_new(&self, cluster: &str) -> Result<()> {
        let newest = self.newest_of(cluster).await?;
        newest.map_or(Ok(()), |newest| self.check_key(&newest))
    }

    pub(crate) async fn manifest(&self, name: &str) -> Result<Manifest> {
        let found = self.get(&format!("{name}.json")).await?;
        let bytes = found.ok_or_else(|| Error::NotFound(format!("there is no backup {name} in {self}")))?;
        let damaged = |what: &dyn fmt::Display| Error::damaged(name, format!("its manifest: {what}"));
        let manifest: Manifest = serde_json::from_slice(&bytes).map_err(|error| damaged(&error))?;
        // Both are parts of the paths of its objects.
        let is_id = |id: &str| !id.is_empty() && id.bytes().all(|byte| byte.is_ascii_alphanumeric());
        match manifest.content.is_none() || manifest.name == name && is_id(without_epoch(&manifest.cluster)) {
            true => Ok(manifest),
            false => Err(damaged(&"it has another name, or no cluster")),
        }
    }

    /// Writes the manifest, and so ends the backup.
    pub(crate) async fn put_manifest(&self, manifest: &Manifest) -> Result<()> {
        let text =
            serde_json::to_vec_pretty(manifest).map_err(|error| Error::damaged(&manifest.name, error))?;
        self.put(&format!("{}.json", manifest.name), vec![text.into()])
            .await
    }
}

pub(crate) fn is_in_future(name: &str) -> bool {
    time_of(name).is_some_and(|begun| begun > Utc::now())
}

/// The newest of these backups, which are in the order of their names.
pub(crate) fn newest_among(manifests: &[Manifest]) -> Option<&Manifest> {
    match manifests.last()? {
        last if is_in_future(&last.name) => newest_by_log(manifests),
        last => Some(last),
    }
}

/// The newest backup, whatever the clocks said.
pub(crate) fn newest_by_log(manifests: &[Manifest]) -> Option<&Manifest> {
    let later = |newest, next| {
        if Manifest::is_after(newest, next) {
            newest
        } else {
            next
        }
    };
    manifests.iter().reduce(later)
}

#[cfg(test)]
pub(crate) mod tests {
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

    /// The manifest of a backup that began at this time.
    pub(crate) fn manifest(unix_ms: i64, cluster: &str, log_index: u64) -> Manifest {
        Manifest {
            name: crate::name_at(unix_ms),
            time: chrono::DateTime::default(),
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
            content: None,
            key_id: None,
            sealed_secret: None,
        }
    }

    /// Writes such a manifest.
    fn store(dir: &std::path::Path, unix_ms: i64, cluster: &str, log_index: u64) -> Manifest {
        let manifest = manifest(unix_ms, cluster, log_index);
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
