//! Walks a tree in depth-first order and reads many directories at once.
//!
//! The order of the output is that of a simple depth-first walk: a directory, then each subdirectory with
//! everything below it. The next directories in this order are read ahead. Memory is limited by the
//! directories between the root and the current one, and by the directories that are read ahead.

use std::collections::HashMap;
use std::future::Future;
use std::ops::ControlFlow;

use futures::StreamExt;
use futures::stream::FuturesUnordered;

/// A directory on the stack. `directory` is `None` once its visit has started.
struct Slot<D> {
    id: u64,
    directory: Option<D>,
}

/// Visits `root` and every directory that a visit returns, at most `jobs` at a time. A visit returns its
/// output and the subdirectories, in order. `emit` receives the outputs in depth-first order and can stop the
/// walk.
///
/// # Errors
/// The first error of a visit, in depth-first order.
pub(crate) async fn in_order<D, T, E, F, Fut>(
    root: D,
    jobs: usize,
    visit: F,
    mut emit: impl FnMut(T) -> ControlFlow<()>,
) -> Result<(), E>
where
    F: Fn(D) -> Fut,
    Fut: Future<Output = Result<(T, Vec<D>), E>>,
{
    let mut stack = vec![Slot {
        id: 0,
        directory: Some(root),
    }];
    let mut ids = 1..;
    let mut running = FuturesUnordered::new();
    let mut finished = HashMap::new();
    let started = |id: u64, directory: D| {
        let visit = visit(directory);
        async move { (id, visit.await) }
    };
    while let Some(next) = stack.last_mut() {
        let id = next.id;
        // Always start the directory whose output is due next, even if read-ahead has used up all `jobs`.
        if let Some(directory) = next.directory.take() {
            running.push(started(id, directory));
        }
        let seen = loop {
            for slot in stack.iter_mut().rev().take(jobs) {
                if running.len() >= jobs {
                    break;
                }
                if let Some(directory) = slot.directory.take() {
                    running.push(started(slot.id, directory));
                }
            }
            if let Some(seen) = finished.remove(&id) {
                break seen;
            }
            if let Some((id, seen)) = running.next().await {
                finished.insert(id, seen);
            }
        };
        stack.pop();
        let (seen, below) = seen?;
        if emit(seen).is_break() {
            return Ok(());
        }
        let below = below.into_iter().zip(&mut ids);
        let below: Vec<_> = below
            .map(|(directory, id)| Slot {
                id,
                directory: Some(directory),
            })
            .collect();
        stack.extend(below.into_iter().rev());
    }
    Ok(())
}
