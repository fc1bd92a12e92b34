//! Keeps a restore from replacing a readable file with a version that cannot be read.
//!
//! The leader refuses a version that is known to be lost. Damage that no scrub has found yet shows only in a read.

use futures::TryStreamExt;
use futures::future::{BoxFuture, ok};

use crate::files::{Files, TransferError};
use crate::{Error, Moment, Result, Target};

/// Reads the file that was at `from` at the moment `at`. Fails if it cannot be read although the present file at `to` can.
pub(super) fn check_replacement(
    files: Files,
    from: Target,
    at: Moment,
    to: Target,
) -> BoxFuture<'static, Result<()>> {
    Box::pin(async move {
        match read_through(&files, from, at).await {
            Ok(()) => Ok(()),
            Err(TransferError::Meta(error)) => Err(error),
            Err(error) => match read_through(&files, to, Moment::PRESENT).await {
                // While DataServers cannot be reached, nobody knows whether the present file is any better.
                Err(present) if !present.may_pass() => Ok(()),
                Ok(()) | Err(_) => Err(Error::FailedPrecondition(format!(
                    "the version to restore cannot be read, so the file is kept: {error}"
                ))),
            },
        }
    })
}

async fn read_through(files: &Files, file: Target, at: Moment) -> std::result::Result<(), TransferError> {
    let opened = files.with_client(files.client().at(at)).open_paged(file).await?;
    opened
        .stream(0..opened.node().size)
        .try_for_each(|_| ok(()))
        .await
}
