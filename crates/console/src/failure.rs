//! The errors that the console shows. Each one says what went wrong, and what the user can do about it.

use http::StatusCode;
use minfs_client::files::TransferError;
use minfs_client::proto::path::InvalidPath;
use minfs_client::{Error, Reason};

pub(crate) type Result<T, E = Failure> = std::result::Result<T, E>;

/// An error to show to the user.
#[derive(Clone, Debug)]
pub(crate) struct Failure {
    pub status: StatusCode,
    /// A description of what went wrong.
    pub what: String,
    /// Advice on what the user can do next.
    pub advice: &'static str,
}

const CORRECT: &str = "Correct it and try again.";

impl Failure {
    pub(crate) fn new(status: StatusCode, what: impl Into<String>, advice: &'static str) -> Self {
        let what = what.into();
        Failure { status, what, advice }
    }

    /// Creates the error for an invalid request (status 400).
    pub(crate) fn invalid(what: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, what, CORRECT)
    }

    pub(crate) fn busy(what: impl Into<String>) -> Self {
        Self::new(
            StatusCode::TOO_MANY_REQUESTS,
            what,
            "Wait a moment and try again.",
        )
    }

    /// Returns the heading of the error page.
    pub(crate) fn title(&self) -> &'static str {
        match self.status {
            StatusCode::NOT_FOUND => "Not found",
            StatusCode::FORBIDDEN => "Not allowed",
            StatusCode::SERVICE_UNAVAILABLE => "The cluster does not answer",
            _ => "That did not work",
        }
    }
}

fn advice_for(reason: Option<Reason>) -> &'static str {
    match reason {
        Some(Reason::QuotaExceeded) => "Delete files there, or ask an administrator for a larger quota.",
        Some(Reason::NoSpace) => "Delete files or snapshots, or add a DataServer.",
        Some(Reason::TooFewDataServers) => "Try again when the DataServers run. The page Cluster shows them.",
        Some(Reason::PastExpired) => "Choose a later time, or a snapshot.",
        Some(Reason::ParentNotFound) => "Make that folder first, or choose another one.",
        Some(Reason::LastAdministrator) => "Let another user administer / first.",
        _ => CORRECT,
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let reason = error.reason();
        let (status, advice) = match &error {
            Error::NotFound(_) if reason == Some(Reason::ParentNotFound) => {
                (StatusCode::NOT_FOUND, advice_for(reason))
            }
            Error::NotFound(_) => (
                StatusCode::NOT_FOUND,
                "Check the name. If it was deleted, open its folder and drag the slider back.",
            ),
            Error::AlreadyExists(_) => (
                StatusCode::CONFLICT,
                "Choose another name, or move away what has this one.",
            ),
            Error::InvalidArgument(_) | Error::Address(_) => (StatusCode::BAD_REQUEST, CORRECT),
            Error::FailedPrecondition(_) => (StatusCode::UNPROCESSABLE_ENTITY, advice_for(reason)),
            Error::Denied(_) => (StatusCode::FORBIDDEN, "Ask an administrator for this right."),
            Error::Unavailable(_) => (
                StatusCode::SERVICE_UNAVAILABLE,
                "Try again in a moment. If it lasts, the page Cluster shows which servers are down.",
            ),
            Error::OutcomeUnknown(_) => (
                StatusCode::SERVICE_UNAVAILABLE,
                "The change may have happened. Reload the page and check before you repeat it.",
            ),
            Error::Server { .. } => (
                StatusCode::BAD_GATEWAY,
                "The log of the MetaServer has the cause.",
            ),
        };
        Self::new(status, error.to_string(), advice)
    }
}

impl From<TransferError> for Failure {
    fn from(error: TransferError) -> Self {
        let (status, advice) = match error {
            TransferError::Meta(error) => return error.into(),
            TransferError::DataServers(_) if error.is_loss() => (
                StatusCode::BAD_GATEWAY,
                "Run minfs fsck. If it reports missing data, run minfs backup repair.",
            ),
            TransferError::DataServers(_) => (
                StatusCode::SERVICE_UNAVAILABLE,
                advice_for(Some(Reason::TooFewDataServers)),
            ),
            TransferError::Changed(_) => (StatusCode::UNPROCESSABLE_ENTITY, "Reload the page and try again."),
            TransferError::Damaged(_) | TransferError::Local { .. } => (
                StatusCode::BAD_GATEWAY,
                "Try again. If it fails again, run minfs fsck --deep.",
            ),
        };
        Self::new(status, error.to_string(), advice)
    }
}

impl From<InvalidPath> for Failure {
    fn from(error: InvalidPath) -> Self {
        Self::invalid(error.0)
    }
}

impl From<askama::Error> for Failure {
    fn from(error: askama::Error) -> Self {
        Self::new(
            StatusCode::INTERNAL_SERVER_ERROR,
            error.to_string(),
            "Please report this fault.",
        )
    }
}
