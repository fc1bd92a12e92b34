//! The options of `server`, and the command `replace-disk`. The program `minfs` runs the server: this crate knows no servers.

use std::ffi::OsStr;
use std::fs;
use std::net::Ipv6Addr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use clap::builder::ArgPredicate;
use minfs_client::Error;
use minfs_daemon::addresses::{Typed, split_list};
use serde_json::json;

use crate::commands::startup::Startup;
use crate::shared::door::{Buckets, GatewayFiles, Proxies, check_certificate};
use crate::shared::endpoint::Endpoint;
use crate::shared::failure::{Exit, Failure, local_failure};
use crate::shared::output::{Output, printable};

/// The file that tells `minfs server` that an empty directory is a new disk, and no mount point that lacks its disk.
pub const NEW_DISK: &str = "new-disk";

/// The file that tells it that a directory has become a part of a cluster.
pub const GROWN: &str = "grown";

/// How long `replace-disk` waits for a running server.
const TAKEN_WITHIN: Duration = Duration::from_secs(5);

/// The most directories of one server.
const MAX_DISKS: usize = 64;

/// Run all servers in this process, with S3: for a laptop, a test or a small site
///
/// DIR has everything that belongs to it, and is created if it is missing. The first start makes a key for S3 and keeps
/// it there. If MINFS_ACCESS_KEY and MINFS_SECRET_KEY are set, they are the key; else MINIO_ROOT_USER and
/// MINIO_ROOT_PASSWORD. With _FILE at its end, each of these variables names a file with the value.
///
/// With a DIR on each of several disks, the files survive the loss of any one. A server that began with one DIR takes more.
#[derive(Debug, Clone, Args)]
pub struct ServerArguments {
    /// The directory for all data; one for each disk, if it is repeated, or as /d1,/d2 or /d{1...4}
    #[arg(
        long,
        value_name = "DIR",
        env = "MINFS_DATA",
        hide_env_values = true,
        required_unless_present = "dir"
    )]
    data: Vec<PathBuf>,
    /// The same as --data
    dir: Vec<PathBuf>,
    /// The encryption of the directories.
    #[command(flatten)]
    pub encryption: minfs_daemon::at_rest::Arguments,
    /// Run the servers of one disk for the parent process
    #[arg(long, hide = true)]
    pub as_disk: bool,
    /// Open the server to other machines, with TLS. They reach it at these host names or IP addresses; may be repeated
    #[arg(long, value_name = "HOST[,…]", env = "MINFS_NETWORK", hide_env_values = true, value_parser = hosts)]
    network: Vec<String>,
    /// With --network: where `minfs` and mounts on other machines connect [default: 443 above the port of S3]
    #[arg(long, value_name = "[HOST:]PORT", env = "MINFS_RELAY", hide_env_values = true)]
    relay: Option<String>,
    /// Where S3 listens. 9000: only on this machine; :9000: on all networks. With --network, the default and a port alone mean
    /// all networks
    #[arg(
        long,
        alias = "address",
        value_name = "[HOST:]PORT",
        default_value = "localhost:9000",
        // An empty variable is not set, and must not open the port.
        default_value_ifs = [("network", ArgPredicate::from(""), Some("localhost:9000")), ("network", ArgPredicate::IsPresent, Some(":9000"))]
    )]
    #[arg(env = "MINFS_S3", hide_env_values = true)]
    pub s3: String,
    /// Where the web console listens, or off [default: 4,000 above the port of S3, on its address]
    #[arg(
        long,
        alias = "console-address",
        value_name = "[HOST:]PORT",
        env = "MINFS_CONSOLE",
        hide_env_values = true
    )]
    pub console: Option<String>,
    /// The URL at which others reach S3, for the URLs and commands that the console shows [env: MINFS_ENDPOINT] [default: the
    /// address of --s3]
    #[arg(long, alias = "endpoint-url", value_name = "URL")]
    endpoint: Option<String>,
    #[command(flatten)]
    buckets: Buckets,
    #[command(flatten)]
    files: GatewayFiles,
    /// Domain for virtual-hosted-style requests: s3.example.com for photos.s3.example.com; may be repeated
    /// [default: localhost]
    #[arg(long, value_name = "NAME")]
    pub domain: Vec<String>,
    /// The proxies before the gateway.
    #[command(flatten)]
    pub proxies: Proxies,
    /// Also mount all files at this directory, which is created if it is missing
    #[arg(long, value_name = "DIR")]
    pub mount: Option<PathBuf>,
    /// First fill the new directory from a backup with content: a place for its newest one, or PLACE/NAME
    #[arg(long, value_name = "BACKUP")]
    pub restore: Option<String>,
    /// The file with the key of that backup [default: MINFS_BACKUP_KEY_FILE]
    #[arg(long, value_name = "FILE", requires = "restore")]
    pub key_file: Option<PathBuf>,
    /// Restore the backup of an encrypted site although this server does not encrypt
    #[arg(long, requires = "restore")]
    pub without_encryption: bool,
    /// With two disks: let the one that is there serve, although the missing one may have newer files and rights
    #[arg(long)]
    pub alone: bool,
    /// How each DataServer uses its disk.
    #[command(flatten)]
    pub tuning: minfs_daemon::tuning::Tuning,
}

impl ServerArguments {
    /// The directory for all data.
    ///
    /// # Errors
    /// The command line names two.
    pub fn data(&self) -> Result<PathBuf, String> {
        match &*self.directories()? {
            [one, other, ..] => Err(two_directories(one, other)),
            all => Ok(all.first().cloned().unwrap_or_default()),
        }
    }

    /// The directories for the data, as absolute paths: one for each disk.
    ///
    /// # Errors
    /// Some are named with --data and others without, or one is there twice.
    pub fn directories(&self) -> Result<Vec<PathBuf>, String> {
        let inherited = Vec::from_iter(std::env::var_os("MINFS_DATA").map(minfs_input::home::expand));
        let typed = match (&*self.dir, &*self.data) {
            ([], data) => data,
            ([dir, ..], [data, ..]) if self.dir != self.data && self.data != inherited => {
                return Err(two_directories(dir, data) + ". For several disks, give --data before each");
            }
            (dirs, _) => dirs,
        };
        match self.as_disk {
            true => Ok(typed.to_vec()),
            false => directories_of(typed, "--data"),
        }
    }

    /// The hosts of `--network`. An IPv6 address is in brackets.
    pub fn network_hosts(&self) -> Vec<String> {
        let hosts = self.network.iter().flat_map(|list| split_list(list));
        hosts.map(str::to_owned).collect()
    }

    /// An address to listen on. With `--network`, a port without a host stands for all networks.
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

    /// The URL at which others reach S3, if one is named.
    ///
    /// # Errors
    /// It is no URL of a server.
    pub fn endpoint(&self) -> Result<Option<String>, String> {
        Endpoint::public_url(self.endpoint.clone()).map_err(|why| format!("{why} (--endpoint)"))
    }

    /// Reads the files of `--https-cert`, `--sign-on`, `--webhooks` and `--apply`.
    ///
    /// # Errors
    /// The message names the file and the option.
    pub fn startup(&self) -> Result<Startup, String> {
        let startup = Startup::read(&self.files, &self.buckets, "/")?;
        // With its own certificate, the server can serve its mounts and most of S3 meanwhile.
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

/// Checks the value of `--network`, and writes each host name or address as a certificate and a URL need it.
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
    match hosts.is_empty() && !list.is_empty() {
        true => Err("it names no host".to_owned()),
        false => Ok(hosts.join(",")),
    }
}

/// The absolute paths of the directories that were typed after `option`.
pub(super) fn directories_of(typed: &[PathBuf], option: &str) -> Result<Vec<PathBuf>, String> {
    let mut all = Vec::<PathBuf>::new();
    for path in typed.iter().flat_map(|path| expanded(path)) {
        let path =
            std::path::absolute(&path).map_err(|error| format!("{option} {}: {error}", path.display()))?;
        let real = |path: &PathBuf| path.canonicalize().unwrap_or_else(|_| path.clone());
        let overlaps =
            |other: &&PathBuf| real(other).starts_with(real(&path)) || real(&path).starts_with(real(other));
        if let Some(other) = all.iter().find(overlaps) {
            let (other, path) = (other.display(), path.display());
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

/// The directories of `/d1,/d2`, `/d1 /d2`, `/d1:/d2` or MinIO's `/d{1...4}`. A path that exists is not split.
fn expanded(path: &Path) -> Vec<PathBuf> {
    let parts = path.as_os_str().as_bytes().split(|byte| b", :\n".contains(byte));
    let parts = parts.filter(|part| !part.is_empty()).map(OsStr::from_bytes);
    let parts = Vec::from_iter(parts.map(minfs_input::home::expand));
    let numbered = |path: &PathBuf| {
        let (before, rest) = path.to_str()?.split_once('{')?;
        let (range, behind) = rest.split_once('}')?;
        let (first, last) = range.split_once("...").or_else(|| range.split_once(".."))?;
        let (numbers, width) = (first.parse::<usize>().ok()?..=last.parse().ok()?, first.len());
        let paths = numbers
            .take(MAX_DISKS + 1)
            .map(|number| PathBuf::from(format!("{before}{number:0width$}{behind}")));
        Some(Vec::from_iter(paths)).filter(|paths| !paths.is_empty())
    };
    let parts = match parts.len() > 1 && parts.iter().all(|part| part.is_absolute()) {
        _ if path.exists() => return vec![path.to_owned()],
        true => parts,
        false => vec![path.to_owned()],
    };
    parts
        .into_iter()
        .flat_map(|path| numbered(&path).unwrap_or_else(|| vec![path]))
        .collect()
}

/// Let `minfs server` use a new disk in the place of a lost one
///
/// Mount the new disk where the lost one was, and run this command there, as the account of the server. The server fills the disk
/// at once, or at its next start. It never does so by itself, because the directory may be a mount point without its disk.
#[derive(Debug, Args)]
pub(crate) struct ReplaceDisk {
    /// The empty directory, as the server has it in --data
    #[arg(value_name = "DIR")]
    dir: PathBuf,
}

impl ReplaceDisk {
    pub(crate) fn run(&self, out: &mut Output) -> Result<Exit, Failure> {
        let (dir, failed) = (&self.dir, |error| local_failure(&self.dir, error));
        let whole = std::path::absolute(dir).map_err(failed)?;
        minfs_daemon::mounts::check_mounted(&whole).map_err(Error::FailedPrecondition)?;
        minfs_daemon::durable::create_dir_all(dir).map_err(failed)?;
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
        minfs_daemon::durable::replace_file(&dir.join(NEW_DISK), b"").map_err(failed)?;
        // The server removes the mark when it takes the disk.
        let is_taken = (0..TAKEN_WITHIN.as_millis() / 100).any(|_| {
            std::thread::sleep(Duration::from_millis(100));
            !dir.join(NEW_DISK).exists()
        });
        let shown = dir.to_string_lossy();
        let line = match is_taken {
            true => "is used now. `minfs fsck` shows when the server has filled it.",
            false => {
                "is marked as new, but no server has taken it. If one runs, its output says why. Is this its --data, may its account write there, and can the disk encrypt if it must?"
            }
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
        for text in ["/my files", "/a,b", "data", "/d{2...1}", "/d{a}"] {
            assert_eq!(of(text), text);
        }
    }
}
