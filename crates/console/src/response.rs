//! Builds HTTP responses: pages in the common layout, redirects, and the security headers.

use askama::Template;
use bytes::Bytes;
use futures::{Stream, StreamExt};
use http::StatusCode;
use http::header::{self, HeaderName, HeaderValue};
use http_body::Frame;
use http_body_util::{Full, StreamBody};
use minfs_daemon::connections::http1;

use crate::failure::{Failure, Result};
use crate::place::PageLocation;
use crate::text::{Icon, shown};

pub(crate) type Response = http::Response<http1::Body>;

/// The content security policy of all pages: only the console's own files can run or load, and no other site can embed
/// a page in a frame.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; media-src 'self'; \
                      frame-src 'self'; connect-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'";

pub(crate) const HTML: &str = "text/html; charset=utf-8";

/// The signed-in user, as the page layout needs it.
#[derive(Clone, Debug)]
pub(crate) struct Viewer {
    pub user: String,
    pub is_administrator: bool,
    /// The anti-forgery (CSRF) token, which every modifying request must carry.
    pub token: String,
}

#[derive(Template)]
#[template(path = "layout.html")]
struct Layout<'a> {
    viewer: Option<&'a Viewer>,
    section: &'a str,
    title: &'a str,
    content: &'a str,
}

#[derive(Template)]
#[template(path = "failure.html")]
struct FailurePage<'a> {
    failure: &'a Failure,
    what: &'a str,
    folder: Option<PageLocation>,
}

/// Wraps `content`, the HTML that a template has rendered, in the common page layout.
pub(crate) fn page(viewer: Option<&Viewer>, section: &str, title: &str, content: &str) -> Result<Response> {
    let layout = Layout {
        viewer,
        section,
        title,
        content,
    };
    Ok(whole(HTML, layout.render()?))
}

/// Renders an error page. `folder` is a folder that the page links to, so that the user can continue there.
pub(crate) fn failed(viewer: Option<&Viewer>, failure: &Failure, folder: Option<PageLocation>) -> Response {
    let what = &shown(&failure.what);
    let content = FailurePage {
        failure,
        what,
        folder,
    }
    .render()
    .unwrap_or_default();
    let mut response = page(viewer, "", failure.title(), &content).unwrap_or_else(|_| empty(failure.status));
    *response.status_mut() = failure.status;
    response
}

pub(crate) fn whole(content_type: &str, content: impl Into<Bytes>) -> Response {
    let mut response = Response::new(http1::boxed(Full::new(content.into())));
    set(&mut response, header::CONTENT_TYPE, content_type);
    response
}

/// Returns a streaming response. An error in `pieces` closes the connection, so that the browser does not mistake a
/// partial download for a complete one.
pub(crate) fn streamed(pieces: impl Stream<Item = std::io::Result<Bytes>> + Send + 'static) -> Response {
    Response::new(http1::boxed(StreamBody::new(
        pieces.map(|piece| piece.map(Frame::data)),
    )))
}

pub(crate) fn empty(status: StatusCode) -> Response {
    let mut response = Response::new(http1::boxed(Full::new(Bytes::new())));
    *response.status_mut() = status;
    response
}

pub(crate) fn redirect(to: &str) -> Response {
    let mut response = empty(StatusCode::SEE_OTHER);
    set(&mut response, header::LOCATION, to);
    response
}

/// Sets a response header. An invalid value, such as one with a line break, is skipped.
pub(crate) fn set(response: &mut Response, name: HeaderName, value: &str) {
    if let Ok(value) = HeaderValue::from_bytes(value.as_bytes()) {
        response.headers_mut().insert(name, value);
    }
}

/// Adds the default security and caching headers, except those that the response has already set.
pub(crate) fn secure(response: &mut Response) {
    for (name, value) in [
        ("content-security-policy", POLICY),
        ("x-content-type-options", "nosniff"),
        ("referrer-policy", "same-origin"),
        ("cross-origin-resource-policy", "same-origin"),
        ("cache-control", "no-store"),
    ] {
        response
            .headers_mut()
            .entry(name)
            .or_insert(HeaderValue::from_static(value));
    }
}
