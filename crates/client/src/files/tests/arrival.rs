//! The memory of a gateway whose clients upload slowly, or many at once.

use bytes::Bytes;
use futures::future::{join_all, try_join_all};
use futures::stream::{self, BoxStream, StreamExt};
use minfs_proto::v1::AttributeChange;

use super::*;

const BLOCK: usize = MIB;
const UNIT: usize = 64 * KIB;
/// The size of each of the two budgets.
const BUDGET: usize = 4 * BLOCK;

type Pieces = BoxStream<'static, Result<Bytes, TransferError>>;

async fn gateway() -> (TestCluster, Files) {
    let options = TransferOptions {
        jobs: BUDGET / UNIT,
        job_bytes: UNIT as u64,
        ..TransferOptions::default()
    };
    let test = TestCluster::with(BLOCK, options).await;
    let files = test.files.clone().for_gateway();
    (test, files)
}

/// Yields `content` in pieces, and lets other uploads run before each.
fn pieces(content: &[u8]) -> Pieces {
    let pieces = Vec::from_iter(content.chunks(50_000).map(Bytes::copy_from_slice));
    let pieces = stream::iter(pieces).then(async |piece| {
        tokio::task::yield_now().await;
        Ok(piece)
    });
    pieces.boxed()
}

async fn upload(files: &Files, path: &str, size: usize, pieces: Pieces) -> Result<(), TransferError> {
    let begun = files.begin(path, size as u64).await?;
    let written = files.write_stream(begun, pieces).await?;
    let attributes = AttributeChange::default();
    files.finish(path, &written, attributes, None).await?;
    Ok(())
}

/// Starts an upload of one block whose sender stops after `sent` bytes. Returns when those bytes are in memory.
async fn stopped(files: &Files, path: String, sent: usize) -> tokio::task::JoinHandle<TransferError> {
    let (tell, has_stopped) = tokio::sync::oneshot::channel();
    let silence = stream::once(async {
        tell.send(()).unwrap();
        std::future::pending().await
    });
    let pieces = pieces(&bytes(sent)).chain(silence).boxed();
    let files = files.clone();
    let upload = tokio::spawn(async move { upload(&files, &path, BLOCK, pieces).await.unwrap_err() });
    has_stopped.await.unwrap();
    upload
}

#[tokio::test]
async fn uploads_that_have_sent_little_hold_little() {
    let (test, files) = gateway().await;
    let mut slow = Vec::new();
    for number in 0..100 {
        slow.push(stopped(&files, format!("/slow{number}"), 32 * KIB).await);
    }
    let content = bytes(10 * BLOCK + 1);
    upload(&files, "/f", content.len(), pieces(&content))
        .await
        .unwrap();
    assert!(test.get("/f").await.unwrap() == content);
    assert!(slow.iter().all(|upload| !upload.is_finished()));
}

#[tokio::test]
async fn half_received_uploads_do_not_wait_for_each_other() {
    let (test, files) = gateway().await;
    let content = bytes(BLOCK + 300 * KIB);
    let paths = Vec::from_iter((0..24).map(|number| format!("/f{number}")));
    let uploads = paths
        .iter()
        .map(|path| upload(&files, path, content.len(), pieces(&content)));
    try_join_all(uploads).await.unwrap();
    for path in &paths {
        assert!(test.get(path).await.unwrap() == content);
    }
    assert_eq!(files.blocks.free(), BUDGET / UNIT);
    assert_eq!(files.gateway.unwrap().steps.free(), BUDGET / UNIT);
}

#[tokio::test]
async fn uploads_that_become_slow_leave_memory_to_a_fast_one() {
    let (test, files) = gateway().await;
    let mut slow = Vec::new();
    for number in 0..16 {
        slow.push(stopped(&files, format!("/slow{number}"), BLOCK - 1).await);
        if files.blocks.free() * UNIT < BLOCK / 2 {
            break;
        }
    }
    let content = bytes(3 * BLOCK);
    upload(&files, "/f", content.len(), pieces(&content))
        .await
        .unwrap();
    assert!(test.get("/f").await.unwrap() == content);
    slow.retain(|upload| upload.is_finished());
    let refused = join_all(slow).await;
    assert_eq!(refused.len(), 1);
    assert_eq!(refused[0].as_ref().unwrap().to_string(), memory::NO_MEMORY);
}

#[tokio::test]
async fn a_wait_for_memory_ends() {
    let (_test, files) = gateway().await;
    let _blocks = files.blocks.take(BUDGET as u64).await;
    let _steps = files.gateway.as_ref().unwrap().steps.take(BUDGET as u64).await;
    let begun = files.begin("/f", BLOCK as u64).await.unwrap();
    tokio::time::pause();
    let of_upload = files.write_stream(begun, pieces(&bytes(BLOCK))).await;
    let of_download = files.permit(1).await;
    for failure in [of_upload.unwrap_err(), of_download.unwrap_err()] {
        std::assert_matches!(failure, TransferError::Meta(Error::Unavailable(_)));
    }
}
