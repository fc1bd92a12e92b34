//! Encryption at rest. The kernel encrypts; this module manages the key, and finds out what is true of a data directory.
//! `docs/guides/encryption.md` is for operators, and `docs/formats.md` has the files.
//!
//! Every program calls [`Arguments::open`] before it touches its data directory.
//!
//! - `key`: the operator's keys, and the directory's key that they wrap. `fscrypt`: the calls to the kernel.
//! - `directory`: an encrypted data directory. `volume`: dm-crypt. `convert`: `minfs encrypt`.
//!
//! Invariants: a missing or wrong key changes no byte. Nothing falls back to plaintext.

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
use crate::problems::Problems;

/// The variable that stands for `--encryption-key-file`.
pub const KEY_VARIABLE: &str = "MINFS_ENCRYPTION_KEY_FILE";

/// The time between two looks at the key files. The kernel keeps the key, so else a lost one would show only after a reboot.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Why a data directory cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The key is missing or wrong, or the directory cannot be used with it. The disk may be healthy.
    #[error("{0}")]
    Key(String),
    /// The disk, or its file system.
    #[error(transparent)]
    Disk(#[from] io::Error),
}

type Result<T> = std::result::Result<T, Error>;

/// The options of all servers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Args)]
#[group(id = "encryption")]
pub struct Arguments {
    /// Encrypt the data directory. The file has 32 random bytes: raw, or as a line of hex or Base64. To rotate, name the new key
    /// first and the old one behind it, in one file or in two
    #[arg(long = "encryption-key-file", value_name = "FILE", env = KEY_VARIABLE, hide_env_values = true)]
    pub key_files: Vec<PathBuf>,
    /// Declare that the data directory is on an encrypted volume that cannot be detected, such as ZFS or a cloud disk
    #[arg(long, env = "MINFS_ENCRYPTED_VOLUME", hide_env_values = true, value_parser = BoolishValueParser::new())]
    pub encrypted_volume: bool,
}

/// A data directory that can be used.
#[derive(Debug)]
pub struct Opened {
    /// Where the data are.
    pub data: PathBuf,
    /// How they are encrypted.
    pub at_rest: AtRest,
    /// For the operator.
    pub warnings: Vec<String>,
}

/// How the data of this process are encrypted now. By default they are not.
#[derive(Clone, Debug)]
pub struct AtRest {
    status: watch::Receiver<Option<Encryption>>,
    problems: Problems,
    /// The checks of the key end with its last clone.
    _checks: mpsc::Sender<()>,
}

impl Arguments {
    /// Opens a data directory. With a key, an empty one becomes encrypted, and the key is checked as long as the result lives.
    ///
    /// # Errors
    /// See [`Error`].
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
        let (status, (checks, ended)) = (watch::Sender::new(Some(status(&keys))), mpsc::channel());
        let (files, problems) = (self.key_files.clone(), Problems::default());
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

    /// How `dir` is encrypted without a key of ours.
    fn kind_of_volume(&self, dir: &Path) -> Option<&'static str> {
        let is_all = |holds: fn(&Path) -> bool| holds(dir) && parts(dir).iter().all(|part| holds(part));
        match () {
            () if is_all(volume::is_dm_crypt) => Some("dm-crypt"),
            // A new directory inherits the policy of the one above it.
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

    /// Makes the data of a directory readable, and returns where they are or will be. Writes nothing.
    ///
    /// # Errors
    /// See [`Error`].
    pub fn unlock(&self, dir: &Path) -> Result<PathBuf> {
        if let Some((top, keys)) = self.check(dir)? {
            top.unlock(&keys)?;
        }
        Ok(data_in(dir))
    }

    /// Makes a file readable if it lies in an encrypted data directory, as the settings of `minfs server` do.
    ///
    /// # Errors
    /// See [`Error`].
    pub fn unlock_above(&self, file: &Path) -> Result<()> {
        match Top::of(file).0 == file {
            true => Ok(()),
            false => self.unlock(file).map(drop),
        }
    }

    /// The directory that has the wrapped keys, or gets them. `None`: no key is given, and none is needed.
    fn check(&self, dir: &Path) -> Result<Option<(Top, Keys)>> {
        let top = Top::of(dir);
        top.check_usable()?;
        match (self.key_files.is_empty(), top.is_encrypted()) {
            (true, false) => Ok(None),
            (true, true) => Err(top.needs_key()),
            (false, is_encrypted) => {
                let keys = Keys::read(&self.key_files, &top.0)?;
                // A mount point without its disk may have other files. They count only when it is set up.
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

/// Does what the next start would do with the key files, so it also carries out a rotation.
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
    /// For a kind without a key, which never changes.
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

    /// `None`: the data are not encrypted. That stays as long as the process.
    pub fn status(&self) -> Option<Encryption> {
        self.status.borrow().clone()
    }

    /// A rotation of the key that cannot be written, if there is one.
    pub fn problems(&self) -> Vec<String> {
        self.problems.all()
    }

    /// Registers its metrics.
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
