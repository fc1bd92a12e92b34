//! The `minfs` command: its arguments, its output and its exit codes.
//!
//! The program in `src/bin/minfs.rs` calls [`main_beside`], and tests call [`run`]. The crate [`minfs_client`] talks to
//! the servers; this crate turns their answers into text or JSON. This file sets up the process: the async runtime, the
//! log and the exit code. To see how a command works, begin with `Session::run` and a small command such as
//! `commands/files/rename.rs`.
//!
//! Each module imports only the modules above it in this list:
//!
//! 1. `shared`: code that several commands use.
//! 2. `commands`: the arguments, help text and implementation of each command.
//! 3. `arguments`: the definition of the whole command line.
//! 4. `session`: runs a command on a connection to the cluster.
//! 5. `shell`: the interactive shell, which runs one command after another.
//!
//! To add a command, add a file in `commands`, a line in `commands::help`, a variant in `arguments`, and an arm in
//! `Session::run`.
//!
//! Invariant: a command prints its result through [`Output`] and returns its [`Exit`]. Every error is a [`Failure`],
//! and a single function prints all failures.

mod arguments;
mod commands;
mod session;
mod shared;
mod shell;
#[cfg(test)]
mod tests;

use std::ffi::OsString;
use std::io::{self, IsTerminal};
use std::process::ExitCode;

use clap::{CommandFactory, Parser};
use minfs_backup::catalog::NewCatalog;
use serde_json::json;

pub use self::arguments::Arguments;
use self::arguments::{Command, parse_words};
use self::commands::access::security;
use self::commands::mount;
use self::commands::profiles::profile;
pub use self::commands::services::server::{GROWN, NEW_DISK, ServerArguments};
pub use self::commands::services::startup::Startup;
use self::session::Session;
pub use self::shared::environment::Environment;
pub use self::shared::failure::{Exit, Failure};
use self::shared::failure::{print_failure, wait_for_signal};
pub use self::shared::terminal::output::Output;
use self::shared::terminal::output::{Style, print_error};

/// Runs the whole program: reads the command line and the environment, runs the command, and prints the result.
///
/// The caller supplies `server`, the implementation of `minfs server`, because this crate does not depend on the
/// servers.
pub fn main(server: fn(ServerArguments) -> ExitCode) -> ExitCode {
    main_beside(server, Beside::NOTHING)
}

/// Runs the whole program like [`main`], with the additional functions from the servers' code that `beside` supplies.
pub fn main_beside(server: fn(ServerArguments) -> ExitCode, beside: Beside) -> ExitCode {
    minfs_mount::run_child_if_called();
    let mut words: Vec<OsString> = std::env::args_os().collect();
    // The container image has this program as `mc`, too, for the health check `mc ready local` of MinIO's Compose files.
    if words
        .first()
        .is_some_and(|program| std::path::Path::new(program).ends_with("mc"))
    {
        if words.get(1).is_none_or(|command| command != "ready") {
            print_error(
                "this is MinFS, which stands in only for `mc ready`. Run the real mc in another container, or see `minfs help`",
            );
            return (Exit::Usage as u8).into();
        }
        words.truncate(2);
    }
    // MinIO's image accepts the command `minio server`, too.
    if words.get(1..3).is_some_and(|first| first == ["minio", "server"]) {
        words.remove(1);
    }
    if let Some(code) = mount::unmount::run_if_called(&words) {
        return code.into();
    }
    if mount::helper::is_called(&words) {
        // A helper program of mount(8) prints only errors, so discard the normal output.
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
            command: Command::Server(mut arguments),
            connection,
            style,
        }) => {
            if let Err(error) = arguments.take_global_options(&connection, style) {
                return execute(Err(error), &words, Box::new(io::stdout()), beside).into();
            }
            server(*arguments)
        }
        arguments => execute(arguments, &words, Box::new(io::stdout()), beside).into(),
    }
}

/// Functions from the servers' code that some commands need. The program passes them in, because this crate does not
/// depend on the servers.
#[derive(Clone, Copy)]
pub struct Beside {
    /// Returns the command-line definitions of the other programs, to generate their shell completions and man pages.
    pub programs: fn() -> Vec<clap::Command>,
    /// Creates the catalog through which commands look up the files in a backup.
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
    let code = match arguments.inspect(|arguments| out.follow(arguments.style)) {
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

fn start_log(is_service: bool) {
    // The S3 gateway, the console and the CSI driver are servers, so they log by default.
    let level = if is_service { "minfs=info" } else { "off" };
    env_logger::Builder::from_env(env_logger::Env::default().default_filter_or(level))
        // Silence the `s3s` crate: it logs whole requests, including the customers' SSE-C keys.
        .filter_module("s3s", log::LevelFilter::Off)
        .format(|out, event| {
            let now = humantime::format_rfc3339_seconds(std::time::SystemTime::now());
            let line = format!(
                "[{now} {:<5} {}] {}\n",
                event.level(),
                event.target(),
                minfs_daemon::observability::escape::printable(&event.args().to_string())
            );
            io::Write::write_all(out, line.as_bytes())
        })
        .init();
}

fn in_runtime(arguments: Arguments, out: &mut Output, beside: Beside) -> Exit {
    let is_service = matches!(
        arguments.command,
        Command::S3(_) | Command::Console(_) | Command::Csi(_)
    );
    let is_service =
        is_service || matches!(&arguments.command, Command::Backup(backup) if backup.command.is_service());
    start_log(is_service);
    if let Command::Backup(backup) = &arguments.command {
        backup.command.set_priority();
    }
    let mut threads = if matches!(
        arguments.command,
        Command::S3(_) | Command::Console(_) | Command::Import(_)
    ) {
        tokio::runtime::Builder::new_multi_thread()
    } else {
        // One thread is enough: the work is waiting for servers. Files are read, written and hashed on separate threads.
        tokio::runtime::Builder::new_current_thread()
    };
    let runtime = match threads.enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            print_error(&format!("the runtime cannot be started: {error}"));
            return Exit::LocalIo;
        }
    };
    // An interrupted command still removes its temporary files and aborts its unfinished uploads. In an interactive
    // shell, SIGINT ends only the running command, not the shell.
    let interactive = matches!(arguments.command, Command::Shell) && shell::is_interactive();
    let environment = Environment::read();
    // The S3 gateway, the console and the CSI driver handle signals themselves, so that they can let running requests
    // finish.
    let exit = runtime.block_on(async {
        let exit = tokio::select! {
            done = run_command(arguments, &environment, out, beside) => print_failure(done, out),
            exit = wait_for_signal(interactive), if !is_service => exit,
        };
        minfs_client::files::writes_given_up().await;
        exit
    });
    // After a signal, a thread may still own a temporary file, which it removes when it ends. The wait is limited,
    // because other threads may be blocked on a pipe.
    if matches!(exit, Exit::Interrupted | Exit::Terminated) {
        runtime.shutdown_timeout(std::time::Duration::from_secs(1));
    } else {
        runtime.shutdown_background();
    }
    exit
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
    out.follow(arguments.style);
    let done = run_command(arguments, environment, out, Beside::NOTHING).await;
    print_failure(done, out)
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
        Command::Security(command) => security::run(out, command).await,
        Command::Csi(commands::services::csi::Csi::Mounter { mounts_dir }) => {
            commands::services::csi::run_mounter(mounts_dir).await
        }
        Command::InitCluster(init) => init.run(out),
        Command::ReplaceDisk(replace) => replace.run(out),
        Command::Encrypt(encrypt) => encrypt.run(out).await,
        Command::Ready(ready) => {
            let client = ready.client(&connection, environment).await;
            ready.run(client.as_ref(), out, connection.timeout).await
        }
        Command::Connect(connect) => connect.run(out, &connection, environment).await,
        Command::Profile(command) => profile::run(out, command, &connection, environment),
        Command::Completions(completions) => {
            completions.run(out, [vec![Arguments::command()], (beside.programs)()].concat())
        }
        Command::ManPages(pages) => pages.run(Arguments::command(), (beside.programs)()),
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
