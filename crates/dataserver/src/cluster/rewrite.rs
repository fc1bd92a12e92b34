//! Rewrites (defragments) files on the leader's orders. The leader chooses files that are highly fragmented, or whose
//! block layout old clients cannot read.
//!
//! Invariant: one small file and one large file are rewritten at a time, each block by block. So a small file never
//! waits behind a large one.

use minfs_client::Client;
use minfs_client::files::{Files, TransferOptions};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::task::{JoinSet, spawn_blocking};

/// The largest file that each of the two rewrite workers accepts, in bytes. The leader never asks to rewrite a file
/// larger than `LARGEST`, but a file may grow after the request.
const SMALL: u64 = 256 << 20;
const LARGEST: u64 = 1 << 40;

/// The maximum number of files that wait for each rewrite worker. Further requests are dropped, which is safe because
/// the leader repeats them.
const MAX_WAITING: usize = 1024;

type Order = (Client, String);

/// A handle for queueing rewrite orders.
pub(crate) struct Rewriter {
    orders: mpsc::Sender<Order>,
}

impl Rewriter {
    /// Starts the workers in `tasks`.
    pub fn start(tasks: &mut JoinSet<()>) -> Self {
        let (orders, all) = mpsc::channel(MAX_WAITING);
        let (larger, large) = mpsc::channel(MAX_WAITING);
        tasks.spawn(work(all, SMALL, move |order| drop(larger.try_send(order))));
        tasks.spawn(work(large, LARGEST, |(_, path)| {
            log::info!("did not defragment {path}: it has more than {LARGEST} bytes");
        }));
        Rewriter { orders }
    }

    /// Queues the file at `path` for rewriting. Does nothing if `path` is empty.
    pub fn write_anew(&self, client: &Client, path: String) {
        if !path.is_empty() {
            drop(self.orders.try_send((client.clone(), path)));
        }
    }
}

/// Rewrites the queued files of up to `most` bytes, and passes larger files to `too_large`.
async fn work(mut orders: mpsc::Receiver<Order>, most: u64, too_large: impl Fn(Order)) {
    while let Some((client, path)) = orders.recv().await {
        // Get the size by opening the file: a DataServer is allowed to locate its blocks, but not to call `Stat`.
        let files = Files::new(client.clone(), TransferOptions::default());
        match files.open_paged(path.as_str()).await.map(|file| file.node().size) {
            Ok(size) if size > most => too_large((client, path)),
            Ok(_) => rewrite(client, path).await,
            Err(error) => log::info!("did not defragment {path}: {error}"),
        }
    }
}

async fn rewrite(client: Client, path: String) {
    let options = TransferOptions {
        jobs: 1,
        ..TransferOptions::default()
    };
    let files = Files::new(client, options);
    let runtime = Handle::current();
    // The future of a transfer must stay on one thread.
    let rewritten = spawn_blocking(move || match runtime.block_on(files.rewrite(&path)) {
        Ok(true) => log::info!("defragmented {path}"),
        Ok(false) => (),
        Err(error) => log::info!("did not defragment {path}: {error}"),
    });
    if let Err(ended) = rewritten.await {
        log::error!("a rewrite has failed: {ended}");
    }
}
