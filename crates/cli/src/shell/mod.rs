//! `minfs shell`: runs many commands over the same connections. Begin with `run_lines`.
//!
//! [`Arguments`] parses every line, as it does the command line. Only `cd`, `pwd`, `help`, `exit` and `quit`
//! are built into the shell. Cluster paths can be relative to the current directory. Words are quoted as in a POSIX
//! shell, but there are no variables or operators.
//!
//! On a terminal, the shell has line editing, history and completion, and it continues after an error. From a
//! pipe, the first command with an exit code other than 0 ends the shell with that code.
//!
//! - `paths`: relative paths
//! - `complete`: completion with the tab key

mod complete;
mod paths;

use std::io::{self, BufRead, IsTerminal};
use std::path::PathBuf;
use std::sync::{Arc, LazyLock, Mutex, PoisonError};

use clap::{CommandFactory, FromArgMatches};
use minfs_client::proto::errors::refusals;
use minfs_client::{Error, Kind};
use rustyline::error::ReadlineError;
use rustyline::history::DefaultHistory;
use rustyline::{Config, Editor};
use serde_json::json;

use self::complete::LineCompleter;
use self::paths::resolve;
use crate::arguments::{Arguments, Command, parse_words};
use crate::session::Session;
use crate::shared::arguments::paths::cluster_path;
use crate::shared::environment::Environment;
use crate::shared::failure::{Exit, Failure, local_failure, print_failure};
use crate::shared::terminal::output::{Output, print_error, printable};

/// The built-in commands.
const BUILT_IN: [&str; 5] = ["cd", "pwd", "help", "exit", "quit"];

const BUILT_IN_HELP: &str = "\
Built-in commands:
  cd [PATH]       Change the current directory in the cluster [default: /]
  pwd             Print the current directory
  help [COMMAND]  Print this help, or the help of a command
  exit, quit      End the shell (also: Ctrl-D)

Cluster paths can be relative, also after minfs: in cp.
";

/// Whether stdin is a terminal.
pub(crate) fn is_interactive() -> bool {
    io::stdin().is_terminal()
}

/// Runs the lines of stdin until it ends.
pub(crate) async fn run(
    session: &Session,
    environment: &Environment,
    out: &mut Output,
) -> Result<Exit, Failure> {
    let directory = Arc::new(Mutex::new("/".to_string()));
    let input = if is_interactive() {
        Input::interactive(session, &directory, environment.history.clone())?
    } else {
        let script = crate::shared::terminal::stdin::for_script()
            .map_err(|error| local_failure("the input", error))?;
        Input::Pipe(Box::new(io::BufReader::new(script)))
    };
    run_lines(session, input, &directory, out).await
}

/// The source of lines.
enum Input {
    Interactive {
        editor: Box<Editor<LineCompleter, DefaultHistory>>,
        history: Option<PathBuf>,
    },
    Pipe(Box<dyn BufRead + Send>),
}

/// The result of reading a line.
enum LineInput {
    Line(String),
    /// The user pressed Ctrl-C.
    Interrupted,
    End,
}

impl Input {
    fn interactive(
        session: &Session,
        directory: &Arc<Mutex<String>>,
        history: Option<PathBuf>,
    ) -> Result<Self, Failure> {
        let failed = |error| local_failure("the terminal", io::Error::other(error));
        let config = Config::builder()
            .completion_type(rustyline::CompletionType::List)
            .history_ignore_space(true)
            .auto_add_history(true)
            .build();
        let mut editor: Editor<LineCompleter, DefaultHistory> =
            Editor::with_config(config).map_err(failed)?;
        editor.set_helper(Some(LineCompleter::new(
            session.client.clone(),
            directory.clone(),
        )));
        if let Some(history) = &history
            && let Err(error) = editor.load_history(history)
        {
            log::info!("{} was not read: {error}", history.display());
        }
        let editor = Box::new(editor);
        Ok(Input::Interactive { editor, history })
    }

    fn is_interactive_input(&self) -> bool {
        match self {
            Input::Interactive { .. } => true,
            Input::Pipe(_) => false,
        }
    }

    /// Reads one line on a separate thread.
    async fn next(mut self, prompt: String) -> (Self, io::Result<LineInput>) {
        let reading = tokio::task::spawn_blocking(move || {
            let read = self.read(&prompt);
            (self, read)
        });
        match reading.await {
            Ok(read) => read,
            Err(died) => (Input::Pipe(Box::new(io::empty())), Err(io::Error::other(died))),
        }
    }

    fn read(&mut self, prompt: &str) -> io::Result<LineInput> {
        match self {
            Input::Pipe(pipe) => {
                let mut line = String::new();
                Ok(match pipe.read_line(&mut line)? {
                    0 => LineInput::End,
                    _ => LineInput::Line(line),
                })
            }
            Input::Interactive { editor, history } => match editor.readline(prompt) {
                Ok(line) => {
                    // Append each line to the history file immediately, because several shells can share that file, and
                    // a shell can be killed.
                    if let Some(history) = history
                        && let Err(error) = editor.append_history(history)
                    {
                        log::info!("{} was not written: {error}", history.display());
                    }
                    Ok(LineInput::Line(line))
                }
                Err(ReadlineError::Interrupted) => Ok(LineInput::Interrupted),
                Err(ReadlineError::Eof) => Ok(LineInput::End),
                Err(ReadlineError::Io(error)) => Err(error),
                Err(other) => Err(io::Error::other(other)),
            },
        }
    }
}

async fn run_lines(
    session: &Session,
    mut input: Input,
    directory: &Mutex<String>,
    out: &mut Output,
) -> Result<Exit, Failure> {
    let style = out.style();
    let interactive = input.is_interactive_input();
    loop {
        let current = directory.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let read;
        (input, read) = input.next(format!("minfs:{current}> ")).await;
        let line = match read.map_err(|error| local_failure("the input", error))? {
            LineInput::Line(line) => line,
            LineInput::Interrupted => continue,
            LineInput::End => return Ok(Exit::Ok),
        };
        let step = tokio::select! {
            step = run_line(session, &line, directory, out) => step,
            () = interrupted(), if interactive => {
                print_error("interrupted; the last request may have been executed");
                Ok(LineOutcome::Done(Exit::Interrupted))
            }
        };
        let exit = match step {
            Ok(LineOutcome::Exit) => return Ok(Exit::Ok),
            Ok(LineOutcome::Done(exit)) => exit,
            Err(failure) => print_failure(Err(failure), out),
        };
        out.set_style(style);
        let finished = out.finish();
        finished.map_err(|error| local_failure("the output", error))?;
        if out.closed() || (exit != Exit::Ok && !interactive) {
            return Ok(exit);
        }
    }
}

async fn interrupted() {
    if tokio::signal::ctrl_c().await.is_err() {
        std::future::pending::<()>().await;
    }
}

/// The result of running one line in the shell: the command's exit code, or a request to leave the shell.
enum LineOutcome {
    Done(Exit),
    Exit,
}

async fn run_line(
    session: &Session,
    line: &str,
    directory: &Mutex<String>,
    out: &mut Output,
) -> Result<LineOutcome, Failure> {
    let Some(mut words) = shlex::split(line.trim_end_matches(['\r', '\n'])) else {
        let why = "the line ends with an unclosed quote, or with a backslash";
        return Err(Failure::Usage(why.to_owned()));
    };
    if words.first().is_some_and(|word| word == "minfs") {
        words.remove(0);
    }
    let current = directory.lock().unwrap_or_else(PoisonError::into_inner).clone();
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    match words.as_slice() {
        [] => return Ok(LineOutcome::Done(Exit::Ok)),
        ["exit" | "quit"] => return Ok(LineOutcome::Exit),
        ["pwd"] => {
            out.result(&json!({"path": current}), printable(&current));
            return Ok(LineOutcome::Done(Exit::Ok));
        }
        ["cd"] => *directory.lock().unwrap_or_else(PoisonError::into_inner) = "/".to_string(),
        ["cd", path] => {
            let path = resolve(&current, &cluster_path(path)?);
            let path = match path.trim_end_matches('/') {
                "" => "/".to_string(),
                path => path.to_string(),
            };
            if session.client.stat(&path).await?.kind() != Kind::Directory {
                return Err(Error::from(refusals::not_a_directory(path)).into());
            }
            *directory.lock().unwrap_or_else(PoisonError::into_inner) = path;
        }
        ["exit" | "quit" | "pwd" | "cd", ..] => {
            return Err(Failure::Usage(format!("{}: too many arguments", words[0])));
        }
        ["help"] => {
            out.line(BUILT_IN_HELP);
            return run_command(session, &words, &current, out)
                .await
                .map(LineOutcome::Done);
        }
        _ => {
            return run_command(session, &words, &current, out)
                .await
                .map(LineOutcome::Done);
        }
    }
    Ok(LineOutcome::Done(Exit::Ok))
}

/// Parses the words of one shell line. The parser is built only once, because building it takes longer than most
/// commands.
fn parse(words: &[&str]) -> Result<Arguments, clap::Error> {
    static PARSER: LazyLock<Mutex<clap::Command>> = LazyLock::new(|| Mutex::new(Arguments::command()));
    let mut parser = PARSER.lock().unwrap_or_else(PoisonError::into_inner);
    let words: Vec<_> = ["minfs"].iter().chain(words).map(Into::into).collect();
    let mut matches = parse_words(&words, |words| parser.try_get_matches_from_mut(words))?;
    Arguments::from_arg_matches_mut(&mut matches).map_err(|error| error.format(&mut parser))
}

/// Runs a command that is not built in.
async fn run_command(
    session: &Session,
    words: &[&str],
    current: &str,
    out: &mut Output,
) -> Result<Exit, Failure> {
    let arguments = match parse(words) {
        Ok(arguments) => arguments,
        Err(error) if !error.use_stderr() => {
            out.line(error.render().to_string());
            return Ok(Exit::Ok);
        }
        Err(error) => {
            let text = error.render().to_string();
            return Err(Failure::Usage(
                text.trim().trim_start_matches("error: ").to_string(),
            ));
        }
    };
    out.follow(arguments.style);
    let Arguments {
        connection,
        mut command,
        ..
    } = arguments;
    if connection.server.is_some() || connection.etcd.is_some() || connection.profile.is_some() {
        let message = "--server, --etcd and --profile cannot be changed inside the shell";
        return Err(Failure::Usage(message.to_string()));
    }
    if let Command::Put(put) = &command
        && put.reads_input()
    {
        let message = "put - is not possible here: the shell reads the standard input";
        return Err(Failure::Usage(message.to_string()));
    }
    command.accept_paths()?;
    command.resolve(|path| resolve(current, path));
    match connection.timeout {
        Some(timeout) => session.with_timeout(timeout).run(command, out).await,
        None => session.run(command, out).await,
    }
}
