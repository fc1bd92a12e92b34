//! `minfs backup`: manages backups in a directory or in S3.
//!
//! The crate `minfs_backup` does the work. Here, `arguments` defines the subcommands, `Backups::run` executes them, and
//! `report` prints the results.
//!
//! Most subcommands work without the cluster, because the cluster may be lost. Only `create`, `follow`, `repair` and the deletion
//! of a metadata-only backup need it.

mod arguments;
mod follow;
mod report;

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use minfs_backup::catalog::NewCatalog;
use minfs_backup::{BackupLocation, Error as BackupError, Extraction, Job, Keep, Manifest, Outdated};
use minfs_client::files::Files;
use minfs_client::names::shorten;
use minfs_client::view::Statuses;
use minfs_client::{Client, Error};
use serde_json::json;

pub(crate) use self::arguments::Backup;
use self::arguments::BackupCommand;
use self::report::{description, outcome};
use crate::shared::arguments::paths::cluster_path;
use crate::shared::content;
use crate::shared::failure::{Exit, Failure, local_failure};
use crate::shared::terminal::output::{Output, amount, counted, printable};
use crate::shared::terminal::progress::Progress;

/// The first state format that has the writer's checksum of each block.
const FORMAT_WITH_BLOCK_CHECKSUMS: u32 = 17;

/// The maximum number of blocks that are transferred concurrently in separate requests.
const JOBS: usize = 8;

impl From<BackupError> for Failure {
    fn from(error: BackupError) -> Self {
        match error {
            BackupError::Cluster(error) => Failure::Client(error),
            BackupError::Usage(why) => Failure::Usage(why),
            BackupError::Place { place, why } | BackupError::Full { place, why } => {
                local_failure(place, std::io::Error::other(why))
            }
            BackupError::NotMoved(why) => Failure::NotMoved(why),
            BackupError::Key(why) => Failure::Client(Error::Denied(why)),
            BackupError::NotFound(why) => Failure::Client(Error::NotFound(why)),
            error @ BackupError::Damaged { .. } => Failure::Damaged(error.to_string()),
        }
    }
}

impl Backup {
    pub(crate) async fn run(
        self,
        client: &Client,
        catalog: NewCatalog,
        out: &mut Output,
    ) -> Result<Exit, Failure> {
        let Self { key_file, command } = self;
        let backups = Backups {
            client,
            key_file,
            catalog,
        };
        Box::pin(backups.run(out, command)).await
    }
}

/// The context that all subcommands of `minfs backup` share.
struct Backups<'c> {
    client: &'c Client,
    key_file: Option<PathBuf>,
    catalog: NewCatalog,
}

impl Backups<'_> {
    async fn run(self, out: &mut Output, command: BackupCommand) -> Result<Exit, Failure> {
        match command {
            BackupCommand::Create {
                metadata_only,
                with_content: _,
                bandwidth,
                place,
            } => {
                let place = self.place_to_write(out, place).await?;
                if !metadata_only {
                    return self
                        .create(out, &place, bandwidth.limit(content::files(self.client, JOBS)))
                        .await;
                }
                let manifest = place.create_metadata_only(self.client).await?;
                let lines = description(
                    &manifest,
                    &format!("metadata only, made and read back, in {place}"),
                );
                Ok(outcome(out, &manifest, &lines, json!({}), &[]))
            }
            BackupCommand::Follow(follow) => follow.run(&self, out).await,
            BackupCommand::List { place } => {
                let place = self.only_place(place).await?;
                report::list(out, &place).await?;
                Ok(Exit::Ok)
            }
            BackupCommand::Verify {
                read_data,
                read_data_subset,
                backup,
            } => {
                self.verify(out, backup, read_data_subset.or(read_data.then_some(1.0)))
                    .await
            }
            BackupCommand::Settings { backup } => self.settings(out, backup).await,
            BackupCommand::Extract {
                at,
                snapshot,
                keep_damaged,
                backup,
                path,
                local,
            } => {
                let extraction = Extraction {
                    path: cluster_path(&in_cluster(&path))?,
                    snapshot,
                    to: local,
                    keeps_damaged: keep_damaged,
                };
                self.extract(out, backup, at, extraction).await
            }
            BackupCommand::Repair { backup } => self.repair(out, backup).await,
            BackupCommand::Prune {
                rules,
                dry_run,
                place,
            } => self.prune(out, place, &rules.into(), dry_run).await,
            BackupCommand::Delete { backup } => {
                let (place, name) = self.open(Some(backup)).await?;
                let name =
                    name.ok_or_else(|| Failure::Usage(format!("which backup in {place}? Add /NAME")))?;
                let freed = place.delete(self.client, &name).await?.freed_bytes;
                match (out.json(), freed) {
                    (true, _) => out.document(&json!({"deleted": name, "freed_bytes": freed})),
                    (false, 0) => out.line(format!("{name} is deleted")),
                    (false, _) => out.line(format!("{name} is deleted; {} are freed", amount(freed))),
                }
                Ok(Exit::Ok)
            }
        }
    }

    fn job<'p>(&self, progress: &'p Progress) -> Job<'p> {
        Job {
            catalog: self.catalog,
            scratch: std::env::temp_dir(),
            progress,
        }
    }

    async fn create(&self, out: &mut Output, place: &BackupLocation, files: Files) -> Result<Exit, Failure> {
        let progress = Progress::new(out);
        let (manifest, damage) = place.create_with_content(&files, &self.job(&progress)).await?;
        let rate = progress.finish(manifest.added_bytes());
        let lines = description(&manifest, &format!("made {rate}, in {place}"));
        let exit = outcome(out, &manifest, &lines, json!({}), &damage);
        let users = self.client.users().await.unwrap_or_default();
        if manifest.sealed_secret.is_none() && users.iter().any(|user| !user.keys.is_empty()) {
            let remedy = if manifest.key_id.is_some() {
                "make the backup as an administrator, with MetaServers of this release"
            } else {
                "encrypt the backup with --key-file"
            };
            out.note(format!(
                "after a restore, the keys of users need the cluster's secrets.key: keep a copy, or {remedy}"
            ));
        }
        // Fail only for unreadable files. Blocks that are missing because a user deleted their file permanently are not
        // an error.
        Ok(if manifest.unreadable_files() > 0 {
            exit
        } else {
            Exit::Ok
        })
    }

    async fn verify(
        &self,
        out: &mut Output,
        backup: Option<String>,
        share: Option<f64>,
    ) -> Result<Exit, Failure> {
        let (place, name) = self.open(backup).await?;
        let others = if name.is_none() {
            place.manifests().await?
        } else {
            Vec::new()
        };
        let manifest = place.find(name, share.is_some()).await?;
        // The last step needs all earlier ones, so verifying it verifies them too.
        let (manifest, damage) = place
            .with_later_steps(&manifest, &Vec::from_iter(&others))
            .await?;
        damage.map_or(Ok(()), Err)?;
        place.settings_of(&manifest)?;
        if manifest.content.is_none() {
            place.verify(&manifest).await?;
            return Ok(outcome(
                out,
                &manifest,
                &description(
                    &manifest,
                    &format!("metadata only, and its metadata are sound, in {place}"),
                ),
                json!({}),
                &[],
            ));
        }
        let progress = Progress::new(out);
        let verified = place
            .verify_content(&manifest, share.unwrap_or(0.0), &self.job(&progress))
            .await;
        if matches!(verified, Err(minfs_backup::Error::Damaged { .. }))
            || verified.as_ref().is_ok_and(|it| !it.damage.is_empty())
        {
            place.report_damage(&manifest).await;
        }
        let report = verified?;
        let rate = progress.finish(report.bytes);
        let verdict = match share {
            _ if !report.damage.is_empty() => "NOT SOUND",
            None => "content not read, the rest is sound",
            Some(share) if share < 1.0 => "content read in part, and that part is sound",
            Some(_) => "sound",
        };
        let mut lines = description(&manifest, &format!("{verdict}, in {place}"));
        lines.push(match share {
            Some(_) => format!("read {} of content {rate}", amount(report.bytes)),
            None => "the content was not read: --read-data does that".to_owned(),
        });
        if manifest.format < FORMAT_WITH_BLOCK_CHECKSUMS {
            lines.push("this backup has no writers' checksums of blocks: a file without a CRC-32C may have been copied wrongly".to_owned());
        }
        Ok(outcome(
            out,
            &manifest,
            &lines,
            json!({"read_bytes": report.bytes}),
            &report.damage,
        ))
    }

    async fn settings(&self, out: &mut Output, backup: Option<String>) -> Result<Exit, Failure> {
        let (place, name) = self.open(backup).await?;
        let manifest = place.find(name, false).await?;
        let Manifest { name, version, .. } = &manifest;
        let Some(settings) = place.settings_of(&manifest)? else {
            let why = format!(
                "{place}/{name} holds no settings, because its MetaServer (version {version}) sent none"
            );
            return Err(Error::NotFound(why).into());
        };
        if out.json() {
            out.document(&json!({"name": name, "settings": settings}));
        } else {
            settings.lines().for_each(|line| out.line(printable(line)));
        }
        Ok(Exit::Ok)
    }

    async fn extract(
        &self,
        out: &mut Output,
        backup: String,
        at: Option<String>,
        extraction: Extraction,
    ) -> Result<Exit, Failure> {
        let (place, name) = self.open(Some(backup)).await?;
        let place = place.at(at.as_deref(), name.as_deref())?;
        let manifest = choose(out, &place, name).await?;
        let progress = Progress::new(out);
        let (report, names, refused) = place.extract(&manifest, extraction, &self.job(&progress)).await?;
        let bytes = amount(report.bytes);
        let rate = progress.finish(report.bytes);
        let line = format!(
            "{}: extracted {names} files, directories and links; {bytes} {rate}",
            manifest.name
        );
        refused.iter().for_each(|why| out.remark(printable(why)));
        let fields = json!({"extracted_files": names, "read_bytes": report.bytes, "refused": refused});
        Ok(match outcome(out, &manifest, &[line], fields, &report.damage) {
            Exit::Ok if !refused.is_empty() => Exit::LocalIo,
            exit => exit,
        })
    }

    async fn repair(&self, out: &mut Output, backup: Option<String>) -> Result<Exit, Failure> {
        let (place, name) = self.open(backup).await?;
        let manifest = choose(out, &place, name).await?;
        let progress = Progress::new(out);
        let report = place
            .repair(
                &manifest,
                &content::files(self.client, JOBS),
                &self.job(&progress),
            )
            .await?;
        let name = &manifest.name;
        let blocks = report.blocks;
        let rate = progress.finish(report.bytes);
        let line = if blocks == 0 && report.damage.is_empty() {
            format!("{name}: the cluster has lost none of its blocks")
        } else {
            format!(
                "{name}: restored {blocks} blocks, {} {rate}",
                amount(report.bytes)
            )
        };
        let fields = json!({"restored_blocks": blocks, "restored_bytes": report.bytes, "degraded_blocks": report.degraded});
        let lines = Vec::from_iter([line].into_iter().chain(report.warning()));
        Ok(outcome(out, &manifest, &lines, fields, &report.damage))
    }

    async fn prune(
        &self,
        out: &mut Output,
        place: Option<String>,
        keep: &Keep,
        dry_run: bool,
    ) -> Result<Exit, Failure> {
        let place = self.only_place(place).await?;
        let Outdated { mut names, reasons } = place.outdated(keep).await?;
        let mut freed = 0;
        reasons.iter().for_each(|why| out.remark(printable(why)));
        if !dry_run {
            let deleted = place.delete_all(self.client, &names).await?;
            (names, freed) = (deleted.names, deleted.freed_bytes);
        }
        if out.json() {
            out.document(&json!({"deleted": names, "freed_bytes": freed, "dry_run": dry_run}));
            return Ok(Exit::Ok);
        }
        let done = if dry_run { "would be deleted" } else { "is deleted" };
        names.iter().for_each(|name| out.line(format!("{name} {done}")));
        if dry_run {
            out.summary(counted(names.len(), "backup", "backups") + " would be deleted");
        } else {
            out.summary(format!(
                "{} deleted; {} are freed",
                counted(names.len(), "backup is", "backups are"),
                amount(freed)
            ));
        }
        Ok(Exit::Ok)
    }

    /// Opens the backup location that the user typed, by default the cluster's `backup.to`. Also returns the name of
    /// the backup, if the user gave one.
    async fn open(&self, typed: Option<String>) -> Result<(BackupLocation, Option<String>), Failure> {
        let name = typed
            .as_deref()
            .filter(|typed| minfs_backup::time_of(typed).is_some());
        let text = match (&typed, name) {
            (Some(place), None) => place.clone(),
            (_, Some(name)) => format!("{}/{name}", configured(self.client).await?),
            (None, None) => configured(self.client).await?,
        };
        let (place, name) = BackupLocation::open(&text)?;
        Ok((place.with_key_file(self.key_file.as_deref())?, name))
    }

    /// Opens the location for a new backup, and checks that its disk is mounted. When root runs the command, the files
    /// are given to the account that usually makes backups there, so that this account keeps its access.
    async fn place_to_write(&self, out: &Output, typed: Option<String>) -> Result<BackupLocation, Failure> {
        let mut place = self.only_place(typed).await?;
        let Ok(path) = std::fs::canonicalize(place.to_string()) else {
            return Ok(place);
        };
        place.check_mounted(&mount_record(&place)).await?;
        if rustix::process::geteuid().is_root() {
            let mut answers = Statuses::default();
            answers.ask(self.client, self.client.addresses()).await;
            let is_here = |to: &str| std::fs::canonicalize(to).is_ok_and(|to| to == path);
            if let Some(status) = answers.answered().find(|status| is_here(&status.backup_to)) {
                place = place.for_account(status.uid, status.gid);
            }
        }
        if let given @ 1.. = place.hand_over() {
            out.note(format!(
                "{given} files and folders of root now belong to the account that makes backups in {place}"
            ));
        }
        Ok(place)
    }

    async fn only_place(&self, typed: Option<String>) -> Result<BackupLocation, Failure> {
        match self.open(typed).await? {
            (place, None) => Ok(place),
            (place, Some(name)) => Err(Failure::Usage(format!(
                "name a place, not a backup: {place} without /{name}"
            ))),
        }
    }
}

/// Returns the file in which this account remembers the disk of `place`.
fn mount_record(place: &BackupLocation) -> PathBuf {
    let path = std::fs::canonicalize(place.to_string()).unwrap_or_default();
    let name = format!(
        "backup-place-{}",
        minfs_security::callers::tickets::fingerprint(&path.to_string_lossy())
    );
    minfs_daemon::disk::private::state_directories()
        .next()
        .unwrap_or_else(std::env::temp_dir)
        .join(name)
}

/// Converts a path, typed as either `minfs ls` or a mount shows it, to the form that the cluster stores.
fn in_cluster(typed: &OsStr) -> String {
    let names = typed
        .as_bytes()
        .split(|byte| *byte == b'/')
        .map(OsStr::from_bytes);
    let names = names.map(|name| name.to_str().map_or_else(|| shorten(name).0, str::to_owned));
    names.collect::<Vec<_>>().join("/")
}

/// Chooses the backup from which to take files or blocks; it must include content. Tells the user if a newer backup
/// exists.
async fn choose(out: &mut Output, place: &BackupLocation, name: Option<String>) -> Result<Manifest, Failure> {
    let chosen = place.choose(name, true).await?;
    if !chosen.newer.is_empty() {
        out.remark(printable(&format!(
            "taking {}. {}",
            chosen.manifest.name,
            chosen.newer.join(" ")
        )));
    }
    Ok(chosen.manifest)
}

/// Asks the MetaServers for their configured backup location, `backup.to`.
async fn configured(client: &Client) -> Result<String, Failure> {
    let mut answers = Statuses::default();
    answers.ask(client, client.addresses()).await;
    let mut statuses = answers.answered().peekable();
    if statuses.peek().is_none() {
        return Err(
            Error::Unavailable("no MetaServer answers: name the place of the backups".to_owned()).into(),
        );
    }
    let place = statuses
        .map(|status| &status.backup_to)
        .find(|place| !place.is_empty());
    place.cloned().ok_or_else(|| {
        Failure::Usage("the cluster has no backup.to: name a directory or s3://bucket/path".to_owned())
    })
}
