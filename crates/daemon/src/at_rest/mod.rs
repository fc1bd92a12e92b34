//! Encryption at rest. The kernel does the encrypting. This module manages the keys, and detects whether and how a data
//! directory is encrypted. `docs/guides/encryption.md` is the operator's guide, and `docs/formats.md` describes the
//! files.
//!
//! Every program calls [`Arguments::open`] before it touches its data directory. Begin reading there.
//!
//! There are two kinds of keys. The kernel encrypts the data with a random *directory key*. That key is stored beside
//! the data, *wrapped* (encrypted) with the *operator's key*. So rotating the operator's key rewrites only the wrapped
//! key, not the data.
//!
//! - `key` reads the operator's keys, and wraps and unwraps the directory key.
//! - `fscrypt` contains the calls to the kernel.
//! - `directory` creates and unlocks an encrypted data directory.
//! - `volume` detects volumes that dm-crypt encrypts.
//! - `convert` implements `minfs encrypt`.
//!
//! Invariants: if the key is missing or wrong, nothing on disk is changed. A server never falls back to plaintext.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use clap::Args;
use clap::builder::BoolishValueParser;
use minfs_proto::admin::Encryption;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;
use tokio::sync::watch;

mod convert;
mod directory;
mod fscrypt;
mod key;
mod volume;

pub use self::convert::{Converted, convert};
pub use self::directory::data_in;
use self::directory::{Top, has_server, parts};
use self::key::Keys;
pub use self::volume::disk_of;
use crate::observability::problems::Problems;

/// The environment variable that can be set instead of `--encryption-key-file`.
pub const KEY_VARIABLE: &str = "MINFS_ENCRYPTION_KEY_FILE";

/// The interval at which the key files are read again. The kernel keeps the directory unlocked, so without this check a
/// lost key file would be noticed only after a reboot.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Why a data directory cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The key is missing or wrong, or the directory cannot be used with it. The disk may be healthy.
    #[error("{0}")]
    Key(String),
    /// The disk or its file system has failed.
    #[error(transparent)]
    Disk(#[from] io::Error),
}

type Result<T> = std::result::Result<T, Error>;

/// The encryption options that all servers accept.
#[derive(Clone, Debug, Default, PartialEq, Eq, Args)]
#[group(id = "encryption")]
pub struct Arguments {
    /// Encrypt the data directory with the key in this file: 32 random bytes, either raw or as a line of hex or Base64.
    /// To rotate the key, give the new key first and the old key second, in one file or in two
    #[arg(long = "encryption-key-file", value_name = "FILE", env = KEY_VARIABLE, hide_env_values = true)]
    pub key_files: Vec<PathBuf>,
    /// Declare that the data directory is on an encrypted volume that cannot be detected, such as ZFS or a cloud disk
    #[arg(long, env = "MINFS_ENCRYPTED_VOLUME", hide_env_values = true, value_parser = BoolishValueParser::new())]
    pub encrypted_volume: bool,
}

/// An opened data directory. If the directory is encrypted, it has been unlocked.
#[derive(Debug)]
pub struct Opened {
    /// The directory in which the server reads and writes its data.
    pub data: PathBuf,
    /// How the data is encrypted, if at all.
    pub at_rest: AtRest,
    /// Warnings to show to the operator.
    pub warnings: Vec<String>,
}

/// The current encryption status of this process's data. The default value means "not encrypted".
#[derive(Clone, Debug)]
pub struct AtRest {
    status: watch::Receiver<Option<Encryption>>,
    problems: Problems,
    /// Keeps the thread that checks the key files running. The thread ends when the last clone of this sender is
    /// dropped.
    _checks: mpsc::Sender<()>,
}

impl Arguments {
    /// Opens a data directory. If a key is given, an empty directory is set up for encryption, and a background thread
    /// keeps checking the key files as long as the returned [`AtRest`] exists.
    ///
    /// # Errors
    /// Fails if the key is missing or wrong, if the directory cannot be used with the key, or if the disk fails.
    pub fn open(&self, dir: &Path) -> Result<Opened> {
        let Some((top, keys)) = self.check(dir)? else {
            return Ok(Opened {
                data: dir.to_owned(),
                at_rest: self.kind_of_volume(dir).map(AtRest::of_kind).unwrap_or_default(),
                warnings: Vec::new(),
            });
        };
        top.open(&keys)?;
        let data = data_in(dir);
        let is_plain =
            |part: &&PathBuf| part.exists() && !fscrypt::is_encrypted(part) && !volume::is_dm_crypt(part);
        if let Some(part) = parts(&data)
            .iter()
            .find(is_plain)
            .filter(|_| !self.encrypted_volume)
        {
            return Err(Error::Key(format!(
                "{} leads to a place that is not encrypted: `minfs encrypt` makes a copy with all parts in one",
                part.display()
            )));
        }
        let status = watch::Sender::new(Some(status(&keys)));
        let (checks, ended) = mpsc::channel();
        let files = self.key_files.clone();
        let problems = Problems::default();
        check_again(&top, &files, &status, &problems);
        let opened = Opened {
            data,
            warnings: [keys.warnings(&top.0), problems.all()].concat(),
            at_rest: AtRest {
                status: status.subscribe(),
                problems: problems.clone(),
                _checks: checks,
            },
        };
        std::thread::Builder::new()
            .name("key".to_owned())
            .spawn(move || {
                while ended.recv_timeout(CHECK_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                    check_again(&top, &files, &status, &problems);
                }
            })?;
        Ok(opened)
    }

    /// Returns the kind of encryption that protects `dir` without a key managed by MinFS, or `None` if there is none.
    fn kind_of_volume(&self, dir: &Path) -> Option<&'static str> {
        let is_all = |holds: fn(&Path) -> bool| holds(dir) && parts(dir).iter().all(|part| holds(part));
        match () {
            () if is_all(volume::is_dm_crypt) => Some("dm-crypt"),
            // If the path does not exist yet, check its nearest existing ancestor, whose fscrypt policy it will
            // inherit.
            () if is_all(|path| {
                path.ancestors()
                    .find(|it| it.exists())
                    .is_some_and(fscrypt::is_encrypted)
            }) =>
            {
                Some("fscrypt")
            }
            () => self.encrypted_volume.then_some("declared"),
        }
    }

    /// Whether data that are written to `dir` will be encrypted.
    pub fn encrypts(&self, dir: &Path) -> bool {
        !self.key_files.is_empty() || self.kind_of_volume(dir).is_some()
    }

    /// Unlocks `dir` if it is encrypted, and returns the path at which its data is or will be stored. Writes nothing.
    ///
    /// # Errors
    /// Fails if the key is missing or wrong, if the directory cannot be used with the key, or if the disk fails.
    pub fn unlock(&self, dir: &Path) -> Result<PathBuf> {
        if let Some((top, keys)) = self.check(dir)? {
            top.unlock(&keys)?;
        }
        Ok(data_in(dir))
    }

    /// Unlocks the encrypted data directory that contains `file`, if there is one. For example, `minfs server` keeps
    /// its settings file in such a directory.
    ///
    /// # Errors
    /// Fails if the key is missing or wrong, if the directory cannot be used with the key, or if the disk fails.
    pub fn unlock_above(&self, file: &Path) -> Result<()> {
        if Top::of(file).0 == file {
            Ok(())
        } else {
            self.unlock(file).map(drop)
        }
    }

    /// Returns the directory in which the wrapped keys are or will be stored, together with the operator's keys.
    /// Returns `None` if no key was given and `dir` is not encrypted.
    fn check(&self, dir: &Path) -> Result<Option<(Top, Keys)>> {
        let top = Top::of(dir);
        top.check_usable()?;
        match (self.key_files.is_empty(), top.is_encrypted()) {
            (true, false) => Ok(None),
            (true, true) => Err(top.needs_key()),
            (false, is_encrypted) => {
                let keys = Keys::read(&self.key_files, &top.0)?;
                // Refuse only a server's unencrypted data here. Other files may just be lying in a mount point whose
                // disk is not mounted, and are refused only when encryption is set up.
                if !is_encrypted && has_server(dir) {
                    top.check_empty()?;
                }
                Ok(Some((top, keys)))
            }
        }
    }
}

fn status(keys: &Keys) -> Encryption {
    Encryption {
        kind: "fscrypt".to_owned(),
        key_id: keys.current().id(),
        problem: String::new(),
    }
}

/// Reads the key files again, checks that they still unlock the directory, and publishes the result. If the operator
/// has added a new key, this also carries out the rotation, just as the next start would.
fn check_again(
    top: &Top,
    files: &[PathBuf],
    published: &watch::Sender<Option<Encryption>>,
    problems: &Problems,
) {
    let before = published.borrow().clone().unwrap_or_default();
    let checked = Keys::read(files, &top.0).and_then(|keys| {
        let pending = top.renew(&keys)?.err();
        let problem = pending.iter().map(|(needed, why)| {
            let dir = top.0.display();
            format!("the wrapped keys of {dir} cannot be written, so keep the key {needed}: {why}")
        });
        for new in problems.set("key", problem.collect()) {
            log::warn!("{new}");
        }
        Ok(match pending {
            Some((key_id, _)) => Encryption {
                key_id,
                ..status(&keys)
            },
            None => status(&keys),
        })
    });
    let now = checked.unwrap_or_else(|error| Encryption {
        problem: error.to_string(),
        ..before.clone()
    });
    match &*now.problem {
        _ if now == before => return,
        "" => log::warn!("{} is encrypted with the key {}", top.0.display(), now.key_id),
        problem => log::error!("the next start will fail: {problem}"),
    }
    published.send_replace(Some(now));
}

impl AtRest {
    /// Returns a constant status for a kind of encryption whose key MinFS does not manage, such as dm-crypt.
    pub fn of_kind(kind: &str) -> AtRest {
        let kind = kind.to_owned();
        AtRest::constant(Some(Encryption {
            kind,
            ..Encryption::default()
        }))
    }

    fn constant(status: Option<Encryption>) -> AtRest {
        AtRest {
            status: watch::channel(status).1,
            problems: Problems::default(),
            _checks: mpsc::channel().0,
        }
    }

    /// Returns the encryption status, or `None` if the data is not encrypted. Whether the data is encrypted never
    /// changes while the process runs.
    pub fn status(&self) -> Option<Encryption> {
        self.status.borrow().clone()
    }

    /// Returns a message if a key rotation is pending because the wrapped keys cannot be written.
    pub fn problems(&self) -> Vec<String> {
        self.problems.all()
    }

    /// Adds the encryption metrics to `registry`.
    pub fn register(&self, registry: &mut Registry) {
        self.problems.register(registry);
        let status = self.status();
        let help = "1 if the data directory is encrypted";
        registry.register("encrypted", help, ConstGauge::new(u64::from(status.is_some())));
        let is_lost = status.is_some_and(|status| !status.problem.is_empty());
        let help = "1 if the key file does not open the data directory any more";
        registry.register("encryption_key_lost", help, ConstGauge::new(u64::from(is_lost)));
    }
}

impl Default for AtRest {
    fn default() -> Self {
        AtRest::constant(None)
    }
}

impl PartialEq for AtRest {
    fn eq(&self, other: &Self) -> bool {
        self.status() == other.status()
    }
}
