//! Turns the failures of a DataServer into gRPC statuses, for the services and the background tasks.

use minfs_proto::errors::causes::FailureKind;
use minfs_proto::ids::{BlockId, ID_LIMIT};
use tonic::Status;

use crate::block_store::ReadError;

/// Builds the status for a full disk. An overloaded DataServer uses the same gRPC code, so the status also carries the
/// cause.
pub(super) fn disk_full(message: String) -> Status {
    FailureKind::DiskFull.mark(Status::resource_exhausted(message))
}

pub(super) fn block_id(id: u64) -> Result<BlockId, Status> {
    if !(1..ID_LIMIT).contains(&id) {
        return Err(Status::invalid_argument(format!("not a block id: {id}")));
    }
    Ok(BlockId(id))
}

/// Runs a blocking operation on a separate thread.
pub(super) async fn blocking<T: Send + 'static>(
    job: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Status> {
    let done = tokio::task::spawn_blocking(job).await;
    done.map_err(|ended| Status::internal(ended.to_string()))
}

pub(super) fn read_status(error: &ReadError) -> Status {
    let message = error.to_string();
    match error {
        ReadError::Missing(_) => Status::not_found(message),
        ReadError::Corrupt(_) | ReadError::Damaged { .. } => Status::data_loss(message),
        ReadError::Io { .. } => Status::internal(message),
    }
}
