//! What a handler knows beside the request.

use std::sync::Arc;

use http::{HeaderMap, header};

use crate::handlers::fields::url_encoded;
use crate::settings::Settings;
use crate::store::session::Session;

/// Who calls, and which gateway.
pub(crate) struct Call {
    pub(crate) session: Session,
    pub(crate) settings: Arc<Settings>,
    /// The host of the request names the bucket: `photos.localhost`.
    pub(crate) is_virtual_host: bool,
}

impl Call {
    /// Where an object is, on the host of the request with these headers.
    pub(crate) fn url_of(&self, headers: &HeaderMap, bucket: &str, key: &str) -> Option<String> {
        let host = headers.get(header::HOST)?.to_str().ok()?;
        let scheme = self.session.client().options().tls.mode().http_scheme();
        let key = url_encoded(key);
        Some(match self.is_virtual_host {
            true => format!("{scheme}://{host}/{key}"),
            false => format!("{scheme}://{host}/{bucket}/{key}"),
        })
    }
}

/// The answer to a form sends the browser to another page.
#[derive(Clone)]
pub(crate) struct Redirects;
