//! Admission: the layer in front of a gRPC service that limits what each call may take.
//!
//! Both ports of a MetaServer use it. Each brings its own [`AdmissionPolicy`]: the clients' port that of the gateway, the
//! peers' port that of `raft`.
//!
//! Invariants: a call that is refused is refused at once, before its message is read. A call that is admitted is
//! answered before its deadline. It counts until its response is sent; the connection's timeouts bound how long
//! that takes.

use std::convert::Infallible;
use std::future::ready;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use http_body::Frame;
use tokio::time::{Sleep, sleep_until, timeout_at};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{HeaderMap, Request, Response};
use tonic::codegen::{BoxFuture, Context, Poll, Service};
use tonic::server::NamedService;

use super::budget::ByteBudget;
use super::encoded::Replacement;
use super::requests::{MemoryShare, OneMessage};
use super::responses::UntilSent;

/// Decides which calls are admitted, and what each may take.
pub trait AdmissionPolicy {
    /// How long a client may take to read a large [`Encoded`](super::encoded::Encoded) response, which holds memory meanwhile.
    const LARGE_RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);

    /// Admits or refuses a call by its path, headers and extensions. The body is not read yet.
    ///
    /// # Errors
    /// The status that the refused caller gets.
    fn admit(&self, request: &mut Request<Body>) -> Result<CallLimits, Status>;

    /// The status of a call that missed its deadline.
    fn deadline_exceeded(&self) -> Status;
}

/// What one admitted call may take.
#[derive(Debug)]
pub struct CallLimits {
    /// Its place among the calls that are under way. Held until the response is sent.
    pub permit: UntilSent,
    /// Limits of its message. `None` for a stream of messages.
    pub message: Option<MessageLimits>,
    /// When the service must have answered. `None` for a stream that may stay open.
    pub deadline: Option<Instant>,
    /// Whether the deadline holds for the end of the response, and not only for its begin.
    pub whole_response: bool,
}

/// What the message of a unary call may take.
#[derive(Clone, Debug)]
pub struct MessageLimits {
    /// Its largest size in bytes.
    pub max_bytes: usize,
    /// The memory that it shares with the other large messages.
    pub memory: ByteBudget,
    /// The part of it that the messages of its tenant may take. `None`: all.
    pub own_memory: Option<Arc<ByteBudget>>,
    /// More memory, for when a few tenants hold all of `memory`: the tenant's small part of it, and the whole. So tenants that
    /// announce messages and do not send them cannot hold up the others.
    pub reserve: Option<(Arc<ByteBudget>, ByteBudget)>,
}

/// A gRPC service whose calls an [`AdmissionPolicy`] admits.
#[derive(Clone, Debug)]
pub struct Limited<S, P> {
    service: S,
    policy: P,
}

impl<S, P> Limited<S, P> {
    /// Puts `policy` in front of `service`.
    pub fn new(service: S, policy: P) -> Self {
        Limited { service, policy }
    }
}

impl<S: NamedService, P> NamedService for Limited<S, P> {
    const NAME: &'static str = S::NAME;
}

impl<S, P> Service<Request<Body>> for Limited<S, P>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible>,
    S::Future: Send + 'static,
    P: AdmissionPolicy + Clone + Send + 'static,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<Response<Body>, Infallible>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.service.poll_ready(cx)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        let CallLimits {
            permit,
            message,
            deadline,
            whole_response,
        } = match self.policy.admit(&mut request) {
            Ok(limits) => limits,
            Err(refused) => return Box::pin(ready(Ok(refused.into_http()))),
        };
        let share = MemoryShare::default();
        let request = request.map(|body| match message {
            Some(limits) => Body::new(OneMessage::new(body, limits, share.clone())),
            None => body,
        });
        let response = self.service.call(request);
        let policy = self.policy.clone();
        Box::pin(async move {
            let response = match deadline {
                Some(deadline) => timeout_at(deadline.into(), response).await,
                None => Ok(response.await),
            };
            // The service has decoded the message, or it is dropped.
            drop(share);
            let mut response = match response {
                Ok(Ok(response)) => response,
                Err(_) => policy.deadline_exceeded().into_http(),
            };
            let mut deadline = deadline.filter(|_| whole_response);
            let replacement = response.extensions_mut().remove::<Replacement>();
            if let Some(body) = replacement.and_then(Replacement::into_body) {
                deadline = deadline.or(body
                    .is_large()
                    .then(|| Instant::now() + P::LARGE_RESPONSE_TIMEOUT));
                *response.body_mut() = Body::new(body);
            }
            if let Some(deadline) = deadline {
                let late = policy.deadline_exceeded();
                response = response.map(|body| Body::new(EndsInTime::new(body, deadline, late)));
            }
            response.extensions_mut().insert(permit);
            Ok(response)
        })
    }
}

/// A response body that ends with a status when its deadline passes.
struct EndsInTime {
    body: Body,
    deadline: Pin<Box<Sleep>>,
    late: Status,
    ended: bool,
}

impl EndsInTime {
    fn new(body: Body, deadline: Instant, late: Status) -> Self {
        EndsInTime {
            body,
            deadline: Box::pin(sleep_until(deadline.into())),
            late,
            ended: false,
        }
    }
}

impl http_body::Body for EndsInTime {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if self.ended {
            return Poll::Ready(None);
        }
        if self.deadline.as_mut().poll(cx).is_pending() {
            return Pin::new(&mut self.body).poll_frame(cx);
        }
        self.ended = true;
        Poll::Ready(Some(Ok(status_trailers(&self.late))))
    }

    fn is_end_stream(&self) -> bool {
        self.ended || self.body.is_end_stream()
    }
}

/// The last frame of a response that ends with `status`.
pub(super) fn status_trailers(status: &Status) -> Frame<Bytes> {
    let mut trailers = HeaderMap::new();
    // It fails only for a message that no header can hold. Our messages are plain text.
    let _ = status.add_header(&mut trailers);
    Frame::trailers(trailers)
}
