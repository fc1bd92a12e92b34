//! `minfs server --restore`: fills a new data directory from a backup that includes content.
//!
//! The option combines the two steps of a cluster's restore (see `node/restore.rs`). `make_state` restores the
//! metadata before the servers start, and `fill` uploads the blocks once they run.
//!
//! Invariant: the marker file `restoring` names the backup from before the first change until the last block is stored.
//! While the file exists, the server does not serve S3, and starts only to continue that restore.

use std::fs;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use minfs_backup::{BackupLocation, Job, Manifest, Progress};
use minfs_cli::ServerArguments;
use minfs_client::Client;
use minfs_client::files::{Files, TransferOptions};
use minfs_daemon::disk::durable;

use super::directory::{Directory, Inherited, RESTORING, SECRET, SECRET_BYTES};
use super::{Result, say};
use crate::catalog;
use crate::config::NodeSettings;
use crate::node::restore::{PLAIN_DISK, Restoration, check_encryption, former_settings, settings_note};
use crate::node::revocations::Revocations;
use crate::space::mebibytes;

/// The maximum number of affected files that are listed for each damaged bundle of the backup.
const NAMED: usize = 20;

/// Progress is printed only for a restore of at least this many bytes.
const LONG: u64 = 1 << 30;

/// A restore that has begun.
pub(super) struct Restore {
    place: BackupLocation,
    manifest: Manifest,
    revocations: Revocations,
}

fn open(arguments: &ServerArguments, from: &str) -> Result<(BackupLocation, Option<String>)> {
    let (place, name) = BackupLocation::open(from)?;
    let place = place.at(arguments.at.as_deref(), name.as_deref())?;
    let inherited = || std::env::var_os("MINFS_BACKUP_KEY_FILE").map(minfs_input::home::expand);
    Ok((
        place.with_key_file(arguments.key_file.clone().or_else(inherited).as_deref())?,
        name,
    ))
}

impl Restore {
    /// Refuses to restore an encrypted site as plaintext, and returns what a new directory takes over from that site.
    /// Call this before anything is written to the directories: a directory that is in use can neither become encrypted
    /// nor adopt another secret.
    pub async fn prepare(arguments: &ServerArguments, dirs: &[PathBuf]) -> Result<Inherited> {
        let Some(from) = &arguments.restore else {
            return Ok(Inherited::default());
        };
        let (place, name) = open(arguments, from)?;
        let manifest = place.choose(name, true).await?.manifest;
        if !arguments.without_encryption && !dirs.iter().all(|dir| arguments.encryption.encrypts(dir)) {
            check_encryption(&place, &manifest, PLAIN_DISK).await?;
        }
        place.check_key(&manifest)?;
        // If the settings cannot be used, `make_state` prints the warning.
        let former = former_settings(&place, &manifest).unwrap_or_default();
        Ok(Inherited {
            secret: Restore::secret(arguments, dirs, &place, &manifest)?,
            settings: former.map(|former| former.portable()).unwrap_or_default(),
        })
    }

    /// Returns the lost site's `secrets.key`, from `--secrets-key` or else from the backup.
    fn secret(
        arguments: &ServerArguments,
        dirs: &[PathBuf],
        place: &BackupLocation,
        manifest: &Manifest,
    ) -> Result<Option<Vec<u8>>> {
        let Some(file) = &arguments.secrets_key else {
            let secret = place.secret_of(manifest)?;
            if secret.is_none() && dirs.len() > 1 {
                say(
                    "warning: the backup has no secrets.key, so the users need new keys and invitations. If you have a copy of that file, pass it with --secrets-key, or put it on all disks afterwards",
                );
            }
            return Ok(secret);
        };
        let secret = minfs_input::small_file::read(file).map_err(|error| durable::with_path(file, &error))?;
        if secret.len() != SECRET_BYTES {
            return Err(format!(
                "{} is no secrets.key: it has {} bytes, and not {SECRET_BYTES}",
                file.display(),
                secret.len()
            )
            .into());
        }
        for dir in dirs {
            if fs::read(minfs_daemon::at_rest::data_in(dir).join(SECRET)).is_ok_and(|own| own != secret) {
                return Err(format!(
                    "{} has another secrets.key already: restore into new directories",
                    dir.display()
                )
                .into());
            }
        }
        Ok(Some(secret))
    }

    /// Finds the backup, and checks that the directory is new or holds an unfinished restore of that backup. Returns
    /// `None` if there is nothing to restore.
    pub async fn begin(arguments: &ServerArguments, dir: &Directory) -> Result<Option<Restore>> {
        let marker = dir.path.join(RESTORING);
        let shown = dir.path.display();
        let begun = match fs::read_to_string(&marker) {
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            read => Some(read.map_err(|error| durable::with_path(&marker, &error))?),
        };
        // Until the metadata has been restored, the operator may still switch to a different backup.
        let begun = if dir.has_state()? { begun } else { None };
        let unfinished = |begun: &str| {
            format!(
                "the restore of {shown} is not finished: start it with --restore {}",
                begun.trim()
            )
        };
        let Some(from) = &arguments.restore else {
            return if marker.exists() {
                Err(unfinished(begun.as_deref().unwrap_or("LOCATION")).into())
            } else {
                Ok(None)
            };
        };
        if begun.is_none() && (dir.has_state()? || !dir.data_server_id()?.is_empty()) {
            let why = "has data already. Start it without --restore, or restore into a new directory";
            return Err(format!("{shown} {why}").into());
        }
        let (place, name) = open(arguments, from)?;
        let begun_name = begun.as_deref().and_then(|begun| begun.trim().rsplit('/').next());
        let chosen = place.choose(name.or(begun_name.map(str::to_owned)), true).await?;
        let standing = chosen.standing();
        let manifest = chosen.manifest;
        if let Some(begun) = begun.as_deref().filter(|_| begun_name != Some(&manifest.name)) {
            return Err(unfinished(begun).into());
        }
        place.check_key(&manifest)?;
        // A restore that has begun has its metadata already.
        let revocations = if arguments.with_deleted_keys || begun.is_some() {
            Revocations::default()
        } else {
            Revocations::since(&place, &manifest).await?
        };
        durable::replace_file(&marker, format!("{place}/{}\n", manifest.name).as_bytes())?;
        let Manifest {
            name, files, time, ..
        } = &manifest;
        let time = minfs_daemon::settings::times::in_message(*time);
        say(&format!(
            "restoring {name}: {files} files, directories and links as they were at {time}. {standing}"
        ));
        if begun.is_none() {
            say(&revocations.to_string());
        }
        Ok(Some(Restore {
            place,
            manifest,
            revocations,
        }))
    }

    /// Restores the MetaServer's data, unless an earlier attempt has already done so.
    pub async fn make_state(&self, dir: &Directory, settings: &NodeSettings) -> Result<()> {
        if !dir.has_state()? {
            if let Some(note) = settings_note(&self.place, &self.manifest, &settings.config) {
                say(&note);
            }
            Restoration::of(
                settings.clone(),
                self.place.clone(),
                self.manifest.clone(),
                self.revocations.clone(),
            )?
            .run()
            .await?;
        }
        Ok(())
    }

    /// Uploads the backup's blocks to the running DataServers, and then removes the `restoring` marker.
    pub async fn fill(self, dir: &Directory, client: &Client) -> Result<()> {
        let files = Files::new(client.clone(), TransferOptions::default());
        let job = Job {
            catalog: catalog::new,
            scratch: dir.path.clone(),
            progress: &Tenths::default(),
        };
        let report = self.place.repair(&self.manifest, &files, &job).await?;
        if let Some(warning) = report.warning() {
            say(&warning);
        }
        for damage in &report.damage {
            let bundle = damage.bundle.as_deref().unwrap_or("the backup lacks blocks:");
            let count = damage.files.len();
            let first = &damage.files[..damage.files.len().min(NAMED)];
            say(&format!(
                "warning: {bundle} {}. {count} files are not whole, and `minfs fsck` names all: {first:?}",
                damage.what
            ));
        }
        fs::remove_file(dir.path.join(RESTORING))?;
        Ok(durable::sync_dir(&dir.path)?)
    }
}

/// Prints a progress message after every 10 % of a large restore.
#[derive(Default)]
struct Tenths {
    all: AtomicU64,
    done: AtomicU64,
}

impl Progress for Tenths {
    fn expect(&self, bytes: u64) {
        self.all.fetch_add(bytes, Relaxed);
    }

    fn moved(&self, bytes: u64) {
        let before = self.done.fetch_add(bytes, Relaxed);
        let all = self.all.load(Relaxed).max(1);
        if all >= LONG && (before + bytes) * 10 / all > before * 10 / all {
            say(&format!(
                "restored {} of {}",
                mebibytes(before + bytes),
                mebibytes(all)
            ));
        }
    }
}
