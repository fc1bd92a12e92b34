//! The command line: commands and options.

use std::any::TypeId;
use std::ffi::OsString;
use std::num::NonZeroU64;
use std::path::PathBuf;
use std::time::Duration;

use clap::builder::{OsStringValueParser, TypedValueParser};
use clap::{Args, Parser, Subcommand};
use minfs_client::Client;
use minfs_client::files::Files;
use minfs_client::names::escape_typed;
use minfs_daemon::addresses::{DATA_SERVER, parse_server, split_list};
use minfs_daemon::values::{accept_home, accept_homes, any_duration, check_unambiguous, parse_rate};
use minfs_security::old_clients::parse_network;

use super::attributes::{Chmod, Chown};
use super::backup::BackupCommand;
use super::connection::Connection;
use super::copy::{Cp, Sync};
use super::edit::{Append, Join, Truncate};
use super::find::{self, Find};
use super::help::{EXIT_CODES, TEMPLATE};
use super::init_cluster::InitCluster;
use super::list::Ls;
use super::members::NodeCommand;
use super::mount::Mount;
use super::mounts::Mounts;
use super::nodes::{Ln, Rm};
use super::past::{Log, Restore, Snapshot};
use super::profile::ProfileCommand;
use super::public::Public;
use super::ready::Ready;
use super::rename::Mv;
use super::s3::S3;
use super::security::SecurityCommand;
use super::share::Share;
use super::stat::Stat;
use super::transfer::{Cat, Get, Put};
use super::usage::{Df, Du, QuotaOfDirectory};
use super::users::{TokenCommand, UserCommand};

/// The prefix of cluster paths in commands that take local paths too.
pub(super) const REMOTE: &str = "minfs:";

/// Manage the files and servers of a MinFS cluster.
#[derive(Debug, Parser)]
#[command(name = "minfs", version, help_template = TEMPLATE, after_help = EXIT_CODES)]
#[command(mut_args = global_option, mut_subcommands = accept_any_names)]
pub struct Arguments {
    #[command(flatten)]
    pub(super) connection: Connection,
    /// Print one JSON document instead of text
    #[arg(long, global = true)]
    pub(super) json: bool,
    /// Print only results and errors: no progress, no summary
    #[arg(short, long, global = true, overrides_with_all = ["quiet", "verbose"])]
    pub(super) quiet: bool,
    /// Name each path that is copied, changed or deleted
    #[arg(short, long, global = true, overrides_with_all = ["quiet", "verbose"])]
    pub(super) verbose: bool,
    #[command(subcommand)]
    pub(super) command: Command,
}

/// Reads a command line with `parse`. That of `find` may have the single dashes of GNU find.
pub(super) fn parse_words<T>(
    words: &[OsString],
    mut parse: impl FnMut(&[OsString]) -> Result<T, clap::Error>,
) -> Result<T, clap::Error> {
    parse(words).or_else(|error| find::with_two_dashes(words).map_or(Err(error), |words| parse(&words)))
}

/// In the help of a command, the options of all commands follow its own.
fn global_option(option: clap::Arg) -> clap::Arg {
    let order = option.get_display_order();
    accept_home(option).display_order(order + 100)
}

/// Lets the cluster paths of a command have names that are not UTF-8. They are escaped as a copy escapes them.
fn accept_any_names(command: clap::Command) -> clap::Command {
    accept_homes(command).mut_args(|argument| {
        let is_path = argument.is_positional() || argument.get_id() == "to";
        match is_path && argument.get_value_parser().type_id() == TypeId::of::<String>() {
            true => argument.value_parser(OsStringValueParser::new().map(|typed| escape_typed(&typed))),
            false => argument,
        }
    })
}

pub(super) fn duration(text: &str) -> Result<Duration, String> {
    let time = any_duration(text)?;
    check_unambiguous(text)?;
    if time.is_zero() {
        return Err("must be more than 0".to_string());
    }
    Ok(time)
}

/// The id or the address of a server of the cluster, which may be written as a URL.
pub(super) fn server_name(text: &str) -> Result<String, String> {
    match text.contains("://") {
        true => parse_server(text, DATA_SERVER),
        false => Ok(text.to_owned()),
    }
}

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Create directories
    Mkdir {
        /// Create missing parent directories; accept existing directories
        #[arg(short, long)]
        parents: bool,
        /// Absolute paths
        #[arg(required = true, value_name = "PATH")]
        paths: Vec<String>,
    },
    /// Create empty files; an existing path is an error
    Touch {
        /// Absolute paths
        #[arg(required = true, value_name = "PATH")]
        paths: Vec<String>,
    },
    /// List directories, now or at an earlier moment, or what was deleted in one
    #[command(disable_help_flag = true)]
    Ls(Ls),
    /// Find files and directories by name, size and time
    ///
    /// It prints each path that passes all tests. Links are not followed. The tests may be written with one dash, as for GNU
    /// find: `minfs find /photos -name '*.jpg' -size +10M -mtime -7`.
    Find(Find),
    /// Make a link with which anybody can download a file for a while (a presigned URL)
    ///
    /// The link leads to the S3 gateway, and is signed with an S3 key: it has the rights of that key, and ends with it. The key
    /// is that of --key-file, or of MINFS_ACCESS_KEY and MINFS_SECRET_KEY, or that of the AWS CLI if it has an endpoint, too.
    Share(Share),
    /// Show or switch what anybody can read through S3, without a key (anonymous access)
    ///
    /// --on and --off change the policy of the bucket, and need the right to administer it. Gateways know it within a second.
    Public(Public),
    /// Show all attributes of a path, also extended attributes and the metadata of S3
    Stat(Stat),
    /// Rename files and directories, or move them into a directory
    ///
    /// Each is renamed in one step, however much is below it. A file replaces a file, and a directory an empty
    /// directory, as with coreutils' mv.
    Mv(Mv),
    /// Create a symbolic link
    Ln(Ln),
    /// Change the POSIX permission bits; only a mount enforces them
    Chmod(Chmod),
    /// Change owner and group
    Chown(Chown),
    /// Show the size of directories in bytes
    ///
    /// The servers keep the totals, so `du -s` is answered at once, however large the directory is. With --at, all names
    /// are read and added up.
    #[command(disable_help_flag = true)]
    Du(Du),
    /// Show the space in the cluster
    #[command(disable_help_flag = true)]
    Df(Df),
    /// Show, set or remove the quota of a directory
    ///
    /// A change that would exceed a limit is refused (exit code 5).
    Quota(QuotaOfDirectory),
    /// Show the history of a path: when it changed, how, and who did it
    Log(Log),
    /// Restore what was deleted, or an earlier version (point-in-time restore)
    ///
    /// Without --at, what was deleted last under this name comes back in one step, with everything below it. If a file is
    /// there, its previous version comes back. With --at, the file or directory is copied as it was then; no data is moved.
    /// Restoring changes no past: you can undo it in the same way.
    Restore(Restore),
    /// Create, list and delete snapshots: named points in time that stay readable
    Snapshot(Snapshot),
    /// Delete files and empty directories
    Rm(Rm),
    /// Add the content of a local file to the end of a file
    ///
    /// Only the new blocks are written. Other clients see the file grow in one step.
    Append(Append),
    /// Shrink or extend a file to a size
    ///
    /// The rules are those of coreutils' truncate: a missing file is created, and a shorter one is extended with zeros. The
    /// zeros are stored like other bytes: only a mount makes holes.
    Truncate(Truncate),
    /// Make one file of several
    ///
    /// No data is moved: the new file has the blocks of the others, which stay as they are.
    Join(Join),
    /// Copy the names of a local tree: create its directories, and an empty file for each file
    ///
    /// Existing entries of the same type are accepted, so you can repeat a mirror. Symbolic links, special
    /// files and names that are not UTF-8 are skipped and counted. The exit code is 4 if an entry of another type exists.
    #[command(hide = true)]
    Mirror {
        #[command(flatten)]
        jobs: Jobs,
        /// Local directory
        local: PathBuf,
        /// Absolute path of the target directory; it is created with its parents if missing
        remote: String,
    },
    /// Compare names and types of a local tree and a tree in the cluster
    ///
    /// Prints one line per difference: `< path` exists only locally, `> path` exists only in the cluster, `!
    /// path` has different types. Entries that mirror skips are not compared. With exactly one address in
    /// --server, only this MetaServer is asked. The exit code is 1 if there are differences.
    #[command(hide = true)]
    Diff {
        #[command(flatten)]
        jobs: Jobs,
        /// Local directory
        local: PathBuf,
        /// Absolute path of a directory
        remote: String,
    },
    /// Upload a local file
    ///
    /// An existing file is replaced in one step when the upload is complete. Permissions and modification time are kept.
    /// put succeeds when every block is stored on at least two DataServers (on one, if the replication factor is 1). The
    /// content of a file of up to 16 KiB may be on a quorum of the MetaServers instead.
    Put(Put),
    /// Download a file
    ///
    /// The local file appears, or is replaced, when the download is complete and its checksum is verified.
    Get(Get),
    /// Print the content of files
    ///
    /// The checksum of the whole file is verified at the end. If it does not match (exit code 10), the content is already printed.
    Cat(Cat),
    /// Copy files and directories to, from and inside the cluster
    ///
    /// Write paths in the cluster as minfs:/path, for example `minfs cp -r docs minfs:/docs` or `minfs cp -r
    /// minfs:/docs out`.
    ///
    /// The rules are those of coreutils' cp: if DESTINATION is a directory, the copy goes into it; if it does
    /// not exist, the copy gets this name. `docs/.` means the content of docs. Permissions, modification times and
    /// symbolic links are kept.
    ///
    /// Inside the cluster no data is moved: both files have the same blocks. A directory is copied as it was at one
    /// moment, also while others change it.
    ///
    /// If a file cannot be copied, the others are still copied; the exit code is that of the first error.
    /// A pipe or device is streamed if you name it, and is an error in a directory. Links below DESTINATION are never
    /// followed.
    Cp(Cp),
    /// Make a directory equal to another one, and copy only what differs
    ///
    /// One or both of the directories are in the cluster: write them as minfs:/path. The content of SOURCE goes into
    /// DESTINATION. A file with the same size and modification time is not copied. You can run it again after an
    /// interruption: it goes on with what is missing.
    ///
    /// Modes, times and symbolic links are kept, and as root also owners. Links below DESTINATION are never followed. The exit
    /// code is 0 only if everything arrived.
    Sync(Sync),
    /// Copy a tree from a cluster of the older MinFS server, written in Go, to the same path in this cluster
    ///
    /// `minfs migrate --from old-server:9090` copies everything and changes nothing in the old cluster. Every
    /// file is read back and compared before it appears. You can run it again after an interruption, or to
    /// copy changes: files with the same size and content are not copied again. Files that cannot be copied
    /// are listed; the exit code is that of the first error.
    Migrate {
        /// Addresses of the old cluster's MetaServers, host:port[,host:port…]
        #[arg(long, value_name = "ADDRESSES")]
        from: String,
        /// Replace files that have other content in this cluster; without this option they are errors (exit
        /// code 4)
        #[arg(long)]
        replace: bool,
        /// Maximum number of files, and of blocks, in transfer at once
        #[arg(short, long, value_name = "N", default_value_t = 4, value_parser = clap::value_parser!(u16).range(1..=256))]
        jobs: u16,
        #[command(flatten)]
        bandwidth: Bandwidth,
        /// Absolute path of a directory or file
        #[arg(default_value = "/")]
        path: String,
    },
    /// Show the replicas of files, or change their replication factor
    ///
    /// New files get `cluster.default_replication` replicas. --set changes the files that exist. The servers make or
    /// delete replicas in the background; `minfs fsck` shows how far they are.
    Replicas {
        /// The new replication factor of the file, or of all files below the directory
        #[arg(long, value_name = "N", requires = "path", conflicts_with = "blocks")]
        set: Option<u32>,
        /// Show every block with the DataServers that report it and those that should have it; always on for
        /// a single file
        #[arg(short, long)]
        blocks: bool,
        /// Absolute path [default: every file]
        path: Option<String>,
    },
    /// Check files, DataServers and garbage collection, and say what to do
    ///
    /// The files of snapshots and the versions of objects are checked, too. The exit code is 1 when a file is
    /// under-replicated, missing or corrupt, and 10 when --deep finds content that does not match its checksum.
    Fsck {
        /// Maximum number of unhealthy files to describe; all are counted
        #[arg(long, value_name = "N", default_value_t = 100)]
        max_problems: u32,
        /// Instead of a check, allow the deletes that the cluster holds back now
        #[arg(long, conflicts_with_all = ["path", "max_problems", "deep"])]
        allow_mass_delete: bool,
        /// Also read every replica, and compare the content with the files' checksums
        #[arg(long)]
        deep: bool,
        /// With --deep, the most bytes to read in a second, like 20M; 0: no limit
        #[arg(long, value_name = "SIZE", default_value = "100M", requires = "deep", value_parser = crate::size_change::rate)]
        rate: u64,
        /// Absolute path of a file or directory [default: everything]
        path: Option<String>,
    },
    /// Run commands interactively, with history and completion
    ///
    /// The shell accepts all other commands, and cd, pwd, help and exit. Paths in the cluster can be
    /// relative. Commands can also come from a pipe; then the first command with an exit code other than 0
    /// ends the shell with this code. The history is in $MINFS_HISTORY, or else in ~/.minfs_history.
    Shell,
    /// Show all MetaServers and DataServers
    ///
    /// The exit code is 1 when a MetaServer does not answer or accepts no writes.
    ///
    /// With --verify every MetaServer reads its whole state and compares it with the hash of the state; then
    /// the hashes of all MetaServers are compared. The exit code is 0 when all agree, 1 when some differ, 10
    /// when a state is damaged, and 6 when a MetaServer did not answer.
    Cluster {
        /// Verify the state of every MetaServer and compare them
        #[arg(long)]
        verify: bool,
        /// Instead, allow these DataServers (ids or addresses, separated by commas) to take new blocks
        /// although they have a new, empty disk, or hold blocks of another cluster
        #[arg(long, value_name = "ID", value_delimiter = ',', conflicts_with = "verify", value_parser = server_name)]
        admit: Vec<String>,
    },
    /// Show the address of the leader
    Leader,
    /// Make, verify and prune backups, and get files back from them
    ///
    /// `metaserver restore` and `minfs server --restore` restore a whole cluster from one. The settings of S3 are those
    /// of the AWS CLI: AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_REGION and AWS_ENDPOINT_URL, or the profile
    /// AWS_PROFILE in ~/.aws.
    Backup {
        /// The file with the key that encrypts the backups: a passphrase, or random bytes
        #[arg(
            long,
            global = true,
            value_name = "FILE",
            env = "MINFS_BACKUP_KEY_FILE",
            hide_env_values = true
        )]
        key_file: Option<PathBuf>,
        #[command(subcommand)]
        command: BackupCommand,
    },
    /// Run all servers in this process, with S3: for a laptop, a test or a small site
    ///
    /// DIR has everything that belongs to it, and is created if it is missing. The first start makes a key for S3 and keeps
    /// it there. If MINFS_ACCESS_KEY and MINFS_SECRET_KEY are set, they are the key; else MINIO_ROOT_USER and
    /// MINIO_ROOT_PASSWORD. With _FILE at its end, each of these variables names a file with the value.
    Server(ServerArguments),
    /// Mount the cluster, or a directory of it, as a file system
    ///
    /// PATH is a directory in the cluster; the default is /. DIR is the mount point: a local directory.
    ///
    /// It runs until the directory is unmounted (umount DIR, or fusermount3 -u DIR), or until SIGTERM or SIGINT. Then it
    /// stores its buffered writes, and ends. --timeout is for the start: afterwards, calls wait for the servers.
    Mount(Box<Mount>),
    /// List the mounts of the cluster, or end the session of one
    Mounts(Mounts),
    /// Make certificates for the servers and users of a secured cluster
    ///
    /// No server is needed. docs/guides/security.md says how a cluster is secured.
    Security {
        #[command(subcommand)]
        command: SecurityCommand,
    },
    /// Add, replace and decommission servers, and check whether one can be stopped
    Node {
        #[command(subcommand)]
        command: NodeCommand,
    },
    /// Manage users with their rights, S3 keys and tokens
    User {
        #[command(subcommand)]
        command: UserCommand,
    },
    /// Derive a token with fewer rights, for a job or a guest
    Token {
        #[command(subcommand)]
        command: TokenCommand,
    },
    /// Run the S3 gateway
    ///
    /// Buckets are the directories directly below the root, and objects the files in them. In an open cluster, the access key
    /// and its secret come from MINFS_ACCESS_KEY and MINFS_SECRET_KEY; a secured cluster has the keys of its users. The gateway
    /// is stateless: run as many as you like.
    ///
    /// It runs until SIGTERM or SIGINT, and lets running requests finish.
    S3(S3),
    /// Run the web console
    ///
    /// People sign in with their S3 key, and can do what their user may. In a secured cluster the console needs the certificate
    /// of a gateway, and serves HTTPS. In an open cluster, the key comes from MINFS_ACCESS_KEY and MINFS_SECRET_KEY. The console is
    /// stateless: run as many as you like, also behind a proxy and below any path.
    Console(super::console::Console),
    /// Write a directory for each host of a secured cluster: settings, certificates and systemd units
    ///
    /// Each host gets DataServers and an S3 gateway, and the first ones also a MetaServer. Copy its directory to each host, and
    /// run install.sh there. No server is needed, and no host is contacted.
    InitCluster(InitCluster),
    /// Check that a server is ready, for the health check of a container
    ///
    /// It asks /ready of the server's monitoring port. The exit code is 0 if the server is ready, otherwise 1.
    Ready(Ready),
    /// Save servers, certificates and other options under a name
    ///
    /// --profile NAME or MINFS_PROFILE chooses a profile. The profile `default` is used when no server is named. Each is a file
    /// in ~/.config/minfs/profiles.
    Profile {
        #[command(subcommand)]
        command: ProfileCommand,
    },
    /// Print the script that completes commands and options in a shell
    ///
    /// For bash: `source <(minfs completions bash)`, and the same for zsh. For fish: `minfs completions fish | source`.
    #[command(alias = "completion")]
    Completions {
        /// The shell
        shell: clap_complete::Shell,
        /// minfs, metaserver or dataserver
        #[arg(default_value = "minfs")]
        program: String,
    },
    /// Write the man pages of all programs
    #[command(hide = true)]
    ManPages {
        /// The directory for them
        dir: PathBuf,
    },
}

/// The option `--trusted-proxy`.
#[derive(Debug, Clone, Args)]
pub struct Proxies {
    /// Address or network of a proxy whose X-Forwarded-For and X-Forwarded-Proto count in bucket policies; may be repeated
    #[arg(long, value_name = "NETWORK", value_delimiter = ',', value_parser = parse_network)]
    pub trusted_proxy: Vec<minfs_s3::IpNet>,
}

/// The options of `minfs server`.
#[derive(Debug, Clone, Args)]
pub struct ServerArguments {
    /// The directory for all data
    #[arg(
        long,
        value_name = "DIR",
        env = "MINFS_DATA",
        hide_env_values = true,
        required_unless_present = "dir"
    )]
    data: Option<PathBuf>,
    /// The same as --data
    dir: Option<PathBuf>,
    /// Where S3 listens. 9000: only on this machine; :9000: on all networks
    #[arg(
        long,
        alias = "address",
        value_name = "[HOST:]PORT",
        default_value = "localhost:9000"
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
    #[command(flatten)]
    buckets: Buckets,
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
}

impl ServerArguments {
    /// The directory for all data.
    ///
    /// # Errors
    /// The command line names two.
    pub fn data(&self) -> Result<PathBuf, String> {
        let inherited = std::env::var_os("MINFS_DATA").map(minfs_proto::home::expand);
        match (&self.dir, &self.data) {
            (Some(dir), Some(data)) if dir != data && self.data != inherited => Err(format!(
                "two data directories: {} and {}",
                dir.display(),
                data.display()
            )),
            (dir, data) => Ok(dir.clone().or(data.clone()).unwrap_or_default()),
        }
    }

    /// The buckets to make at the start.
    pub fn buckets(&self) -> Vec<&str> {
        self.buckets.names()
    }
}

/// The buckets that a gateway makes at its start.
#[derive(Debug, Clone, Args)]
pub(super) struct Buckets {
    /// Make this bucket if it is missing; may be repeated
    #[arg(long, value_name = "NAME[,…]", env = "MINFS_BUCKETS", hide_env_values = true, value_parser = buckets)]
    bucket: Vec<String>,
}

fn buckets(list: &str) -> Result<String, String> {
    match split_list(list).find(|name| !minfs_s3::is_bucket_name(name)) {
        Some(name) => Err(format!(
            "`{name}` is no name of a bucket: it has letters, digits, `-`, `_` and `.`, and begins with a letter or digit"
        )),
        None => Ok(list.to_owned()),
    }
}

impl Buckets {
    pub(super) fn names(&self) -> Vec<&str> {
        self.bucket.iter().flat_map(|list| split_list(list)).collect()
    }
}

/// The option `--bwlimit`.
#[derive(Debug, Clone, Copy, Default, Args)]
pub(super) struct Bandwidth {
    /// The most bytes of content in a second, such as 500K or 10M; 0: no limit
    #[arg(long, value_name = "RATE", value_parser = bandwidth)]
    bwlimit: Option<u64>,
}

fn bandwidth(text: &str) -> Result<u64, String> {
    match if text == "off" { 0 } else { parse_rate(text)? } {
        1.. if text.trim().parse::<u64>().is_ok() => Err(format!(
            "`{text}` is ambiguous: rsync and rclone read it as KiB, and other sizes here are bytes. Write {text}K or {text}B"
        )),
        rate => Ok(rate),
    }
}

impl Bandwidth {
    pub(super) fn limit(self, files: Files) -> Files {
        match self.bwlimit.and_then(NonZeroU64::new) {
            Some(rate) => files.with_rate(rate),
            None => files,
        }
    }
}

/// The number of concurrent block transfers.
#[derive(Debug, Clone, Copy, Args)]
pub(super) struct Blocks {
    /// Maximum number of blocks in transfer at once (fewer for blocks larger than 32 MiB)
    #[arg(short, long, value_name = "N", default_value_t = 8, value_parser = clap::value_parser!(u16).range(1..=256))]
    jobs: u16,
    #[command(flatten)]
    bandwidth: Bandwidth,
}

impl Blocks {
    pub(super) fn files(self, client: &Client) -> Files {
        self.bandwidth
            .limit(super::transfer::files(client, self.jobs.into()))
    }
}

#[derive(Debug, Clone, Copy, Args)]
pub(super) struct Jobs {
    /// Maximum number of concurrent requests
    #[arg(short, long, value_name = "N", default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..=4096))]
    jobs: u16,
}

impl Jobs {
    pub(super) fn get(self) -> usize {
        usize::from(self.jobs)
    }
}
