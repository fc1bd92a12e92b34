//! Tracks and limits the responses that clients have not read yet.
//!
//! A response stays in memory until its last byte is written to the socket, however slowly the client reads. So each
//! response buffer owns the things that must be released at that moment: the request's permit, a share of the byte
//! limits, and a marker of the time period in which the buffer was created. From the markers that are still alive, the
//! connection's timeouts can tell how long a response has been waiting.

use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http_body::Frame;
use tokio::sync::OwnedSemaphorePermit;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::HeaderMap;

use super::budget::{ByteBudget, KIB};
use super::fairness::{FairBudget, Share, Tenant};

/// Limits on the bytes of responses that are built but not yet sent. A single response that is larger than a limit is
/// allowed, and uses up that whole limit.
#[derive(Clone, Copy, Debug)]
pub struct ResponseLimits {
    /// The limit for one connection, in bytes.
    pub per_connection: usize,
    /// The limit for all connections together, in bytes. Tenants share it as a [`FairBudget`].
    pub total: usize,
}

/// Holds a request's permit until the response is sent. It travels in the response's extensions.
#[derive(Clone, Debug)]
pub struct UntilSent {
    _permit: Arc<dyn std::fmt::Debug + Send + Sync>,
    tenant: Tenant,
}

impl UntilSent {
    /// Wraps `permit`. The bytes of the response are charged to `tenant`.
    pub fn new(permit: impl std::fmt::Debug + Send + Sync + 'static, tenant: Tenant) -> Self {
        let _permit = Arc::new(permit);
        UntilSent { _permit, tenant }
    }
}

/// The unsent responses of all connections.
pub(super) struct AllConnections {
    total: FairBudget,
    per_connection: usize,
}

impl AllConnections {
    pub(super) fn new(limits: ResponseLimits) -> Self {
        AllConnections {
            total: FairBudget::new(limits.total),
            per_connection: limits.per_connection,
        }
    }

    /// Creates the tracker of unsent responses for a new connection.
    pub(super) fn connection(&self) -> PerConnection {
        PerConnection {
            total: self.total.clone(),
            own: ByteBudget::new(self.per_connection),
            periods: Arc::default(),
        }
    }
}

/// The unsent responses of one connection.
#[derive(Clone, Debug)]
pub(super) struct PerConnection {
    total: FairBudget,
    own: ByteBudget,
    periods: Arc<Mutex<Periods>>,
}

/// Reference-counted markers for the current and the previous timeout period. Every unsent response holds the marker of
/// the period in which it was created, so the reference counts show whether old responses are still waiting.
#[derive(Debug, Default)]
struct Periods {
    present: Arc<()>,
    previous: Weak<()>,
}

impl PerConnection {
    /// Whether a response waits to be sent.
    pub(super) fn any_unsent(&self) -> bool {
        let periods = self.periods.lock().unwrap_or_else(PoisonError::into_inner);
        Arc::strong_count(&periods.present) > 1 || periods.previous.strong_count() > 0
    }

    /// Starts a new period. Returns `true` if a response is overdue, which means that it has stayed unsent throughout
    /// the period that just ended.
    pub(super) fn next_period(&self) -> bool {
        let mut periods = self.periods.lock().unwrap_or_else(PoisonError::into_inner);
        let overdue = periods.previous.strong_count() > 0;
        let ended = std::mem::take(&mut periods.present);
        periods.previous = Arc::downgrade(&ended);
        overdue
    }

    fn marker(&self) -> Arc<()> {
        let periods = self.periods.lock().unwrap_or_else(PoisonError::into_inner);
        periods.present.clone()
    }
}

/// A buffer of unsent response bytes, with the resources that are released when the buffer is dropped.
struct Unsent {
    bytes: Bytes,
    _marker: Arc<()>,
    _shares: (OwnedSemaphorePermit, Share),
    _permit: Option<UntilSent>,
}

impl AsRef<[u8]> for Unsent {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// The body of a response. It ends with `RESOURCE_EXHAUSTED` when too many bytes wait to be sent.
pub(super) struct ResponseBody {
    body: Body,
    connection: PerConnection,
    permit: Option<UntilSent>,
    refused: bool,
}

impl ResponseBody {
    pub(super) fn new(body: Body, connection: PerConnection, permit: Option<UntilSent>) -> Self {
        ResponseBody {
            body,
            connection,
            permit,
            refused: false,
        }
    }

    /// Wraps `bytes` so that they count against the limits until they are dropped. Returns `None` if a limit is
    /// reached.
    fn count(&self, bytes: Bytes) -> Option<Bytes> {
        let tenant = self.permit.as_ref().map(|permit| permit.tenant);
        let PerConnection { own, total, .. } = &self.connection;
        let shares = (
            own.try_take(bytes.len())?,
            total.try_take(tenant.unwrap_or_default(), bytes.len().next_multiple_of(KIB))?,
        );
        Some(Bytes::from_owner(Unsent {
            bytes,
            _marker: self.connection.marker(),
            _shares: shares,
            _permit: self.permit.clone(),
        }))
    }
}

impl http_body::Body for ResponseBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if self.refused {
            return Poll::Ready(None);
        }
        let frame = match ready!(Pin::new(&mut self.body).poll_frame(cx)) {
            Some(Ok(frame)) => frame,
            ended => return Poll::Ready(ended),
        };
        let bytes = match frame.into_data() {
            Ok(bytes) if !bytes.is_empty() => bytes,
            Ok(empty) => return Poll::Ready(Some(Ok(Frame::data(empty)))),
            Err(other) => return Poll::Ready(Some(Ok(other))),
        };
        Poll::Ready(Some(Ok(match self.count(bytes) {
            Some(bytes) => Frame::data(bytes),
            None => {
                self.refused = true;
                status_trailers(&Status::resource_exhausted("too many responses wait to be read"))
            }
        })))
    }

    fn is_end_stream(&self) -> bool {
        self.refused || self.body.is_end_stream()
    }
}

/// The last frame of a response that ends with `status`.
pub(super) fn status_trailers(status: &Status) -> Frame<Bytes> {
    let mut trailers = HeaderMap::new();
    // `add_header` fails only if the message cannot be put into a header. Our messages are plain text, so it succeeds.
    let _ = status.add_header(&mut trailers);
    Frame::trailers(trailers)
}

#[cfg(test)]
mod tests {
    use tokio::sync::Semaphore;

    use super::*;

    fn connection(bytes: usize) -> PerConnection {
        AllConnections::new(ResponseLimits {
            per_connection: bytes,
            total: bytes,
        })
        .connection()
    }

    #[test]
    fn a_response_is_overdue_after_a_whole_period() {
        let connection = connection(KIB);
        assert!(!connection.any_unsent());
        let first = connection.marker();
        assert!(connection.any_unsent());
        assert!(!connection.next_period());
        assert!(connection.any_unsent());
        let second = connection.marker();
        assert!(connection.next_period(), "the first is still unsent");
        drop(first);
        assert!(connection.any_unsent());
        drop(second);
        assert!(!connection.any_unsent());
        assert!(!connection.next_period());
    }

    #[test]
    fn bytes_count_until_the_last_of_them_is_dropped() {
        let all = AllConnections::new(ResponseLimits {
            per_connection: 2 * KIB,
            total: 3 * KIB,
        });
        let response =
            |connection: &PerConnection| ResponseBody::new(Body::empty(), connection.clone(), None);
        let one = all.connection();
        let other = all.connection();
        let mut first = response(&one).count(Bytes::from(vec![7; KIB + 1])).unwrap();
        assert!(
            response(&one).count(Bytes::from_static(b"x")).is_none(),
            "the limit of the connection"
        );
        let small = response(&other).count(Bytes::from_static(b"x")).unwrap();
        assert!(
            response(&other).count(Bytes::from_static(b"x")).is_none(),
            "the limit of all connections"
        );
        let rest = first.split_off(KIB);
        drop(first);
        assert!(response(&one).count(Bytes::from_static(b"x")).is_none());
        drop(rest);
        drop(small);
        let huge = response(&one).count(Bytes::from(vec![7; 100 * KIB]));
        assert!(huge.is_some(), "a larger response takes the whole limit");
        assert!(response(&other).count(Bytes::from_static(b"x")).is_none());
        drop(huge);
        assert!(response(&other).count(Bytes::from_static(b"x")).is_some());
    }

    #[test]
    fn a_request_counts_until_its_response_is_sent() {
        let connection = connection(KIB);
        let requests = Arc::new(Semaphore::new(1));
        let permit = requests.clone().try_acquire_owned().unwrap();
        let response = ResponseBody::new(
            Body::empty(),
            connection,
            Some(UntilSent::new(permit, Tenant::default())),
        );
        let bytes = response.count(Bytes::from_static(b"bytes")).unwrap();
        drop(response);
        assert_eq!(requests.available_permits(), 0);
        drop(bytes);
        assert_eq!(requests.available_permits(), 1);
    }
}
