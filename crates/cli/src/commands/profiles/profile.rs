//! `profile`: saves, lists and deletes profiles.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use clap::Subcommand;
use minfs_client::Error;
use minfs_daemon::disk::durable;
use minfs_daemon::settings::addresses::{self, parse_servers};
use serde_json::json;

use crate::shared::connection::Connection;
use crate::shared::endpoint::Endpoint;
use crate::shared::environment::Environment;
use crate::shared::failure::{Exit, Failure, local_failure};
use crate::shared::profiles::{Profile, directory, file_of, read, secrets_of};
use crate::shared::terminal::output::{Output, printable};

/// Save servers, certificates and other options under a name
///
/// Select a profile with --profile NAME or MINFS_PROFILE. The profile `default` is used when you name no server. Each
/// profile is a file in ~/.config/minfs/profiles.
#[derive(Debug, Subcommand)]
pub(crate) enum ProfileCommand {
    /// Save the options of this command line under a name
    ///
    /// For example: `minfs profile set work --server m1,m2,m3 --security-dir ~/anna`. If the profile exists, the
    /// settings that you do not give keep their values. With --profile, they are copied from that other profile
    /// instead. The command does not contact any server.
    #[command(alias = "add")]
    Set {
        /// Read the token from this file, instead of from MINFS_TOKEN or MINFS_TOKEN_FILE
        #[arg(long, value_name = "FILE")]
        token_file: Option<PathBuf>,
        /// The URL of the S3 gateway, which `minfs share` puts into its links
        #[arg(long, value_name = "URL")]
        endpoint: Option<String>,
        /// A file with the S3 key with which `minfs share` signs its links
        #[arg(long, value_name = "FILE")]
        key_file: Option<PathBuf>,
        /// The name of the profile. The profile `default` is used when you name no server
        name: String,
    },
    /// List the profiles
    #[command(alias = "ls")]
    List,
    /// Delete a profile, with the token that `minfs connect` has saved for it
    #[command(alias = "rm")]
    Delete {
        /// The name of the profile
        name: String,
    },
}

pub(crate) fn run(
    out: &mut Output,
    command: ProfileCommand,
    connection: &Connection,
    environment: &Environment,
) -> Result<Exit, Failure> {
    match command {
        ProfileCommand::Set {
            token_file,
            endpoint,
            key_file,
            name,
        } => {
            let typed = Profile {
                token_file,
                endpoint,
                key_file,
                ..connection.typed()?
            };
            let path = file_of(&name, environment)?;
            let earlier = match &connection.profile {
                Some(other) => read(other, environment)?,
                None => Profile::read(&path)?.unwrap_or_default(),
            };
            save(typed.or(earlier), &path)?;
            let document = json!({"name": name, "file": path.to_string_lossy()});
            out.done(&document, printable(&format!("saved in {}", path.display())));
        }
        ProfileCommand::List => list(out, environment)?,
        ProfileCommand::Delete { name } => {
            let path = file_of(&name, environment)?;
            std::fs::remove_file(&path).map_err(|error| match error.kind() {
                ErrorKind::NotFound => Error::NotFound(format!("there is no profile {name}")).into(),
                _ => local_failure(&path, error),
            })?;
            let secrets = secrets_of(&path);
            if secrets.join("token").exists() {
                std::fs::remove_dir_all(&secrets).map_err(|error| local_failure(&secrets, error))?;
            }
            out.if_json(&json!({"deleted": name}));
        }
    }
    Ok(Exit::Ok)
}

pub(crate) fn save(mut profile: Profile, path: &Path) -> Result<(), Failure> {
    for list in profile.server.iter().chain(&profile.etcd) {
        parse_servers(list, addresses::META_SERVER).map_err(Failure::Usage)?;
    }
    profile.endpoint.as_deref().map(Endpoint::parse).transpose()?;
    for named in profile.paths() {
        let found = named.metadata().and_then(|_| std::path::absolute(&named));
        *named = found.map_err(|error| local_failure(&*named, error))?;
    }
    let text = profile.text()?;
    if text.is_empty() {
        return Err(Failure::Usage(
            "there is nothing to save: give --server, for example".to_owned(),
        ));
    }
    let made = durable::create_dir_all(path.parent().unwrap_or(path));
    let saved = made.and_then(|()| durable::replace_file(path, text.as_bytes()));
    saved.map_err(|error| local_failure(path, error))
}

fn list(out: &mut Output, environment: &Environment) -> Result<(), Failure> {
    let dir = directory(environment)?;
    let entries = match std::fs::read_dir(dir).and_then(Iterator::collect::<io::Result<Vec<_>>>) {
        Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
        entries => entries.map_err(|error| local_failure(dir, error))?,
    };
    let mut profiles = std::collections::BTreeMap::new();
    for entry in entries {
        if let Some(name) = entry.file_name().to_string_lossy().strip_suffix(".yaml") {
            profiles.insert(name.to_owned(), Profile::read(&entry.path())?.unwrap_or_default());
        }
    }
    if out.json() {
        out.document(&json!({ "profiles": profiles }));
        return Ok(());
    }
    let mut rows = vec![["NAME", "SETTINGS"].map(str::to_owned)];
    for (name, profile) in profiles {
        let settings = profile.text()?.lines().collect::<Vec<_>>().join(", ");
        rows.push([printable(&name), printable(&settings)]);
    }
    out.table(&rows);
    Ok(())
}
