//! The options of `minfs server`, and the command `minfs replace-disk`. The server itself is in the root crate
//! (`src/standalone.rs`), because this crate does not depend on the servers.

use std::ffi::OsStr;
use std::fs;
use std::net::Ipv6Addr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use clap::builder::ArgPredicate;
use clap::error::ErrorKind;
use minfs_client::Error;
use minfs_daemon::settings::addresses::{Typed, split_list};
use serde_json::json;

use crate::commands::services::startup::Startup;
use crate::shared::connection::Connection;
use crate::shared::endpoint::Endpoint;
use crate::shared::failure::{Exit, Failure, local_failure};
use crate::shared::frontend::{Buckets, GatewayFiles, Proxies, check_certificate};
use crate::shared::terminal::output::{Output, Style, printable};

/// The name of the marker file that `minfs replace-disk` creates. It tells `minfs server` that an empty directory is a
/// new disk, and not a mount point whose disk is missing.
pub const NEW_DISK: &str = "new-disk";

/// The name of the marker file that tells `minfs server` that a data directory has been taken over by a cluster,
/// through `minfs init-cluster --grow`.
pub const GROWN: &str = "grown";

/// How long `replace-disk` waits for a running server to start using the new disk.
const TAKEN_WITHIN: Duration = Duration::from_secs(5);

/// The maximum number of data directories of one `minfs server`.
const MAX_DISKS: usize = 64;

/// Run a complete MinFS with S3 on one machine: for a laptop, a test or a small site
///
/// The server keeps all its data in DIR, which is created if it does not exist. At its first start, the server
/// generates an S3 key and saves it in DIR. To choose the key yourself, set MINFS_ACCESS_KEY and MINFS_SECRET_KEY. If
/// these are not set, MINIO_ROOT_USER and MINIO_ROOT_PASSWORD are used. To read a value from a file, append _FILE to
/// the variable's name.
///
/// If you give one DIR on each of several disks, the files survive the loss of any one disk. You can add disks later,
/// even to a server that started with a single DIR.
#[derive(Debug, Clone, Args)]
pub struct ServerArguments {
    /// The data directory. For several disks, repeat the option, or write /d1,/d2 or /d{1...4}
    #[arg(
        long,
        value_name = "DIR",
        env = "MINFS_DATA",
        hide_env_values = true,
        required_unless_present = "dir"
    )]
    data: Vec<PathBuf>,
    /// The data directory, as an alternative to --data
    dir: Vec<PathBuf>,
    /// The options for encrypting the data directories at rest.
    #[command(flatten)]
    pub encryption: minfs_daemon::at_rest::Arguments,
    /// Internal: run as the child process that serves one disk
    #[arg(long, hide = true)]
    pub as_disk: bool,
    /// Accept connections from other machines, with TLS. Give the host names or IP addresses at which they reach this
    /// server; may be repeated
    #[arg(long, value_name = "HOST[,…]", env = "MINFS_NETWORK", hide_env_values = true, value_parser = hosts)]
    network: Vec<String>,
    /// With --network, the port to which `minfs` commands and mounts on other machines connect [default: the S3 port
    /// plus 443]
    #[arg(long, value_name = "[HOST:]PORT", env = "MINFS_RELAY", hide_env_values = true)]
    relay: Option<String>,
    /// The address on which S3 listens. `9000` accepts only connections from this machine, and `:9000` listens on all
    /// interfaces. With --network, S3 listens on all interfaces unless you give a host
    #[arg(
        long,
        alias = "address",
        value_name = "[HOST:]PORT",
        default_value = "localhost:9000",
        // An empty MINFS_NETWORK counts as unset, and must not open the port to other machines.
        default_value_ifs = [("network", ArgPredicate::from(""), Some("localhost:9000")), ("network", ArgPredicate::IsPresent, Some(":9000"))]
    )]
    #[arg(env = "MINFS_S3", hide_env_values = true)]
    pub s3: String,
    /// The address on which the web console listens, or off to disable it [default: the S3 address, with the port plus
    /// 4,000]
    #[arg(
        long,
        alias = "console-address",
        value_name = "[HOST:]PORT",
        env = "MINFS_CONSOLE",
        hide_env_values = true
    )]
    pub console: Option<String>,
    /// The public URL of S3, used in the links and commands that the console shows [env: MINFS_ENDPOINT] [default: the
    /// address of --s3]
    #[arg(long, alias = "endpoint-url", value_name = "URL")]
    endpoint: Option<String>,
    #[command(flatten)]
    buckets: Buckets,
    #[command(flatten)]
    files: GatewayFiles,
    /// The domain for virtual-hosted-style requests. With s3.example.com, the host name photos.s3.example.com means the
    /// bucket photos. May be repeated [default: localhost]
    #[arg(long, value_name = "NAME")]
    pub domain: Vec<String>,
    /// The options for reverse proxies in front of the S3 gateway.
    #[command(flatten)]
    pub proxies: Proxies,
    /// Also mount all files at this directory, which is created if it is missing
    #[arg(long, value_name = "DIR")]
    pub mount: Option<PathBuf>,
    /// Before serving, restore a backup that includes content into the new data directory. Give a backup location to
    /// use its newest backup, or LOCATION/NAME
    #[arg(long, value_name = "BACKUP")]
    pub restore: Option<String>,
    /// With --restore, take the last backup or step up to this time, such as 14:02 or 10m
    #[arg(long, value_name = "TIME", requires = "restore")]
    pub at: Option<String>,
    /// Your copy of the lost site's secrets.key, with which the users' keys and invitations keep working after --restore
    #[arg(long, value_name = "FILE", requires = "restore")]
    pub secrets_key: Option<PathBuf>,
    /// The file with the key that decrypts the backup of --restore [default: MINFS_BACKUP_KEY_FILE]
    #[arg(long, value_name = "FILE", requires = "restore")]
    pub key_file: Option<PathBuf>,
    /// Allow restoring the backup of an encrypted site onto a server without encryption at rest
    #[arg(long, requires = "restore")]
    pub without_encryption: bool,
    /// Also restore the keys, users and rights that were removed after the backup, according to newer backups or steps in its location
    #[arg(long, requires = "restore")]
    pub with_deleted_keys: bool,
    /// If one of two disks is missing, serve from the remaining disk, even though the missing disk may have newer files
    /// and rights
    #[arg(long)]
    pub alone: bool,
    /// How each DataServer uses its disk.
    #[command(flatten)]
    pub tuning: minfs_daemon::settings::tuning::Tuning,
    /// Whether `--quiet` is given.
    #[arg(skip)]
    pub is_quiet: bool,
}

impl ServerArguments {
    /// Takes `--quiet` from the options that all commands have, and refuses the others, which a server cannot obey.
    pub(crate) fn take_global_options(
        &mut self,
        connection: &Connection,
        style: Style,
    ) -> Result<(), clap::Error> {
        const FOR_CLIENTS: &str = "it connects to no other server, and --s3 sets where it listens";
        const SECURITY: &str = "--network turns TLS on";
        // As with this command's variables, an empty value counts as unset.
        let names_server = connection.server.as_ref().is_some_and(|it| !it.is_empty());
        let options = [
            ("--server", names_server, FOR_CLIENTS),
            ("--etcd", connection.etcd.is_some(), FOR_CLIENTS),
            ("--profile", connection.profile.is_some(), FOR_CLIENTS),
            (
                "--timeout",
                connection.timeout.is_some(),
                "it runs until it is stopped",
            ),
            (
                "--security-dir",
                connection.security.security_dir.is_some(),
                SECURITY,
            ),
            ("--tls", connection.security.tls.is_some(), SECURITY),
            (
                "--json",
                style.json,
                "it prints only text. Scripts can use `minfs ready --json`",
            ),
            (
                "--verbose",
                style.verbose,
                "logging.level in its config.yaml sets what it logs",
            ),
        ];
        if let Some((option, _, why)) = options.into_iter().find(|(_, is_given, _)| *is_given) {
            let message = format!("minfs server does not take {option}: {why}\n");
            return Err(clap::Error::raw(ErrorKind::ArgumentConflict, message));
        }
        self.is_quiet = style.quiet;
        Ok(())
    }

    /// Returns the data directory of a server with a single disk.
    ///
    /// # Errors
    /// Fails if the command line names more than one directory.
    pub fn data(&self) -> Result<PathBuf, String> {
        match &*self.directories()? {
            [one, other, ..] => Err(two_directories(one, other)),
            all => Ok(all.first().cloned().unwrap_or_default()),
        }
    }

    /// The directories for the data, as absolute paths: one for each disk.
    ///
    /// # Errors
    /// Fails if directories are given both with `--data` and as operands, or if two directories are equal or nested.
    pub fn directories(&self) -> Result<Vec<PathBuf>, String> {
        let inherited = Vec::from_iter(std::env::var_os("MINFS_DATA").map(minfs_input::home::expand));
        let typed = match (&*self.dir, &*self.data) {
            ([], data) => data,
            ([dir, ..], [data, ..]) if self.dir != self.data && self.data != inherited => {
                return Err(two_directories(dir, data) + ". For several disks, give --data before each");
            }
            (dirs, _) => dirs,
        };
        if self.as_disk {
            Ok(typed.to_vec())
        } else {
            directories_of(typed, "--data")
        }
    }

    /// Returns the hosts given with `--network`. IPv6 addresses are in brackets.
    pub fn network_hosts(&self) -> Vec<String> {
        let hosts = self.network.iter().flat_map(|list| split_list(list));
        hosts.map(str::to_owned).collect()
    }

    /// Adjusts a listen address for `--network`: with that option, a port without a host means all interfaces.
    pub fn on_network(&self, typed: &str) -> String {
        match Typed::parse(typed) {
            Ok(Typed {
                host: None,
                port: Some(port),
                ..
            }) if !self.network_hosts().is_empty() => format!(":{port}"),
            _ => typed.to_owned(),
        }
    }

    /// The address of `--relay`, if one is named.
    pub fn relay(&self) -> Option<String> {
        let typed = self.relay.as_deref().filter(|typed| !typed.is_empty());
        typed.map(|typed| self.on_network(typed))
    }

    /// Returns the public URL of S3, if `--endpoint` or `MINFS_ENDPOINT` sets one.
    ///
    /// # Errors
    /// Fails if the value is not a valid server URL.
    pub fn endpoint(&self) -> Result<Option<String>, String> {
        Endpoint::public_url(self.endpoint.clone()).map_err(|why| format!("{why} (--endpoint)"))
    }

    /// Reads the files of `--https-cert`, `--sign-on`, `--webhooks` and `--apply`.
    ///
    /// # Errors
    /// Fails if a file cannot be read or is invalid. The message names the file and its option.
    pub fn startup(&self) -> Result<Startup, String> {
        let startup = Startup::read(&self.files, &self.buckets, "/")?;
        // With --network, an unusable --https-cert is not fatal: the server has its own certificate, with which it can
        // serve mounts and most of S3 until the problem is fixed.
        if self.network_hosts().is_empty() {
            check_certificate(&startup.https)?;
            if self.relay().is_some() {
                return Err("--relay needs --network".to_owned());
            }
        }
        if self.console.as_deref() != Some("off") {
            startup.sign_on.iter().try_for_each(|it| it.check_console())?;
        }
        Ok(startup)
    }
}

/// Validates the value of `--network`, and normalizes each host name or address for use in certificates and URLs.
fn hosts(list: &str) -> Result<String, String> {
    let host = |typed: &str| {
        let name = typed.trim_end_matches('.').to_ascii_lowercase();
        let name = name
            .parse::<Ipv6Addr>()
            .map_or(name, |address| format!("[{address}]"));
        match Typed::parse(&name)? {
            Typed {
                host: Some(host),
                port: None,
                ..
            } if !["0.0.0.0", "[::]", "true", "yes", "on", "false", "no", "off"].contains(&&*host) => {
                Ok(host)
            }
            _ => Err(format!(
                "`{typed}` is no host name or IP address at which others reach this server, such as nas.example.com. The ports are in \
                 --s3, --console and --relay"
            )),
        }
    };
    let hosts = split_list(list).map(host).collect::<Result<Vec<_>, _>>()?;
    if hosts.is_empty() && !list.is_empty() {
        return Err("it names no host".to_owned());
    }
    Ok(hosts.join(","))
}

/// The absolute paths of the directories that were typed after `option`.
pub(crate) fn directories_of(typed: &[PathBuf], option: &str) -> Result<Vec<PathBuf>, String> {
    let mut all = Vec::<PathBuf>::new();
    for path in typed.iter().flat_map(|path| expanded(path)) {
        let path =
            std::path::absolute(&path).map_err(|error| format!("{option} {}: {error}", path.display()))?;
        let real = |path: &PathBuf| path.canonicalize().unwrap_or_else(|_| path.clone());
        let overlaps =
            |other: &&PathBuf| real(other).starts_with(real(&path)) || real(&path).starts_with(real(other));
        if let Some(other) = all.iter().find(overlaps) {
            let other = other.display();
            let path = path.display();
            return Err(format!(
                "{other} and {path} are the same directory, or inside each other ({option})"
            ));
        }
        all.push(path);
        if all.len() > MAX_DISKS {
            return Err(format!("a server can have {MAX_DISKS} directories ({option})"));
        }
    }
    Ok(all)
}

fn two_directories(one: &Path, other: &Path) -> String {
    format!("two data directories: {} and {}", one.display(), other.display())
}

/// Expands a list such as `d1,d2`, `/d1 /d2`, `/d1:/d2` or MinIO's `/d{1...4}` into separate directories. A path that
/// exists is taken literally.
fn expanded(path: &Path) -> Vec<PathBuf> {
    let split = |separators: &[u8]| {
        let parts = path
            .as_os_str()
            .as_bytes()
            .split(|byte| separators.contains(byte));
        let parts = parts.map(<[u8]>::trim_ascii).filter(|part| !part.is_empty());
        Vec::from_iter(parts.map(OsStr::from_bytes).map(minfs_input::home::expand))
    };
    let numbered = |path: &PathBuf| {
        let (before, rest) = path.to_str()?.split_once('{')?;
        let (range, behind) = rest.split_once('}')?;
        let (first, last) = range.split_once("...").or_else(|| range.split_once(".."))?;
        let numbers = first.parse::<usize>().ok()?..=last.parse().ok()?;
        let width = first.len();
        let paths = numbers
            .take(MAX_DISKS + 1)
            .map(|number| PathBuf::from(format!("{before}{number:0width$}{behind}")));
        Some(Vec::from_iter(paths)).filter(|paths| !paths.is_empty())
    };
    if path.exists() {
        return vec![path.to_owned()];
    }
    let mut parts = split(b", :\n");
    if parts.len() < 2 || !parts.iter().all(|part| part.is_absolute() || part.is_dir()) {
        // A comma in the name of a directory that exists separates nothing, and neither does one in `/mnt/a,b`.
        let existing = path
            .ancestors()
            .find(|above| above.exists())
            .unwrap_or(Path::new(""));
        let has_comma = |path: &Path| path.as_os_str().as_bytes().contains(&b',');
        parts = split(b",");
        let is_alike = |part: &PathBuf| part.is_absolute() || path.is_relative();
        if !has_comma(path) || has_comma(existing) || parts.is_empty() || !parts.iter().all(is_alike) {
            parts = vec![path.to_owned()];
        }
    }
    parts
        .into_iter()
        .flat_map(|path| numbered(&path).unwrap_or_else(|| vec![path]))
        .collect()
}

/// Tell `minfs server` to use a new disk in place of a lost one
///
/// Mount the new disk where the lost one was. Then run this command on the server's machine, under the server's
/// account. A running server starts filling the disk immediately; a stopped server does so at its next start. The
/// server never uses an empty directory in place of a known disk without this command, because the directory could be a
/// mount point whose disk is not mounted.
#[derive(Debug, Args)]
pub(crate) struct ReplaceDisk {
    /// The empty directory on the new disk, as it is given to the server with --data
    #[arg(value_name = "DIR")]
    dir: PathBuf,
}

impl ReplaceDisk {
    pub(crate) fn run(&self, out: &mut Output) -> Result<Exit, Failure> {
        let dir = &self.dir;
        let failed = |error| local_failure(&self.dir, error);
        let whole = std::path::absolute(dir).map_err(failed)?;
        minfs_daemon::host::mounts::check_mounted(&whole).map_err(Error::FailedPrecondition)?;
        minfs_daemon::disk::durable::create_dir_all(dir).map_err(failed)?;
        for entry in fs::read_dir(dir).map_err(failed)? {
            let name = entry.map_err(failed)?.file_name();
            if !["lost+found", "lock", NEW_DISK]
                .iter()
                .any(|known| name == *known)
            {
                let why = format!(
                    "{} is not empty: it has {name:?}. A disk that comes back needs no command",
                    dir.display()
                );
                return Err(Error::AlreadyExists(why).into());
            }
        }
        minfs_daemon::disk::durable::replace_file(&dir.join(NEW_DISK), b"").map_err(failed)?;
        // The server deletes the marker file when it starts using the disk.
        let is_taken = (0..TAKEN_WITHIN.as_millis() / 100).any(|_| {
            std::thread::sleep(Duration::from_millis(100));
            !dir.join(NEW_DISK).exists()
        });
        let shown = dir.to_string_lossy();
        let line = if is_taken {
            "is used now. `minfs fsck` shows when the server has filled it."
        } else {
            "is marked as new, but no server has taken it. If one runs, its output says why. Is this its --data, may its account write there, and can the disk encrypt if it must?"
        };
        out.result(
            &json!({"dir": shown, "taken": is_taken}),
            format!("{} {line}", printable(&shown)),
        );
        Ok(Exit::Ok)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn several_directories_are_read_as_people_write_them() {
        let of = |text: &str| {
            Vec::from_iter(
                expanded(Path::new(text))
                    .iter()
                    .map(|it| it.display().to_string()),
            )
            .join("|")
        };
        for text in [
            "/d1,/d2",
            "/d1, /d2,",
            "/d1 /d2",
            "/d1:/d2",
            "/d{1...2}",
            "/d{1..2}",
        ] {
            assert_eq!(of(text), "/d1|/d2", "{text}");
        }
        assert_eq!(of("/m/{09...10}/x,/y"), "/m/09/x|/m/10/x|/y");
        assert_eq!(of("disk1,disk 2, ./disk3"), "disk1|disk 2|./disk3");
        let existing = tempfile::Builder::new().suffix(",").tempdir().unwrap();
        assert_eq!(expanded(existing.path()), [existing.path()]);
        for text in ["/my files", "/a,b", "data", "/d{2...1}", "/d{a}"] {
            assert_eq!(of(text), text);
        }
    }
}
