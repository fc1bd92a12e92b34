//! Serves block reads over a simple binary protocol instead of gRPC. [`minfs_proto::data::direct_reads`] defines the format.
//!
//! The kernel sends whole chunks straight from the file to the socket, so the client verifies their checksums instead
//! of this server. If a checksum is wrong, the client reports that. This server then verifies the block, and
//! quarantines it if it is damaged.
//!
//! A short range is verified here, because the client does not receive the whole chunks that the stored checksums
//! cover.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

use bytes::{Buf, BufMut};
use minfs_daemon::connections::Connection;
use minfs_daemon::observability::calls::Calls;
use minfs_proto::blocks::{CHUNK, chunks_of};
use minfs_proto::data::checksum::of_chunks;
use minfs_proto::data::direct_reads::{HEAD, MAX_EXACT, MAX_TICKET, RANGED, REFUSED, WITH_REMAINDER, head};
use minfs_proto::ids::BlockId;
use minfs_security::callers::tickets::Operation;
use minfs_security::{Caller, Stream};
use rustix::fs::sendfile;
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::TcpStream;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::service::{CLIENT_TIMEOUT_FACTOR, Service};
use crate::access::shares::{Party, Share};
use crate::block_store::{BlockReader, WHOLE, read_cached};
use crate::status::blocking;

/// How long this server keeps an idle connection open. Clients close idle connections sooner.
const IDLE: Duration = Duration::from_mins(1);

/// The offset of the data in the buffer that is passed to TLS. rustls copies the data to the start of another buffer.
/// On some AMD processors, that copy is slow if source and destination have nearly the same offset within a page (glibc
/// bug 30994).
const OFFSET: usize = 1024;

/// The gRPC method under which direct reads are counted in the metrics.
const METHOD: &str = "/dfs_project.DataServerService/ReadBlock";

/// Serves direct reads, under the same resource limits as the gRPC service.
#[derive(Clone)]
pub(crate) struct DirectReads {
    service: Service,
    calls: Calls,
}

/// A read request. If `range` is `None`, the client wants the whole block.
struct Request {
    id: u64,
    range: Option<Range<u64>>,
    wants_remainder: bool,
    ticket: Vec<u8>,
}

/// A response. `bytes` is sent first, followed by `chunks` from the block's file.
struct DirectReadResponse {
    bytes: Vec<u8>,
    chunks: Option<Chunks>,
}

/// Chunks that are sent from the file of a block.
struct Chunks {
    file: File,
    range: Range<u64>,
}

impl DirectReads {
    pub fn new(service: Service, calls: Calls) -> DirectReads {
        DirectReads { service, calls }
    }

    /// Answers the read requests of one connection. Returns when the client closes the connection, sends nothing for
    /// [`IDLE`], or stops reading a response.
    pub async fn serve(
        &self,
        mut stream: Stream,
        caller: &Caller,
        connection: &Connection,
    ) -> io::Result<()> {
        let limit = self.service.stall_timeout * CLIENT_TIMEOUT_FACTOR;
        loop {
            let request = receive(&mut stream, limit).await?;
            let began = Instant::now();
            connection.mark_used();
            let Some((answer, _permits)) = self.answer(caller, request).await else {
                timeout(limit, stream.write_all(&REFUSED.to_be_bytes())).await??;
                timeout(limit, stream.flush()).await??;
                continue;
            };
            timeout(limit, stream.write_all(&answer.bytes)).await??;
            self.calls.succeeded(METHOD, began);
            stream = match (stream, answer.chunks) {
                (Stream::Plain(socket), Some(chunks)) => Stream::Plain(send(socket, chunks, limit).await?),
                (mut stream, chunks) => {
                    if let Some(chunks) = chunks {
                        encrypt(&mut stream, chunks, limit).await?;
                    }
                    timeout(limit, stream.flush()).await??;
                    stream
                }
            };
        }
    }

    /// Prepares the response, and returns it with the resource permits to hold while it is sent.
    ///
    /// Returns `None` if the client must repeat the read through gRPC. That is the case for any error, for a whole
    /// block in a pack, and for a patched block.
    async fn answer(
        &self,
        caller: &Caller,
        request: Request,
    ) -> Option<(DirectReadResponse, [Option<Share>; 2])> {
        let service = &self.service;
        let party = || Party::of(Some(caller));
        let block = service
            .guard
            .check(Some(caller), &request.ticket, Operation::Read, request.id);
        let block = block.ok()?;
        let read = service.reads.take(party(), 1).ok()?;
        let length = |range: &Range<u64>| range.end.saturating_sub(range.start);
        match request.range {
            Some(range) if length(&range) <= MAX_EXACT => {
                // Reserve twice the size: the data is in memory once as whole chunks, and once in the response.
                let memory = service
                    .memory
                    .take(party(), 2 * (length(&range) as usize + CHUNK));
                let permits = [Some(read), Some(memory.ok()?)];
                Some((
                    self.exactly(block, range, request.wants_remainder).await?,
                    permits,
                ))
            }
            range => Some((
                self.chunks(block, range, request.wants_remainder).await?,
                [Some(read), None],
            )),
        }
    }

    /// Builds the response for a short byte range, which this server verifies and sends from memory.
    async fn exactly(
        &self,
        block: BlockId,
        range: Range<u64>,
        wants_remainder: bool,
    ) -> Option<DirectReadResponse> {
        self.service.assembler.pace.small_requests.note();
        let store = &self.service.store;
        if let Some(reader) = store.read_cached(block, &range) {
            return in_memory(reader, &range, wants_remainder);
        }
        let store = store.clone();
        let read = move || in_memory(store.read_range(block, &range).ok()?, &range, wants_remainder);
        blocking(read).await.ok()?
    }

    /// Prepares to send a block from its file: either the whole block, or `range`, which must consist of whole chunks.
    async fn chunks(
        &self,
        block: BlockId,
        range: Option<Range<u64>>,
        wants_remainder: bool,
    ) -> Option<DirectReadResponse> {
        let store = self.service.store.clone();
        let reader = blocking(move || store.read(block)).await.ok()?.ok()?;
        let sent = chunks_of(range.as_ref().unwrap_or(&WHOLE), reader.length());
        if range.is_some_and(|range| range != sent) {
            return None;
        }
        let checksums = &reader.checksums()[sent.start as usize / CHUNK..(sent.end as usize).div_ceil(CHUNK)];
        let bytes = head_of(&reader, &sent, checksums, wants_remainder)?;
        let chunks = Some(Chunks {
            file: reader.into_file()?,
            range: sent,
        });
        Some(DirectReadResponse { bytes, chunks })
    }
}

/// Encodes what precedes the bytes `range` in a response. `checksums` are those of these bytes.
fn head_of(
    reader: &BlockReader,
    range: &Range<u64>,
    checksums: &[u32],
    wants_remainder: bool,
) -> Option<Vec<u8>> {
    let mut head = reader.length().to_be_bytes().to_vec();
    checksums.iter().for_each(|checksum| head.put_u32(*checksum));
    if wants_remainder {
        let crc32c = of_chunks(checksums.iter().copied(), range.end - range.start);
        head.put_u32(reader.remainder(crc32c, range.end)?);
    }
    Some(head)
}

/// Waits for the next request. Once its fixed-size header has arrived, the rest must follow within `limit`.
async fn receive(stream: &mut Stream, limit: Duration) -> io::Result<Request> {
    let mut begun = [0; HEAD];
    timeout(IDLE, stream.read_exact(&mut begun)).await??;
    let (id, length) = head(begun);
    let is_ranged = length & RANGED != 0;
    let wants_remainder = is_ranged && length & WITH_REMAINDER != 0;
    let length = if is_ranged {
        length & !(RANGED | WITH_REMAINDER)
    } else {
        length
    };
    if length > MAX_TICKET {
        return Err(io::Error::new(ErrorKind::InvalidData, "the ticket is too long"));
    }
    let mut rest = vec![0; usize::from(is_ranged) * 2 * size_of::<u64>() + length];
    timeout(limit, stream.read_exact(&mut rest)).await??;
    let mut rest = &rest[..];
    let range = is_ranged.then(|| rest.get_u64()..rest.get_u64());
    let ticket = rest.to_vec();
    Ok(Request {
        id,
        range,
        wants_remainder,
        ticket,
    })
}

/// Builds the complete response for a short range. Returns `None` if the block is damaged or ends before the range
/// does.
fn in_memory(
    mut reader: BlockReader,
    range: &Range<u64>,
    wants_remainder: bool,
) -> Option<DirectReadResponse> {
    let length = range
        .end
        .checked_sub(range.start)
        .filter(|_| range.end <= reader.length())? as usize;
    let data_at =
        size_of::<u64>() + (length.div_ceil(CHUNK) + usize::from(wants_remainder)) * size_of::<u32>();
    let mut bytes = Vec::with_capacity(data_at + length);
    bytes.resize(data_at, 0);
    for piece in reader.next(usize::MAX).ok()? {
        bytes.extend_from_slice(&piece);
    }
    let (head, data) = bytes.split_at_mut(data_at);
    let checksums = Vec::from_iter(data.chunks(CHUNK).map(crc32c::crc32c));
    head.copy_from_slice(&head_of(&reader, range, &checksums, wants_remainder)?);
    Some(DirectReadResponse { bytes, chunks: None })
}

/// Sends chunks with `sendfile`. Fails if the client accepts no data for `limit`.
async fn send(mut socket: TcpStream, mut chunks: Chunks, limit: Duration) -> io::Result<TcpStream> {
    while !chunks.range.is_empty() {
        timeout(limit, socket.writable()).await??;
        let sent;
        // `sendfile` may wait for the disk, so run it on a blocking thread. The socket is non-blocking, so a slow
        // client does not hold that thread.
        (sent, socket, chunks) =
            spawn_blocking(move || (send_some(&socket, &mut chunks), socket, chunks)).await?;
        sent?;
    }
    Ok(socket)
}

/// Sends until the socket is full.
fn send_some(socket: &TcpStream, Chunks { file, range }: &mut Chunks) -> io::Result<()> {
    while !range.is_empty() {
        let left = usize::try_from(range.end - range.start).unwrap_or(usize::MAX);
        let sent = socket.try_io(Interest::WRITABLE, || {
            Ok(sendfile(socket, &*file, Some(&mut range.start), left)?)
        });
        match sent {
            Ok(0) => return Err(ErrorKind::UnexpectedEof.into()),
            Ok(_) => (),
            Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(()),
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Sends chunks over TLS. Encryption rules out `sendfile`, so the data is read into a buffer.
async fn encrypt(socket: &mut Stream, Chunks { mut file, range }: Chunks, limit: Duration) -> io::Result<()> {
    let mut at = range.start;
    let mut data = vec![0; OFFSET + CHUNK];
    while at < range.end {
        let left = usize::try_from(range.end - at).unwrap_or(usize::MAX);
        data.truncate(OFFSET.saturating_add(left));
        // Read cached data on this thread, so that it is in this CPU's cache for the encryption. Data that needs the
        // disk is read on a blocking thread.
        if !read_cached(&file, &mut data[OFFSET..], at) {
            let read;
            (read, data, file) = spawn_blocking(move || {
                let read = file.read_exact_at(&mut data[OFFSET..], at);
                (read, data, file)
            })
            .await?;
            read?;
        }
        at += (data.len() - OFFSET) as u64;
        // The timeout applies to each piece, so a slow client is fine as long as it makes progress.
        timeout(limit, socket.write_all(&data[OFFSET..])).await??;
    }
    Ok(())
}
