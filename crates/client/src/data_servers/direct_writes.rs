//! Sends blocks and shards to DataServers without gRPC. [`minfs_proto::data::direct_writes`] defines the wire format.
//!
//! Clients use this module, and so do DataServers that forward a block. The caller is responsible for the timeouts and
//! retries of a write.

use std::collections::VecDeque;
use std::io::{self, ErrorKind, IoSlice};
use std::sync::Arc;

use bytes::{Buf, Bytes};
use futures::{FutureExt, Stream, StreamExt};
use minfs_net::link::{Link, Movement, Watched};
use minfs_proto::data::direct_writes::{
    ANSWER, COMMIT, MAX_MESSAGE, PREFACE, PROGRESS, Place, READY, head, result_of,
};
use minfs_proto::dfs::{WriteBlockMetadata, WriteBlockResponse};
use minfs_proto::transport::old_servers::OldServers;
use minfs_security::Tls;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tonic::Status;

use crate::data_servers::sockets::{self, Pool};

/// The maximum number of buffers in one vectored write to the socket.
const PIECES: usize = 4;

type Socket = Watched<minfs_security::Stream>;

/// A pool of connections for direct writes, which send blocks to DataServers without gRPC. Clones share the pool.
#[derive(Clone, Debug)]
pub struct DirectWrites {
    tls: Tls,
    idle: Arc<Pool<Socket, String>>,
    /// The DataServers that recently turned out not to support direct writes.
    old: OldServers,
}

/// A connection that is ready for one write.
#[derive(Debug)]
pub struct DirectWrite<'w> {
    writes: &'w DirectWrites,
    addr: &'w str,
    stream: Socket,
    place: Option<Place>,
}

impl DirectWrites {
    /// Creates an empty connection pool. Connections are opened on demand.
    pub fn new(tls: Tls) -> Self {
        DirectWrites {
            tls,
            idle: Arc::default(),
            old: OldServers::default(),
        }
    }

    /// Takes an idle connection to `addr` from the pool, skipping connections that the server has closed.
    fn waiting(&self, addr: &str) -> Option<Socket> {
        std::iter::from_fn(|| self.idle.take(addr))
            .find_map(|mut stream| stream.read_u8().now_or_never().is_none().then_some(stream))
    }

    /// Returns a connection to the DataServer at `addr`, or `None` if that DataServer accepts blocks only through gRPC.
    ///
    /// # Errors
    /// Returns `UNAVAILABLE` if the DataServer cannot be reached.
    pub async fn connect<'w>(&'w self, addr: &'w str) -> Result<Option<DirectWrite<'w>>, Status> {
        if self.old.contains(addr) {
            return Ok(None);
        }
        let stream = match self.waiting(addr) {
            Some(stream) => stream,
            None => {
                let stream = sockets::connect(&self.tls, addr)
                    .await
                    .map_err(Status::unavailable)?;
                let mut stream = Link::to(addr).watch(stream);
                let greeting = async {
                    stream.write_all(&PREFACE).await?;
                    stream.flush().await?;
                    stream.read_u8().await
                };
                if !matches!(greeting.await, Ok(READY)) {
                    self.old.add(addr);
                    return Ok(None);
                }
                stream
            }
        };
        Ok(Some(DirectWrite {
            writes: self,
            addr,
            stream,
            place: None,
        }))
    }

    /// Forgets that `addr` seemed not to support direct writes, so that the next write tries again. A server that was
    /// just killed can be mistaken for a server of an old release.
    pub fn forget(&self, addr: &str) {
        self.old.remove(addr);
    }
}

impl DirectWrite<'_> {
    /// Names the `place` of the data in shared memory. The write must then send no pieces.
    pub fn at(self, place: Option<Place>) -> Self {
        DirectWrite { place, ..self }
    }

    /// Sends the block that `metadata` describes, and waits for the response. The block is complete when the stream
    /// `pieces` ends; an error in the stream cancels the write. Every sign of progress is recorded in `moved`.
    ///
    /// # Errors
    /// Returns the status that the gRPC call `WriteBlock` would return, or the error that `pieces` yielded.
    pub async fn send(
        mut self,
        metadata: &WriteBlockMetadata,
        pieces: impl Stream<Item = Result<Bytes, Status>> + Unpin,
        moved: &Movement,
    ) -> Result<WriteBlockResponse, Status> {
        let response = {
            let (mut reader, mut writer) = tokio::io::split(&mut self.stream);
            let link = Link::to(self.addr).sent;
            let mut answer = std::pin::pin!(receive_answer(&mut reader, [moved, &link]));
            tokio::select! {
                biased;
                sent = send_request(&mut writer, head(metadata, self.place), pieces, moved) => match sent? {
                    Ok(()) => answer.await?,
                    // The server may have said why it has closed the connection.
                    Err(error) => return Err(answer.await.err().unwrap_or_else(|| broken(error))),
                },
                // A response that arrives before the whole block was sent can only be a failure.
                early = &mut answer => return early.map(|response| WriteBlockResponse { success: false, ..response }),
            }
        };
        self.writes.idle.put(self.addr.to_owned(), self.stream);
        Ok(response)
    }
}

fn broken(error: io::Error) -> Status {
    Status::unavailable(error.to_string())
}

/// Sends the header, the data and the commit marker of a block. The outer error comes from `pieces`, and the inner
/// error from the socket.
async fn send_request(
    writer: &mut (impl AsyncWrite + Unpin),
    head: Vec<u8>,
    mut pieces: impl Stream<Item = Result<Bytes, Status>> + Unpin,
    moved: &Movement,
) -> Result<io::Result<()>, Status> {
    let mut queue = VecDeque::from([Bytes::from(head)]);
    loop {
        // Collect the pieces that are ready into one write, but flush the queue before waiting for another piece.
        let ready = (queue.len() < PIECES).then(|| pieces.next().now_or_never());
        let piece = match ready.flatten() {
            Some(piece) => piece,
            None => match write_all(writer, &mut queue, moved).await {
                Ok(()) => pieces.next().await,
                failed => return Ok(failed),
            },
        };
        let Some(piece) = piece.transpose()? else {
            queue.push_back(Bytes::from_static(&[COMMIT]));
            return Ok(write_all(writer, &mut queue, moved).await);
        };
        queue.extend(Some(piece).filter(|piece| !piece.is_empty()));
    }
}

/// Writes all buffers in `queue` to the socket, and flushes it.
async fn write_all(
    writer: &mut (impl AsyncWrite + Unpin),
    queue: &mut VecDeque<Bytes>,
    moved: &Movement,
) -> io::Result<()> {
    while !queue.is_empty() {
        let slices = Vec::from_iter(queue.iter().map(|piece| IoSlice::new(piece)));
        let mut written = writer.write_vectored(&slices).await?;
        if written == 0 {
            return Err(ErrorKind::WriteZero.into());
        }
        moved.note();
        queue.retain_mut(|piece| {
            let taken = written.min(piece.len());
            piece.advance(taken);
            written -= taken;
            !piece.is_empty()
        });
    }
    writer.flush().await
}

async fn receive_answer(
    reader: &mut (impl AsyncRead + Unpin),
    signs: [&Movement; 2],
) -> Result<WriteBlockResponse, Status> {
    let malformed = || Status::internal("the answer to a direct write is malformed");
    loop {
        match reader.read_u8().await.map_err(broken)? {
            PROGRESS => signs.iter().for_each(|sign| sign.note()),
            ANSWER => break,
            _ => return Err(malformed()),
        }
    }
    let length = reader.read_u32().await.map_err(broken)? as usize;
    let mut rest = vec![
        0;
        Some(length)
            .filter(|it| *it <= MAX_MESSAGE)
            .ok_or_else(malformed)?
    ];
    reader.read_exact(&mut rest).await.map_err(broken)?;
    result_of(&rest)
}
