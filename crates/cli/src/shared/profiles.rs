//! Reads profiles: named sets of connection options, each stored in a YAML file.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use minfs_daemon::settings::values::parse_id;
use minfs_daemon::settings::yaml::Document;
use minfs_input::{home, text_file};
use serde::{Deserialize, Serialize};

use super::arguments::options::duration;
use super::environment::Environment;
use super::failure::{Failure, local_failure};

/// The profile that is used when no server is named.
pub(crate) const DEFAULT: &str = "default";

/// A set of connection settings. Each field has the same name and syntax as the corresponding command-line option.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Profile {
    pub(crate) server: Option<String>,
    pub(crate) etcd: Option<String>,
    pub(crate) timeout: Option<String>,
    #[serde(alias = "security-dir")]
    pub(crate) security_dir: Option<PathBuf>,
    pub(crate) tls: Option<String>,
    #[serde(alias = "token-file")]
    pub(crate) token_file: Option<PathBuf>,
    pub(crate) endpoint: Option<String>,
    #[serde(alias = "key-file")]
    pub(crate) key_file: Option<PathBuf>,
}

impl Profile {
    pub(crate) fn names_servers(&self) -> bool {
        self.server.is_some() || self.etcd.is_some()
    }

    /// Returns these settings, with the missing ones taken from `other`.
    pub(crate) fn or(self, other: Self) -> Self {
        let (server, etcd) = if self.names_servers() {
            (self.server, self.etcd)
        } else {
            (other.server, other.etcd)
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

    pub(crate) fn paths(&mut self) -> impl Iterator<Item = &mut PathBuf> {
        [&mut self.security_dir, &mut self.token_file, &mut self.key_file]
            .into_iter()
            .flatten()
    }

    /// Returns the profile as the YAML text for its file.
    pub(crate) fn text(&self) -> Result<String, Failure> {
        let settings = serde_json::to_value(self).map_err(|error| Failure::Usage(error.to_string()))?;
        let settings = settings.as_object().into_iter().flatten();
        let set = settings.filter(|(_, value)| !value.is_null());
        Ok(set.map(|(name, value)| format!("{name}: {value}\n")).collect())
    }

    /// Reads a profile from a file. Returns `None` if the file does not exist.
    pub(crate) fn read(path: &Path) -> Result<Option<Self>, Failure> {
        let text = match text_file::read(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            text => text.map_err(|error| local_failure(path, error))?,
        };
        let document = Document::new(&text);
        let failed = |why| Failure::Usage(format!("{}: {why}", path.display()));
        let mut profile = document
            .parse::<Option<Self>>()
            .map_err(failed)?
            .unwrap_or_default();
        if let Some(Err(why)) = profile.timeout.as_deref().map(duration) {
            return Err(failed(document.with_line("timeout", &format!("timeout {why}"))));
        }
        // Resolve relative paths against the profile's own directory. The profile then works from any working
        // directory, and can be moved together with its files.
        let dir = path.parent().unwrap_or(path);
        profile.paths().for_each(|it| *it = dir.join(home::expand(&it)));
        Ok(Some(profile))
    }
}

pub(crate) fn directory(environment: &Environment) -> Result<&Path, Failure> {
    let missing = || Failure::Usage("there is no place for profiles: set HOME or XDG_CONFIG_HOME".to_owned());
    environment.profiles.as_deref().ok_or_else(missing)
}

pub(crate) fn file_of(name: &str, environment: &Environment) -> Result<PathBuf, Failure> {
    parse_id(name).map_err(|why| Failure::Usage(format!("the name of a profile {why}")))?;
    Ok(directory(environment)?.join(format!("{name}.yaml")))
}

/// Returns the directory in which `minfs connect` stores the CA certificate and the token for the profile `file`.
pub(crate) fn secrets_of(file: &Path) -> PathBuf {
    file.with_extension("d")
}

/// Reads the profile that `name` selects, which is either a profile name or the path of a file.
pub(crate) fn read(name: &str, environment: &Environment) -> Result<Profile, Failure> {
    let path = if name.contains('/') || name.ends_with(".yaml") {
        home::expand(name)
    } else {
        file_of(name, environment)?
    };
    Profile::read(&path)?.ok_or_else(|| {
        let path = path.display();
        Failure::Usage(format!(
            "there is no profile {path}: `minfs profile list` shows the names"
        ))
    })
}

/// Reads the profile `default`. Returns an empty profile if it does not exist.
pub(crate) fn read_default(environment: &Environment) -> Result<Profile, Failure> {
    // `exists` is also false if access is denied. That is intended: a service may have no access to its home directory.
    match file_of(DEFAULT, environment).ok().filter(|path| path.exists()) {
        Some(path) => Ok(Profile::read(&path)?.unwrap_or_default()),
        None => Ok(Profile::default()),
    }
}
