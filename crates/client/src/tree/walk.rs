//! Walks a tree in depth-first order and reads many directories at once, for the command line and the console.
//!
//! The order of the output is that of a simple depth-first walk: a directory, then each subdirectory with
//! everything below it. The next directories in this order are read ahead. Memory is limited by the
//! directories between the root and the current one, and by the directories that are read ahead.

use std::collections::HashMap;
use std::task::{Poll, ready};

use futures::stream::{self, FuturesUnordered};
use futures::{FutureExt, Stream, StreamExt};

/// Visits `root` and every directory that a visit returns, `jobs` at a time, and yields the outputs and errors of the
/// visits in depth-first order. With one job, nothing is read ahead.
///
/// A visit returns its output and the subdirectories, in order. To keep little in memory, a visit can read only a part
/// of a directory, and return the rest like another subdirectory.
pub fn walk<D, T, E, Fut>(
    root: D,
    jobs: usize,
    visit: impl Fn(D) -> Fut,
) -> impl Stream<Item = Result<T, E>> + Unpin
where
    Fut: Future<Output = Result<(T, Vec<D>), E>>,
{
    // A directory becomes `None` when its visit starts, and keeps its position until its output is yielded.
    let mut stack = vec![Some(root)];
    let mut running = FuturesUnordered::new();
    let mut finished = HashMap::<usize, Fut::Output>::new();
    stream::poll_fn(move |cx| {
        while let Some(due) = stack.len().checked_sub(1) {
            for (position, slot) in stack.iter_mut().enumerate().rev().take(jobs.max(1)) {
                // Always start the directory whose output is due next, even if read-ahead has used up all `jobs`.
                if position != due && running.len() >= jobs {
                    break;
                }
                if let Some(directory) = slot.take() {
                    running.push(visit(directory).map(move |visited| (position, visited)));
                }
            }
            if let Some(visited) = finished.remove(&due) {
                stack.pop();
                let (output, below) = visited?;
                stack.extend(below.into_iter().rev().map(Some));
                return Poll::Ready(Some(Ok(output)));
            }
            finished.extend(ready!(running.poll_next_unpin(cx)));
        }
        Poll::Ready(None)
    })
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[tokio::test]
    async fn a_walk_respects_its_job_limit() {
        let running = Cell::new(0);
        let most = Cell::new(0);
        let visit = async |depth: u32| {
            running.set(running.get() + 1);
            most.set(most.get().max(running.get()));
            tokio::task::yield_now().await;
            running.set(running.get() - 1);
            let subdirectories = if depth < 5 { 4 } else { 0 };
            Ok::<_, ()>((depth, vec![depth + 1; subdirectories]))
        };
        let seen: Vec<_> = walk(0, 2, visit).collect().await;
        assert_eq!(seen.len(), 1 + 4 + 16 + 64 + 256 + 1024);
        assert_eq!(seen[..8], [0, 1, 2, 3, 4, 5, 5, 5].map(Ok));
        assert!((2..=3).contains(&most.get()), "{}", most.get());
    }

    #[tokio::test]
    async fn an_error_keeps_its_place_in_the_order() {
        let visit = async |directory: u32| match directory {
            0 => Ok((0, vec![1, 3])),
            1 => Ok((1, vec![2])),
            2 => Ok((2, Vec::new())),
            _ => Err("no"),
        };
        let seen: Vec<_> = walk(0, 4, visit).collect().await;
        assert_eq!(seen, [Ok(0), Ok(1), Ok(2), Err("no")]);
    }
}
