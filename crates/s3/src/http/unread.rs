//! Closes the connection when a request is answered before its body has been read.
//!
//! A client that sent `Expect: 100-continue` and is refused never sends the body, but other clients send it anyway. The
//! gateway then cannot tell whether the next bytes are the body or the next request, so the response ends the
//! connection (RFC 9110, section 10.1.1).

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use bytes::Bytes;
use http::header::{CONNECTION, EXPECT};
use http::{HeaderValue, Request};
use hyper::body::{Body, Frame, Incoming, SizeHint};
use s3s::HttpResponse;

/// Calls `answer` for the request, and adds `Connection: close` to the response if part of the request body may be
/// unread.
pub(crate) async fn close_if_unread<F: Future<Output = HttpResponse>>(
    request: Request<Incoming>,
    answer: impl FnOnce(Request<s3s::Body>) -> F,
) -> HttpResponse {
    let has_content = !request.body().is_end_stream();
    let is_begun = Arc::new(AtomicBool::new(false));
    // A request with an empty body gets no `100 Continue`. If the connection stayed open, boto3 would then wait for a
    // second response to its next request.
    let waits_in_vain = !has_content && request.headers().contains_key(EXPECT);
    let watched = |content| {
        s3s::Body::http_body(Watched {
            content,
            is_begun: is_begun.clone(),
        })
    };
    let mut answer = answer(request.map(watched)).await;
    let is_read = is_begun.load(Ordering::Relaxed) && answer.status().is_success();
    if has_content && !is_read || waits_in_vain {
        answer
            .headers_mut()
            .insert(CONNECTION, HeaderValue::from_static("close"));
    }
    answer
}

/// A request body that records whether reading has begun.
struct Watched {
    content: Incoming,
    is_begun: Arc<AtomicBool>,
}

impl Body for Watched {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<hyper::Result<Frame<Bytes>>>> {
        self.is_begun.store(true, Ordering::Relaxed);
        Pin::new(&mut self.content).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.content.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.content.size_hint()
    }
}
