//! A pool of threads that serve connections.
//!
//! Most of a request's CPU time goes into HTTP/2. On a machine with enough CPUs, these threads take over that work from
//! the single thread that runs the MetaServer's actors. Each connection stays on one thread.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::{io, thread};

use tokio::net::TcpStream;
use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;

/// The largest useful number of connection threads. The single thread that runs the actors cannot keep more of them
/// busy.
const MAX_THREADS: usize = 8;

/// The minimum number of CPUs for using connection threads. With fewer CPUs, they would only compete with the thread
/// that runs the actors.
const MIN_PROCESSORS: usize = 4;

/// A set of threads, each with its own Tokio runtime. Dropping the set stops the threads and cancels their tasks.
pub struct Threads {
    handles: Vec<Handle>,
    next: AtomicUsize,
    _ends: Vec<oneshot::Sender<()>>,
}

impl Threads {
    /// Returns an empty pool. Connections are then served on the runtime that accepts them.
    pub fn none() -> Self {
        Threads {
            handles: Vec::new(),
            next: AtomicUsize::new(0),
            _ends: Vec::new(),
        }
    }

    /// Starts `count` threads, called `name-0`, `name-1` and so on.
    ///
    /// # Errors
    /// The system has no thread or no file descriptor left.
    pub fn start(count: usize, name: &str) -> io::Result<Self> {
        let mut threads = Threads::none();
        for n in 0..count {
            let runtime = Builder::new_current_thread().enable_all().build()?;
            let (end, ended) = oneshot::channel::<()>();
            threads.handles.push(runtime.handle().clone());
            threads._ends.push(end);
            thread::Builder::new()
                .name(format!("{name}-{n}"))
                .spawn(move || {
                    // Ends when the sender is dropped. Nothing is ever sent.
                    let _ = runtime.block_on(ended);
                })?;
        }
        Ok(threads)
    }

    /// The best number of threads for a node with this many processors: half as many, or none on a small machine. See
    /// `docs/design/scaling.md`.
    pub fn count_for(processors: usize) -> usize {
        match processors {
            0..MIN_PROCESSORS => 0,
            more => (more / 2).min(MAX_THREADS),
        }
    }

    /// Runs `serve` with the socket on the next thread, round robin. Closes the socket when it cannot move there.
    pub(super) fn spawn<F>(&self, socket: TcpStream, serve: impl FnOnce(TcpStream) -> F + Send + 'static)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let turn = self.next.fetch_add(1, Ordering::Relaxed);
        let Some(thread) = self.handles.get(turn % self.handles.len().max(1)) else {
            tokio::spawn(serve(socket));
            return;
        };
        // The socket must be registered with the runtime of the thread that reads it.
        let Ok(socket) = socket.into_std() else {
            return;
        };
        thread.spawn(async move {
            if let Ok(socket) = TcpStream::from_std(socket) {
                serve(socket).await;
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_small_machine_gets_no_further_threads() {
        let counts = [1, 2, 3, 4, 6, 8, 16, 128].map(Threads::count_for);
        assert_eq!(counts, [0, 0, 0, 2, 3, 4, 8, 8]);
    }
}
