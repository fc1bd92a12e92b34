//! How a command ends: exit codes, failures and signals.

use std::io;
use std::path::PathBuf;

use minfs_client as client;
use minfs_client::files::TransferError;
use serde_json::json;
use tokio::signal::unix::{SignalKind, signal};

use super::terminal::output::{Output, print_error, printable};

/// The exit codes. `--help` documents them, and they do not change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Exit {
    /// The command succeeded.
    Ok = 0,
    /// `cluster --verify` found differences, `fsck` or `cluster` found a problem, a node is not safe to stop, a
    /// server is not ready, or `import` has left something behind.
    Differences = 1,
    /// The command line is wrong.
    Usage = 2,
    /// The path, or its parent, does not exist.
    NotFound = 3,
    /// The path exists already.
    AlreadyExists = 4,
    /// An invalid argument or a failed precondition.
    Mistake = 5,
    /// The cluster was unavailable and nothing was changed, so it is safe to try again.
    Unavailable = 6,
    /// The client got no definite answer, so the requested change may or may not have been made.
    OutcomeUnknown = 7,
    /// A local file or directory, or the output, cannot be read or written.
    LocalIo = 8,
    /// A server reported an error that no other exit code covers.
    Server = 9,
    /// The content of a file or backup is damaged or lost, or `cluster --verify` found damaged metadata on a MetaServer.
    Damaged = 10,
    /// The user lacks the necessary right, or could not be authenticated.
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
    /// The content of a file or backup is damaged.
    #[error("{0}")]
    Damaged(String),
    /// This machine cannot mount, or a mount has lost writes.
    #[error("{0}")]
    Mount(String),
}

impl From<TransferError> for Failure {
    fn from(error: TransferError) -> Self {
        match error {
            lost if lost.is_loss() => Failure::Damaged(lost.to_string()),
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
    pub(crate) fn reason(&self) -> Option<String> {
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
    pub(crate) fn document(&self) -> serde_json::Value {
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
    pub(crate) fn is_cluster_unavailable(&self) -> bool {
        matches!(
            self,
            Failure::Client(client::Error::Unavailable(_) | client::Error::OutcomeUnknown(_))
        )
    }
}

pub(crate) fn exit_of(error: &client::Error) -> Exit {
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

/// Prints the failure of a command, if there is one, and returns the exit code.
pub(crate) fn print_failure(done: Result<Exit, Failure>, out: &mut Output) -> Exit {
    let failure = match done {
        Ok(exit) => return exit,
        Err(failure) => failure,
    };
    if out.json() {
        out.document(&json!({"error": failure.document()}));
    } else if let Failure::Usage(message) = &failure {
        // Escape each line separately, to keep the line breaks in clap's messages.
        let lines: Vec<String> = message.lines().map(printable).collect();
        print_error(&lines.join("\n"));
    } else {
        print_error(&printable(&failure.to_string()));
    }
    failure.exit()
}

/// Waits for SIGTERM, and for SIGINT unless the interactive shell handles it.
pub(crate) async fn wait_for_signal(interactive: bool) -> Exit {
    let interrupt = signal(SignalKind::interrupt());
    let terminate = signal(SignalKind::terminate());
    let (Ok(mut interrupt), Ok(mut terminate)) = (interrupt, terminate) else {
        // Without handlers these signals end the process anyway.
        return std::future::pending().await;
    };
    tokio::select! {
        _ = interrupt.recv(), if !interactive => Exit::Interrupted,
        _ = terminate.recv() => Exit::Terminated,
    }
}

pub(crate) fn local_failure(path: impl Into<PathBuf>, source: io::Error) -> Failure {
    let path = path.into();
    Failure::Local { path, source }
}
