//! The command line: commands, options, and the exit codes that `--help` lists.

use std::any::TypeId;
use std::ffi::OsString;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use clap::builder::{OsStringValueParser, TypedValueParser};
use clap::{Args, Parser, Subcommand};
use minfs_client::Source;
use minfs_client::names::escape_typed;
use minfs_daemon::values::check_unambiguous;
use minfs_security::{Tls, settings as security};

use super::Failure;
use super::attributes::{Chmod, Chown};
use super::backup::BackupCommand;
use super::copy::{Cp, Sync, names_content};
use super::edit::{Append, Join, Truncate};
use super::list::Ls;
use super::members::NodeCommand;
use super::mount::Mount;
use super::nodes::{Ln, Rm, Stat};
use super::past::{Log, Restore, Snapshot};
use super::rename::Mv;
use super::s3::S3;
use super::security::SecurityCommand;
use super::transfer::{Cat, Get, Put};
use super::usage::{Df, Du, QuotaOfDirectory};
use super::users::{TokenCommand, UserCommand};

/// The address of a single MetaServer with the default settings.
const DEFAULT_SERVER: &str = "localhost:9090";

/// The prefix of cluster paths in commands that take local paths too.
pub(super) const REMOTE: &str = "minfs:";

const EXIT_CODES: &str = "\
Exit codes:
  0  done
  1  cluster --verify found differences, fsck or cluster found a problem, or a node is not
     safe to stop
  2  the command line is wrong
  3  not found
  4  already exists
  5  another wrong request: invalid argument, directory not empty, not a directory, ...
  6  unavailable: the failed request changed nothing, try again
  7  outcome unknown: the failed request may have been executed, check before you try again
  8  a local file or directory, the place of a backup, or the output cannot be read or written
  9  any other error of the server
  10 damaged: a file does not match its checksum, or a backup or (cluster --verify) the state
     of a MetaServer does not match its hash
  11 not allowed: the user has no right to do this, or is not authenticated
  130, 143  interrupted, terminated; the last request may have been executed

With --json, every command prints one JSON document on stdout; an error is
{\"error\":{\"kind\":…,\"reason\":…,\"message\":…}} with the kinds not_found, already_exists, invalid_argument,
failed_precondition, permission_denied, unavailable, outcome_unknown, local_io, damaged, server, usage.
A refusal has a reason, such as not_a_directory, not_empty or quota_exceeded; else it is null.

put and cp replace a file in one step: the old content can be read until the new content is complete.
A failed transfer leaves no partial file, neither locally nor in the cluster.";

/// Manage the files and servers of a MinFS cluster.
#[derive(Debug, Parser)]
#[command(name = "minfs", version, after_help = EXIT_CODES, mut_subcommands = accept_any_names)]
pub struct Arguments {
    #[command(flatten)]
    pub(super) connection: Connection,
    /// Print one JSON document instead of text
    #[arg(long, global = true)]
    pub(super) json: bool,
    #[command(subcommand)]
    pub(super) command: Command,
}

/// Lets the cluster paths of a command have names that are not UTF-8. They are escaped as a copy escapes them.
fn accept_any_names(command: clap::Command) -> clap::Command {
    command.mut_args(|argument| {
        let is_path = argument.is_positional() || argument.get_id() == "to";
        match is_path && argument.get_value_parser().type_id() == TypeId::of::<String>() {
            true => argument.value_parser(OsStringValueParser::new().map(|typed| escape_typed(&typed))),
            false => argument,
        }
    })
}

/// How to reach the cluster.
#[derive(Debug, Args)]
pub(super) struct Connection {
    /// Addresses of MetaServers, host:port[,host:port…]; one is enough [env: MINFS_SERVER] [default:
    /// localhost:9090]
    #[arg(long, global = true, value_name = "ADDRESSES")]
    pub(super) server: Option<String>,
    /// Addresses of etcd, host:port[,host:port…], to find the MetaServers there [env: MINFS_ETCD]
    #[arg(long, global = true, value_name = "ADDRESSES")]
    pub(super) etcd: Option<String>,
    /// Time limit for one operation with all its retries, such as 500ms, 30s or 2m [default: 30s]
    #[arg(long, global = true, value_name = "TIME", value_parser = duration)]
    pub(super) timeout: Option<Duration>,
    #[command(flatten)]
    pub(super) security: security::Arguments,
}

/// The settings from environment variables. The command line has priority.
#[derive(Debug, Default)]
pub struct Environment {
    /// `MINFS_SERVER`.
    pub server: Option<String>,
    /// `MINFS_ETCD`.
    pub etcd: Option<String>,
    /// `MINFS_SECURITY_DIR` and `MINFS_TLS`.
    pub security: security::Environment,
    /// The history file of the shell: `MINFS_HISTORY`, or `.minfs_history` in the home directory.
    pub history: Option<PathBuf>,
}

impl Environment {
    /// Reads the environment of the process. An empty variable counts as unset.
    pub fn read() -> Self {
        let read = |name| {
            std::env::var(name)
                .ok()
                .filter(|value: &String| !value.is_empty())
        };
        Self {
            server: read("MINFS_SERVER"),
            etcd: read("MINFS_ETCD"),
            security: security::Environment::read(),
            history: read("MINFS_HISTORY")
                .map(PathBuf::from)
                .or_else(|| Some(PathBuf::from(read("HOME")?).join(".minfs_history"))),
        }
    }
}

impl Connection {
    /// The servers to connect to. The command line has priority over the environment, and `--server` over
    /// `--etcd`.
    pub(super) fn source(&self, environment: &Environment) -> Result<Source, Failure> {
        let source = match (&self.server, &self.etcd, &environment.server, &environment.etcd) {
            (Some(_), Some(_), _, _) => {
                return Err(Failure::Usage(
                    "--server and --etcd exclude each other".to_string(),
                ));
            }
            (Some(servers), None, _, _) | (None, None, Some(servers), _) => Source::servers(servers),
            (None, Some(etcd), _, _) | (None, None, None, Some(etcd)) => Source::etcd(etcd),
            (None, None, None, None) => Source::servers(DEFAULT_SERVER),
        };
        Ok(source?)
    }

    /// How the connections are secured.
    pub(super) fn tls(&self, environment: &Environment) -> Result<Tls, Failure> {
        let settings = self
            .security
            .settings(&environment.security)
            .map_err(Failure::Usage)?;
        let tls = Tls::open(&settings);
        let tls = tls.map_err(|error| Failure::Usage(format!("{error} (--security-dir)")))?;
        // The servers would only close the connection.
        match tls.expires().is_some_and(|end| end < SystemTime::now()) {
            true => Err(Failure::Usage(format!(
                "your certificate in {} has expired: ask for a new one",
                settings.dir.display()
            ))),
            false => Ok(tls),
        }
    }
}

pub(super) fn duration(text: &str) -> Result<Duration, String> {
    let time = humantime::parse_duration(text).map_err(|error| error.to_string())?;
    check_unambiguous(text)?;
    if time.is_zero() {
        return Err("must be more than 0".to_string());
    }
    Ok(time)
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
    Ls(Ls),
    /// Show all attributes of a path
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
        #[arg(long, value_name = "SIZE", default_value = "100M", requires = "deep", value_parser = crate::size_change::bytes)]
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
        #[arg(long, value_name = "ID", value_delimiter = ',', conflicts_with = "verify")]
        admit: Vec<String>,
    },
    /// Show the address of the leader
    Leader,
    /// Make, list, verify and delete backups of the MetaServers' state
    ///
    /// A backup holds no content of files. `metaserver restore` restores a cluster from one. The settings of S3 are those
    /// of the AWS CLI: AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_REGION and AWS_ENDPOINT_URL, or the profile
    /// AWS_PROFILE in ~/.aws.
    Backup {
        #[command(subcommand)]
        command: BackupCommand,
    },
    /// Run all servers in this process, with S3: for a laptop, a test or a small site
    ///
    /// DIR has everything that belongs to it, and is created if it is missing. The first start makes a key for S3 and keeps
    /// it there. If MINFS_ACCESS_KEY and MINFS_SECRET_KEY are set, they are the key.
    Server(ServerArguments),
    /// Mount the cluster, or a directory of it, as a file system
    ///
    /// PATH is a directory in the cluster; the default is /. DIR is the mount point: a local directory.
    ///
    /// It runs until the directory is unmounted (umount DIR, or fusermount3 -u DIR), or until SIGTERM or SIGINT. Then it
    /// stores its buffered writes, and ends. --timeout is for the start: afterwards, calls wait for the servers.
    Mount(Box<Mount>),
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
}

/// The options of `minfs server`.
#[derive(Debug, Clone, Args)]
pub struct ServerArguments {
    /// The directory for all data
    #[arg(long, value_name = "DIR")]
    pub data: PathBuf,
    /// Where S3 listens. Without a host: only on this machine
    #[arg(long, value_name = "[HOST:]PORT", default_value = "localhost:9000")]
    pub s3: String,
    /// Domain for virtual-hosted-style requests: s3.example.com for photos.s3.example.com; may be repeated
    /// [default: localhost]
    #[arg(long, value_name = "NAME")]
    pub domain: Vec<String>,
    /// Also mount all files at this directory, which is created if it is missing
    #[arg(long, value_name = "DIR")]
    pub mount: Option<PathBuf>,
}

impl Command {
    /// Replaces every cluster path in the arguments by `resolve(path)`.
    pub(super) fn resolve(&mut self, mut resolve: impl FnMut(&str) -> String) {
        let mut each = |path: &mut String| *path = resolve(path);
        match self {
            Command::Mkdir { paths, .. }
            | Command::Touch { paths }
            | Command::Rm(Rm { paths, .. })
            | Command::Join(Join { paths }) => {
                paths.iter_mut().for_each(each);
            }
            Command::Cat(cat) => cat.paths.iter_mut().for_each(each),
            Command::Mv(mv) => mv.paths.iter_mut().for_each(each),
            Command::Chmod(chmod) => chmod.paths.paths.iter_mut().for_each(each),
            Command::Chown(chown) => chown.paths.paths.iter_mut().for_each(each),
            // Without a path, these commands show the current directory of the shell.
            Command::Ls(Ls { paths, .. }) | Command::Du(Du { paths, .. }) => {
                if paths.is_empty() {
                    paths.push(String::new());
                }
                paths.iter_mut().for_each(each);
            }
            Command::Replicas { path, .. } | Command::Fsck { path, .. } => path.iter_mut().for_each(each),
            Command::Restore(Restore { path, to, .. }) => {
                each(path);
                to.iter_mut().for_each(each);
            }
            Command::Stat(Stat { path, .. })
            | Command::Log(Log { path })
            | Command::Truncate(Truncate { path, .. })
            | Command::Quota(QuotaOfDirectory { path, .. })
            | Command::S3(S3 { root: path, .. })
            | Command::Migrate { path, .. }
            | Command::User {
                command: UserCommand::Grant { path, .. } | UserCommand::Revoke { path, .. },
            } => each(path),
            // The path to which a link points stays as it is typed.
            Command::Ln(Ln { link, .. }) => each(link),
            Command::Mirror { remote, .. }
            | Command::Diff { remote, .. }
            | Command::Put(Put { remote, .. })
            | Command::Append(Append { remote, .. })
            | Command::Get(Get { remote, .. }) => each(remote),
            Command::Cp(Cp { places, .. }) => places
                .iter_mut()
                .for_each(|place| resolve_place(place, &mut each)),
            Command::Sync(Sync {
                source, destination, ..
            }) => [source, destination]
                .into_iter()
                .for_each(|place| resolve_place(place, &mut each)),
            Command::Df(_)
            | Command::Snapshot(_)
            | Command::Shell
            | Command::Cluster { .. }
            | Command::Leader
            | Command::Backup { .. }
            | Command::Server(_)
            | Command::Mount(_)
            | Command::Security { .. }
            | Command::Node { .. }
            | Command::User { .. }
            | Command::Token { .. } => (),
        }
    }
}

/// Resolves a path in the cluster, which begins with [`REMOTE`]. A local path stays as it is.
fn resolve_place(place: &mut OsString, resolve: &mut impl FnMut(&mut String)) {
    if let Some(remote) = place.to_str().and_then(|place| place.strip_prefix(REMOTE)) {
        // Cleaning removes a final `.`, but it means "the content of the directory": put it back.
        let content = if names_content(remote.as_bytes()) {
            "/."
        } else {
            ""
        };
        let mut remote = remote.to_owned();
        resolve(&mut remote);
        *place = format!("{REMOTE}{remote}{content}").into();
    }
}

/// The number of concurrent block transfers.
#[derive(Debug, Clone, Copy, Args)]
pub(super) struct Blocks {
    /// Maximum number of blocks in transfer at once (fewer for blocks larger than 32 MiB)
    #[arg(short, long, value_name = "N", default_value_t = 8, value_parser = clap::value_parser!(u16).range(1..=256))]
    jobs: u16,
}

impl Blocks {
    pub(super) fn get(self) -> usize {
        usize::from(self.jobs)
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
