//! `metaserver restore`: creates the data directory of a cluster's first MetaServer from a backup.
//!
//! Loading the backup's records is not enough. The old cluster kept running after the backup, so it allocated block
//! numbers that the backup does not know, and some of its servers may still exist. The new site may also have different
//! DataServers and secrets. A restore therefore takes these steps:
//!
//! 1. [`Restoration::prepare`] chooses the backup. It refuses to continue if the data directory is not empty, if a
//!    MetaServer with data still answers, or if encrypted data would become plaintext. The operator then confirms.
//! 2. [`Restoration::run`] loads the records into a new database in the subdirectory `restoring`, and `new_site` adapts
//!    them. If the backup includes content, the old DataServers are by default marked as lost, and files get the new
//!    default replication factor. Keys, users and rights that newer backups know as revoked are
//!    removed (`revocations`).
//! 3. It builds a Raft snapshot, which verifies the loaded state, and begins a new epoch ([`crate::raft::epoch`]) with
//!    this node as the only voter. In a new epoch, block and inode numbers jump far ahead, and old members are refused.
//! 4. It moves the finished data into place. Other MetaServers then join with empty directories.
//!
//! The restore itself copies no file content. Either the DataServers have survived, or `minfs backup repair` uploads
//! the blocks afterwards. For example:
//!
//! ```text
//! 02:00  A backup with content is made. /a has block 7.
//! 09:00  /b is written, and gets block 8.
//! 10:00  The site burns down.
//! later  metaserver restore    /a exists, but block 7 has no replica. /b is lost.
//!        minfs backup repair   Block 7 is uploaded to the new DataServers, so /a can be read.
//!        minfs put             The new file gets a block above 2^40. If an old disk turns up,
//!                              its block 8 cannot be mistaken for this file's content.
//! ```
//!
//! Invariant: a crash never leaves partial data with which a MetaServer would start.
//!
//! Trade-off: every change after the backup is lost. If even one MetaServer has survived, `metaserver recover` loses
//! less.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fmt, io};

use chrono::Utc;
use futures::future::join_all;
use minfs_backup::records::Records;
use minfs_backup::{BackupLocation, Manifest};
use minfs_client::{Client, Options, Source};
use minfs_daemon::disk::durable::{self, DirectoryLock};
use minfs_daemon::disk::free_space::FreeSpace;
use minfs_security::{Role, Tls};

use super::new_site;
use super::revocations::Revocations;
use crate::actors::raft_node::peers::{PeerError, find_at};
use crate::config::{Config, FormerSettings, NodeSettings, Peer};
use crate::domain::state::Counters;
use crate::domain::tables::ReadTables;
use crate::encoding::OtherFormat;
use crate::raft::clock::own_ms;
use crate::raft::convert::FromProto;
use crate::raft::epoch::{begin_epoch, name_epoch};
use crate::raft::identity::{
    ClusterId, Identity, close_data_directory, random_incarnation, refuse_first_server,
};
use crate::raft::log_dir;
use crate::raft::log_store::{LogLimits, LogStore};
use crate::raft::types::{Leaving, LogId, Node, NodeId};
use crate::space::mebibytes;
use crate::storage::tables::{AskedEncryption, asked_encryption};
use crate::storage::{Storage, StorageOptions};

/// How long another MetaServer may take to answer.
const PEER_TIMEOUT: Duration = Duration::from_secs(2);

/// The subdirectory in which the new data is built before it is moved into place.
const WORK: &str = "restoring";

/// A prepared restore: the chosen backup, and the MetaServer that will receive its metadata.
pub struct Restoration {
    node: FirstNode,
    place: BackupLocation,
    manifest: Manifest,
    /// A sentence for the operator that tells whether a newer backup exists.
    standing: String,
    cluster: ClusterId,
    /// Whether the DataServers that the backup lists are treated as lost.
    is_new_site: bool,
    revocations: Revocations,
}

/// How a backup is restored.
#[derive(Debug, Default)]
pub struct RestoreOptions {
    /// The file with the key of an encrypted backup. If `None`, `backup.key_file` is used.
    pub key_file: Option<PathBuf>,
    /// Whether the DataServers have survived with their blocks. This is always assumed for a metadata-only backup.
    pub keeps_data_servers: bool,
    /// Whether the backup of an encrypted site may be restored without encryption at rest.
    pub without_encryption: bool,
    /// Whether the keys that newer backups know as deleted are restored, too.
    pub with_deleted_keys: bool,
}

/// Fails if this program lacks the key of a backup, or does not know its format.
fn check_readable(place: &BackupLocation, manifest: &Manifest) -> io::Result<()> {
    place.check_key(manifest)?;
    OtherFormat::check(manifest.format).map_err(|_| {
        let why = format!(
            "{}: its format is {}, which this MetaServer cannot read: use version {}",
            manifest.name, manifest.format, manifest.version
        );
        io::Error::new(io::ErrorKind::InvalidInput, why)
    })
}

/// Fails if the backed-up site used encryption at rest that this server would not provide. Only reads the backup.
/// `refused` holds the lowest level of encryption that this server fails to meet, and the explanation for the error
/// message.
pub(crate) async fn check_encryption(
    place: &BackupLocation,
    manifest: &Manifest,
    refused: (AskedEncryption, &str),
) -> io::Result<()> {
    check_readable(place, manifest)?;
    let mut asked = None;
    let look = |records: Records| {
        for record in records.iter() {
            asked = asked.max(asked_encryption(record)?);
        }
        Ok::<_, io::Error>(())
    };
    place.read(manifest, look).await?;
    if asked >= Some(refused.0) {
        return Err(io::Error::new(
            io::ErrorKind::InvalidInput,
            format!(
                "the site of this backup used encryption at rest, but {}. To restore it without, add --without-encryption. Nothing \
                 was written",
                refused.1
            ),
        ));
    }
    Ok(())
}

/// Returns the settings of the backed-up site, if the backup has them. An error is a warning for the operator, and must
/// not keep the files from being restored.
pub(crate) fn former_settings(
    place: &BackupLocation,
    manifest: &Manifest,
) -> Result<Option<FormerSettings>, String> {
    let warning =
        |why: &dyn fmt::Display| format!("warning: the settings in the backup cannot be used: {why}");
    let text = place.settings_of(manifest).map_err(|error| warning(&error))?;
    let parsed = text.map(|text| FormerSettings::parse(&text));
    parsed.transpose().map_err(|error| warning(&error))
}

/// Returns a message that names the settings of the backed-up site that `config` lacks, or `None` if it lacks none.
pub(crate) fn settings_note(place: &BackupLocation, manifest: &Manifest, config: &Config) -> Option<String> {
    let missing = match former_settings(place, manifest) {
        Ok(Some(former)) => former.missing_in(config),
        Ok(None) => return Some("The backup holds no settings.".to_owned()),
        Err(warning) => return Some(warning),
    };
    if missing.is_empty() {
        return None;
    }
    Some(format!(
        "The site of the backup had these settings, and this server does not (`minfs backup settings` prints all):\n  {}",
        missing.join("\n  ")
    ))
}

/// The `refused` argument of [`check_encryption`] for a server whose data directory is not encrypted.
pub(crate) const PLAIN_DISK: (AskedEncryption, &str) = (
    AskedEncryption::Key,
    "this server would write plaintext: give --encryption-key-file, or --encrypted-volume",
);

/// A MetaServer with an empty, locked data directory. It starts a cluster with metadata from a backup or a conversion.
pub(crate) struct FirstNode {
    pub settings: NodeSettings,
    _lock: DirectoryLock,
}

impl Restoration {
    /// Finds the backup `from`, and checks that it can be restored on this node. If `from` is only a backup location,
    /// the newest backup there is used.
    ///
    /// # Errors
    /// Fails if the backup does not exist or has an unsupported format, if the data directory is in use or not empty,
    /// or if a MetaServer with data is still running.
    pub async fn prepare(
        settings: NodeSettings,
        from: &str,
        options: RestoreOptions,
    ) -> io::Result<Restoration> {
        let (place, name) = BackupLocation::open(from)?;
        let key_file = options
            .key_file
            .as_ref()
            .or(settings.config.backup.key_file.as_ref());
        let place = place.with_key_file(key_file.map(PathBuf::as_path))?;
        let chosen = place.choose(name, false).await?;
        let standing = chosen.standing();
        if let Some(why) = settings
            .lacks_encryption()
            .filter(|_| !options.without_encryption)
        {
            let refused = settings
                .at_rest
                .status()
                .map_or(PLAIN_DISK, |_| (AskedEncryption::Rule, &why));
            check_encryption(&place, &chosen.manifest, refused).await?;
        }
        let mut restoration = Restoration::of(settings, place, chosen.manifest, Revocations::default())?;
        if !options.with_deleted_keys {
            restoration.revocations = Revocations::since(&restoration.place, &restoration.manifest).await?;
        }
        restoration.standing = standing;
        restoration.is_new_site &= !options.keeps_data_servers;
        let members = restoration
            .manifest
            .members
            .iter()
            .map(|(name, address)| (address, name));
        let mut running = restoration.node.running(members).await?;
        if running.is_empty() {
            running = restoration.node.registered().await?;
        }
        if !running.is_empty() {
            let why = format!(
                "MetaServers with data answer: {}. Their data are newer than the backup. If a majority is left, start it. If not, use \
                 `metaserver recover`. To restore the backup all the same, stop all MetaServers first",
                running.join(", ")
            );
            return Err(io::Error::new(io::ErrorKind::InvalidInput, why));
        }
        Ok(restoration)
    }

    /// Prepares the restore of a given backup, without checking that the old cluster has stopped. That is safe only if
    /// the old cluster's DataServers cannot reach this node, as with `minfs server --restore`.
    pub(crate) fn of(
        settings: NodeSettings,
        place: BackupLocation,
        manifest: Manifest,
        revocations: Revocations,
    ) -> io::Result<Restoration> {
        check_readable(&place, &manifest)?;
        let name = &manifest.name;
        let refused =
            |why: &dyn fmt::Display| io::Error::new(io::ErrorKind::InvalidInput, format!("{name}: {why}"));
        let cluster = manifest.cluster.parse().map_err(|error| refused(&error))?;
        let node = FirstNode::lock(settings)?;
        // Require twice the size of the records: once for the database, and once for its Raft snapshot.
        let needed = 2 * manifest.bytes;
        let dir = &node.settings.data_dir;
        let missing = needed.saturating_sub(FreeSpace::of(dir)?.bytes);
        if missing > 0 && !dir.join(WORK).exists() {
            let needed = mebibytes(needed);
            let missing = mebibytes(missing);
            let dir = dir.display();
            return Err(refused(&format!(
                "No space left on device: its metadata need {needed}, and {missing} of that are missing in {dir}"
            )));
        }
        Ok(Restoration {
            node,
            is_new_site: manifest.content.is_some(),
            place,
            manifest,
            standing: String::new(),
            revocations,
            cluster,
        })
    }

    /// Returns advice on how to restore the file content afterwards, or `None` if no backup with content is available.
    pub async fn last_step(&self) -> Option<String> {
        let with_content = match self.manifest.content {
            Some(_) => self.manifest.clone(),
            None => self.place.choose(None, true).await.ok()?.manifest,
        };
        let place = &self.place;
        let name = with_content.name;
        let key = if with_content.key_id.is_some() {
            " --key-file FILE"
        } else {
            ""
        };
        Some(match self.manifest.content {
            Some(_) => format!(
                "Start all DataServers, and give them the content: minfs backup repair{key} {place}/{name}"
            ),
            None => format!(
                "This backup is metadata only. If the DataServers are lost, too, restore {place}/{name} instead."
            ),
        })
    }

    /// Restores the backup into the data directory. Returns the cluster's new id.
    ///
    /// # Errors
    /// Fails if the backup is damaged or unreadable, or if the disk is full. The data directory is then left empty.
    pub async fn run(self) -> io::Result<ClusterId> {
        let settings = &self.node.settings;
        let content = self.manifest.content.as_ref().filter(|_| self.is_new_site);
        let replication =
            content.map(|content| (content.replication, settings.config.cluster.default_replication));
        let secret = self.place.secret_of(&self.manifest)?;
        let security = settings.security().dir;
        let lacks_encryption = settings.lacks_encryption();
        let fill = async |storage: &mut Storage, epoch: ClusterId| {
            let put = |records: Records| {
                new_site::put_records(storage, &records, replication).map_err(io::Error::from)
            };
            self.place.read(&self.manifest, put).await?;
            new_site::renew_history(storage)?;
            new_site::record_origin(storage, &epoch.to_string(), &self.manifest)?;
            for suspended in new_site::repeat_revocations(storage, &self.revocations)? {
                eprintln!("warning: objects may have been made private after this backup, so {suspended}");
            }
            if self.manifest.content.is_some() {
                new_site::leave_behind(storage, self.is_new_site)?;
            }
            if content.is_some() {
                new_site::drop_versions_without(storage, &self.place.lacking_blocks(&self.manifest).await?)?;
            }
            if let Some(why) = &lacks_encryption
                && new_site::end_rule_of_encryption(storage)?
            {
                eprintln!(
                    "warning: the cluster of the backup required encryption at rest. This one does not, because for this server \
                     {why}. Then run `minfs encryption require`"
                );
            }
            secret.map_or(Ok(()), |secret| {
                new_site::carry_keys_over(storage, secret, &security)
            })
        };
        self.node.begin(self.cluster, fill).await
    }
}

impl FirstNode {
    /// Locks the data directory. Fails if it already contains data.
    pub fn lock(settings: NodeSettings) -> io::Result<FirstNode> {
        let _lock = lock_empty(&settings)?;
        Ok(FirstNode { settings, _lock })
    }

    /// Returns the MetaServers that are running and have data, among `raft.peers` and the `known` pairs of address and
    /// name. A second cluster must not start while they run, because the DataServers would switch to the new cluster.
    pub async fn running<'a>(
        &'a self,
        known: impl Iterator<Item = (&'a String, &'a String)>,
    ) -> io::Result<Vec<String>> {
        let configured = self.settings.config.raft.peers.iter();
        let configured = configured.map(|peer| (&peer.raft_addr, &peer.id));
        let addresses: BTreeMap<_, _> = known.chain(configured).collect();
        let settings = &self.settings;
        let tls = Tls::open_server(&settings.security(), Role::MetaServer, Some(&settings.name));
        let tls = tls.map_err(io::Error::other)?;
        let answers = addresses.into_iter().map(async |(address, name)| {
            let answer = find_at(&tls, address, PEER_TIMEOUT).await?;
            let has_data = answer.is_some_and(|answer| !answer.cluster_id.is_empty());
            Ok(has_data.then(|| format!("{name} ({address})")))
        });
        let answers: Result<Vec<_>, PeerError> = join_all(answers).await.into_iter().collect();
        let answers = answers.map_err(|PeerError(why)| io::Error::other(why))?;
        Ok(answers.into_iter().flatten().collect())
    }

    /// Returns the addresses of the MetaServers with data that are registered in this node's etcd. The restored cluster would
    /// take their place there, and with it their clients and DataServers.
    async fn registered(&self) -> io::Result<Vec<String>> {
        let settings = &self.settings;
        let endpoints = settings.config.etcd.endpoints.clone();
        if endpoints.is_empty() {
            return Ok(Vec::new());
        }
        let tls = Tls::open_server(&settings.security(), Role::MetaServer, Some(&settings.name));
        let options = Options {
            tls: tls.map_err(io::Error::other)?,
            timeout: PEER_TIMEOUT,
            ..Options::default()
        };
        // After a disaster, etcd is empty or does not run yet.
        let Ok(client) = Client::connect(Source::Etcd(endpoints), options).await else {
            return Ok(Vec::new());
        };
        let mut found = Vec::new();
        for address in client.addresses() {
            let status = client.node_status(&address, PEER_TIMEOUT).await;
            if status.is_ok_and(|status| !status.cluster_id.is_empty()) {
                found.push(format!("{address}, which is registered in etcd"));
            }
        }
        Ok(found)
    }

    /// Builds the data directory from the state that `fill` writes, and begins a new epoch of `cluster`. Returns the
    /// cluster's new id, which `fill` gets, too. If building fails, the directory is left empty.
    pub async fn begin(
        self,
        cluster: ClusterId,
        fill: impl AsyncFnOnce(&mut Storage, ClusterId) -> io::Result<()>,
    ) -> io::Result<ClusterId> {
        let work = self.settings.data_dir.join(WORK);
        close_data_directory(&self.settings.data_dir);
        let made = self.make(&work, cluster, fill).await;
        if made.is_err() {
            let _ = fs::remove_dir_all(&work);
            return made;
        }
        // Move `raft` first. After a crash between the two renames, the node rebuilds `lmdb` from the Raft snapshot.
        for part in ["raft", "lmdb"] {
            fs::rename(work.join(part), self.settings.data_dir.join(part))?;
            durable::sync_dir(&self.settings.data_dir)?;
        }
        fs::remove_dir_all(&work)?;
        made
    }

    async fn make(
        &self,
        work: &Path,
        cluster: ClusterId,
        fill: impl AsyncFnOnce(&mut Storage, ClusterId) -> io::Result<()>,
    ) -> io::Result<ClusterId> {
        if work.exists() {
            fs::remove_dir_all(work)?;
        }
        durable::create_dir_all(work)?;
        let identity = Identity::open(work, &self.settings.name)?;
        identity.claim(cluster)?;
        let epoch = name_epoch(&identity, own_ms())?;
        let fill = async |storage: &mut Storage| fill(storage, epoch).await;
        let (applied, counters) = self.make_state(work, fill).await?;
        let mut log = LogStore::open(&log_dir(work), LogLimits::default())?;
        let members = self.members(identity.incarnation());
        begin_epoch(&identity, &mut log, applied, &counters, members, own_ms()).await?;
        Ok(epoch)
    }

    /// Creates the state with `fill`, and takes a Raft snapshot of it. Returns the id of the last applied log entry,
    /// and the state's counters.
    async fn make_state(
        &self,
        work: &Path,
        fill: impl AsyncFnOnce(&mut Storage) -> io::Result<()>,
    ) -> io::Result<(Option<LogId>, Counters)> {
        let mut storage = Storage::open(&StorageOptions {
            dir: work.to_owned(),
            map_size: self.settings.config.database.map_size,
            verify: false,
        })?;
        fill(&mut storage).await?;
        // Building the Raft snapshot also reads the whole state again, and checks it against the state hash.
        let snapshot = storage.build_snapshot().run()?;
        let counters = storage.reader().read(|view| view.counters())?;
        storage.close()?;
        let applied = snapshot.meta.last_log_id.map(LogId::from_proto);
        Ok((applied.transpose().map_err(io::Error::other)?, counters))
    }

    /// Returns the initial membership: this node and the other nodes in `raft.peers`. The other nodes get random
    /// placeholder ids (incarnations). The leader learns their real ids when they join, as it does after a disk
    /// replacement.
    fn members(&self, me: NodeId) -> BTreeMap<NodeId, Node> {
        let peers = self.settings.config.raft.peers.iter();
        let member = |peer: &Peer| {
            let node = Node {
                name: peer.id.clone(),
                raft_addr: peer.raft_addr.clone(),
                grpc_addr: peer.grpc_addr.clone(),
                leaving: Leaving::No,
            };
            if peer.id == self.settings.name {
                (me, node)
            } else {
                (random_incarnation(), node)
            }
        };
        peers.map(member).collect()
    }
}

/// Locks the data directory of a node. Fails if it already contains data.
fn lock_empty(settings: &NodeSettings) -> io::Result<DirectoryLock> {
    let dir = &settings.data_dir;
    refuse_first_server(dir, &settings.config.database.dir)?;
    durable::create_dir_all(dir)?;
    let lock = durable::lock_directory(dir)?;
    match ["raft", "lmdb"].iter().find(|part| dir.join(part).exists()) {
        None => Ok(lock),
        Some(part) => Err(io::Error::new(
            io::ErrorKind::AlreadyExists,
            format!(
                "{} has data of a MetaServer. They may be newer than the backup: move them away, or name another directory",
                dir.join(part).display()
            ),
        )),
    }
}

impl fmt::Display for Restoration {
    /// Describes the backup and the consequences of restoring it to the operator, who must confirm.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Manifest {
            name,
            time,
            files,
            log_index,
            ..
        } = &self.manifest;
        let time = minfs_daemon::settings::times::in_message(*time);
        let place = &self.place;
        let cluster = self.cluster;
        writeln!(f, "{place}/{name} of cluster {cluster}")?;
        writeln!(
            f,
            "It has {files} files, directories and links as they were at {time} (log entry {log_index}).\n{}\n{}\n",
            self.standing, self.revocations
        )?;
        if let Some(note) = settings_note(place, &self.manifest, &self.node.settings.config) {
            writeln!(f, "{note}\n")?;
        }
        let keep = self.node.settings.config.history.keep;
        let is_old = (Utc::now() - self.manifest.time)
            .to_std()
            .is_ok_and(|age| age > keep);
        if let Some(content) = &self.manifest.content {
            let replication = self.node.settings.config.cluster.default_replication;
            if self.is_new_site {
                writeln!(
                    f,
                    "It holds the content, and its DataServers count as lost until they report. Files get {replication} replicas."
                )?;
            }
            if self.manifest.sealed_secret.is_none() {
                writeln!(
                    f,
                    "The keys and tokens of users work only with the old secrets.key in security.dir."
                )?;
            }
            match content.unreadable_files + content.erased_files {
                0 => writeln!(f)?,
                count => writeln!(
                    f,
                    "It lacks blocks of {count} files: `minfs backup verify` names them.\n"
                )?,
            }
        } else {
            writeln!(
                f,
                "It is metadata only: the content of files must still be on the DataServers.\n"
            )?;
        }
        if self.manifest.content.is_none() && is_old {
            writeln!(
                f,
                "It is older than history.keep ({}). Files that were deleted or replaced since then may have lost their blocks: \
                 `minfs fsck` will name them.\n",
                humantime::format_duration(keep)
            )?;
        }
        writeln!(
            f,
            "Will be missing: every change after that. The blocks of newer files stay on the DataServers."
        )?;
        write!(
            f,
            "{} begins the cluster anew in {}. The old data of all MetaServers are never used again: the others come back with \
             empty data directories and are refilled.",
            self.node.settings.name,
            self.node.settings.data_dir.display()
        )
    }
}
