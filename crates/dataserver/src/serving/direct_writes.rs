//! Receives blocks and shards over a simple binary protocol instead of gRPC. [`minfs_proto::data::direct_writes`] defines the
//! format.
//!
//! This file only reads requests and writes responses. [`Service::write`] checks, stores and forwards the data, as it
//! does for gRPC.

use std::io::{self, ErrorKind};
use std::time::{Duration, Instant};

use bytes::Bytes;
use minfs_client::data_servers::shared_memory::SharedMemory;
use minfs_daemon::connections::{Connection, Stop};
use minfs_daemon::observability::calls::Calls;
use minfs_net::link::{Link, Movement};
use minfs_proto::data::direct_writes::{COMMIT, MAX_MESSAGE, PROGRESS, Place, READY, answer, parse_head};
use minfs_proto::dfs::{WriteBlockMetadata, WriteBlockResponse};
use minfs_proto::ids::BlockId;
use minfs_security::{Caller, Stream};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::{sleep, timeout};
use tonic::Status;

use super::service::{CLIENT_TIMEOUT_FACTOR, Service};
use super::upload::{Allowance, Body};
use crate::access::admission::Charge;
use crate::access::shares::Party;
use crate::block_store::Buffer;

/// How long this server keeps an idle connection open. Clients close idle connections sooner.
const IDLE: Duration = Duration::from_mins(1);

/// The interval between the progress messages that are sent to the client.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);

/// How long the rest of a rejected request is read and discarded. Closing a connection with unread data could lose the
/// error response.
const LINGER: Duration = Duration::from_secs(2);

/// The gRPC method under which direct writes are counted in the metrics.
const METHOD: &str = "/dfs_project.DataServerService/WriteBlock";

/// Answers the write requests of one connection. Returns when the client closes the connection or sends nothing for
/// [`IDLE`], or when a write fails. If the server is stopping, returns between two requests.
pub(crate) async fn serve(
    service: &Service,
    calls: &Calls,
    stream: Stream,
    caller: &Caller,
    connection: &Connection,
    stop: &Stop,
) -> io::Result<()> {
    let limit = service.stall_timeout * CLIENT_TIMEOUT_FACTOR;
    let (mut reader, mut writer) = tokio::io::split(stream);
    send(&mut writer, &[READY], limit).await?;
    loop {
        let length = tokio::select! {
            length = timeout(IDLE, reader.read_u32()) => length?? as usize,
            () = stop.requested() => return Ok(()),
        };
        if length > MAX_MESSAGE {
            return Err(io::Error::new(
                ErrorKind::InvalidData,
                "the head of a write is too long",
            ));
        }
        let began = Instant::now();
        let mut head = vec![0; length];
        timeout(limit, reader.read_exact(&mut head)).await??;
        let (metadata, place) = parse_head(&head)?;
        connection.mark_used();
        let received = Movement::default();
        let replicas = service
            .others(BlockId(metadata.block_id), &metadata.replica_locations)
            .unwrap_or_default();
        let mut body = Data {
            reader: &mut reader,
            left: metadata.length,
            place,
            allowance: Allowance::new(limit),
            received: &received,
        };
        let result = tokio::select! {
            biased;
            result = write(service, caller, metadata, &mut body) => result,
            error = report_progress(&mut writer, &received, &replicas, limit) => return Err(error),
        };
        let is_complete = body.left.is_none();
        send(&mut writer, &answer(&result), limit).await?;
        calls.ended(
            METHOD,
            result.as_ref().map_or_else(Status::code, |_| tonic::Code::Ok),
            began,
        );
        if result.is_err() || !is_complete {
            return timeout(LINGER, tokio::io::copy(&mut reader, &mut tokio::io::sink()))
                .await?
                .map(drop);
        }
    }
}

async fn write(
    service: &Service,
    caller: &Caller,
    metadata: WriteBlockMetadata,
    body: &mut impl Body,
) -> Result<WriteBlockResponse, Status> {
    if metadata.length.is_none() || metadata.crc32c.is_none() {
        return Err(Status::invalid_argument(
            "a direct write must declare its length and its checksum",
        ));
    }
    let party = || Party::of(Some(caller));
    let charge = Charge::new(service.memory.take(party(), Buffer::SIZE)?);
    let place = service.writes.take(party(), 1)?;
    let (answer, _) = service
        .write(Some(caller), metadata, body, place, &charge)
        .await?;
    Ok(answer)
}

async fn send(writer: &mut (impl AsyncWrite + Unpin), bytes: &[u8], limit: Duration) -> io::Result<()> {
    timeout(limit, writer.write_all(bytes)).await??;
    timeout(limit, writer.flush()).await?
}

/// Sends progress messages to the client while data is arriving from it or is being forwarded to one of the `replicas`.
async fn report_progress(
    writer: &mut (impl AsyncWrite + Unpin),
    received: &Movement,
    replicas: &[String],
    limit: Duration,
) -> io::Error {
    loop {
        sleep(PROGRESS_INTERVAL).await;
        let has_moved = |sign: &Movement| sign.silence() < PROGRESS_INTERVAL;
        if (has_moved(received) || replicas.iter().any(|addr| has_moved(&Link::to(addr).sent)))
            && let Err(error) = send(writer, &[PROGRESS], limit).await
        {
            return error;
        }
    }
}

/// The data of one request.
struct Data<'d, R> {
    reader: &'d mut R,
    /// The number of bytes still expected, or `None` once the request is complete.
    left: Option<u64>,
    /// Where the bytes are in shared memory, if they do not come through the socket.
    place: Option<Place>,
    allowance: Allowance,
    received: &'d Movement,
}

impl<R: AsyncRead + Unpin + Send> Data<'_, R> {
    async fn fill(&mut self, mut room: &mut [u8]) -> Result<(), Status> {
        while !room.is_empty() {
            let began = tokio::time::Instant::now();
            let read = timeout(self.allowance.left(), self.reader.read(room)).await;
            let read = read.map_err(|_| self.allowance.exceeded())?;
            let Ok(length @ 1..) = read else {
                return Err(Status::cancelled("the connection has ended before the block"));
            };
            self.allowance.settle(began, length);
            self.received.note();
            room = &mut room[length..];
        }
        Ok(())
    }
}

impl<R: AsyncRead + Unpin + Send> Body for Data<'_, R> {
    const PIECE: usize = Buffer::SIZE;
    const TAKES_SHARDS: bool = true;

    async fn data(&mut self) -> Result<Option<Bytes>, Status> {
        let Some(left @ 1..) = self.left else {
            let mut end = [0];
            self.fill(&mut end).await?;
            if end != [COMMIT] {
                return Err(Status::invalid_argument("the data are longer than declared"));
            }
            self.left = None;
            return Ok(None);
        };
        if let Some(place) = &self.place {
            self.left = Some(0);
            let data = SharedMemory::installed().and_then(|memory| memory.read(place, left));
            let missing = || Status::unimplemented("this DataServer does not have the data in shared memory");
            return data.map(Some).ok_or_else(missing);
        }
        let mut buffer = Buffer::of(left.min(Buffer::SIZE as u64) as usize);
        self.fill(&mut buffer).await?;
        self.left = Some(left - buffer.len() as u64);
        Ok(Some(buffer.freeze()))
    }

    fn piece(&mut self, data: &mut Bytes) -> Option<Bytes> {
        Some(std::mem::take(data)).filter(|piece| !piece.is_empty())
    }

    fn rest(&mut self) -> Bytes {
        Bytes::new()
    }
}
