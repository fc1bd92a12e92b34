//! What a handler knows beside the request.

use std::sync::Arc;

use http::{HeaderMap, header};

use crate::handlers::fields::url_encoded;
use crate::memory::Reserved;
use crate::settings::Settings;
use crate::store::objects::Object;
use crate::store::session::Session;

/// Who calls, and which gateway.
pub(crate) struct Call {
    pub(crate) session: Session,
    pub(crate) settings: Arc<Settings>,
    /// For the work and the answer.
    pub(crate) memory: Reserved,
    /// The host of the request names the bucket: `photos.localhost`.
    pub(crate) is_virtual_host: bool,
}

/// The memory for the addresses and the ticket of a block, in bytes.
const BYTES_PER_BLOCK: usize = 1024;

/// The memory of each request has room for so many blocks.
const USUAL_BLOCKS: usize = 32;

impl Call {
    /// Reserves memory for the list of an object's blocks and their extents.
    ///
    /// # Errors
    /// `SlowDown`
    pub(crate) fn reserve_for(&self, object: &Object) -> s3s::S3Result<()> {
        let blocks = object.opened.iter().flat_map(|opened| opened.blocks());
        let (mut count, mut contents) = (0_usize, 0);
        for block in blocks {
            let stored = block.extents.iter().filter_map(|extent| extent.stored.as_ref());
            contents += stored.map(|stored| stored.content.len()).sum::<usize>();
            count += 1 + block.extents.len();
        }
        self.memory
            .grow(count.saturating_sub(USUAL_BLOCKS) * BYTES_PER_BLOCK + contents)
    }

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

/// The content of a form.
#[derive(Clone)]
pub(crate) struct FormFile(pub(crate) bytes::Bytes);
