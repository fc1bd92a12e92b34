//! Opens a backup location, which is a directory or a prefix in an S3 bucket, and finds the backups in it.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;

use futures::future::BoxFuture;
use minfs_proto::cluster::cluster_id::without_epoch;

use crate::cipher::{Cipher, Key};
use crate::directory::Directory;
use crate::manifest::{Manifest, time_of};
use crate::s3::Bucket;
use crate::{Error, Result, aws};

pub(crate) const NOT_INTACT: &str = "its manifest does not match its checksum";

const S3: &str = "s3://";

/// The storage behind a backup location.
#[derive(Clone)]
pub(crate) enum Store {
    Directory(Directory),
    Bucket(Arc<Bucket>),
}

/// A backup location: a directory, or a prefix in an S3 bucket. Cloning is cheap.
#[derive(Clone)]
pub struct BackupLocation {
    text: String,
    pub(crate) store: Store,
    /// The local directory in which the metadata is buffered before it is uploaded to S3.
    pub(crate) scratch: PathBuf,
    key: Option<Key>,
    schedule: Option<String>,
    /// The time at which a restore or an extraction wants the files, if it does not want the newest.
    pub(crate) wanted_time: Option<chrono::DateTime<chrono::Utc>>,
}

impl fmt::Display for BackupLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.text.fmt(f)
    }
}

impl BackupLocation {
    /// Opens a backup location: `s3://bucket/path`, or an existing directory. If `text` ends with the name of a backup,
    /// that name is split off and returned too. The S3 settings come from the environment and from the files in
    /// `~/.aws`, as for AWS's own tools.
    ///
    /// # Errors
    /// Fails with [`Error::Usage`] if `text` or the S3 settings are invalid, and with [`Error::Place`] if the directory
    /// cannot be read.
    pub fn open(text: &str) -> Result<(BackupLocation, Option<String>)> {
        if text.trim().is_empty() {
            let why = "the place of the backups is empty: name a directory or s3://bucket/path";
            return Err(Error::Usage(why.to_owned()));
        }
        let trimmed = text.trim_end_matches('/');
        let (place, name) = match trimmed.rsplit_once('/') {
            Some((place, name)) if time_of(name).is_some() => (place, Some(name.to_owned())),
            _ => (trimmed, None),
        };
        let (text, store) = match place.strip_prefix(S3) {
            Some(address) => {
                let bucket = Bucket::open(address, aws::environment());
                let bucket = bucket.map_err(|why| Error::Usage(format!("{place}: {why}")))?;
                (place.to_owned(), Store::Bucket(Arc::new(bucket)))
            }
            None if text.contains("://") => {
                let why = format!("{text}: backups go to a directory or to s3://bucket/path");
                return Err(Error::Usage(why));
            }
            None => {
                // `place` is empty only if it was the root directory, whose slash was trimmed above.
                let path = minfs_input::home::expand(if place.is_empty() { "/" } else { place });
                let dir = Directory::open(&path).map_err(|error| Error::local(&path, error))?;
                (path.display().to_string(), Store::Directory(dir))
            }
        };
        let scratch = std::env::temp_dir();
        let key = None;
        Ok((
            BackupLocation {
                text,
                store,
                scratch,
                key,
                schedule: None,
                wanted_time: None,
            },
            name,
        ))
    }

    /// Configures this location for the backup schedule `id`. Metadata for S3 is then buffered in `scratch` instead of
    /// `TMPDIR`.
    pub fn for_schedule(self, id: String, scratch: PathBuf) -> BackupLocation {
        BackupLocation {
            scratch,
            schedule: Some(id),
            ..self
        }
    }

    /// Makes the MetaServers' account the owner of the files that root writes here. The schedule runs under that
    /// account, and must be able to read and prune all backups.
    #[must_use]
    pub fn for_account(mut self, uid: u32, gid: u32) -> BackupLocation {
        if let Store::Directory(dir) = &mut self.store {
            dir.write_for(uid, gid);
        }
        self
    }

    /// If this process runs as root, transfers all root-owned backup files to the account that owns this location.
    /// Returns the number of changed entries.
    pub fn hand_over(&self) -> u64 {
        match &self.store {
            Store::Directory(dir) => dir.hand_over(),
            Store::Bucket(_) => 0,
        }
    }

    /// Returns the mount point of the backup directory's file system, or `None` for S3.
    pub fn mount_point(&self) -> Option<PathBuf> {
        match &self.store {
            Store::Directory(dir) => dir.mount_point(),
            Store::Bucket(_) => None,
        }
    }

    /// Loads the encryption key from `file`. The key encrypts new backups, and decrypts existing ones.
    ///
    /// # Errors
    /// Fails if [`Key::read`] fails.
    pub fn with_key_file(self, file: Option<&std::path::Path>) -> Result<BackupLocation> {
        let key = file.map(Key::read).transpose()?;
        Ok(BackupLocation { key, ..self })
    }

    /// Makes [`BackupLocation::choose`] take the last backup or step up to the time that a user has typed, if any. `name`
    /// is the backup that the user has named.
    ///
    /// # Errors
    /// Fails with [`Error::Usage`] if `typed` is no time in the past, or if a backup is named as well.
    pub fn at(self, typed: Option<&str>, name: Option<&str>) -> Result<BackupLocation> {
        let Some(typed) = typed else {
            return Ok(self);
        };
        let now = chrono::Local::now();
        let parsed = minfs_daemon::settings::times::parse_time(typed, now).map_err(Error::Usage)?;
        let why = match (time_of(typed).or(parsed.map(|time| time.to_utc())), name) {
            (_, Some(name)) => format!("--at chooses the backup: leave out /{name}"),
            (None, _) => {
                format!("--at takes a time such as 14:02, \"2026-03-01 14:02:30\" or 10m, and not {typed:?}")
            }
            (Some(time), _) if time > now => format!("{typed} is in the future: {}", time.to_rfc3339()),
            (wanted_time, _) => return Ok(BackupLocation { wanted_time, ..self }),
        };
        Err(Error::Usage(why))
    }

    pub(crate) fn has_key(&self) -> bool {
        self.key.is_some()
    }

    /// Returns the cipher that encrypts new backups of this cluster.
    pub(crate) fn cipher_for(&self, cluster: &str) -> Cipher {
        self.key
            .as_ref()
            .map(|key| key.cipher(cluster))
            .unwrap_or_default()
    }

    /// Returns the cipher that decrypts this backup. Fails if the key is missing or wrong.
    pub(crate) fn cipher_of(&self, manifest: &Manifest) -> Result<Cipher> {
        let name = &manifest.name;
        match (&manifest.key_id, &self.key) {
            (None, _) => Ok(Cipher::default()),
            (Some(id), key)
                if !manifest.is_intact()
                    && key
                        .as_ref()
                        .is_none_or(|key| key.cipher(&manifest.cluster).id().as_ref() != Some(id)) =>
            {
                Err(Error::damaged(name, NOT_INTACT))
            }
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
    /// Fails with [`Error::Key`] if the key is missing or wrong.
    pub fn check_key(&self, manifest: &Manifest) -> Result<()> {
        self.cipher_of(manifest).map(drop)
    }

    /// The content of the cluster's `secrets.key`, if the backup has it.
    ///
    /// # Errors
    /// Fails with [`Error::Key`] if the key is missing or wrong, and with [`Error::Damaged`] if the secret cannot be
    /// decrypted.
    pub fn secret_of(&self, manifest: &Manifest) -> Result<Option<Vec<u8>>> {
        let Some(sealed) = &manifest.sealed_secret else {
            return Ok(None);
        };
        let secret = self.cipher_of(manifest)?.open_secret(sealed);
        Ok(Some(secret.ok_or_else(|| {
            Error::damaged(&manifest.name, "its secret cannot be decrypted")
        })?))
    }

    /// Returns the names of the backups in alphabetical order. Use [`BackupLocation::list`] for an order by age that does not
    /// depend on clocks.
    ///
    /// # Errors
    /// Fails with [`Error::Place`] if the backup location cannot be listed.
    pub async fn names(&self) -> Result<Vec<String>> {
        self.names_with(".json").await
    }

    pub(crate) async fn names_with(&self, end: &str) -> Result<Vec<String>> {
        let found = self.objects("").await?;
        let names = found.keys().filter_map(|object| object.strip_suffix(end));
        Ok(names
            .filter(|name| time_of(name).is_some())
            .map(str::to_owned)
            .collect())
    }

    /// Returns all readable manifests, from oldest to newest.
    ///
    /// # Errors
    /// Fails with [`Error::Place`] if the backup location cannot be listed.
    pub async fn manifests(&self) -> Result<Vec<Manifest>> {
        let listed = self.list().await?.into_iter();
        Ok(listed.filter_map(|listed| listed.manifest.ok()).collect())
    }

    /// Returns the manifest of the backup `name`, or of the newest backup if `name` is `None`. If `needs_content` is
    /// set, only backups with content are considered.
    ///
    /// # Errors
    /// Fails with [`Error::NotFound`] if there is no such backup, with [`Error::Place`] or [`Error::Damaged`] if its
    /// manifest cannot be read, and with [`Error::Usage`] if it lacks the required content.
    pub fn find(&self, name: Option<String>, needs_content: bool) -> BoxFuture<'_, Result<Manifest>> {
        Box::pin(async move {
            let lacks = |manifest: &Manifest| needs_content && manifest.content.is_none();
            let found = match name {
                Some(name) => match self.manifest(&name).await {
                    Err(missing @ Error::NotFound(_)) => self.step_named(&name).await?.ok_or(missing)?,
                    found => found?,
                },
                None => {
                    let all = self.list().await?.into_iter().map(|listed| listed.manifest);
                    let newest = all.max_by_key(|manifest| !manifest.as_ref().is_ok_and(lacks));
                    newest.ok_or_else(|| Error::NotFound(format!("there is no backup in {self}")))??
                }
            };
            if lacks(&found) {
                Err(Error::Usage(format!(
                    "{self}/{} holds no content of files: it is a metadata-only backup",
                    found.name
                )))
            } else {
                Ok(found)
            }
        })
    }

    /// Returns all intact manifests, after checking that this location is empty or belongs to `cluster`, in any of its
    /// epochs.
    ///
    /// # Errors
    /// Fails with [`Error::Usage`] if another cluster stores its backups here, because each cluster would prune the
    /// other's backups. Fails with [`Error::Place`] if the location cannot be listed.
    pub async fn manifests_of(&self, cluster: &str) -> Result<Vec<Manifest>> {
        let mut all = self.manifests().await?;
        all.retain(Manifest::is_intact);
        let is_own = |manifest: &Manifest| without_epoch(&manifest.cluster) == without_epoch(cluster);
        match all.last().filter(|_| !all.iter().any(is_own)) {
            None => Ok(all),
            Some(newest) => Err(Error::Usage(format!(
                "{self} has backups of cluster {}, and this is cluster {cluster}: use another place",
                newest.cluster
            ))),
        }
    }

    /// Checks that this cluster may add a backup, and returns the new backup's [`Manifest::sequence`]. The key must
    /// match the newest backup, because a different key would silently start a second series of backups.
    pub(crate) async fn check_new(&self, cluster: &str) -> Result<u64> {
        let all = self.manifests_of(cluster).await?;
        all.last().map_or(Ok(()), |newest| self.check_key(newest))?;
        let highest = all.iter().map(|manifest| manifest.sequence).max();
        Ok(highest.unwrap_or(0).saturating_add(1))
    }

    pub(crate) async fn manifest(&self, name: &str) -> Result<Manifest> {
        let found = self.get(&format!("{name}.json")).await?;
        let bytes = found.ok_or_else(|| Error::NotFound(format!("there is no backup {name} in {self}")))?;
        let damaged = |what: &dyn fmt::Display| Error::damaged(name, format!("its manifest: {what}"));
        let manifest: Manifest = serde_json::from_slice(&bytes).map_err(|error| damaged(&error))?;
        // Validate the name and the cluster id, because both are used in the paths of the backup's objects.
        let is_id = |id: &str| !id.is_empty() && id.bytes().all(|byte| byte.is_ascii_alphanumeric());
        if manifest.name == name && (manifest.content.is_none() || is_id(without_epoch(&manifest.cluster))) {
            Ok(manifest)
        } else {
            Err(damaged(&"it has another name, or no cluster"))
        }
    }

    /// Writes the manifest, which completes the backup.
    pub(crate) async fn put_manifest(&self, mut manifest: Manifest) -> Result<Manifest> {
        (manifest.manifest_checksum, manifest.schedule) =
            (Some(manifest.own_checksum()), self.schedule.clone());
        let text =
            serde_json::to_vec_pretty(&manifest).map_err(|error| Error::damaged(&manifest.name, error))?;
        self.put(&format!("{}.json", manifest.name), vec![text.into()])
            .await
            .map(|()| manifest)
    }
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
            let (place, found) = BackupLocation::open(&typed).unwrap();
            assert_eq!((place.to_string(), found), (path.to_owned(), named));
        }
        let problem = |typed: &str| BackupLocation::open(typed).err().map(|error| error.to_string());
        let missing = format!("{path}/missing");
        for (typed, why) in [
            (&*missing, "No such file or directory"),
            ("", "is empty"),
            (" ", "is empty"),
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
            followed: None,
            step: None,
            name: crate::name_at(unix_ms),
            time: chrono::DateTime::default(),
            cluster: cluster.to_owned(),
            log_index,
            sequence: 0,
            schedule: None,
            manifest_checksum: None,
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
            settings: None,
        }
    }

    /// Writes a test manifest into `dir`.
    fn store(dir: &std::path::Path, unix_ms: i64, cluster: &str, log_index: u64) -> Manifest {
        let manifest = manifest(unix_ms, cluster, log_index);
        let text = serde_json::to_vec(&manifest).unwrap();
        std::fs::write(dir.join(format!("{}.json", manifest.name)), text).unwrap();
        manifest
    }

    #[tokio::test]
    async fn a_place_belongs_to_one_cluster_in_all_its_epochs() {
        let dir = tempfile::tempdir().unwrap();
        let (place, _) = BackupLocation::open(dir.path().to_str().unwrap()).unwrap();
        assert!(place.manifests_of("a").await.unwrap().is_empty());
        let manifest = store(dir.path(), 1, "a.7", 1);
        assert_eq!(place.manifests_of("a").await.unwrap(), [manifest]);
        std::assert_matches!(place.manifests_of("b").await, Err(Error::Usage(_)));
    }

    #[tokio::test]
    async fn a_backup_from_a_clock_that_was_ahead_is_not_the_newest_for_ever() {
        let dir = tempfile::tempdir().unwrap();
        let (place, _) = BackupLocation::open(dir.path().to_str().unwrap()).unwrap();
        let next_year = chrono::Utc::now().timestamp_millis() + 365 * 86_400_000;
        store(dir.path(), 1, "a", 10);
        for (unix_ms, cluster, log_index) in [(next_year, "a", 20), (2, "a", 30), (3, "a.1", 15)] {
            let made = store(dir.path(), unix_ms, cluster, log_index);
            assert_eq!(place.find(None, false).await.unwrap(), made);
        }
    }
}
