//! The environment variables of the process.

use std::path::PathBuf;

use minfs_input::home;
use minfs_security::settings as security;

/// The settings from environment variables. The command line has priority.
#[derive(Debug, Default)]
pub struct Environment {
    /// The addresses of the MetaServers, from `MINFS_SERVER`.
    pub server: Option<String>,
    /// The addresses of etcd, from `MINFS_ETCD`.
    pub etcd: Option<String>,
    /// The TLS settings, from `MINFS_SECURITY_DIR` and `MINFS_TLS`.
    pub security: security::Environment,
    /// The history file of the shell: `MINFS_HISTORY`, or `.minfs_history` in the home directory.
    pub history: Option<PathBuf>,
    /// The name or file of the selected profile, from `MINFS_PROFILE`.
    pub profile: Option<String>,
    /// The directory with the profiles: `minfs/profiles` in `XDG_CONFIG_HOME`, or in `~/.config`.
    pub profiles: Option<PathBuf>,
}

impl Environment {
    /// Reads the environment of the process.
    pub fn read() -> Self {
        let in_home = |name: &str| Some(PathBuf::from(variable("HOME")?).join(name));
        let settings = variable("XDG_CONFIG_HOME").map(home::expand);
        Self {
            server: variable("MINFS_SERVER"),
            etcd: variable("MINFS_ETCD"),
            security: security::Environment::read(),
            history: variable("MINFS_HISTORY")
                .map(home::expand)
                .or_else(|| in_home(".minfs_history")),
            profile: variable("MINFS_PROFILE"),
            profiles: settings
                .or_else(|| Some(std::env::home_dir()?.join(".config")))
                .map(|dir| dir.join("minfs/profiles")),
        }
    }
}

/// Returns the value of an environment variable, or `None` if it is unset or empty.
pub(crate) fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}
