//! The errors of an operation.
//!
//! A caller acts differently on three groups of errors:
//!
//! - the request is wrong: a retry changes nothing;
//! - the cluster was not available: nothing happened, a retry is safe;
//! - the outcome is unknown: the change may have happened, so check before a retry.

use tonic::{Code, Status};

use minfs_proto::errors::causes::FailureKind;
use minfs_proto::transport::address::InvalidAddress;
use minfs_proto::v1::{Reason, Refusal};

/// The message for a call that the server does not know. Any other gRPC server, such as a DataServer, answers alike.
const TOO_OLD: &str =
    "the MetaServer is too old for this request: upgrade it. Or the address is not that of a MetaServer";

/// Why an operation failed. See the [crate documentation](crate#errors) for what to do.
///
/// # Examples
///
/// ```no_run
/// # async fn example(client: minfs_client::Client) -> Result<(), Box<dyn std::error::Error>> {
/// use minfs_client::{Error, Kind};
///
/// match client.create("/reports", Kind::Directory).await {
///     Ok(()) | Err(Error::AlreadyExists(_)) => println!("the name exists"),
///     Err(Error::Unavailable(_)) => println!("nothing happened, so it is safe to try again"),
///     Err(Error::OutcomeUnknown(_)) => println!("exists so far: {}", client.find("/reports").await?.is_some()),
///     Err(error) => return Err(error.into()),
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The path, or the parent of a new path, does not exist.
    #[error("{0}")]
    NotFound(String),
    /// The path exists already.
    #[error("{0}")]
    AlreadyExists(String),
    /// The request is invalid: a relative path, a name that is too long, a negative size, …
    #[error("{0}")]
    InvalidArgument(String),
    /// The state of the cluster does not allow the request: a directory that is not empty, a file as a
    /// parent, too few DataServers, …
    #[error("{0}")]
    FailedPrecondition(String),
    /// The user lacks the right for this request, or the servers could not authenticate the user.
    #[error("{0}")]
    Denied(String),
    /// No server accepted the request within the timeout. Nothing happened; a retry is safe.
    #[error("{0}")]
    Unavailable(String),
    /// The timeout passed, and at least one attempt got no answer. The change may have happened, or may still
    /// happen.
    #[error("{0}")]
    OutcomeUnknown(String),
    /// The server reported another error, or is too old for the request. A retry does not help.
    #[error("server error {code:?}: {message}")]
    Server {
        /// The gRPC status code.
        code: Code,
        /// The server's message.
        message: String,
    },
    /// An address is not of the form `host:port`.
    #[error(transparent)]
    Address(#[from] InvalidAddress),
}

impl From<Refusal> for Error {
    fn from(refusal: Refusal) -> Self {
        Error::answer(&refusal.into())
    }
}

impl Error {
    /// Converts a gRPC status that will not be retried into an `Error`.
    pub(super) fn answer(status: &Status) -> Self {
        let message = match status.message() {
            "" => status.code().description(),
            message => message,
        };
        let message = message.to_string();
        match status.code() {
            Code::NotFound => Error::NotFound(message),
            Code::AlreadyExists => Error::AlreadyExists(message),
            Code::InvalidArgument => Error::InvalidArgument(message),
            Code::FailedPrecondition => Error::FailedPrecondition(message),
            Code::PermissionDenied | Code::Unauthenticated => Error::Denied(message),
            Code::Unavailable => Error::Unavailable(message),
            code @ Code::Unimplemented => Error::Server {
                code,
                message: TOO_OLD.to_owned(),
            },
            code => Error::Server { code, message },
        }
    }

    /// The kind of error as one word, for scripts. The words do not change between versions.
    pub fn kind(&self) -> &'static str {
        match self {
            Error::NotFound(_) => "not_found",
            Error::AlreadyExists(_) => "already_exists",
            Error::InvalidArgument(_) => "invalid_argument",
            Error::FailedPrecondition(_) => "failed_precondition",
            Error::Denied(_) => "permission_denied",
            Error::Unavailable(_) => "unavailable",
            Error::OutcomeUnknown(_) => "outcome_unknown",
            Error::Server { .. } => "server",
            Error::Address(_) => "usage",
        }
    }

    /// Returns why the servers refused the request, or `None` if this error is not a refusal. See [`Self::is_user_mistake`].
    ///
    /// If a later release adds a reason, this client returns the general reason of the error's variant instead,
    /// which is [`Reason::Other`] for [`Error::FailedPrecondition`].
    ///
    /// ```
    /// # use minfs_client::{Client, Reason};
    /// # async fn example(client: Client) -> minfs_client::Result<()> {
    /// match client.delete("/reports", false).await {
    ///     Err(error) if error.reason() == Some(Reason::NotEmpty) => println!("still in use"),
    ///     deleted => deleted?,
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn reason(&self) -> Option<Reason> {
        self.refusal()
            .and_then(|(code, message)| Reason::of(code, message))
    }

    /// Returns the detailed cause of a refusal, if its message identifies one.
    pub(crate) fn refusal_cause(&self) -> Option<FailureKind<'_>> {
        self.refusal()
            .and_then(|(code, message)| FailureKind::of_text(code, message))
    }

    /// Returns the status code and the message if this error is a refusal by the servers.
    fn refusal(&self) -> Option<(Code, &str)> {
        match self {
            Error::NotFound(message) => Some((Code::NotFound, message)),
            Error::AlreadyExists(message) => Some((Code::AlreadyExists, message)),
            Error::InvalidArgument(message) => Some((Code::InvalidArgument, message)),
            Error::FailedPrecondition(message) => Some((Code::FailedPrecondition, message)),
            Error::Denied(message) => Some((Code::PermissionDenied, message)),
            Error::Unavailable(_) | Error::OutcomeUnknown(_) | Error::Server { .. } | Error::Address(_) => {
                None
            }
        }
    }

    /// Whether the request itself was wrong, so that a retry cannot succeed.
    pub fn is_user_mistake(&self) -> bool {
        match self {
            Error::NotFound(_)
            | Error::AlreadyExists(_)
            | Error::InvalidArgument(_)
            | Error::FailedPrecondition(_)
            | Error::Denied(_) => true,
            Error::Unavailable(_) | Error::OutcomeUnknown(_) | Error::Server { .. } | Error::Address(_) => {
                false
            }
        }
    }
}
