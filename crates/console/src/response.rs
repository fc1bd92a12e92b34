//! Answers: pages in their frame, redirects, and the headers that keep a browser safe.

use askama::Template;
use bytes::Bytes;
use futures::{Stream, StreamExt};
use http::StatusCode;
use http::header::{self, HeaderName, HeaderValue};
use http_body::Frame;
use http_body_util::{Full, StreamBody};
use minfs_daemon::connections::http1;

use crate::failure::{Failure, Result};
use crate::place::Place;
use crate::text::{Icon, shown};

pub(crate) type Response = http::Response<http1::Body>;

/// Only this console's own files run or load, and no other site can put a page into a frame.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; media-src 'self'; \
                      frame-src 'self'; connect-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'";

pub(crate) const HTML: &str = "text/html; charset=utf-8";

/// Who is signed in.
#[derive(Clone, Debug)]
pub(crate) struct Viewer {
    pub user: String,
    pub is_administrator: bool,
    /// Each change must carry it.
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
    folder: Option<Place>,
}

/// A whole page. `content` is what a template has made.
pub(crate) fn page(viewer: Option<&Viewer>, section: &str, title: &str, content: &str) -> Result<Response> {
    let layout = Layout {
        viewer,
        section,
        title,
        content,
    };
    Ok(whole(HTML, layout.render()?))
}

/// `folder`: where the user can go on.
pub(crate) fn failed(viewer: Option<&Viewer>, failure: &Failure, folder: Option<Place>) -> Response {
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

/// An error in `pieces` ends the connection, so that the browser does not keep a part as the whole.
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

/// A value with a line break is left out.
pub(crate) fn set(response: &mut Response, name: HeaderName, value: &str) {
    if let Ok(value) = HeaderValue::from_str(value) {
        response.headers_mut().insert(name, value);
    }
}

/// Adds the headers of all answers, unless this one has its own.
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
