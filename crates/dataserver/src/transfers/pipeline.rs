//! Writes one block to several destinations at once: this server's disk and other DataServers.
//!
//! The service feeds data into a [`Pipeline`] as it arrives. Each destination (a [`Sink`]) has its own task and a short
//! queue, so the slowest destination sets the pace. A destination is dropped if neither it nor its network link makes
//! progress for `stall_timeout`. A destination that `liveness` finds hanging is dropped after about a second, if enough
//! others remain.
//!
//! A write needs about 1 MiB of memory per destination, whatever the block's size. The queues share up to [`QUEUE`]
//! bytes. The local sink also buffers [`BATCH`] bytes, or a whole block if that is small enough for a pack. A remote
//! sink has up to 1 MiB in hyper's buffers.
//!
//! Invariant: a destination considers the block complete only after [`Pipeline::finish`]. If the pipeline is dropped
//! earlier, the local file is removed and the calls to other servers are cancelled. Those calls must not end normally,
//! because the receiver would then store a truncated block.

use std::io;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures::Stream;
use futures::future::OptionFuture;
use minfs_client::data_servers::direct_writes::{DirectWrite, DirectWrites};
use minfs_net::link::{Link, Movement, unless_silent};
use minfs_proto::blocks::QUORUM;
use minfs_proto::dfs::write_block_request::Content;
use minfs_proto::dfs::{WriteBlockMetadata, WriteBlockRequest};
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;
use tonic::Status;

use super::liveness::Liveness;
use super::peers::Peer;
use crate::block_store::{BlockWriter, Checksums};

/// The maximum number of bytes that are queued for one destination of a block.
const QUEUE: usize = 512 << 10;

/// The header of an answer to `WriteBlock` that has the CRC-32C of the bytes that arrived, as a decimal number. An old client
/// declares no checksum, so only this header shows a DataServer that the block which it forwarded was damaged on its way.
pub(crate) const RECEIVED_CRC32C: &str = "minfs-crc32c";

/// The bytes that are collected for one write to the disk.
pub(crate) const BATCH: usize = 256 << 10;

/// How long a destination may take to confirm a complete block, as a multiple of the stall timeout.
pub(crate) const FINISH_TIMEOUT_FACTOR: u32 = 3;

/// The reason why a destination (the local disk or another DataServer) did not store the block.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Failure {
    #[error("{0}")]
    DiskFull(String),
    #[error("{0}")]
    Disk(String),
    #[error("{0}")]
    Replica(String),
    #[error("no DataServer of this cluster is there")]
    NoMember,
    #[error("it has received other bytes than were sent")]
    Damaged,
    #[error("no progress for {0:?}")]
    Stalled(Duration),
    #[error("it hangs")]
    Hangs,
    #[error("cancelled")]
    Cancelled,
}

/// Returns whether a destination with this result counts towards the [`QUORUM`] after which a write stops waiting for
/// destinations that hang.
///
/// A destination that was left out counts, too. It may work again when another one begins to hang, and only the client
/// can still send it the block.
pub(crate) fn ends_wait(result: &Result<(), Failure>) -> bool {
    matches!(result, Ok(()) | Err(Failure::Hangs))
}

/// Converts an error of the local disk into a `Failure`. Logs it, unless the disk is full or is already known to reject
/// writes.
pub(crate) fn disk_failure(error: &io::Error) -> Failure {
    match error.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => Failure::DiskFull(error.to_string()),
        io::ErrorKind::ReadOnlyFilesystem => Failure::Disk(error.to_string()),
        _ => {
            log::warn!("disk error: {error}");
            Failure::Disk(error.to_string())
        }
    }
}

#[derive(Clone)]
enum Part {
    Data(Bytes),
    /// The block is complete, and matches what its writer has declared. These are the checksums of its data.
    End(Arc<Checksums>),
}

/// One destination of the block.
struct Sink {
    addr: String,
    link: Link,
    /// The queue to this destination's task, or `None` once the destination accepts no more data.
    feed: Option<mpsc::Sender<Part>>,
    task: AbortOnDrop,
    /// The reason why the pipeline gave up on this destination, if it did.
    dropped: Option<Failure>,
}

/// A task that is aborted when its handle is dropped.
struct AbortOnDrop(JoinHandle<Result<(), Failure>>);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// The destinations of one block.
pub(crate) struct Pipeline {
    sinks: Vec<Sink>,
    stall_timeout: Duration,
    liveness: Liveness,
    /// The maximum size of one piece of data passed to `feed`, in bytes.
    piece: usize,
}

/// The result at one destination.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Outcome {
    pub addr: String,
    pub result: Result<(), Failure>,
}

impl Pipeline {
    pub fn new(stall_timeout: Duration, liveness: Liveness, piece: usize) -> Pipeline {
        Pipeline {
            sinks: Vec::new(),
            stall_timeout,
            liveness,
            piece,
        }
    }

    /// Adds the local disk as a destination of the block. `addr` is this DataServer's address.
    pub fn add_local(&mut self, addr: &str, writer: BlockWriter) {
        self.add(addr, |feed| store(writer, feed));
    }

    /// Adds another DataServer as a destination. That server stores the block without forwarding it. The direct write
    /// protocol is used if possible, and gRPC otherwise.
    pub fn add_replica(
        &mut self,
        addr: &str,
        peer: Peer,
        direct: Option<DirectWrites>,
        metadata: &WriteBlockMetadata,
    ) {
        let metadata = WriteBlockMetadata {
            replica_locations: Vec::new(),
            ..metadata.clone()
        };
        let direct = direct.filter(|_| metadata.length.is_some() && metadata.crc32c.is_some());
        let to = addr.to_owned();
        self.add(addr, |feed| async move {
            let connection = OptionFuture::from(direct.as_ref().map(|direct| direct.connect(&to))).await;
            match connection.transpose().map_err(replica_failure)?.flatten() {
                Some(connection) => forward_directly(connection, metadata, feed).await,
                None => forward(peer, metadata, feed).await,
            }
        });
    }

    /// Adds a destination that already stores the block, and so counts as successful. Cancels any running write to that
    /// destination.
    pub fn add_stored(&mut self, addr: &str) {
        self.sinks.retain(|sink| sink.addr != addr);
        self.add(addr, |mut feed| async move {
            loop {
                match feed.recv().await {
                    Some(Part::Data(_)) => (),
                    Some(Part::End(_)) => return Ok(()),
                    None => return Err(Failure::Cancelled),
                }
            }
        });
    }

    /// Adds a destination that has failed already.
    pub fn add_failed(&mut self, addr: &str, failure: Failure) {
        self.add(addr, |_| async { Err(Failure::Cancelled) });
        if let Some(sink) = self.sinks.last_mut() {
            sink.give_up(failure);
        }
    }

    fn add<T>(&mut self, addr: &str, task: impl FnOnce(mpsc::Receiver<Part>) -> T)
    where
        T: Future<Output = Result<(), Failure>> + Send + 'static,
    {
        let (feed, receiver) = mpsc::channel(QUEUE / self.piece);
        self.sinks.push(Sink {
            addr: addr.to_owned(),
            link: Link::to(addr),
            feed: Some(feed),
            task: AbortOnDrop(tokio::spawn(task(receiver))),
            dropped: None,
        });
    }

    /// Sends data to every destination that has not failed. Returns whether any destination is left.
    pub async fn feed(&mut self, data: &Bytes) -> bool {
        self.send(Part::Data(data.clone())).await;
        self.sinks.iter().any(|sink| sink.feed.is_some())
    }

    async fn send(&mut self, part: Part) {
        let mut took = 0;
        let mut full = Vec::new();
        for (at, sink) in self.sinks.iter_mut().enumerate() {
            match sink.feed.as_ref().map(|feed| feed.try_send(part.clone())) {
                Some(Ok(())) => took += 1,
                // See `ends_wait`.
                None if sink.dropped == Some(Failure::Hangs) => took += 1,
                Some(Err(TrySendError::Full(_))) => full.push(at),
                // The sink's task has exited. Its result will report the reason.
                Some(Err(TrySendError::Closed(_))) | None => sink.feed = None,
            }
        }
        let mut sends = Vec::new();
        for sink in full.iter().map(|at| &self.sinks[*at]) {
            let sent = sink.feed.as_ref().map(|feed| feed.send(part.clone()));
            let limit = self.stall_timeout;
            let sent = sent.map(|sent| async move { unless_silent(limit, &[&sink.link.sent], sent).await });
            sends.extend(sent.map(|sent| (sink.addr.as_str(), sent)));
        }
        let sent = self.liveness.join(sends, |sent| {
            took + sent
                .iter()
                .filter(|sent| matches!(sent, Some(Some(Ok(())))))
                .count()
                >= QUORUM
        });
        let sent = sent.await;
        for (at, sent) in full.into_iter().zip(sent) {
            match sent {
                Some(Some(Ok(()))) => (),
                Some(Some(Err(_))) => self.sinks[at].feed = None,
                Some(None) => self.sinks[at].give_up(Failure::Stalled(self.stall_timeout)),
                None => self.sinks[at].give_up(Failure::Hangs),
            }
        }
    }

    /// Marks the block as complete and waits for all destinations.
    pub async fn finish(mut self, checksums: Checksums) -> Vec<Outcome> {
        self.send(Part::End(Arc::new(checksums))).await;
        self.outcomes().await
    }

    /// Stops the transfer. Destinations that have not failed return [`Failure::Cancelled`].
    pub async fn cancel(mut self) -> Vec<Outcome> {
        for sink in &mut self.sinks {
            sink.feed = None;
        }
        self.outcomes().await
    }

    async fn outcomes(self) -> Vec<Outcome> {
        let limit = self.stall_timeout * FINISH_TIMEOUT_FACTOR;
        let addresses: Vec<String> = self.sinks.iter().map(|sink| sink.addr.clone()).collect();
        let mut results = Vec::new();
        for (addr, sink) in addresses.iter().zip(self.sinks) {
            results.push((addr.as_str(), sink.result(limit)));
        }
        let results = self.liveness.join(results, |results| {
            results
                .iter()
                .flatten()
                .filter(|result| ends_wait(result))
                .count()
                >= QUORUM
        });
        let results = results.await;
        let outcomes = addresses.into_iter().zip(results).map(|(addr, result)| Outcome {
            addr,
            result: result.unwrap_or(Err(Failure::Hangs)),
        });
        outcomes.collect()
    }
}

impl Sink {
    fn give_up(&mut self, failure: Failure) {
        self.dropped = Some(failure);
        self.feed = None;
        self.task.0.abort();
    }

    async fn result(mut self, limit: Duration) -> Result<(), Failure> {
        if let Some(failure) = self.dropped.take() {
            return Err(failure);
        }
        match unless_silent(limit, &[&self.link.sent], &mut self.task.0).await {
            Some(Ok(result)) => result,
            Some(Err(ended)) => Err(Failure::Disk(ended.to_string())),
            None => Err(Failure::Stalled(limit)),
        }
    }
}

/// Writes to the local disk, [`BATCH`] bytes at a time. A slow sender occupies no thread.
async fn store(mut writer: BlockWriter, mut feed: mpsc::Receiver<Part>) -> Result<(), Failure> {
    loop {
        let mut batch = Vec::new();
        let mut bytes = 0;
        let mut end = None;
        while end.is_none() && bytes < BATCH {
            match feed.recv().await {
                Some(Part::Data(data)) => {
                    bytes += data.len();
                    batch.push(data);
                }
                Some(Part::End(checksums)) => end = Some(checksums),
                None => return Err(Failure::Cancelled),
            }
        }
        writer = writer.append(batch).await.map_err(|e| disk_failure(&e))?;
        if let Some(checksums) = end {
            return writer
                .finish(Arc::unwrap_or_clone(checksums))
                .await
                .map_err(|e| disk_failure(&e));
        }
    }
}

fn replica_failure(status: Status) -> Failure {
    Failure::Replica(minfs_security::with_root_cause(&status))
}

/// Sends the block to another server without gRPC.
async fn forward_directly(
    connection: DirectWrite<'_>,
    metadata: WriteBlockMetadata,
    mut feed: mpsc::Receiver<Part>,
) -> Result<(), Failure> {
    let pieces = futures::stream::poll_fn(|context| {
        feed.poll_recv(context).map(|part| match part {
            Some(Part::Data(data)) => Some(Ok(data)),
            Some(Part::End(_)) => None,
            None => Some(Err(Status::cancelled("cancelled"))),
        })
    });
    let answer = connection.send(&metadata, pieces, &Movement::default()).await;
    if !answer.map_err(replica_failure)?.success {
        return Err(Failure::Replica("it did not store the block".to_owned()));
    }
    Ok(())
}

/// Sends the block to another server through gRPC.
async fn forward(
    mut peer: Peer,
    metadata: WriteBlockMetadata,
    feed: mpsc::Receiver<Part>,
) -> Result<(), Failure> {
    let ended = Arc::new(OnceLock::new());
    let (abandon, abandoned) = oneshot::channel();
    let call = peer.write_block(body(metadata, feed, ended.clone(), abandon));
    let answer = tokio::select! {
        answer = call => answer.map_err(replica_failure)?,
        // Dropping the call resets its stream.
        Ok(()) = abandoned => return Err(Failure::Cancelled),
    };
    let received = answer.metadata().get(RECEIVED_CRC32C);
    let received = received.and_then(|text| text.to_str().ok()?.parse::<u32>().ok());
    match (answer.get_ref().success, ended.get()) {
        (true, Some(sent)) if received.is_some_and(|received| received != *sent) => Err(Failure::Damaged),
        (true, Some(_)) => Ok(()),
        (true, None) => Err(Failure::Replica(
            "it answered before it had received everything".to_owned(),
        )),
        (false, _) => Err(Failure::Replica("it did not store the block".to_owned())),
    }
}

/// Returns the request stream of a forwarding call. The stream ends only when the block is complete, and then sets
/// `ended` to its checksum. If the write is aborted, the stream stays open, and `abandon` tells the caller to cancel the
/// call.
fn body(
    metadata: WriteBlockMetadata,
    feed: mpsc::Receiver<Part>,
    ended: Arc<OnceLock<u32>>,
    abandon: oneshot::Sender<()>,
) -> impl Stream<Item = WriteBlockRequest> + Send + 'static {
    let message = |content| WriteBlockRequest {
        content: Some(content),
    };
    let start = (Some(metadata), feed, ended, abandon);
    futures::stream::unfold(start, move |(metadata, mut feed, ended, abandon)| async move {
        if let Some(metadata) = metadata {
            return Some((message(Content::Metadata(metadata)), (None, feed, ended, abandon)));
        }
        match feed.recv().await {
            Some(Part::Data(data)) => Some((message(Content::ChunkData(data)), (None, feed, ended, abandon))),
            Some(Part::End(checksums)) => {
                ended.get_or_init(|| checksums.crc32c());
                None
            }
            None => {
                let _ = abandon.send(());
                futures::future::pending().await
            }
        }
    })
}
