//! The command `minfs`: its arguments, its output, its exit codes.
//!
//! The crate [`minfs_client`] talks to the servers. This crate turns the answers into text or JSON. There is
//! one file per group of commands: `list` (ls), `find`, `stat`, `nodes` (mkdir, touch, rm, ln), `rename` (mv), `attributes`
//! (chmod, chown), `usage` (du, df, quota), `past` (log, restore, snapshot), `transfer` (put, get, cat), `edit` (append,
//! truncate, join), `copy` (cp, sync, migrate), `share`, `public`, `mirror`, `diff`, `replicas`, `fsck`, `cluster` (cluster, leader),
//! `members` and `data_servers` (node), `users` (user, token), `security`, `init_cluster`, `backup`, `s3`, `mount`, `mounts`, `ready`,
//! `profile`, `help` (completions, man-pages), and `shell`, which runs the others.
//! `connection` finds the cluster, `moment` reads the option `--at`, `stand_ins` says where the past is not exact, `paths` reads
//! cluster paths, and `glob` and `pattern` the wildcards in them.
//!
//! To add a command: add a variant in `arguments`, an arm in `Session::run` and in `paths`, a line in `help`, and a file here.
//!
//! Invariant: a command prints its result through [`Output`] and returns its [`Exit`]. Every error is a
//! [`Failure`], and one function prints it.

mod accounts;
mod arguments;
mod attributes;
mod backup;
mod batch;
mod cluster;
mod connection;
mod console;
mod copy;
mod data_servers;
mod diff;
mod door;
mod edit;
mod find;
mod fsck;
mod glob;
mod help;
mod init_cluster;
mod list;
mod local;
mod members;
mod mirror;
mod moment;
mod mount;
mod mounts;
mod nodes;
mod output;
mod past;
mod paths;
mod pattern;
mod profile;
mod progress;
mod public;
mod ready;
mod rename;
mod replicas;
mod s3;
mod security;
mod share;
mod shell;
mod size_change;
mod stand_ins;
mod stat;
mod stop;
#[cfg(test)]
mod tests;
mod transfer;
mod tree;
mod usage;
mod users;
mod verify;
mod walk;

use std::ffi::OsString;
use std::io::{self, IsTerminal};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::Parser;
use minfs_backup::catalog::NewCatalog;
use minfs_client::files::TransferError;
use minfs_client::{self as client, Client, Options, Source};
use serde_json::json;
use tokio::signal::unix::{SignalKind, signal};

pub use self::arguments::{Arguments, ServerArguments};
use self::arguments::{Command, parse_words};
pub use self::connection::Environment;
use self::copy::AtOnce;
pub use self::output::Output;
use self::output::{Style, print_error};
use self::profile::Profile;

/// The exit codes. `--help` documents them, and they do not change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Exit {
    /// Done.
    Ok = 0,
    /// `diff` or `cluster --verify` found differences, `fsck` or `cluster` found a problem, a node is not safe to stop, or a
    /// server is not ready.
    Differences = 1,
    /// The command line is wrong.
    Usage = 2,
    /// The path, or its parent, does not exist.
    NotFound = 3,
    /// The path exists already.
    AlreadyExists = 4,
    /// An invalid argument or a failed precondition.
    Mistake = 5,
    /// Nothing happened; try again.
    Unavailable = 6,
    /// The request may have been executed.
    OutcomeUnknown = 7,
    /// A local file or directory, or the output, cannot be read or written.
    LocalIo = 8,
    /// The server failed in another way.
    Server = 9,
    /// The content of a file, or with `cluster --verify` the state of a node, is damaged.
    Damaged = 10,
    /// The user may not do this, or the cluster does not know who asks.
    Denied = 11,
    /// Ended by SIGINT: 128 + 2, as in shells.
    Interrupted = 130,
    /// Ended by SIGTERM: 128 + 15, as in shells.
    Terminated = 143,
}

/// Why a command failed.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    /// The cluster refused the request or did not answer.
    #[error(transparent)]
    Client(#[from] client::Error),
    /// A local file or directory cannot be read or written.
    #[error("{}: {source}", path.display())]
    Local {
        /// The file or directory.
        path: PathBuf,
        /// The error of the operating system.
        source: io::Error,
    },
    /// The arguments are wrong.
    #[error("{0}")]
    Usage(String),
    /// Blocks could not be transferred, or another client changed the file. Nothing happened; a retry is
    /// safe.
    #[error("{0}")]
    NotMoved(String),
    /// The content of a file, or with `cluster --verify` the state of a node, is damaged.
    #[error("{0}")]
    Damaged(String),
    /// This machine cannot mount, or a mount has lost writes.
    #[error("{0}")]
    Mount(String),
}

impl From<TransferError> for Failure {
    fn from(error: TransferError) -> Self {
        match error {
            TransferError::Meta(error) => Failure::Client(error),
            TransferError::Local { path, source } => Failure::Local { path, source },
            TransferError::DataServers(message) | TransferError::Changed(message) => {
                Failure::NotMoved(message)
            }
            TransferError::Damaged(message) => Failure::Damaged(message),
        }
    }
}

impl Failure {
    /// The kind of failure as one word, for scripts.
    pub fn kind(&self) -> &'static str {
        match self {
            Failure::Client(error) => error.kind(),
            Failure::Local { .. } | Failure::Mount(_) => "local_io",
            Failure::Usage(_) => "usage",
            Failure::NotMoved(_) => "unavailable",
            Failure::Damaged(_) => "damaged",
        }
    }

    /// Why the cluster refused the request, as one word for scripts.
    fn reason(&self) -> Option<String> {
        match self {
            Failure::Client(error) => error.reason().map(client::Reason::word),
            Failure::Local { .. }
            | Failure::Usage(_)
            | Failure::NotMoved(_)
            | Failure::Damaged(_)
            | Failure::Mount(_) => None,
        }
    }

    /// The failure as `--json` prints it.
    fn document(&self) -> serde_json::Value {
        json!({"kind": self.kind(), "reason": self.reason(), "message": self.to_string()})
    }

    /// The exit code of this failure.
    pub fn exit(&self) -> Exit {
        match self {
            Failure::Client(error) => exit_of(error),
            Failure::Local { .. } | Failure::Mount(_) => Exit::LocalIo,
            Failure::Usage(_) => Exit::Usage,
            Failure::NotMoved(_) => Exit::Unavailable,
            Failure::Damaged(_) => Exit::Damaged,
        }
    }

    /// Whether the MetaServers do not answer, so that the next request would fail too.
    fn is_cluster_unavailable(&self) -> bool {
        matches!(
            self,
            Failure::Client(client::Error::Unavailable(_) | client::Error::OutcomeUnknown(_))
        )
    }
}

fn exit_of(error: &client::Error) -> Exit {
    match error {
        client::Error::NotFound(_) => Exit::NotFound,
        client::Error::AlreadyExists(_) => Exit::AlreadyExists,
        client::Error::InvalidArgument(_) | client::Error::FailedPrecondition(_) => Exit::Mistake,
        client::Error::Denied(_) => Exit::Denied,
        client::Error::Unavailable(_) => Exit::Unavailable,
        client::Error::OutcomeUnknown(_) => Exit::OutcomeUnknown,
        client::Error::Server { .. } => Exit::Server,
        client::Error::Address(_) => Exit::Usage,
    }
}

/// Runs the process: reads the command line and the environment, runs the command, prints the result. `server` runs
/// `minfs server`: this crate knows no servers.
pub fn main(server: fn(ServerArguments) -> ExitCode) -> ExitCode {
    main_beside(server, Beside::NOTHING)
}

/// The same in a program that has the code of the servers.
pub fn main_beside(server: fn(ServerArguments) -> ExitCode, beside: Beside) -> ExitCode {
    let words: Vec<OsString> = std::env::args_os().collect();
    if mount::helper::is_called(&words) {
        // A helper prints only errors.
        let run = |words: Vec<_>| {
            execute(
                Arguments::try_parse_from(&words),
                &words,
                Box::new(io::sink()),
                beside,
            )
        };
        return mount::helper::main(words, run).into();
    }
    match parse_words(&words, |words| Arguments::try_parse_from(words)) {
        Ok(Arguments {
            command: Command::Server(arguments),
            ..
        }) => server(arguments),
        arguments => execute(arguments, &words, Box::new(io::stdout()), beside).into(),
    }
}

/// What the command needs of the servers' code.
#[derive(Clone, Copy)]
pub struct Beside {
    /// Makes the command lines of the other programs, for their completions and man pages.
    pub programs: fn() -> Vec<clap::Command>,
    /// Reads the files in a backup.
    pub catalog: NewCatalog,
}

impl Beside {
    const NOTHING: Beside = Beside {
        programs: Vec::new,
        catalog: |_, _| {
            Err(minfs_backup::Error::Usage(
                "only the program minfs can look into a backup".to_owned(),
            ))
        },
    };
}

/// Runs the command line `words`, and returns the exit code.
fn execute(
    arguments: Result<Arguments, clap::Error>,
    words: &[OsString],
    sink: Box<dyn io::Write + Send>,
    beside: Beside,
) -> u8 {
    let mut out = Output::new(sink);
    out.set_style(Style {
        is_terminal: io::stdout().is_terminal(),
        ..Style::default()
    });
    let code = match arguments.inspect(|arguments| out.follow(arguments)) {
        Ok(Arguments {
            command: Command::Mount(mount),
            connection,
            ..
        }) => mount::main(*mount, connection, words, &mut out),
        Ok(arguments) => in_runtime(arguments, &mut out, beside) as u8,
        Err(error) => handle_argument_error(&error, &mut out) as u8,
    };
    match out.finish() {
        Ok(()) => code,
        Err(error) => {
            print_error(&format!("the output cannot be written: {error}"));
            Exit::LocalIo as u8
        }
    }
}

fn start_log(is_gateway: bool) {
    // The gateway is a server: its operator needs a log.
    let level = if is_gateway { "minfs=info" } else { "off" };
    env_logger::Builder::from_env(env_logger::Env::default().default_filter_or(level))
        .format(|out, event| {
            let now = humantime::format_rfc3339_seconds(std::time::SystemTime::now());
            let line = format!(
                "[{now} {:<5} {}] {}\n",
                event.level(),
                event.target(),
                event.args()
            );
            io::Write::write_all(out, line.as_bytes())
        })
        .init();
}

fn in_runtime(arguments: Arguments, out: &mut Output, beside: Beside) -> Exit {
    let is_gateway = matches!(arguments.command, Command::S3(_) | Command::Console(_));
    start_log(is_gateway);
    if let Command::Backup { command, .. } = &arguments.command {
        command.set_priority();
    }
    let mut threads = match is_gateway {
        true => tokio::runtime::Builder::new_multi_thread(),
        // One thread is enough: the work is waiting for servers. Files are read, written and hashed on separate threads.
        false => tokio::runtime::Builder::new_current_thread(),
    };
    let runtime = match threads.enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            print_error(&format!("the runtime cannot be started: {error}"));
            return Exit::LocalIo;
        }
    };
    // An interrupted command still removes its temporary files and gives up its writes. In an interactive shell SIGINT ends the
    // command, not the shell.
    let interactive = matches!(arguments.command, Command::Shell) && shell::is_interactive();
    let environment = Environment::read();
    // The gateway waits for signals itself, and lets running requests finish.
    let exit = runtime.block_on(async {
        let exit = tokio::select! {
            done = run_command(arguments, &environment, out, beside) => print_failure(done, out),
            exit = wait_for_signal(interactive), if !is_gateway => exit,
        };
        minfs_client::files::writes_given_up().await;
        exit
    });
    // Do not wait for threads that are blocked on a pipe.
    runtime.shutdown_background();
    exit
}

/// Waits for SIGTERM, and for SIGINT unless the interactive shell handles it.
async fn wait_for_signal(interactive: bool) -> Exit {
    let (interrupt, terminate) = (signal(SignalKind::interrupt()), signal(SignalKind::terminate()));
    let (Ok(mut interrupt), Ok(mut terminate)) = (interrupt, terminate) else {
        // Without handlers these signals end the process anyway.
        return std::future::pending().await;
    };
    tokio::select! {
        _ = interrupt.recv(), if !interactive => Exit::Interrupted,
        _ = terminate.recv() => Exit::Terminated,
    }
}

/// Handles a command line that is invalid, or that asks for help or the version.
fn handle_argument_error(error: &clap::Error, out: &mut Output) -> Exit {
    let help_requested = !error.use_stderr();
    let json = std::env::args_os().any(|argument| argument == "--json");
    if json && !help_requested {
        let text = error.render().to_string();
        let message = text.trim().trim_start_matches("error: ");
        out.document(&json!({"error": Failure::Usage(message.to_string()).document()}));
    } else {
        // A closed pipe is not an error here.
        let _ = error.print();
    }
    if help_requested { Exit::Ok } else { Exit::Usage }
}

/// Runs one command. The result goes to `out`; notes and (without `--json`) errors go to stderr.
pub async fn run(arguments: Arguments, environment: &Environment, out: &mut Output) -> Exit {
    out.set_style(Style::default());
    out.follow(&arguments);
    let done = run_command(arguments, environment, out, Beside::NOTHING).await;
    print_failure(done, out)
}

/// Prints the failure of a command, if there is one, and returns the exit code.
fn print_failure(done: Result<Exit, Failure>, out: &mut Output) -> Exit {
    let failure = match done {
        Ok(exit) => return exit,
        Err(failure) => failure,
    };
    if out.json() {
        out.document(&json!({"error": failure.document()}));
    } else if let Failure::Usage(message) = &failure {
        // The messages of clap have several lines.
        let lines: Vec<String> = message.lines().map(output::printable).collect();
        print_error(&lines.join("\n"));
    } else {
        print_error(&output::printable(&failure.to_string()));
    }
    failure.exit()
}

async fn run_command(
    arguments: Arguments,
    environment: &Environment,
    out: &mut Output,
    beside: Beside,
) -> Result<Exit, Failure> {
    let Arguments {
        connection,
        mut command,
        ..
    } = arguments;
    command.accept_paths()?;
    match command {
        Command::Security { command } => security::run(out, command),
        Command::InitCluster(init) => init.run(out),
        Command::Ready(ready) => ready.run(out, connection.timeout).await,
        Command::Profile { command } => profile::run(out, command, &connection, environment),
        Command::Completions { shell, program } => {
            help::completions(out, shell, &program, (beside.programs)())
        }
        Command::ManPages { dir } => help::man_pages(&dir, (beside.programs)()),
        command => {
            let session =
                Session::open(connection.settings(environment)?, environment, beside.catalog).await?;
            match command {
                Command::Shell => shell::run(&session, environment, out).await,
                command => session.run(command, out).await,
            }
        }
    }
}

/// A connection to the cluster on which commands run.
struct Session {
    settings: Profile,
    source: Source,
    client: Client,
    catalog: NewCatalog,
}

impl Session {
    async fn open(
        settings: Profile,
        environment: &Environment,
        catalog: NewCatalog,
    ) -> Result<Self, Failure> {
        let (source, client) = settings.connect(environment).await?;
        Ok(Self {
            settings,
            source,
            client,
            catalog,
        })
    }

    /// The same cluster with another time limit.
    fn with_timeout(&self, timeout: Duration) -> Self {
        Self {
            settings: self.settings.clone(),
            source: self.source.clone(),
            client: self.client.with_timeout(timeout),
            catalog: self.catalog,
        }
    }

    /// A client for `diff`. With a single address it asks only that server.
    async fn pinned(&self) -> Result<Client, Failure> {
        let options = Options {
            pinned: matches!(&self.source, Source::Servers(servers) if servers.len() == 1),
            ..self.client.options().clone()
        };
        Ok(Client::connect(self.source.clone(), options).await?)
    }

    async fn run(&self, command: Command, out: &mut Output) -> Result<Exit, Failure> {
        let (_stand_ins, client) = stand_ins::StandIns::of(&self.client, out.style());
        let client = &client;
        match command {
            Command::Mkdir { parents, paths } => nodes::mkdir(client, out, &paths, parents).await,
            Command::Touch { paths } => nodes::touch(client, out, &paths).await,
            Command::Ls(ls) => ls.run(client, out).await,
            Command::Find(find) => find.run(client, out).await,
            Command::Mounts(mounts) => mounts.run(client, out).await,
            Command::Public(public) => public.run(client, out).await,
            Command::Share(share) => share.run(client, &self.settings, out).await,
            Command::Stat(stat) => stat.run(client, out).await,
            Command::Mv(mv) => mv.run(client, out).await,
            Command::Ln(ln) => ln.run(client, out).await,
            Command::Chmod(chmod) => chmod.run(client, out).await,
            Command::Chown(chown) => chown.run(client, out).await,
            Command::Du(du) => du.run(client, out).await,
            Command::Df(df) => df.run(client, out).await,
            Command::Quota(quota) => quota.run(client, out).await,
            Command::Log(log) => log.run(client, out).await,
            Command::Restore(restore) => restore.run(client, out).await,
            Command::Snapshot(snapshot) => snapshot.run(client, out).await,
            Command::Rm(rm) => rm.run(client, out).await,
            Command::Append(append) => append.run(client, out).await,
            Command::Truncate(truncate) => truncate.run(client, out).await,
            Command::Join(join) => join.run(client, out).await,
            Command::Mirror { local, remote, jobs } => {
                out.remark(
                    "mirror copies names only, and its files are empty: `minfs sync` copies the content",
                );
                mirror::mirror(client, out, &local, &remote, jobs.get()).await
            }
            Command::Diff { local, remote, jobs } => {
                out.remark("diff compares names only, not content: `minfs sync --dry-run --checksum` does");
                let client = self.pinned().await?;
                diff::diff(&client, out, &local, &remote, jobs.get()).await
            }
            Command::Put(put) => put.run(client, out).await,
            Command::Get(get) => get.run(client, out).await,
            Command::Cat(cat) => cat.run(client, out).await,
            Command::Cp(cp) => copy::copy(client, out, &cp).await,
            Command::Sync(sync) => sync.run(client, out).await,
            Command::Migrate {
                from,
                replace,
                jobs,
                bandwidth,
                path,
            } => copy::migrate(client, out, (&from, &path), replace, AtOnce::new(jobs, bandwidth)).await,
            Command::Replicas {
                set: Some(replicas),
                path: Some(path),
                ..
            } => replicas::set(client, out, &path, replicas).await,
            Command::Replicas { blocks, path, .. } => {
                replicas::replicas(client, out, path.as_deref(), blocks).await
            }
            Command::Fsck {
                allow_mass_delete: true,
                ..
            } => fsck::allow_mass_delete(client, out).await,
            Command::Fsck {
                max_problems,
                path,
                deep,
                rate,
                ..
            } => fsck::fsck(client, out, path.as_deref(), max_problems, deep.then_some(rate)).await,
            Command::Security { command } => security::run(out, command),
            Command::InitCluster(init) => init.run(out),
            Command::Ready(ready) => ready.run(out, None).await,
            Command::Profile { .. } | Command::Completions { .. } | Command::ManPages { .. } => Err(
                Failure::Usage("this command works only outside the shell".to_string()),
            ),
            Command::Shell => Err(Failure::Usage("this is already the shell".to_string())),
            Command::Server(_) => Err(Failure::Usage("the shell cannot become a server".to_string())),
            Command::Mount(_) => Err(Failure::Usage("the shell cannot become a mount".to_string())),
            Command::Cluster { verify: true, .. } => verify::verify(client, out).await,
            Command::Cluster { admit, .. } if !admit.is_empty() => cluster::admit(client, out, &admit).await,
            Command::Cluster { .. } => cluster::cluster(client, out).await,
            Command::Backup { key_file, command } => {
                let catalog = self.catalog;
                Box::pin(
                    backup::Backups {
                        client,
                        key_file,
                        catalog,
                    }
                    .run(out, command),
                )
                .await
            }
            Command::Node { command } => members::run(client, out, command).await,
            Command::User { command } => users::run(client, out, command).await,
            Command::Token { command } => users::narrow(self.settings.token()?, out, command),
            Command::Leader => cluster::leader(client, out).await,
            Command::S3(s3) => s3.run(client, out).await,
            Command::Console(console) => console.run(client, out).await,
        }
    }
}
