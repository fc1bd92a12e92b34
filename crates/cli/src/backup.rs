//! `backup`: backups of the MetaServers' state, in a directory or in S3.
//!
//! `list` and `verify` need no cluster: it may be lost.

use clap::Subcommand;
use minfs_backup::{Error as BackupError, Manifest, NO_CONTENT, Place};
use minfs_client::view::Statuses;
use minfs_client::{Client, Error};
use serde_json::json;

use super::output::{Output, printable, table};
use super::usage::human;
use super::{Exit, Failure};

#[derive(Debug, Subcommand)]
pub(crate) enum BackupCommand {
    /// Make a backup, and read it back
    ///
    /// It holds no content of files, only their names, attributes and block locations. The content stays on the DataServers,
    /// which keep it for history.keep.
    Create {
        /// A directory or s3://bucket/path [default: backup.to of the cluster]
        place: Option<String>,
    },
    /// List the backups, the oldest first
    List {
        /// A directory or s3://bucket/path [default: backup.to of the cluster]
        place: Option<String>,
    },
    /// Read a backup, and compare it with the hash of the state that it was made of
    Verify {
        /// PLACE/NAME, or a place for its newest backup [default: the newest one in backup.to of the cluster]
        backup: Option<String>,
    },
    /// Delete a backup
    Delete {
        /// PLACE/NAME, or only the name of one in backup.to of the cluster
        backup: String,
    },
}

impl From<BackupError> for Failure {
    fn from(error: BackupError) -> Self {
        match error {
            BackupError::Cluster(error) => Failure::Client(error),
            BackupError::Usage(why) => Failure::Usage(why),
            BackupError::Place { place, why } => Failure::Local {
                path: place.into(),
                source: std::io::Error::other(why),
            },
            BackupError::NotFound(why) => Failure::Client(Error::NotFound(why)),
            error @ BackupError::Damaged { .. } => Failure::Damaged(error.to_string()),
        }
    }
}

pub(super) async fn run(client: &Client, out: &mut Output, command: BackupCommand) -> Result<Exit, Failure> {
    match command {
        BackupCommand::Create { place } => {
            let place = only_place(client, place).await?;
            let manifest = place.create(client).await?;
            report(out, &manifest, &format!("made and read back, in {place}"));
        }
        BackupCommand::List { place } => list(&only_place(client, place).await?, out).await?,
        BackupCommand::Verify { backup } => {
            let (place, name) = open(client, backup).await?;
            let manifest = place.find(name).await?;
            place.verify(&manifest).await?;
            report(out, &manifest, &format!("sound, in {place}"));
        }
        BackupCommand::Delete { backup } => {
            let (place, name) = open(client, Some(backup)).await?;
            let name = name.ok_or_else(|| Failure::Usage(format!("which backup in {place}? Add /NAME")))?;
            place.delete(client, &name).await?;
            match out.json() {
                true => out.document(&json!({ "deleted": name })),
                false => out.line(printable(&format!("{name} is deleted"))),
            }
        }
    }
    Ok(Exit::Ok)
}

/// Opens what a user typed. Without a place it is that of the cluster.
async fn open(client: &Client, typed: Option<String>) -> Result<(Place, Option<String>), Failure> {
    let name = typed
        .as_deref()
        .filter(|typed| minfs_backup::time_of(typed).is_some());
    let text = match (&typed, name) {
        (Some(place), None) => place.clone(),
        (_, Some(name)) => format!("{}/{name}", configured(client).await?),
        (None, None) => configured(client).await?,
    };
    Ok(Place::open(&text)?)
}

async fn only_place(client: &Client, typed: Option<String>) -> Result<Place, Failure> {
    match open(client, typed).await? {
        (place, None) => Ok(place),
        (place, Some(name)) => Err(Failure::Usage(format!(
            "name a place, not a backup: {place} without /{name}"
        ))),
    }
}

/// `backup.to` of the MetaServers.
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

/// A manifest for `--json`.
fn document(manifest: &Manifest) -> serde_json::Value {
    let mut document = json!(manifest);
    document["has_content"] = false.into();
    document
}

fn report(out: &mut Output, manifest: &Manifest, done: &str) {
    if out.json() {
        return out.document(&document(manifest));
    }
    let Manifest {
        name,
        files,
        log_index,
        state_hash,
        bytes,
        ..
    } = manifest;
    out.line(printable(&format!("{name}: {done}")));
    out.line(printable(&format!(
        "{files} files, directories and links; {}; log entry {log_index} with state hash {state_hash}",
        human(*bytes)
    )));
    out.line(NO_CONTENT);
}

async fn list(place: &Place, out: &mut Output) -> Result<(), Failure> {
    let backups = place.list().await?;
    if out.json() {
        let backups = backups.iter().map(|backup| match &backup.manifest {
            Ok(manifest) => document(manifest),
            Err(error) => json!({"name": backup.name, "problem": error.to_string()}),
        });
        out.document(&json!({"place": place.to_string(), "backups": backups.collect::<Vec<_>>()}));
        return Ok(());
    }
    let mut lines = vec![["NAME", "FILES", "SIZE", "LOG ENTRY"].map(str::to_owned)];
    for backup in backups {
        match backup.manifest {
            Ok(found) => {
                let (files, entry) = (found.files.to_string(), found.log_index.to_string());
                lines.push([backup.name, files, human(found.bytes), entry]);
            }
            Err(error) => out.remark(error.to_string()),
        }
    }
    table(&lines).into_iter().for_each(|line| out.line(line));
    // Not a line of the table, which scripts read.
    out.remark(NO_CONTENT);
    Ok(())
}
