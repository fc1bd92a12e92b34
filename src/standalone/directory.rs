//! The data directory of `minfs server`: locks it, reads its settings, and checks that it is complete.
//!
//! The directory has several parts, such as `meta/` and `blocks/`. A missing part may be on a disk that is not mounted.
//! Invariant: a missing part is never recreated, because data written to the new part would disappear when the disk is
//! mounted again. The file `parts` records which parts a start has seen.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read};
use std::path::{Path, PathBuf};

use minfs_daemon::at_rest::{self, AtRest};
use minfs_daemon::disk::{checksum, durable, private};
use minfs_dataserver::block_store::{BlockStore, PACKED_BELOW};
use minfs_proto::ids::BlockId;
use minfs_security::Mode;

use super::{Result, ports, say};
use crate::config::{CONFIG_DIR, Config, NodeSettings, Overrides, Peer, STANDALONE_TITLE, Security};
use crate::domain::state::{ServerMode, Storage};
use crate::domain::tables::ReadTables;
use crate::raft::identity::Identity;
use crate::storage::StateReader;

pub(super) const CONFIG: &str = "config.yaml";
pub(super) const CREDENTIALS: &str = "credentials";
pub(super) const SECRET: &str = "security/secrets.key";
pub(super) const SECRET_BYTES: usize = 32;
pub(super) const IDENTITY: &str = "meta/raft/identity";
pub(super) const DATA_SERVER_ID: &str = "blocks/id";
const OWNING_CLUSTER: &str = "blocks/cluster";
const SERVED: &str = "blocks/served";
const LOG: &str = "minfs.log";
const LIST: &str = "parts";

/// The label file. In a server with several disks, it identifies this disk and lists all disks.
pub(super) const LABEL: &str = "disks.json";
/// The directory to which the data of a replaced MetaServer is moved.
pub(super) const FORMER_META: &str = "meta.former";

/// The line in the generated `config.yaml` that is right only for a single disk. It is removed when disks are added.
pub(super) const ONE_REPLICA: &str = "cluster: { default_replication: 1 }\n";

/// The marker file that exists while a backup is being restored.
pub(super) const RESTORING: &str = "restoring";

/// The files that show which parts of the data directory are present: the settings, the metadata, the blocks,
/// `secrets.key` and the S3 key.
pub(super) const PARTS: [&str; 5] = [CONFIG, IDENTITY, DATA_SERVER_ID, SECRET, CREDENTIALS];

/// The names of the top-level entries that the server may create in its data directory.
const ENTRIES: [&str; 11] = [
    LABEL,
    FORMER_META,
    "lock",
    RESTORING,
    CONFIG,
    "meta",
    "blocks",
    "security",
    CREDENTIALS,
    LOG,
    LIST,
];

/// The maximum number of block runs that are inspected to decide whether an empty block directory means missing data.
const SAMPLE: usize = 10_000;

/// What a new data directory takes over from the site whose backup is restored into it.
#[derive(Default)]
pub(super) struct Inherited {
    /// The site's `secrets.key`. The server's CA is derived from this secret, so machines that trusted the backed-up server
    /// also trust the restored server.
    pub secret: Option<Vec<u8>>,
    /// The sections that are added to the generated `config.yaml`.
    pub settings: String,
}

/// A data directory that this process has locked.
pub(super) struct Directory {
    /// The directory given on the command line, as an absolute path.
    pub top: PathBuf,
    /// The directory that holds the data. It equals `top`, or is a subdirectory of `top` if the data is encrypted.
    pub path: PathBuf,
    pub at_rest: AtRest,
    /// Warnings about the directory's encryption key.
    pub warnings: Vec<String>,
    lock: Option<durable::DirectoryLock>,
}

impl Directory {
    /// Creates the directory if it is missing, and locks it.
    pub fn lock(top: &Path, encryption: &at_rest::Arguments) -> Result<Directory> {
        let top = std::path::absolute(top)?;
        if top.exists() && !top.is_dir() {
            return Err(format!("{} is not a directory (--data)", top.display()).into());
        }
        let at_rest::Opened {
            data: path,
            at_rest,
            warnings,
        } = encryption.open(&top)?;
        if path.join(minfs_cli::GROWN).exists() {
            let units = "its units are metaserver-* and dataserver-*";
            return Err(format!("{} has become a part of a cluster: {units}", top.display()).into());
        }
        let is_misplaced = |name: &&&str| path != top && **name != "lock" && top.join(name).exists();
        if let Some(name) = ENTRIES.iter().find(is_misplaced) {
            let top = top.display();
            let path = path.display();
            return Err(format!(
                "{top}/{name} is not encrypted, and would be ignored: its place is {path}/{name}"
            )
            .into());
        }
        durable::create_dir_all(&path)?;
        let lock = Some(durable::lock_directory(&path)?);
        let of_blocks = minfs_dataserver::SMALL_FILES.map(|name| path.join("blocks").join(name));
        let others = [IDENTITY, SECRET, CREDENTIALS, LIST].map(|name| path.join(name));
        for warning in of_blocks
            .iter()
            .chain(&others)
            .filter_map(|file| checksum::verify(file))
            .chain(checksum::verify_editable(&path.join(CONFIG)))
        {
            say(&format!("warning: {warning}"));
        }
        Ok(Directory {
            top,
            path,
            at_rest,
            warnings,
            lock,
        })
    }

    /// Releases the lock, so that the child process for this disk can take the directory over.
    pub fn unlock(&mut self) {
        // Dropping `at_rest` also stops this process's checks of the encryption key.
        (self.lock, self.at_rest) = Default::default();
    }

    /// Restricts the directory's permissions, so that other accounts cannot access it.
    pub fn close_to_others(&self) {
        private::close_data_directory(&self.path, &ENTRIES);
    }

    /// Returns whether the file `part` in the data directory exists and is not empty.
    fn has(&self, part: &str) -> io::Result<bool> {
        let path = self.path.join(part);
        match fs::metadata(&path) {
            Ok(found) => Ok(found.len() > 0),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
            Err(error) => Err(durable::with_path(&path, &error)),
        }
    }

    /// Returns whether the directory contains the data of a MetaServer.
    pub fn has_state(&self) -> io::Result<bool> {
        self.has(IDENTITY)
    }

    /// Returns up to 64 KiB of a file as trimmed text, or an empty string if the file is missing.
    fn read(&self, name: &str) -> io::Result<String> {
        let path = self.path.join(name);
        let mut bytes = Vec::new();
        if self.has(name)? {
            let read = File::open(&path).and_then(|file| file.take(64 << 10).read_to_end(&mut bytes));
            read.map_err(|error| durable::with_path(&path, &error))?;
        }
        Ok(String::from_utf8_lossy(&bytes).trim().to_owned())
    }

    /// Returns the id of the cluster that owns the stored blocks, or an empty string if no cluster has accepted the
    /// DataServer yet.
    pub fn cluster_of_blocks(&self) -> io::Result<String> {
        self.read(OWNING_CLUSTER)
    }

    /// Returns the newest version of the metadata (including its Raft log index) that the DataServer has seen, or an
    /// empty string if it has recorded none.
    pub fn served(&self) -> io::Result<String> {
        self.read(SERVED)
    }

    /// Deletes the DataServer's record of the newest metadata version that it has seen, so that it accepts a MetaServer
    /// with older metadata.
    pub fn forget_served(&self) -> io::Result<()> {
        let path = self.path.join(SERVED);
        fs::remove_file(&path).map_err(|error| durable::with_path(&path, &error))
    }

    /// Returns the id of the DataServer, or an empty string if it has none yet.
    pub fn data_server_id(&self) -> io::Result<String> {
        self.read(DATA_SERVER_ID)
    }

    fn missing(&self, part: &str) -> String {
        let otherwise = match part {
            SECRET | CREDENTIALS => ". If it is lost, docs/guides/standalone.md says how to make new keys",
            _ => ". To start without any files, use another directory",
        };
        format!(
            "{} is missing or empty, but this data directory had it. Mount its disk, or put it back{otherwise}",
            self.path.join(part).display()
        )
    }

    /// Checks that every file of `PARTS` that this directory once had is still there. The `credentials` file is
    /// required only if `needs_credentials` is set, which means that the environment has no S3 key.
    pub fn check_parts(&self, needs_credentials: bool) -> Result<()> {
        let list = self.read(LIST)?;
        let mut needed: Vec<_> = list.lines().collect();
        // The `parts` file is missing if release 0.3.0 created the directory, or if the first start was interrupted.
        // So also infer from other files what the directory must contain. The DataServer starts after the MetaServer.
        let had_data_server = self.has(DATA_SERVER_ID)? || self.has(OWNING_CLUSTER)?;
        if had_data_server || list.is_empty() && self.is_from_before_parts()? {
            needed.push(IDENTITY);
        }
        if self.has(IDENTITY)? {
            needed.push(CONFIG);
        }
        for part in PARTS
            .into_iter()
            .filter(|part| needs_credentials || *part != CREDENTIALS)
        {
            if needed.contains(&part) && !self.has(part)? {
                return Err(self.missing(part).into());
            }
        }
        Ok(())
    }

    /// Returns whether release 0.3.0, which wrote no `parts` file, has run in this directory. It generated keys, and a
    /// `config.yaml` with absolute paths. Later releases write [`CONFIG_DIR`] instead.
    fn is_from_before_parts(&self) -> io::Result<bool> {
        // An operator may copy the settings and keys of a lost server into the new directory of a restore.
        if self.has(RESTORING)? {
            return Ok(false);
        }
        let config = self.read(CONFIG)?;
        // An operator may have removed the title. The generated name of the peer and the log file remain.
        let is_generated = config.starts_with(STANDALONE_TITLE)
            || config.contains("{ id: \"meta-") && config.contains(&format!("/{LOG}"));
        let has_old_config = is_generated && !config.contains(CONFIG_DIR);
        Ok(has_old_config && (self.has(SECRET)? || self.has(CREDENTIALS)?))
    }

    /// Checks that `blocks/` and `meta/` belong to the same cluster, and that `secrets.key` exists.
    pub fn check_owner(&self, settings: &NodeSettings) -> Result<()> {
        if !self.has(IDENTITY)? {
            return Ok(());
        }
        if settings.config.security.dir == self.path.join("security")
            && self.read(CONFIG)?.starts_with(STANDALONE_TITLE)
            && !self.has(SECRET)?
        {
            return Err(self.missing(SECRET).into());
        }
        let names = Identity::open_existing(&settings.data_dir)?.cluster();
        let names = names.map_or("none".to_owned(), |cluster| cluster.to_string());
        let blocks = self.cluster_of_blocks()?;
        if blocks.is_empty() || blocks.split('.').next() == names.split('.').next() {
            Ok(())
        } else {
            Err(self.other_cluster(&names, &blocks).into())
        }
    }

    /// Returns the error message for a directory whose `meta/` belongs to the cluster `names`, but whose `blocks/`
    /// belongs to the cluster `blocks`.
    pub fn other_cluster(&self, names: &str, blocks: &str) -> String {
        format!(
            "meta and blocks in {} do not belong together: their clusters are {names} and {blocks}",
            self.path.display()
        )
    }

    /// Checks that `blocks/` is not missing or empty although the metadata expects blocks there. Call this before the
    /// DataServer starts.
    pub fn check_blocks(&self, state: &StateReader) -> Result<()> {
        if self.has(RESTORING)? {
            return Ok(());
        }
        let (mut servers, runs) =
            state.read(|view| Ok((view.servers()?, view.runs_from(BlockId(0), SAMPLE)?)))?;
        servers.retain(|server| server.mode != ServerMode::Forgotten);
        let id = self.data_server_id()?;
        let blocks = self.path.join("blocks");
        if !servers.is_empty() && id.is_empty() {
            return Err(self.missing(DATA_SERVER_ID).into());
        }
        let Some(own) = servers.iter().find(|server| server.id == id) else {
            return Ok(());
        };
        let stored = runs.iter().filter(|used| {
            let is_written = matches!(used.storage(), Storage::Replicated { .. });
            is_written && used.run.servers == [own.server] && servers.len() == 1
        });
        let ends = stored.flat_map(|used| {
            let last = BlockId(used.run.first.0 + used.run.count - 1);
            [used.run.first, last].map(|block| (block, used.bytes_of(block) < PACKED_BELOW))
        });
        for (name, packed) in [("blocks", false), ("packs", true)] {
            let part = blocks.join(name);
            let is_empty = fs::read_dir(&part).map_or(true, |mut entries| entries.next().is_none());
            if is_empty
                && let Some((block, _)) = ends.clone().find(|(_, is_small)| *is_small == packed)
                && !BlockStore::open(&blocks, None)?.has(block)
            {
                let part = part.display();
                return Err(format!(
                    "{part} is missing or empty, but files have their content there. Mount its disk, or put it back. To go \
                     on without that content, create the file {part}/lost"
                )
                .into());
            }
        }
        Ok(())
    }

    /// Adds the files of `PARTS` that exist now to the list in the file `parts`, so that a later start notices if one
    /// is missing.
    pub fn record_parts(&self) -> io::Result<()> {
        let listed = self.read(LIST)?;
        let mut parts = Vec::new();
        for part in PARTS {
            if self.has(part)? || listed.lines().any(|line| line == part) {
                parts.push(part);
            }
        }
        let list = parts.join("\n");
        if list == listed {
            Ok(())
        } else {
            durable::replace_file(&self.path.join(LIST), format!("{list}\n").as_bytes())
        }
    }

    /// Reads `config.yaml`, first generating it if it is missing, and returns the settings and any warnings. If the
    /// directory is one of several disks, `own` is its MetaServer's name and addresses.
    pub fn settings(&self, own: Option<Peer>) -> Result<(NodeSettings, Vec<String>)> {
        let path = self.path.join(CONFIG);
        if !path.try_exists()? {
            self.make_secret()?;
            durable::replace_file(&path, first_config()?.as_bytes())?;
        }
        let mut loaded = Config::load(&path)?;
        loaded.config.follow_directory(&self.path);
        if let Some(own) = own {
            loaded.config.raft.peers = vec![own];
        }
        // A hand-written `config.yaml` may not set `security.dir`. In that case, keep the secret in the data directory.
        let security = &mut loaded.config.security.dir;
        if *security == Security::default().dir && !security.exists() {
            *security = self.path.join("security");
            self.make_secret()?;
        }
        let node_id = match &*loaded.config.raft.peers {
            [only] => Some(only.id.clone()),
            _ => None,
        };
        let mut settings = loaded.config.for_node(Overrides {
            data_dir: Some(self.path.join("meta")),
            node_id,
            ..Overrides::default()
        })?;
        if settings.config.security.tls == Mode::Required {
            let why = "security.tls is required, but `minfs server` has no certificates: start metaserver and dataserver";
            return Err(format!("{}: {why}", path.display()).into());
        }
        self.check_paths(&settings.config)?;
        settings.at_rest = self.at_rest.clone();
        Ok((settings, loaded.warnings))
    }

    /// Makes the secret that encrypts the keys of users, unless it exists.
    fn make_secret(&self) -> io::Result<()> {
        self.store_secret(&rand::random::<[u8; SECRET_BYTES]>())
    }

    /// Stores a backup's `secrets.key` and settings in a new directory. Files that the operator has put there stay.
    pub fn adopt(&self, inherited: &Inherited) -> Result<()> {
        if self.has(IDENTITY)? {
            return Ok(());
        }
        if let Some(secret) = &inherited.secret {
            self.store_secret(secret)?;
        }
        let path = self.path.join(CONFIG);
        if !inherited.settings.is_empty() && !path.try_exists()? {
            self.make_secret()?;
            durable::replace_file(&path, (first_config()? + &inherited.settings).as_bytes())?;
        }
        Ok(())
    }

    fn store_secret(&self, secret: &[u8]) -> io::Result<()> {
        if self.has(SECRET)? {
            return Ok(());
        }
        durable::create_dir_all(&self.path.join("security"))?;
        durable::replace_private_file(&self.path.join(SECRET), secret)
    }

    /// Refuses a configured path or symbolic link that points into another data directory. That happens when this
    /// directory is a copy of the other one.
    fn check_paths(&self, config: &Config) -> Result<()> {
        let own = self.path.canonicalize()?;
        let paths = [
            ("logging.file", config.logging.file.clone()),
            ("logging.record", config.logging.record.clone()),
            (
                "security.dir",
                Some(config.security.dir.clone()).filter(|dir| dir.is_absolute()),
            ),
            (
                "backup.to",
                config
                    .backup
                    .to
                    .clone()
                    .filter(|to| !to.contains("://"))
                    .map(PathBuf::from),
            ),
            ("meta", Some(own.join("meta"))),
            ("blocks", Some(own.join("blocks"))),
        ];
        for (what, path) in paths {
            let Some(path) = path.and_then(|path| path.ancestors().find_map(|path| path.canonicalize().ok()))
            else {
                continue;
            };
            let is_data = |dir: &&Path| {
                [CONFIG, IDENTITY, DATA_SERVER_ID]
                    .iter()
                    .all(|part| dir.join(part).exists())
            };
            if let Some(other) = path.ancestors().find(is_data).filter(|_| !path.starts_with(&own)) {
                return Err(format!(
                    "{what} of {} leads into the data directory {}. In {CONFIG}, begin such a path with {CONFIG_DIR}",
                    own.display(),
                    other.display()
                )
                .into());
            }
        }
        Ok(())
    }
}

fn first_config() -> Result<String> {
    let (port, raft_port) = ports::first_free(&[])?;
    Ok(format!(
        "\
{STANDALONE_TITLE} Change it as you like: the file config.yaml of the release describes all
# settings.
server: {{ grpc_port: {port} }}
database: {{ dir: \"{CONFIG_DIR}/meta\" }}
{ONE_REPLICA}etcd: {{ endpoints: [] }}
raft:
  peers:
    - {{ id: \"meta-{port}\", raft_addr: \"localhost:{raft_port}\", grpc_addr: \"localhost:{port}\" }}
logging: {{ file: \"{CONFIG_DIR}/minfs.log\" }}
security: {{ dir: \"{CONFIG_DIR}/security\" }}
"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEADER: &str = "INFO ✓ This node is LEADER\n";

    fn generated_config(dir: &str) -> String {
        format!("{STANDALONE_TITLE}\ndatabase: {{ dir: \"{dir}/meta\" }}\n")
    }

    /// Returns whether a directory with these files is refused because its metadata is missing. Asserts that the log
    /// file makes no difference.
    fn lacks_metadata(files: &[(&str, &str)]) -> bool {
        let verdicts = [None, Some("rotated\n"), Some(LEADER)].map(|log| {
            let top = tempfile::tempdir().unwrap();
            for (name, content) in files.iter().copied().chain(log.map(|log| (LOG, log))) {
                let path = top.path().join(name);
                fs::create_dir_all(path.parent().unwrap()).unwrap();
                fs::write(path, content).unwrap();
            }
            let dir = Directory {
                top: top.path().to_owned(),
                path: top.path().to_owned(),
                at_rest: AtRest::default(),
                warnings: Vec::new(),
                lock: None,
            };
            let refusal = dir.check_parts(true).err().map(|error| error.to_string());
            assert!(
                refusal.iter().all(|said| *said == dir.missing(IDENTITY)),
                "{refusal:?}"
            );
            refusal.is_some()
        });
        assert_eq!(verdicts, [verdicts[0]; 3], "{files:?}");
        verdicts[0]
    }

    #[test]
    fn a_directory_that_had_metadata_does_not_start_without_it() {
        let config = generated_config(CONFIG_DIR);
        let parts = format!("{CONFIG}\n{IDENTITY}\n");
        assert!(lacks_metadata(&[(CONFIG, &config), (LIST, &parts)]));
        assert!(lacks_metadata(&[(CONFIG, &config), (DATA_SERVER_ID, "ds")]));
        assert!(lacks_metadata(&[(CONFIG, &config), (OWNING_CLUSTER, "cluster")]));
    }

    #[test]
    fn a_directory_from_before_the_parts_file_does_not_start_without_both_of_its_disks() {
        let config = generated_config("/srv/minfs");
        assert!(lacks_metadata(&[(CONFIG, &config), (SECRET, "secret")]));
        assert!(lacks_metadata(&[(CONFIG, &config), (CREDENTIALS, "key")]));
        let untitled = "raft: { peers: [{ id: \"meta-9090\" }] }\nlogging: { file: /srv/minfs/minfs.log }\n";
        assert!(lacks_metadata(&[(CONFIG, untitled), (SECRET, "secret")]));
        assert!(!lacks_metadata(&[
            (CONFIG, &config),
            (SECRET, "secret"),
            (IDENTITY, "node")
        ]));
    }

    #[test]
    fn a_directory_that_never_had_metadata_starts() {
        assert!(!lacks_metadata(&[]));
        // Either the first start was interrupted, or an operator has prepared the directory.
        for config in [
            &generated_config(CONFIG_DIR),
            "database: { dir: /srv/minfs/meta }",
        ] {
            assert!(!lacks_metadata(&[
                (CONFIG, config),
                (SECRET, "secret"),
                (CREDENTIALS, "key")
            ]));
        }
        let copied = generated_config("/srv/minfs");
        assert!(!lacks_metadata(&[(CONFIG, &copied)]));
        assert!(!lacks_metadata(&[
            (CONFIG, &copied),
            (SECRET, "secret"),
            (RESTORING, "backup")
        ]));
    }
}
