//! Batches concurrent reads and writes of small blocks, also from different files, into single calls to a DataServer.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use futures::{FutureExt, stream};
use minfs_net::link::Link;
use minfs_proto::blocks::blocks_client::BlocksClient;
use minfs_proto::blocks::{
    ByteRange, MAX_BLOCKS, MAX_BYTES, NewBlock, ReadRequest, ReadResult, WriteRequest,
};
use minfs_proto::dfs::WriteBlockResponse;
use minfs_proto::errors::causes::FailureKind;
use minfs_proto::v1::Block;
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::attempt::{ReadFailure, read_failure, while_moving, wrong_length};
use super::check::{check, damaged_on_the_way};
use super::hash::BlockData;
use crate::meta_servers::gather::{Gather, Limits};

/// The limits of a batch. Each DataServer has at most one write call in flight.
const LIMITS: Limits = Limits {
    calls: 1,
    questions: MAX_BLOCKS,
    bytes: MAX_BYTES,
    patience: None,
};

/// Reads do not wait long for the call before them. On a distant link, that would cost each thread a further round trip.
/// Full calls do not wait at all, so that the disk gets a deep queue.
const READ_LIMITS: Limits = Limits {
    calls: 4,
    patience: Some(Duration::from_millis(8)),
    ..LIMITS
};

type Written = Result<WriteBlockResponse, Status>;
type SmallReadRequest = (Block, Range<u64>);
type Read = Result<BlockData, ReadFailure>;

/// The batchers for one DataServer. The methods return `None` if the DataServer does not support batched calls.
#[derive(Debug, Clone)]
pub(super) struct SmallBlocks {
    server: BlocksClient<Channel>,
    link: Link,
    writes: Arc<Gather<NewBlock, Option<Written>>>,
    reads: Arc<Gather<SmallReadRequest, Option<Read>>>,
}

impl SmallBlocks {
    pub(super) fn new(channel: Channel, link: Link) -> Self {
        Self {
            link,
            server: BlocksClient::new(channel),
            writes: Arc::new(Gather::new(LIMITS)),
            reads: Arc::new(Gather::new(READ_LIMITS)),
        }
    }

    /// Writes a block as part of a batch. `stall` sets the timeouts, as [`while_moving`] describes.
    pub(super) async fn write(&self, block: NewBlock, stall: Duration) -> Option<Written> {
        let server = self.server.clone();
        let link = self.link.clone();
        let bytes = block.data.len();
        let send = move |blocks| write(server.clone(), link.clone(), blocks, stall).boxed();
        let answer = self.writes.ask(block, bytes, send).await;
        answer.unwrap_or_else(|| Some(Err(Status::cancelled(given_up()))))
    }

    /// Reads the bytes `wanted` of a block.
    pub(super) async fn read(&self, block: &Block, wanted: Range<u64>, stall: Duration) -> Option<Read> {
        let server = self.server.clone();
        let link = self.link.clone();
        let send = move |blocks| read(server.clone(), link.clone(), blocks, stall).boxed();
        let bytes = usize::try_from(block.size).unwrap_or(usize::MAX);
        // Copy only the fields that the request needs, without the block's locations.
        let block = Block {
            id: block.id,
            size: block.size,
            ticket: block.ticket.clone(),
            crc32c: block.crc32c,
            ..Block::default()
        };
        let answer = self.reads.ask((block, wanted), bytes, send).await;
        answer.unwrap_or_else(|| Some(Err(ReadFailure::Unavailable(given_up()))))
    }
}

fn given_up() -> String {
    "the call was given up".to_owned()
}

fn code_of(number: u32) -> Code {
    i32::try_from(number).map_or(Code::Unknown, Code::from_i32)
}

async fn write(
    mut server: BlocksClient<Channel>,
    link: Link,
    blocks: Vec<NewBlock>,
    stall: Duration,
) -> Vec<Option<Written>> {
    let count = blocks.len();
    let bytes = blocks.iter().map(|block| block.data.len() as u64).sum();
    let sent = server.write(stream::iter([WriteRequest { blocks }]));
    let all = |answer: Option<Written>| vec![answer; count];
    let results = match while_moving(stall, bytes, &[&link.sent], sent).await {
        Ok(Ok(answer)) => answer.into_inner().results.into_iter(),
        Ok(Err(status)) if status.code() == Code::Unimplemented => return all(None),
        Ok(Err(status)) => return all(Some(Err(status))),
        Err(late) => return all(Some(Err(Status::deadline_exceeded(late)))),
    };
    let written = results.map(|result| match result.code {
        0 => Ok(WriteBlockResponse {
            success: result.failed_replicas.is_empty(),
            failed_replicas: result.failed_replicas,
        }),
        code => {
            let status = Status::new(code_of(code), result.message);
            Err(match FailureKind::of_word(&result.cause) {
                Some(cause) => cause.mark(status),
                None => status,
            })
        }
    });
    written.map(Some).collect()
}

async fn read(
    mut server: BlocksClient<Channel>,
    link: Link,
    wanted: Vec<SmallReadRequest>,
    stall: Duration,
) -> Vec<Option<Read>> {
    let (blocks, ranges): (Vec<_>, Vec<_>) = wanted.into_iter().unzip();
    let bytes = blocks.iter().map(|block| block.size).sum();
    let is_secured = blocks.iter().any(|block| !block.ticket.is_empty());
    let tickets = blocks
        .iter()
        .filter(|_| is_secured)
        .map(|block| block.ticket.clone());
    let asked = server.read(ReadRequest {
        block_ids: blocks.iter().map(|block| block.id).collect(),
        tickets: tickets.collect(),
        ranges: Vec::from_iter(ranges.iter().map(|range| ByteRange {
            start: range.start as u32,
            end: range.end as u32,
        })),
    });
    let all = |answer: Option<Read>| vec![answer; blocks.len()];
    let results = match while_moving(stall, bytes, &[&link.received], asked).await {
        Ok(Ok(answer)) => answer.into_inner().results,
        Ok(Err(status)) if status.code() == Code::Unimplemented => return all(None),
        Ok(Err(status)) => return all(Some(Err(read_failure(&status)))),
        Err(late) => return all(Some(Err(ReadFailure::Unavailable(late)))),
    };
    let read = results
        .into_iter()
        .zip(&blocks)
        .zip(ranges)
        .map(|((result, block), range)| checked(result, block, &range));
    read.map(Some).collect()
}

/// Checks the answer for the bytes `range` of one block, and returns them.
fn checked(result: ReadResult, block: &Block, range: &Range<u64>) -> Read {
    if result.code != 0 {
        return Err(read_failure(&Status::new(code_of(result.code), result.message)));
    }
    // An old DataServer sends the whole block.
    let (sent, length) = match result.cut_from {
        0 => (0..block.size, result.data.len() as u64),
        whole => (range.clone(), whole.into()),
    };
    if length != block.size || result.data.len() as u64 != sent.end - sent.start {
        return Err(wrong_length(
            block.id,
            &format!("{length} bytes instead of "),
            block.size,
        ));
    }
    let mut data = BlockData::default();
    data.push(result.data);
    if result.crc32c.is_some_and(|stated| stated != data.crc32c) {
        return Err(damaged_on_the_way(block.id, sent.start));
    }
    check(block, &sent, data.crc32c, result.remainder)?;
    Ok(data.part(sent.start, range))
}
