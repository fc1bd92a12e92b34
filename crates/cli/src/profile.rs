//! `profile`: options that are typed once. Each profile is a YAML file.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use clap::Subcommand;
use config::{Config, File, FileFormat};
use minfs_client::Error;
use minfs_daemon::addresses::{self, parse_servers};
use minfs_daemon::durable;
use minfs_daemon::values::parse_id;
use minfs_proto::{home, text_file};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::connection::{Connection, Environment};
use super::output::{Output, printable, table};
use super::share::Endpoint;
use super::transfer::local_failure;
use super::{Exit, Failure};

/// The profile that is used when no server is named.
const DEFAULT: &str = "default";

/// Each setting has the name and the form of its option.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Profile {
    pub(super) server: Option<String>,
    pub(super) etcd: Option<String>,
    pub(super) timeout: Option<String>,
    #[serde(alias = "security-dir")]
    pub(super) security_dir: Option<PathBuf>,
    pub(super) tls: Option<String>,
    #[serde(alias = "token-file")]
    pub(super) token_file: Option<PathBuf>,
    pub(super) endpoint: Option<String>,
    #[serde(alias = "key-file")]
    pub(super) key_file: Option<PathBuf>,
}

impl Profile {
    pub(super) fn names_servers(&self) -> bool {
        self.server.is_some() || self.etcd.is_some()
    }

    /// These settings, completed by `other`.
    pub(super) fn or(self, other: Self) -> Self {
        let (server, etcd) = match self.names_servers() {
            true => (self.server, self.etcd),
            false => (other.server, other.etcd),
        };
        Self {
            server,
            etcd,
            timeout: self.timeout.or(other.timeout),
            security_dir: self.security_dir.or(other.security_dir),
            tls: self.tls.or(other.tls),
            token_file: self.token_file.or(other.token_file),
            endpoint: self.endpoint.or(other.endpoint),
            key_file: self.key_file.or(other.key_file),
        }
    }

    fn paths(&mut self) -> impl Iterator<Item = &mut PathBuf> {
        [&mut self.security_dir, &mut self.token_file, &mut self.key_file]
            .into_iter()
            .flatten()
    }

    /// The text of its file.
    pub(super) fn text(&self) -> Result<String, Failure> {
        let settings = serde_json::to_value(self).map_err(|error| Failure::Usage(error.to_string()))?;
        let settings = settings.as_object().into_iter().flatten();
        let set = settings.filter(|(_, value)| !value.is_null());
        Ok(set.map(|(name, value)| format!("{name}: {value}\n")).collect())
    }

    /// `None`: there is no such file.
    fn read(path: &Path) -> Result<Option<Self>, Failure> {
        let text = match text_file::read(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            text => text.map_err(|error| local_failure(path, error))?,
        };
        let parsed = Config::builder().add_source(File::from_str(&text, FileFormat::Yaml));
        let parsed = parsed.build().and_then(Config::try_deserialize::<Self>);
        let mut profile = parsed.map_err(|error| Failure::Usage(format!("{}: {error}", path.display())))?;
        // A profile works from every directory, and moves with the files beside it.
        let dir = path.parent().unwrap_or(path);
        profile.paths().for_each(|it| *it = dir.join(home::expand(&it)));
        Ok(Some(profile))
    }
}

fn directory(environment: &Environment) -> Result<&Path, Failure> {
    let missing = || Failure::Usage("there is no place for profiles: set HOME or XDG_CONFIG_HOME".to_owned());
    environment.profiles.as_deref().ok_or_else(missing)
}

fn file_of(name: &str, environment: &Environment) -> Result<PathBuf, Failure> {
    parse_id(name).map_err(|why| Failure::Usage(format!("the name of a profile {why}")))?;
    Ok(directory(environment)?.join(format!("{name}.yaml")))
}

/// The profile of this name, or in this file.
pub(super) fn read(name: &str, environment: &Environment) -> Result<Profile, Failure> {
    let path = match name.contains('/') || name.ends_with(".yaml") {
        true => home::expand(name),
        false => file_of(name, environment)?,
    };
    Profile::read(&path)?.ok_or_else(|| {
        let path = path.display();
        Failure::Usage(format!(
            "there is no profile {path}: `minfs profile list` shows the names"
        ))
    })
}

/// The profile `default`, or an empty one.
pub(super) fn read_default(environment: &Environment) -> Result<Profile, Failure> {
    // A service may have no access to its home directory.
    match file_of(DEFAULT, environment).ok().filter(|path| path.exists()) {
        Some(path) => Ok(Profile::read(&path)?.unwrap_or_default()),
        None => Ok(Profile::default()),
    }
}

#[derive(Debug, Subcommand)]
pub(crate) enum ProfileCommand {
    /// Save the options of this command line under a name
    ///
    /// For example: `minfs profile set work --server m1,m2,m3 --security-dir ~/anna`. Settings that are not given stay. With
    /// --profile, the settings of that profile are copied. No server is asked.
    #[command(alias = "add")]
    Set {
        /// A file with a token, instead of MINFS_TOKEN or MINFS_TOKEN_FILE
        #[arg(long, value_name = "FILE")]
        token_file: Option<PathBuf>,
        /// For share: the URL of the S3 gateway
        #[arg(long, value_name = "URL")]
        endpoint: Option<String>,
        /// For share: a file with an S3 key
        #[arg(long, value_name = "FILE")]
        key_file: Option<PathBuf>,
        /// Its name; the profile `default` is used when no server is named
        name: String,
    },
    /// List the profiles
    #[command(alias = "ls")]
    List,
    /// Delete a profile
    #[command(alias = "rm")]
    Delete {
        /// Its name
        name: String,
    },
}

pub(super) fn run(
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
            match out.json() {
                true => out.document(&json!({"name": name, "file": path.to_string_lossy()})),
                false => out.summary(printable(&format!("saved in {}", path.display()))),
            }
        }
        ProfileCommand::List => list(out, environment)?,
        ProfileCommand::Delete { name } => {
            let path = file_of(&name, environment)?;
            std::fs::remove_file(&path).map_err(|error| match error.kind() {
                ErrorKind::NotFound => Error::NotFound(format!("there is no profile {name}")).into(),
                _ => local_failure(&path, error),
            })?;
            if out.json() {
                out.document(&json!({"deleted": name}));
            }
        }
    }
    Ok(Exit::Ok)
}

fn save(mut profile: Profile, path: &Path) -> Result<(), Failure> {
    for list in profile.server.iter().chain(&profile.etcd) {
        parse_servers(list, addresses::META_SERVER).map_err(Failure::Usage)?;
    }
    profile.endpoint.as_deref().map(Endpoint::parse).transpose()?;
    for named in profile.paths() {
        let found = named.metadata().and_then(|_| std::path::absolute(&named));
        *named = found.map_err(|error| local_failure(named, error))?;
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
    table(&rows).into_iter().for_each(|line| out.line(line));
    Ok(())
}
