//! Keeps a restore from replacing a readable file with a version that cannot be read.
//!
//! The leader refuses a version that is known to be lost. Damage that no scrub has found yet shows only in a read.

use futures::TryStreamExt;
use futures::future::{BoxFuture, ok};

use crate::files::{Files, TransferError, TransferOptions};
use crate::{Client, Error, Moment, Result, Target};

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

/// Returns whether the file that was at `earlier` at the moment `at` can be read, and has the bytes of the file at `present`.
pub(super) async fn are_equal(client: &Client, earlier: Target, at: Moment, present: Target) -> bool {
    const PART: usize = 4 << 20;
    let files = Files::new(client.clone(), TransferOptions::default());
    let compared = async {
        let then = files.with_client(client.at(at)).open_paged(earlier).await?;
        let now = files.open_paged(present).await?;
        for offset in (0..now.node().size).step_by(PART) {
            if then.read_at(offset, PART).await? != now.read_at(offset, PART).await? {
                return Ok(false);
            }
        }
        Ok::<_, TransferError>(true)
    };
    compared.await.unwrap_or(false)
}
