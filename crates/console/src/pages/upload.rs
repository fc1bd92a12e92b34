//! Handles uploads from the browser. The file is replaced atomically, after all of its bytes are stored.

use std::time::Duration;

use futures::StreamExt;
use http::StatusCode;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use minfs_client::proto::errors::refusals;
use minfs_client::proto::v1::{Abandon, Condition};
use minfs_client::tree::is_folder;
use minfs_client::{AttributeChange, Error, Kind, Operation};
use tokio::time::timeout;

use crate::failure::{Failure, Result};
use crate::place::PageLocation;
use crate::response::{self, Response};
use crate::visit::Visit;

/// An upload fails if the browser sends nothing for this long.
const STALL: Duration = Duration::from_mins(2);

/// Prepares an upload: either creates a folder, or tests whether a large file would be accepted. The test is needed
/// because a browser sends the whole file before it reads an error.
pub(crate) async fn prepare(visit: &Visit) -> Result<Response> {
    let client = visit.client();
    let place = visit.params().present_place()?;
    let path = place.path.as_str();
    if visit.params().has("size") {
        check_place(visit, &place).await?;
        let allocated = client.allocate(path, visit.params().number("size")?).await?;
        let inode = allocated.inode;
        let first_block = allocated.blocks.first().map_or(0, |block| block.id);
        client
            .change(Operation::Abandon(Abandon { inode, first_block }))
            .await?;
    } else if !client.stat(path).await.is_ok_and(|node| is_folder(&node)) {
        client.create(path, Kind::Directory).await?;
    }
    Ok(response::empty(StatusCode::NO_CONTENT))
}

async fn check_place(visit: &Visit, place: &PageLocation) -> Result<()> {
    match place.find(visit.client()).await? {
        Some(node) if is_folder(&node) => Err(Error::from(refusals::is_a_directory(&place.path)).into()),
        Some(_) if !visit.params().has("replace") => {
            Err(Error::AlreadyExists(format!("already exists: {}", place.path)).into())
        }
        Some(_) | None => Ok(()),
    }
}

pub(crate) async fn upload(visit: &Visit, body: Incoming) -> Result<Response> {
    let files = &visit.files;
    let params = visit.params();
    let place = visit.params().present_place()?;
    let path = place.path.as_str();
    let size = params.number("size")?;
    check_place(visit, &place).await?;
    let begun = match files.begin_small(size) {
        Some(begun) => begun,
        None => files.begin(path, size).await?,
    };
    let broken = || {
        Failure::new(
            StatusCode::BAD_REQUEST,
            "the upload broke off",
            "Nothing has changed. Upload the file again.",
        )
    };
    let pieces = futures::stream::unfold(body.into_data_stream(), |mut body| async move {
        match timeout(STALL, body.next()).await {
            Ok(piece) => Some((piece?.map_err(|_| broken()), body)),
            Err(_) => Some((Err(broken()), body)),
        }
    });
    let written = files.write_stream(begun, pieces.boxed()).await?;
    let attributes = AttributeChange {
        mtime_ms: params.get("modified").parse().ok(),
        ..AttributeChange::default()
    };
    let condition = (!params.has("replace")).then_some(Condition { version: 0 });
    files.finish(path, &written, attributes, condition).await?;
    Ok(response::empty(StatusCode::NO_CONTENT))
}
