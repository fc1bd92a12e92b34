//! Streams a long result page by page. Each page is read in its own transaction, with limits on its number of names,
//! its work and its size.

use std::sync::Arc;

use futures::stream::{self, StreamExt};
use minfs_daemon::connections::{Share, UNCOUNTED};
use minfs_state::storage::tables::StateView;
use prost::Message;
use tonic::codegen::BoxStream;

use crate::gateway::backend::Backend;
use crate::gateway::call::Call;
use crate::gateway::scanner::ScanError;
use crate::gateway::status::{Failure, status_of};

/// The number of names in the first page, and in a page whose records are too large for `MANY`.
const FEW: usize = 64;

/// The usual number of names in each page after the first.
const MANY: usize = 1000;

/// A page ends once it reaches this many bytes, well below the 4 MiB that clients accept.
pub(super) const PAGE_BYTES: usize = 1 << 20;

/// Returns a stream of pages, of which the first begins at the cursor `first`. `read` receives a cursor and the maximum
/// number of names. It returns the page, and the cursor of the next page if there is one.
pub(super) fn pages<P, S>(
    backend: Arc<Backend>,
    asked_by: &Call,
    first: S,
    read: impl Fn(&StateView<'_>, S, usize) -> Result<(P, Option<S>), ScanError> + Send + Sync + 'static,
) -> BoxStream<P>
where
    P: Message + 'static,
    S: Clone + Send + Sync + 'static,
{
    let read = Arc::new(read);
    let trace = Arc::new(asked_by.trace());
    let tenant = asked_by.tenant;
    let session = asked_by.session;
    let start = (Some(first), FEW, backend.memory(asked_by));
    let pages = stream::try_unfold(start, move |(from, size, mut memory)| {
        let backend = backend.clone();
        let read = read.clone();
        let trace = trace.clone();
        async move {
            let Some(from) = from else {
                return Ok(None);
            };
            // A long listing can take longer than the timeout of one request, so each page gets its own deadline.
            let call = Call::of_tenant(tenant, backend.settings.request_timeout).reading_as(session);
            let scanner = &backend.scanner;
            let page = async {
                let many = match size {
                    FEW => None,
                    _ => {
                        // Let the thread send the previous page and read other requests. A yield in this task is not
                        // enough: it ends at the next poll, and hyper polls again as soon as it has taken a page.
                        let _ = tokio::spawn(tokio::task::yield_now()).await;
                        scanner
                            .scan_medium(&call, |view| read(view, from.clone(), size))
                            .await?
                    }
                };
                let (page, next) = match many {
                    Some(page) => page,
                    None => {
                        scanner
                            .scan(&call, move |view| read(view, from.clone(), FEW))
                            .await?
                    }
                };
                count_page(&mut memory, &page)?;
                Ok((page, next))
            };
            match page.await {
                Ok((page, next)) => Ok(Some((page, (next, MANY, memory)))),
                Err(failure) => {
                    backend.record_denial(&trace, &failure);
                    Err(status_of(failure, None))
                }
            }
        }
    });
    pages.boxed()
}

/// Grows the reservation `memory` to the size of `page`. The reservation must live until the stream ends, because tonic
/// keeps the buffer of the largest message until then.
pub(super) fn count_page(memory: &mut Share, page: &impl Message) -> Result<(), Failure> {
    match page.encoded_len() {
        ..=UNCOUNTED => Ok(()),
        bytes => Ok(memory.grow_to(bytes)?),
    }
}
