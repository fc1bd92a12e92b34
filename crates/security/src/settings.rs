//! The TLS settings of a program. A MetaServer reads them from `security` in `config.yaml`, and the other programs from
//! options and environment variables. The names and values are the same everywhere.

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

/// Whether connections are encrypted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Mode {
    /// No connection is encrypted.
    #[default]
    Off,
    /// A connection is encrypted if the other end supports TLS. This mode lets a cluster switch to TLS one server at a
    /// time.
    Optional,
    /// All connections must be encrypted.
    Required,
}

impl Mode {
    /// Returns the URL scheme (`http` or `https`) of an HTTP server in this mode.
    pub fn http_scheme(self) -> &'static str {
        match self {
            Mode::Off => "http",
            Mode::Optional | Mode::Required => "https",
        }
    }
}

impl fmt::Display for Mode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Mode::Off => "off",
            Mode::Optional => "optional",
            Mode::Required => "required",
        })
    }
}

impl FromStr for Mode {
    type Err = String;

    fn from_str(text: &str) -> Result<Mode, String> {
        match text.trim().to_ascii_lowercase().as_str() {
            "off" => Ok(Mode::Off),
            "optional" => Ok(Mode::Optional),
            "required" => Ok(Mode::Required),
            _ => Err(format!("must be off, optional or required, is `{text}`")),
        }
    }
}

/// How a program secures its connections.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Settings {
    /// Whether the program encrypts its connections.
    pub tls: Mode,
    /// The directory with `ca.pem`, `node.pem` and `node.key`.
    pub dir: PathBuf,
}

impl Default for Settings {
    /// Returns settings with TLS turned off.
    fn default() -> Settings {
        Settings {
            tls: Mode::Off,
            dir: "./security".into(),
        }
    }
}

/// The command-line options for TLS. Each has an equivalent environment variable.
#[derive(Debug, Clone, Default, clap::Args)]
#[group(id = "security")]
pub struct Arguments {
    /// Directory with ca.pem, node.pem and node.key; turns TLS on [env: MINFS_SECURITY_DIR]
    #[arg(long, global = true, value_name = "DIR")]
    pub security_dir: Option<PathBuf>,
    /// off, optional or required [env: MINFS_TLS] [default: required with --security-dir]
    #[arg(long, global = true, value_name = "MODE")]
    pub tls: Option<Mode>,
}

/// The environment variables that take the place of missing options. An empty variable counts as unset.
#[derive(Debug, Clone, Default)]
pub struct Environment {
    /// The value of `MINFS_SECURITY_DIR`.
    pub security_dir: Option<String>,
    /// The value of `MINFS_TLS`.
    pub tls: Option<String>,
}

impl Environment {
    /// Reads the environment of the process.
    pub fn read() -> Environment {
        let read = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
        Environment {
            security_dir: read("MINFS_SECURITY_DIR"),
            tls: read("MINFS_TLS"),
        }
    }
}

impl Arguments {
    /// Combines these options with the environment variables. Options take precedence.
    ///
    /// # Errors
    /// Fails if `--tls` is not given and `MINFS_TLS` has an invalid value.
    pub fn settings(&self, environment: &Environment) -> Result<Settings, String> {
        let named = environment.security_dir.as_ref().map(minfs_input::home::expand);
        let dir = self.security_dir.clone().or(named);
        let tls = match (self.tls, &environment.tls) {
            (Some(mode), _) => mode,
            (None, Some(mode)) => mode.parse().map_err(|what| format!("MINFS_TLS {what}"))?,
            (None, None) if dir.is_some() => Mode::Required,
            (None, None) => Mode::Off,
        };
        Ok(Settings {
            tls,
            dir: dir.unwrap_or(Settings::default().dir),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(options: [Option<&str>; 2], variables: [Option<&str>; 2]) -> Result<(Mode, String), String> {
        let arguments = Arguments {
            security_dir: options[0].map(PathBuf::from),
            tls: options[1].map(|mode| mode.parse().unwrap()),
        };
        let [security_dir, tls] = variables.map(|value| value.map(str::to_owned));
        let settings = arguments.settings(&Environment { security_dir, tls })?;
        Ok((settings.tls, settings.dir.display().to_string()))
    }

    #[test]
    fn a_directory_turns_encryption_on_and_options_come_before_the_environment() {
        for (options, variables, mode, dir) in [
            ([None, None], [None, None], Mode::Off, "./security"),
            ([Some("/a"), None], [Some("/b"), None], Mode::Required, "/a"),
            ([None, None], [Some("/b"), None], Mode::Required, "/b"),
            ([None, None], [Some("/b"), Some("optional")], Mode::Optional, "/b"),
            ([None, Some("off")], [Some("/b"), Some("wrong")], Mode::Off, "/b"),
            (
                [None, Some("required")],
                [None, None],
                Mode::Required,
                "./security",
            ),
        ] {
            let expected = Ok((mode, dir.to_owned()));
            assert_eq!(
                settings(options, variables),
                expected,
                "{options:?} {variables:?}"
            );
        }
        let wrong = settings([Some("/a"), None], [None, Some("yes")]).unwrap_err();
        assert!(
            wrong.starts_with("MINFS_TLS must be off, optional or required"),
            "{wrong}"
        );
    }
}
