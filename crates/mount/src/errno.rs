//! Maps client errors to errno values, and retries reads while the servers are unavailable.

use std::time::Duration;

use fuser::Errno;
use minfs_client::Reason;
use minfs_client::files::TransferError;

pub(crate) type Result<T, E = Errno> = std::result::Result<T, E>;

/// The delay before a failed read is retried. Each attempt already tries every server.
pub(crate) const PAUSE: Duration = Duration::from_millis(250);

/// Returns the errno for `error`. Logs a warning if the errno alone would not explain the cause, as with `EIO`.
pub(crate) fn errno(error: impl Into<TransferError>) -> Errno {
    let error = error.into();
    let errno = error.reason().map_or(Errno::EIO, of_reason);
    match (errno, error.reason()) {
        (Errno::EIO, _) | (_, Some(Reason::NoSpace | Reason::LimitReached)) => log::warn!("{error}"),
        _ => log::debug!("{error}"),
    }
    errno
}

fn of_reason(reason: Reason) -> Errno {
    match reason {
        Reason::NotFound | Reason::ParentNotFound | Reason::PastExpired => Errno::ENOENT,
        Reason::AlreadyExists => Errno::EEXIST,
        Reason::InvalidArgument | Reason::IntoItself | Reason::WriteMismatch => Errno::EINVAL,
        Reason::PermissionDenied => Errno::EACCES,
        Reason::NotADirectory => Errno::ENOTDIR,
        Reason::IsADirectory => Errno::EISDIR,
        Reason::NotEmpty => Errno::ENOTEMPTY,
        Reason::TooManyLinks => Errno::ELOOP,
        Reason::NameTooLong => Errno::ENAMETOOLONG,
        Reason::QuotaExceeded => Errno::EDQUOT,
        Reason::FileTooLarge | Reason::TooManyPieces => Errno::EFBIG,
        Reason::NoSpace | Reason::AttributesTooLarge | Reason::LimitReached => Errno::ENOSPC,
        Reason::FormatNotRaised => Errno::EROFS,
        Reason::StaleHandle => Errno::ESTALE,
        // The only failed precondition that is passed on to a program is a missing extended attribute.
        Reason::ConditionFailed => Errno::ENODATA,
        Reason::TooManyNames => Errno::EMLINK,
        Reason::NotSupported | Reason::ObjectLocked => Errno::EPERM,
        // On `EXDEV`, `mv` and file managers fall back to copying the directory.
        Reason::NeedsCopy => Errno::EXDEV,
        _ => Errno::EIO,
    }
}

/// Turns `ENOENT` into `ESTALE`, for requests that address an inode instead of a name. `ESTALE` makes the kernel look
/// the path up again.
pub(crate) fn gone(errno: Errno) -> Errno {
    match errno {
        Errno::ENOENT => Errno::ESTALE,
        other => other,
    }
}

/// Retries `read` until it succeeds or fails with a permanent error.
pub(crate) async fn patiently<T, E, F>(read: impl Fn() -> F) -> Result<T>
where
    E: Into<TransferError>,
    F: Future<Output = Result<T, E>>,
{
    loop {
        match read().await.map_err(Into::into) {
            Err(error) if error.may_pass() => log::warn!("a read waits: {error}"),
            answer => return answer.map_err(errno),
        }
        tokio::time::sleep(PAUSE).await;
    }
}

#[cfg(test)]
mod tests {
    use minfs_client::Error;
    use minfs_client::proto::errors::refusals;

    use super::*;

    #[test]
    fn each_refusal_has_the_number_of_a_local_file_system() {
        for (refusal, expected) in [
            (refusals::not_empty("/a"), Errno::ENOTEMPTY),
            (refusals::parent_not_found("/a"), Errno::ENOENT),
            (refusals::name_too_long("/a"), Errno::ENAMETOOLONG),
            (refusals::moved_into_itself("/a", "/a/b"), Errno::EINVAL),
            (refusals::quota_reserved("/a", 1, "bytes", 2), Errno::EDQUOT),
            (refusals::too_few_with_space(3, 1, 3, 2), Errno::ENOSPC),
            (refusals::disks_full("block 7"), Errno::ENOSPC),
            (refusals::beyond_largest_file(9, 8, "/a"), Errno::EFBIG),
            (refusals::too_many_names(1024, "/a"), Errno::EMLINK),
            (refusals::link_with_versioning("/a"), Errno::EPERM),
            (refusals::stale_handle(7, "/a"), Errno::ESTALE),
            (refusals::format_not_raised(), Errno::EROFS),
            (refusals::session_ended(7), Errno::EIO),
        ] {
            assert_eq!(errno(Error::from(refusal.clone())), expected, "{refusal:?}");
        }
        assert_eq!(errno(Error::Denied(String::new())), Errno::EACCES);
        assert_eq!(errno(TransferError::Damaged(String::new())), Errno::EIO);
    }
}
