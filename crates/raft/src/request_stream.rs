//! Requests to one peer and their responses, one at a time, on a gRPC stream that stays open.
//!
//! Every linearizable read needs such a request: openraft's client for heartbeats has one stream, and a follower that
//! asks the leader for read indexes has another. A message on an open stream costs both nodes about half of what a unary
//! call costs (decision 0011).
//!
//! Invariant: one request is under way at a time, and no response is taken for that of another request. A stream whose
//! request got no response, also because the caller stopped waiting, is never used again.

use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Response, Status, Streaming};

/// The maximum number of requests in flight on one stream.
const UNDER_WAY: usize = 1;

/// An open stream without a request under way.
pub struct RequestStream<Q, A> {
    requests: mpsc::Sender<Q>,
    responses: Streaming<A>,
}

impl<Q, A> RequestStream<Q, A> {
    /// Opens a stream. `call` receives the outgoing stream of requests, and must start the gRPC call with it.
    ///
    /// # Errors
    /// Returns the status with which `call` failed.
    pub async fn open(
        call: impl AsyncFnOnce(ReceiverStream<Q>) -> Result<Response<Streaming<A>>, Status>,
    ) -> Result<Self, Status> {
        let (requests, outgoing) = mpsc::channel(UNDER_WAY);
        let responses = call(ReceiverStream::new(outgoing)).await?.into_inner();
        Ok(RequestStream { requests, responses })
    }

    /// Sends a request and waits for its response. This consumes the stream and returns it with the response, so that a
    /// cancelled call drops the stream instead of leaving an unread response in it.
    ///
    /// # Errors
    /// The status that the peer returns. `UNAVAILABLE` when it has closed the stream.
    pub async fn send(mut self, request: Q) -> Result<(A, Self), Status> {
        let closed = || Status::unavailable("the peer has closed the stream");
        self.requests.send(request).await.map_err(|_| closed())?;
        let response = self.responses.message().await?.ok_or_else(closed)?;
        Ok((response, self))
    }
}

/// Sends a request on the stream `open`. If there is none, or it fails, sends the request on the new stream that
/// `reopen` opens: the peer may have restarted. So the peer may get the request twice.
///
/// # Errors
/// Fails if the new stream cannot be opened, or if the request fails on it.
pub async fn send_or_reopen<Q: Clone, A>(
    open: Option<RequestStream<Q, A>>,
    reopen: impl Future<Output = Result<RequestStream<Q, A>, Status>>,
    request: Q,
) -> Result<(A, RequestStream<Q, A>), Status> {
    if let Some(open) = open
        && let Ok(done) = open.send(request.clone()).await
    {
        return Ok(done);
    }
    reopen.await?.send(request).await
}
