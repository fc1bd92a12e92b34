//! Stores the identity of a data directory (node name, incarnation and cluster id) in `<dir>/raft/identity`, and locks
//! the directory.
//!
//! A starting node opens the identity before anything else. Every call from a peer is checked against it. When the node
//! joins a cluster, the peer service *claims* the directory by storing the cluster id.
//!
//! Invariants: the incarnation and the cluster id are each written only once in the life of a directory, except that a
//! recovery adds an epoch to the cluster id. Both are on disk before any other code uses them. Only one process uses
//! the directory at a time.

use std::fs;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::UNIX_EPOCH;
use std::{fmt, io};

use minfs_daemon::disk::durable::{self, DirectoryLock};
use minfs_daemon::disk::guarded;
use minfs_state::encoding::OtherFormat;
use xxhash_rust::xxh3::xxh3_64;

use super::log_store::chunks;
use super::types::NodeId;

/// The format version of the identity file. It is independent of the format of the state.
const FILE_FORMAT: u32 = 5;

/// The first line of the identity file in a directory whose state has format 3.
pub const IDENTITY_OF_FORMAT_3: &str = "version=2\n";

/// The exclusive upper limit for incarnations, which keeps them positive as signed 64-bit integers.
const INCARNATION_LIMIT: NodeId = 1 << 63;

/// Returns a random Raft node id (incarnation) for a new data directory.
pub fn random_incarnation() -> NodeId {
    rand::random_range(1..INCARNATION_LIMIT)
}

/// The id of a cluster: a random number that is chosen when the cluster is formed, written as 32 hex digits.
///
/// After a recovery, a dot and the epoch number follow. The epoch number is the time of the recovery in Unix
/// microseconds plus a random amount, so that two recoveries get different numbers.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClusterId {
    number: u128,
    epoch: u64,
}

impl ClusterId {
    /// A new id.
    pub fn random() -> Self {
        ClusterId {
            number: rand::random(),
            epoch: 0,
        }
    }

    /// Whether this is the cluster `earlier` in a later epoch.
    pub fn is_later_epoch_of(self, earlier: ClusterId) -> bool {
        self.number == earlier.number && self.epoch > earlier.epoch
    }
}

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.number)?;
        match self.epoch {
            0 => Ok(()),
            epoch => write!(f, ".{epoch}"),
        }
    }
}

impl fmt::Debug for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ClusterId({self})")
    }
}

/// A text that is not a cluster id: it does not begin with exactly 32 lower-case hex digits.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("not a cluster id: {0:?}")]
pub struct InvalidClusterId(String);

impl FromStr for ClusterId {
    type Err = InvalidClusterId;

    fn from_str(text: &str) -> Result<Self, InvalidClusterId> {
        let invalid = || InvalidClusterId(text.chars().take(64).collect());
        let hex = |b: u8| b.is_ascii_digit() || (b'a'..=b'f').contains(&b);
        let (number, epoch) = text.split_once('.').unwrap_or((text, "0"));
        if number.len() != 32 || !number.bytes().all(hex) {
            return Err(invalid());
        }
        let id = ClusterId {
            number: u128::from_str_radix(number, 16).map_err(|_| invalid())?,
            epoch: epoch.parse().map_err(|_| invalid())?,
        };
        // Accept only the canonical spelling, so that each id has exactly one text form.
        if id.to_string() != text {
            return Err(invalid());
        }
        Ok(id)
    }
}

/// Refuses a new node in `dir` if `dir`, or the folder `shared` around it, has data of the first MinFS server (written in
/// Go, with the database Badger). Without this check that data is overlooked and the node starts empty. Changes nothing.
///
/// # Errors
/// [`io::ErrorKind::InvalidInput`], with the path of a file of the first server. Or an error of the system.
pub fn refuse_first_server(dir: &Path, shared: &Path) -> io::Result<()> {
    if dir.join("raft/identity").exists() {
        return Ok(());
    }
    let around = Some(shared).filter(|shared| *shared != dir && dir.starts_with(shared));
    for dir in [dir].into_iter().chain(around) {
        let entries = match fs::read_dir(dir) {
            Ok(entries) => entries,
            Err(e) if e.kind() == io::ErrorKind::NotFound => continue,
            Err(e) => return Err(durable::with_path(dir, &e)),
        };
        for entry in entries {
            let name = entry?.file_name();
            let extension = Path::new(&name).extension().unwrap_or_default();
            if name == "MANIFEST" || name == "KEYREGISTRY" || extension == "vlog" || extension == "sst" {
                let file = dir.join(name);
                return Err(io::Error::new(
                    io::ErrorKind::InvalidInput,
                    format!(
                        "{} is data of the first MinFS server, which this server cannot read. Give this node another \
                         directory (database.dir or --data-dir), and copy the files with `minfs migrate` while the first \
                         server runs: docs/guides/migrating.md",
                        file.display()
                    ),
                ));
            }
        }
    }
    Ok(())
}

/// Returns whether a release that served everybody has created the data directory `dir`.
pub fn was_open(dir: &Path) -> bool {
    guarded::was_open(&dir.join("raft"), &["identity"])
}

/// Refuses a directory in format 3 before anything in it is changed. The error explains how to convert it.
fn refuse_format_3(dir: &Path) -> io::Result<()> {
    let identity = fs::read_to_string(dir.join("raft/identity"));
    if !identity.is_ok_and(|text| text.starts_with(IDENTITY_OF_FORMAT_3)) {
        return Ok(());
    }
    let why = "written in format 3, which needs a conversion: stop all MetaServers, and let `metaserver convert` make a new data \
        directory from the old ones. It leaves them as they are (docs/guides/upgrade.md, \"Convert a cluster of format 3\")";
    Err(io::Error::new(io::ErrorKind::InvalidInput, why))
}

/// The result of an attempt to store a cluster id in a data directory with [`Identity::claim`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClaimOutcome {
    /// The directory belonged to no cluster, and now belongs to this one.
    Claimed,
    /// The directory already belonged to this cluster.
    AlreadyOurs,
    /// The directory belongs to this other cluster, and was not changed.
    Refused(ClusterId),
}

/// The identity of a data directory. Clones share it. The last clone releases the lock on the directory.
#[derive(Clone)]
pub struct Identity {
    inner: Arc<Inner>,
}

struct Inner {
    path: PathBuf,
    name: String,
    incarnation: NodeId,
    cluster: Mutex<Option<ClusterId>>,
    /// The cluster that has called this node as one of its members. It is kept only in memory; see
    /// [`Identity::member_of`].
    member_of: OnceLock<ClusterId>,
    _lock: DirectoryLock,
}

/// Restricts the permissions of a MetaServer's data directory, so that other OS accounts cannot access it.
pub fn close_data_directory(dir: &Path) {
    minfs_daemon::disk::private::close_data_directory(
        dir,
        &["lock", "raft", "lmdb", "restoring", "backup-place"],
    );
}

impl Identity {
    /// Opens `dir` for the node `name`, and locks it. A new directory gets an incarnation.
    ///
    /// # Errors
    /// Another process uses the directory, or it belongs to another node. [`io::ErrorKind::InvalidData`]: its files are
    /// damaged.
    pub fn open(dir: &Path, name: &str) -> io::Result<Self> {
        if name.is_empty() || name.chars().any(char::is_control) {
            return Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                format!("bad node name: {name:?}"),
            ));
        }
        refuse_format_3(dir)?;
        let raft = dir.join("raft");
        durable::create_dir_all(&raft)?;
        let lock = durable::lock_directory(dir)?;
        close_data_directory(dir);
        let path = raft.join("identity");
        let content = match fs::read_to_string(&path) {
            Ok(text) => {
                let content = IdentityFile::parse(&text).map_err(|why| invalid(&path, &why))?;
                if content.name != name {
                    return Err(io::Error::new(
                        io::ErrorKind::InvalidInput,
                        format!(
                            "data directory {} belongs to node {}, this is node {name}",
                            dir.display(),
                            content.name
                        ),
                    ));
                }
                // The log is created before the directory joins a cluster, so it must have been lost. Without its log
                // the node does not remember its votes, and could vote twice in one term.
                if content.cluster.is_some() && !has_log(&raft)? {
                    return Err(invalid(&raft.join("log"), "the log is missing"));
                }
                content
            }
            Err(e) if e.kind() == io::ErrorKind::NotFound => {
                // With a new identity the node would vote again in terms in which it has voted.
                if raft.join("log").exists() {
                    return Err(invalid(&path, "the file is missing, but the directory has a log"));
                }
                guarded::mark(&raft)?;
                let incarnation = random_incarnation();
                let content = IdentityFile {
                    name: name.to_owned(),
                    incarnation,
                    cluster: None,
                };
                durable::replace_file(&path, content.to_string().as_bytes())?;
                content
            }
            Err(e) if e.kind() == io::ErrorKind::InvalidData => {
                return Err(invalid(&path, "the file is not UTF-8"));
            }
            Err(e) => return Err(durable::with_path(&path, &e)),
        };
        let IdentityFile {
            name,
            incarnation,
            cluster,
        } = content;
        let cluster = Mutex::new(cluster);
        Ok(Identity {
            inner: Arc::new(Inner {
                path,
                name,
                incarnation,
                cluster,
                member_of: OnceLock::new(),
                _lock: lock,
            }),
        })
    }

    /// Opens a directory that a node has used, and locks it.
    ///
    /// # Errors
    /// Fails if no node has used the directory, and in all cases in which [`Identity::open`] fails.
    pub fn open_existing(dir: &Path) -> io::Result<Self> {
        refuse_format_3(dir)?;
        let path = dir.join("raft/identity");
        let text = fs::read_to_string(&path).map_err(|e| durable::with_path(&path, &e))?;
        let content = IdentityFile::parse(&text).map_err(|why| invalid(&path, &why))?;
        Identity::open(dir, &content.name)
    }

    /// The node's name in `raft.peers`.
    pub fn name(&self) -> &str {
        &self.inner.name
    }

    /// Returns the incarnation, which is the Raft node id. A node gets a new incarnation with every new data directory.
    pub fn incarnation(&self) -> NodeId {
        self.inner.incarnation
    }

    /// Returns when the directory was created or joined its cluster, in Unix milliseconds. This is the modification
    /// time of the identity file.
    pub fn written_ms(&self) -> Option<i64> {
        let written = fs::metadata(&self.inner.path).ok()?.modified().ok()?;
        let since_1970 = written.duration_since(UNIX_EPOCH).ok()?;
        // Some archives and images give all files the time 0.
        i64::try_from(since_1970.as_millis()).ok().filter(|ms| *ms > 1000)
    }

    /// The cluster to which the directory belongs. `None` for a new directory.
    pub fn cluster(&self) -> Option<ClusterId> {
        // Poisoning can be ignored: the value changes in one assignment, so a panic cannot leave it inconsistent.
        *self.inner.cluster.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the cluster whose members have called this node as a fellow member since it started. Only such a call
    /// tells a node that lost its disk that it belongs to a cluster.
    pub fn member_of(&self) -> Option<ClusterId> {
        self.inner.member_of.get().copied()
    }

    /// Sets [`Identity::member_of`], unless it is set.
    pub fn called_as_member_of(&self, cluster: ClusterId) {
        self.inner.member_of.get_or_init(|| cluster);
    }

    /// Gives the cluster id a new epoch number: the larger of `least` and the current number plus one, increased by
    /// `random`. Call this only while the node is not running. The change is on disk when this returns.
    ///
    /// # Errors
    /// The file cannot be written, or the node is in no cluster. The directory stays as it was.
    pub fn begin_epoch(&self, least: u64, random: u64) -> io::Result<ClusterId> {
        let mut current = self.inner.cluster.lock().unwrap_or_else(PoisonError::into_inner);
        let before = current.ok_or_else(|| io::Error::other("the node is in no cluster"))?;
        let cluster = ClusterId {
            epoch: least.max(before.epoch.saturating_add(1)).saturating_add(random),
            ..before
        };
        self.write_cluster(cluster)?;
        *current = Some(cluster);
        Ok(cluster)
    }

    fn write_cluster(&self, cluster: ClusterId) -> io::Result<()> {
        let content = IdentityFile {
            name: self.inner.name.clone(),
            incarnation: self.inner.incarnation,
            cluster: Some(cluster),
        };
        durable::replace_file(&self.inner.path, content.to_string().as_bytes())
    }

    /// Makes a new directory part of `cluster`. The change is on disk when this returns.
    ///
    /// # Errors
    /// The file cannot be written. The directory stays as it was.
    pub fn claim(&self, cluster: ClusterId) -> io::Result<ClaimOutcome> {
        let mut current = self.inner.cluster.lock().unwrap_or_else(PoisonError::into_inner);
        match *current {
            Some(ours) if ours == cluster => Ok(ClaimOutcome::AlreadyOurs),
            Some(ours) => Ok(ClaimOutcome::Refused(ours)),
            None => {
                self.write_cluster(cluster)?;
                *current = Some(cluster);
                Ok(ClaimOutcome::Claimed)
            }
        }
    }
}

fn has_log(raft: &Path) -> io::Result<bool> {
    let dir = raft.join("log");
    Ok(dir.is_dir() && !chunks::list(&dir)?.is_empty())
}

fn invalid(path: &Path, why: &str) -> io::Error {
    durable::damaged(&io::Error::other(format!("{}: {why}", path.display())))
}

impl fmt::Debug for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cluster = self.cluster();
        write!(
            f,
            "Identity({} {} cluster {cluster:?})",
            self.inner.name, self.inner.incarnation
        )
    }
}

/// The file `identity`. Its five lines are `version` ([`FILE_FORMAT`]), `name`, `incarnation`,
/// `cluster` (empty for a new directory), and `checksum` (XXH3-64 of the lines before it).
#[derive(Debug, PartialEq, Eq)]
struct IdentityFile {
    name: String,
    incarnation: NodeId,
    cluster: Option<ClusterId>,
}

impl fmt::Display for IdentityFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let IdentityFile {
            name, incarnation, ..
        } = self;
        let cluster = self.cluster.map(|id| id.to_string()).unwrap_or_default();
        let lines =
            format!("version={FILE_FORMAT}\nname={name}\nincarnation={incarnation}\ncluster={cluster}\n");
        writeln!(f, "{lines}checksum={:016x}", xxh3_64(lines.as_bytes()))
    }
}

impl IdentityFile {
    fn parse(text: &str) -> Result<Self, String> {
        let mut lines = text.lines();
        let mut field = |key: &str| {
            let line = lines.next().unwrap_or_default();
            line.strip_prefix(key)
                .and_then(|rest| rest.strip_prefix('='))
                .ok_or_else(|| format!("expected {key}=, found {line:?}"))
        };
        let version = field("version")?;
        if version != FILE_FORMAT.to_string() {
            return Err(OtherFormat(version.to_owned()).to_string());
        }
        let name = field("name")?.to_owned();
        let incarnation = field("incarnation")?;
        let incarnation = match incarnation.parse() {
            Ok(number) if (1..INCARNATION_LIMIT).contains(&number) => number,
            _ => return Err(format!("bad incarnation {incarnation:?}")),
        };
        let cluster = match field("cluster")? {
            "" => None,
            id => Some(id.parse().map_err(|e: InvalidClusterId| e.to_string())?),
        };
        let content = IdentityFile {
            name,
            incarnation,
            cluster,
        };
        if text != content.to_string() {
            return Err("the checksum does not match".to_owned());
        }
        Ok(content)
    }
}
