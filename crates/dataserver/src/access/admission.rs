//! Limits the memory use of gRPC calls before their messages are read. This layer wraps all services of a port.
//!
//! A gRPC message begins with its length, and tonic allocates that much immediately. So the length is checked as soon
//! as it arrives, and *charged* to (reserved from) the client's memory budget. The services add the memory for their
//! responses.
//!
//! Invariant: a call keeps its [`Charge`] until the last byte of its response has been sent, even if the client never
//! reads it.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http_body::{Body as HttpBody, Frame};
use minfs_daemon::connections::{self, Connection, Handler, Routes};
use minfs_proto::blocks::MAX_BYTES;
use minfs_proto::grpc_timeout;
use tokio::time::{Sleep, sleep};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http;

use super::shares::{Party, Share, Shares};

/// The memory that is reserved for every call's headers, task and initial buffers, in bytes.
const CALL: usize = 32 << 10;

/// The memory that is reserved for a gRPC reflection stream, whose requests and responses pile up if the client does
/// not read.
const REFLECTION: usize = 1 << 20;

/// The largest message of `WriteBlock`, in bytes.
pub(crate) const MAX_PIECE: usize = 4 << 20;

/// The largest message of `Blocks.Write`: the data, and the tickets and addresses of all blocks.
pub(crate) const MAX_BATCH: usize = MAX_BYTES + (512 << 10);

/// The largest request message of calls that upload no blocks, in bytes. It must fit a `Blocks.Read` request, which
/// contains a ticket for each block.
pub(crate) const MAX_REQUEST: usize = 128 << 10;

/// The minimum transfer rate of a client, in bytes per second. Without a minimum, a slow client could hold memory and a
/// temporary file forever.
pub(crate) const MIN_RATE: u32 = 4 << 10;

/// The size of the gRPC message prefix, which contains a compression flag and the message's length.
const PREFIX: usize = 5;

/// The memory reservation of one gRPC call, stored in the request's extensions. Clones share the same reservation.
#[derive(Debug, Clone, Default)]
pub(crate) struct Charge(Option<Arc<Charged>>);

#[derive(Debug)]
struct Charged {
    share: Share,
    largest_message: AtomicUsize,
    /// The number of request bytes received so far.
    received: AtomicUsize,
}

impl Charge {
    /// Creates the memory reservation of a call, starting with the bytes that `share` already holds.
    pub fn new(share: Share) -> Charge {
        Charge(Some(Arc::new(Charged {
            share,
            largest_message: AtomicUsize::new(0),
            received: AtomicUsize::new(0),
        })))
    }

    pub fn of<T>(request: &tonic::Request<T>) -> Charge {
        request.extensions().get().cloned().unwrap_or_default()
    }

    /// Adds `bytes` to this call's memory reservation.
    ///
    /// # Errors
    /// Fails with `RESOURCE_EXHAUSTED` if the client's memory budget is used up.
    pub fn add(&self, bytes: usize) -> Result<(), Status> {
        self.0
            .as_ref()
            .map_or(Ok(()), |charged| charged.share.grow(bytes))
    }

    /// The length of the largest message that has begun to arrive.
    pub fn largest_message(&self) -> usize {
        let charged = self.0.as_ref();
        charged.map_or(0, |charged| charged.largest_message.load(Ordering::Relaxed))
    }

    /// Waits for the next `message` of the request, for as long as data keeps arriving. Returns `None` if the rate
    /// falls below `MIN_RATE` during a period of `limit`.
    pub async fn message<T>(&self, limit: Duration, message: impl Future<Output = T>) -> Option<T> {
        let received = || {
            self.0
                .as_ref()
                .map_or(0, |charged| charged.received.load(Ordering::Relaxed))
        };
        let mut message = std::pin::pin!(message);
        loop {
            let before = received();
            match tokio::time::timeout(limit, &mut message).await {
                Ok(message) => return Some(message),
                Err(_) if (received() - before) as f64 > limit.as_secs_f64() * f64::from(MIN_RATE) => {}
                Err(_) => return None,
            }
        }
    }

    fn add_message(&self, length: usize) -> Result<(), Status> {
        let Some(charged) = &self.0 else { return Ok(()) };
        match length.saturating_sub(charged.largest_message.fetch_max(length, Ordering::Relaxed)) {
            0 => Ok(()),
            // Reserve twice the amount, because the receive buffer doubles when it grows.
            more => self.add(2 * more),
        }
    }
}

/// Wraps the gRPC services of a port with the memory and message size checks.
pub(crate) struct Admission {
    pub routes: Routes,
    pub memory: Shares,
    /// The time limit for receiving a request that contains no block data.
    pub timeout: Duration,
}

impl Handler for Admission {
    fn call(&self, mut request: http::Request<Body>) -> connections::Answer {
        let connection = request.extensions().get::<Arc<Connection>>();
        if let Some(caller) = connection.and_then(|connection| connection.caller()).cloned() {
            request.extensions_mut().insert(caller);
        }
        // Calls that upload blocks get no timeout here, because their services apply their own.
        let (bytes, max_message, timeout) = match request.uri().path() {
            "/dfs_project.DataServerService/WriteBlock" => (CALL, MAX_PIECE, None),
            "/minfs.blocks.Blocks/Write" => (CALL, MAX_BATCH, None),
            path if path.starts_with("/grpc.reflection.") => (REFLECTION, MAX_REQUEST, Some(self.timeout)),
            _ => (CALL, MAX_REQUEST, Some(self.timeout)),
        };
        let charge = match self.memory.take(Party::of(request.extensions().get()), bytes) {
            Ok(share) => Charge::new(share),
            Err(status) => return Box::pin(async { Ok(status.into_http()) }),
        };
        request.extensions_mut().insert(charge.clone());
        let patience = grpc_timeout(request.headers()).unwrap_or(Duration::MAX);
        let answer = self.routes.call(request.map(|body| {
            Body::new(Messages {
                body,
                charge: charge.clone(),
                max_message,
                timeout,
                timer: None,
                prefix: Vec::with_capacity(PREFIX),
                left: 0,
            })
        }));
        Box::pin(async move {
            match tokio::time::timeout(patience, answer).await {
                Ok(answer) => Ok(answer?.map(|body| Body::new(ChargedBody { body, charge }))),
                // Use the same status that tonic's client reports when its own timer fires first.
                Err(_) => Ok(Status::cancelled("Timeout expired").into_http()),
            }
        })
    }
}

/// A request body that checks the size of each gRPC message, and reserves memory for it.
struct Messages {
    body: Body,
    charge: Charge,
    max_message: usize,
    timeout: Option<Duration>,
    /// The timer for `timeout`. It starts when the body first has to wait for data from the client.
    timer: Option<Pin<Box<Sleep>>>,
    /// The part of the next message's prefix that has arrived so far.
    prefix: Vec<u8>,
    /// The number of bytes of the current message that have not arrived yet.
    left: usize,
}

impl Messages {
    /// Checks the size of each message that begins in `data`, and reserves memory for it.
    fn admit(&mut self, mut data: &[u8]) -> Result<(), Status> {
        if let Some(charged) = &self.charge.0 {
            charged.received.fetch_add(data.len(), Ordering::Relaxed);
        }
        loop {
            let skipped = self.left.min(data.len());
            self.left -= skipped;
            data = &data[skipped..];
            let (prefix, rest) = data.split_at((PREFIX - self.prefix.len()).min(data.len()));
            self.prefix.extend(prefix);
            data = rest;
            let [_, a, b, c, d] = self.prefix[..] else {
                return Ok(());
            };
            self.prefix.clear();
            self.left = u32::from_be_bytes([a, b, c, d]) as usize;
            if self.left > self.max_message {
                return Err(Status::invalid_argument(format!(
                    "a message has {} bytes, at most {} are possible",
                    self.left, self.max_message
                )));
            }
            self.charge.add_message(self.left)?;
        }
    }
}

impl HttpBody for Messages {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        match (Pin::new(&mut self.body).poll_frame(cx), self.timeout) {
            (Poll::Ready(Some(Ok(frame))), _) => {
                let admitted = frame.data_ref().map_or(Ok(()), |data| self.admit(data));
                Poll::Ready(Some(admitted.map(|()| frame)))
            }
            (Poll::Pending, Some(timeout)) => {
                let timer = self.timer.get_or_insert_with(|| Box::pin(sleep(timeout)));
                ready!(timer.as_mut().poll(cx));
                // Do not use `CANCELLED`, which tonic would treat as a normal end of the request.
                let late = format!("the request was not complete after {timeout:?}");
                Poll::Ready(Some(Err(Status::deadline_exceeded(late))))
            }
            (other, _) => other,
        }
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}

/// A response body that keeps the call's memory reserved until its bytes have been sent.
struct ChargedBody {
    body: Body,
    charge: Charge,
}

/// Response bytes that keep the call's memory reserved. They can remain in the connection's buffers after the response
/// body has ended.
struct Unsent {
    data: Bytes,
    _charge: Charge,
}

impl AsRef<[u8]> for Unsent {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

impl HttpBody for ChargedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        let _charge = self.charge.clone();
        let charged = |data| Bytes::from_owner(Unsent { data, _charge });
        Poll::Ready(frame.map(|frame| Ok(frame?.map_data(charged))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}
