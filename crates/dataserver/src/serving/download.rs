//! Streams the response to `ReadBlock`, reading one batch ahead of the client. The module `service` calls this code.

use std::time::Duration;

use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use minfs_proto::data::checksum::remainder;
use minfs_proto::dfs::ReadBlockResponse;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tonic::Status;

use crate::access::shares::Share;
use crate::block_store::BlockReader;
use crate::status::{blocking, read_status};
use crate::transfers::pipeline::BATCH;

/// A stream of a block's data. Each item is a batch of consecutive buffers.
type Batches = BoxStream<'static, Result<Vec<Bytes>, Status>>;

/// A message from the reading task to the response stream.
enum ReadAhead {
    Pieces(Vec<Bytes>),
    Failed(Status),
    /// The block is complete.
    End,
}

/// Converts a block's data into response messages, reading one batch ahead. `offset` is the start of the requested
/// range, if the client asked for a range. `whole` has the length of the stored replica or shard, and the checksum of
/// its block, from which the remainders follow.
///
/// A client that accepts no data for `limit` receives an error, so that it cannot mistake the end of the stream for the
/// end of the block.
pub(crate) fn block_messages(
    batches: Batches,
    mut offset: Option<u64>,
    whole: Option<(u64, u32)>,
    permit: Share,
    limit: Duration,
) -> BoxStream<'static, Result<ReadBlockResponse, Status>> {
    let (ahead, consumer) = mpsc::channel(1);
    tokio::spawn(read_ahead(batches, permit, ahead, limit));
    let batches = futures::stream::unfold(Some(consumer), move |consumer| async move {
        let mut consumer = consumer?;
        match consumer.recv().await {
            Some(ReadAhead::Pieces(pieces)) => Some((Ok(pieces), Some(consumer))),
            Some(ReadAhead::Failed(status)) => Some((Err(status), None)),
            Some(ReadAhead::End) => None,
            None => {
                let stalled = Status::cancelled(format!("nothing was taken for {limit:?}"));
                Some((Err(stalled), None))
            }
        }
    });
    let pieces = batches.flat_map(|batch| match batch {
        Ok(pieces) => futures::stream::iter(pieces).map(Ok).left_stream(),
        Err(status) => futures::stream::iter([Err(status)]).right_stream(),
    });
    let messages = pieces.map_ok(move |chunk_data: Bytes| {
        let end = offset.map(|offset| offset + chunk_data.len() as u64);
        let crc32c = offset.map(|_| crc32c::crc32c(&chunk_data));
        let proof = whole.zip(crc32c.zip(end));
        ReadBlockResponse {
            crc32c,
            remainder: proof.map(|((length, whole), (crc32c, end))| remainder(whole, crc32c, length - end)),
            offset: std::mem::replace(&mut offset, end),
            chunk_data,
        }
    });
    messages.boxed()
}

/// Reads and verifies one batch after the other on a blocking thread, unless the block is in memory already. No thread is
/// occupied while the client is slow.
pub(crate) fn batches(reader: BlockReader) -> Batches {
    let batches = futures::stream::try_unfold(reader, |mut reader| async move {
        let (pieces, reader) = if reader.is_in_memory() {
            (reader.next(BATCH), reader)
        } else {
            blocking(move || (reader.next(BATCH), reader)).await?
        };
        let pieces = pieces.map_err(|e| read_status(&e))?;
        Ok((!pieces.is_empty()).then_some((pieces, reader)))
    });
    batches.boxed()
}

async fn read_ahead(mut batches: Batches, _permit: Share, ahead: mpsc::Sender<ReadAhead>, limit: Duration) {
    loop {
        let next = match batches.next().await {
            Some(Ok(pieces)) => ReadAhead::Pieces(pieces),
            Some(Err(status)) => ReadAhead::Failed(status),
            None => ReadAhead::End,
        };
        let has_more = matches!(next, ReadAhead::Pieces(_));
        if !matches!(timeout(limit, ahead.send(next)).await, Ok(Ok(()))) || !has_more {
            return;
        }
    }
}
