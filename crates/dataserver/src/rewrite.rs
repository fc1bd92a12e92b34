//! Writes files anew, as the leader orders: those that old clients cannot read, and those of many pieces.
//!
//! Invariant: one small and one large file are written at a time, one block of each. So no small file waits for a large one.

use minfs_client::Client;
use minfs_client::files::{Files, TransferOptions};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::task::{JoinSet, spawn_blocking};

/// The largest small file, and the largest file, in bytes. The leader orders no larger one, but a file may change meanwhile.
const SMALL: u64 = 256 << 20;
const LARGEST: u64 = 1 << 40;

/// The most files that wait, of each kind. Further orders are dropped: the leader repeats them.
const MAX_WAITING: usize = 1024;

type Order = (Client, String);

/// Takes the orders.
pub(super) struct Rewriter {
    orders: mpsc::Sender<Order>,
}

impl Rewriter {
    /// Starts the workers in `tasks`.
    pub fn start(tasks: &mut JoinSet<()>) -> Self {
        let (orders, all) = mpsc::channel(MAX_WAITING);
        let (larger, large) = mpsc::channel(MAX_WAITING);
        tasks.spawn(work(all, SMALL, move |order| drop(larger.try_send(order))));
        tasks.spawn(work(large, LARGEST, |(_, path)| {
            log::info!("did not write {path} anew: it has more than {LARGEST} bytes");
        }));
        Rewriter { orders }
    }

    /// Writes the file at `path` anew, later; nothing if `path` is empty.
    pub fn write_anew(&self, client: &Client, path: String) {
        if !path.is_empty() {
            drop(self.orders.try_send((client.clone(), path)));
        }
    }
}

/// Carries out the orders for files of up to `most` bytes, and gives the others to `too_large`.
async fn work(mut orders: mpsc::Receiver<Order>, most: u64, too_large: impl Fn(Order)) {
    while let Some((client, path)) = orders.recv().await {
        // A DataServer may locate such a file, but has no right to `Stat`.
        let files = Files::new(client.clone(), TransferOptions::default());
        match files.open_paged(path.as_str()).await.map(|file| file.node().size) {
            Ok(size) if size > most => too_large((client, path)),
            Ok(_) => rewrite(client, path).await,
            Err(error) => log::info!("did not write {path} anew: {error}"),
        }
    }
}

async fn rewrite(client: Client, path: String) {
    let options = TransferOptions {
        jobs: 1,
        ..TransferOptions::default()
    };
    let (files, runtime) = (Files::new(client, options), Handle::current());
    // The future of a transfer must stay on one thread.
    let rewritten = spawn_blocking(move || match runtime.block_on(files.rewrite(&path)) {
        Ok(true) => log::info!("wrote {path} anew, in one piece"),
        Ok(false) => (),
        Err(error) => log::info!("did not write {path} anew: {error}"),
    });
    if let Err(ended) = rewritten.await {
        log::error!("a rewrite has failed: {ended}");
    }
}
