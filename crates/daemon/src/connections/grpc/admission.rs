//! Admission control: a layer in front of a gRPC service that refuses calls or limits their memory and time.
//!
//! Both ports of a MetaServer use this layer, each with its own [`AdmissionPolicy`]. The gateway actor supplies the
//! policy for the client port, and `raft` supplies the policy for the peer port.
//!
//! Invariants: a refusal is sent at once, before the request's message is read. An admitted call is answered by its
//! deadline. It counts as in flight until its response is sent, and the connection's timeouts limit how long sending
//! can take.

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
use tonic::codegen::http::{Request, Response};
use tonic::codegen::{BoxFuture, Context, Poll, Service};
use tonic::server::NamedService;

use super::encoded::Replacement;
use super::requests::{MemoryShare, MessageLimits, OneMessage};
use super::responses::{UntilSent, status_trailers};

/// Decides which calls are admitted, and sets the limits of each admitted call.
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

/// The limits of one admitted call.
#[derive(Debug)]
pub struct CallLimits {
    /// The call's slot among the calls in flight. The slot is held until the response is sent.
    pub permit: UntilSent,
    /// The limits for the request's message, or `None` if the request is a stream of messages.
    pub message: Option<MessageLimits>,
    /// When the service must have answered. `None` for a stream that may stay open.
    pub deadline: Option<Instant>,
    /// Whether the whole response must be finished by the deadline. Otherwise the response only has to begin by then.
    pub whole_response: bool,
}

/// A gRPC service whose calls an [`AdmissionPolicy`] admits.
#[derive(Clone, Debug)]
pub struct Limited<S, P> {
    service: S,
    /// Each call clones the service, and a policy can have many parts.
    policy: Arc<P>,
}

impl<S, P> Limited<S, P> {
    /// Puts `policy` in front of `service`.
    pub fn new(service: S, policy: P) -> Self {
        Limited {
            service,
            policy: Arc::new(policy),
        }
    }
}

impl<S: NamedService, P> NamedService for Limited<S, P> {
    const NAME: &'static str = S::NAME;
}

impl<S, P> Service<Request<Body>> for Limited<S, P>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible>,
    S::Future: Send + 'static,
    P: AdmissionPolicy + Send + Sync + 'static,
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
            // Release the message's memory budget: by this point the message has been decoded or dropped.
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
