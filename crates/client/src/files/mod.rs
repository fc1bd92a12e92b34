//! Reads the content of files from DataServers, and writes it to them.
//!
//! Begin with [`Files`], which asks the MetaServers for the blocks of a file and transfers several blocks at once.
//! [`Files::put`] and [`Files::get`] transfer whole files, [`Opened`] reads byte ranges, and [`Writer`] writes at
//! offsets. The command line, the S3 gateway, the mount and the console all use these types.
//!
//! Invariants:
//!
//! - A file becomes visible, locally or in the cluster, only when it is complete.
//! - At most [`TransferOptions::jobs`] blocks are in memory at a time, plus up to 256 KiB for each file in transfer.
//!   An upload of unknown size buffers up to 16 MiB, and a [`Writer`] up to 16 MiB or one block.
//!   [`Files::for_gateway`] doubles the memory for blocks.
//!
//! The private modules:
//!
//! - `read`, `write`: implement [`Opened`] and [`Writer`]
//! - `blocks`: transfers one block, and retries on other replicas
//! - `data_servers`: keeps one connection per DataServer
//! - `direct_reads`: reads without gRPC
//! - `check`: compares each answer with the writer's checksum
//! - `attempt`: defines the time limits and failures of one attempt
//! - `nearest`: chooses the replica to read
//! - `memory`: limits the memory for blocks
//! - `window`: limits the bytes in flight
//! - `rounds`, `small_blocks`, `requests`: batch the calls of many small files
//! - `content`: describes the bytes and attributes of an upload
//! - `unchanged`: detects that a local file changes while it is read
//! - `local_path`: keeps local paths inside a directory
//! - `hash`: computes the checksums of content
//! - `open_writes`: frees the allocations of failed or cancelled writes
//! - `temporary`: writes a local file that appears only when it is complete
//! - `error`: defines the errors of a transfer

mod attempt;
mod blocks;
mod check;
mod content;
mod data_servers;
mod direct_reads;
mod error;
mod hash;
mod local_path;
mod md5_lanes;
mod memory;
mod nearest;
mod open_writes;
mod pace;
mod read;
mod requests;
mod rounds;
mod small_blocks;
mod temporary;
#[cfg(test)]
mod tests;
mod unchanged;
mod window;
mod write;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use minfs_security::hex;
use tokio::sync::Semaphore;

pub use self::blocks::{Delivery, Statements, Witnesses};
pub use self::check::disputed;
pub use self::content::{Content, Source, attributes_of, md5_of, md5_of_local, plain_mode_of};
use self::data_servers::DataServers;
pub use self::error::TransferError;
pub use self::local_path::{LocalEntry, LocalPath, set_attributes, time_of};
use self::memory::{Budget, GatewayBudgets, MAX_WAIT, Permit, no_memory};
pub use self::open_writes::writes_given_up;
pub use self::read::{Arbiter, BlockPlace, Fetched, FileChecksum, Opened, Verified, Verifier};
use self::requests::Requests;
pub use self::temporary::Preserve;
pub use self::write::{
    Appended, Committed, Destination, Patch, Staged, StartedWrite, Stored, WriteOptions, Writer, Written,
};
use super::{Client, Operation, Outcome};

/// Limits of a transfer.
#[derive(Debug, Clone)]
pub struct TransferOptions {
    /// The maximum number of blocks in transfer at once, across all files. Whole files of up to 256 KiB do not count.
    /// Default: 8.
    pub jobs: usize,
    /// The memory budget, in bytes, for each of the `jobs` concurrent block transfers. A larger block counts as several
    /// jobs. Blocks therefore use at most `jobs * job_bytes` bytes of memory, unless a single block is larger than
    /// that. Default: 32 MiB.
    pub job_bytes: u64,
    /// How long a DataServer may transfer no data before it counts as failed. Default: 20 s.
    pub stall: Duration,
    /// The pause before the first retry of a block on all its DataServers. It doubles before the second
    /// retry. Default: 500 ms.
    pub pause: Duration,
    /// Read a new file back and compare it before it becomes visible. Default: false.
    pub read_back: bool,
}

impl Default for TransferOptions {
    fn default() -> Self {
        Self {
            jobs: 8,
            job_bytes: 32 << 20,
            stall: Duration::from_secs(20),
            pause: Duration::from_millis(500),
            read_back: false,
        }
    }
}

/// Receives the number of bytes transferred since the last call. The number is negative when a file starts
/// again from the beginning.
pub type Progress<'a> = &'a (dyn Fn(i64) + Sync);

/// Reads and writes the content of files. All transfers share what is known about failed DataServers. Small files that
/// are transferred at the same time share requests, so it is fastest to use one `Files` for all transfers.
#[derive(Debug, Clone)]
pub struct Files {
    client: Client,
    requests: Arc<Requests>,
    data_servers: Arc<DataServers>,
    options: TransferOptions,
    /// The memory budget for whole blocks.
    blocks: Budget,
    /// The budgets that [`Files::for_gateway`] adds.
    gateway: Option<GatewayBudgets>,
    /// The size in bytes of the first allocation for content of unknown length.
    part: u64,
    /// The rate limiter that [`Files::with_rate`] sets.
    pace: Option<Arc<minfs_net::RateLimit>>,
    /// Whether a download computes the MD5 digest even if the cluster stores none. Cleared by
    /// [`Files::without_digests`].
    returns_digests: bool,
}

impl Files {
    /// Returns the time since file content last moved to or from a DataServer.
    #[doc(hidden)]
    pub fn silence(&self) -> Duration {
        let of_links = minfs_net::link::Link::silence_except(&self.client.addresses());
        of_links.min(self.data_servers.received.silence())
    }

    /// Records when a transfer of a mount last failed and had to be repeated.
    #[doc(hidden)]
    pub fn failed(&self) -> &minfs_net::link::Movement {
        &self.data_servers.failed
    }

    /// Creates a `Files` that transfers file content for `client`. No request is sent yet.
    pub fn new(client: Client, options: TransferOptions) -> Self {
        let jobs = options.jobs.clamp(1, Semaphore::MAX_PERMITS);
        Self {
            requests: Arc::new(Requests::new()),
            data_servers: Arc::new(DataServers::new(client.clone(), options.stall, jobs)),
            client,
            blocks: Budget::new(jobs, options.job_bytes),
            gateway: None,
            options: TransferOptions { jobs, ..options },
            part: minfs_proto::limits::STREAM_PART,
            pace: None,
            returns_digests: true,
        }
    }

    /// Returns a `Files` whose downloads leave [`Fetched::md5`] empty if the cluster stores no MD5 for the file.
    /// Computing the digest would take most of a download's CPU time. The content is still verified.
    pub fn without_digests(&self) -> Self {
        Self {
            returns_digests: false,
            ..self.clone()
        }
    }

    /// The client for the MetaServers.
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Returns a `Files` that shares these connections and limits but uses `client`, for example to act as another user
    /// or to read at another moment.
    pub fn with_client(&self, client: Client) -> Self {
        Self {
            client,
            // Use separate batches, because all requests in a batch must have the same user and read the same moment.
            requests: Arc::new(Requests::new()),
            ..self.clone()
        }
    }

    /// Returns a `Files` that shares this client and these connections, but has its own memory budget. Use it for a
    /// read that feeds a concurrent write: with a shared budget, the read and the write could deadlock.
    pub fn with_own_permits(&self) -> Self {
        Self {
            blocks: Budget::new(self.options.jobs, self.options.job_bytes),
            ..self.clone()
        }
    }

    /// Returns a `Files` that, together with its clones, uses at most `jobs` of the [`TransferOptions::jobs`]. The
    /// remaining jobs stay available for other transfers.
    pub fn with_share(&self, jobs: usize) -> Self {
        let jobs = jobs.clamp(1, self.options.jobs);
        Self {
            blocks: self.blocks.with_share(jobs),
            gateway: self.gateway.as_ref().map(|budgets| budgets.with_share(jobs)),
            ..self.clone()
        }
    }

    /// Prepares a new `Files` for a program that transfers the content of clients, so that slow clients cannot stall
    /// the others. [`Files::write_stream`] and [`Files::append_stream`] then take memory as the bytes arrive, from a
    /// second budget of [`TransferOptions::jobs`].
    ///
    /// A transfer fails with [`Error::Unavailable`](crate::Error::Unavailable) if it has waited 15 s for memory. So does
    /// a slow upload that holds the last memory which faster transfers need.
    pub fn for_gateway(self) -> Self {
        Self {
            gateway: Some(GatewayBudgets::new(self.options.jobs, self.options.job_bytes)),
            ..self
        }
    }

    /// Carries out `operation` like [`Client::change`], in a request that concurrent callers share.
    ///
    /// # Errors
    /// Returns the refusal of the operation, or why the request has failed.
    #[doc(hidden)]
    pub async fn change_in_batch(&self, operation: Operation) -> crate::Result<Outcome> {
        self.requests.change(&self.client, vec![operation]).await
    }

    /// Waits until one more block of `size` bytes may be in memory.
    async fn permit(&self, size: u64) -> Result<Permit, TransferError> {
        let permit = self.blocks.take(size);
        if self.gateway.is_none() {
            return Ok(permit.await);
        }
        let permit = tokio::time::timeout(MAX_WAIT, permit).await;
        permit.map_err(|_| no_memory())
    }
}

/// Returns the result of a blocking task, or an I/O error if the task panicked or was cancelled.
fn joined<T>(done: Result<io::Result<T>, tokio::task::JoinError>) -> io::Result<T> {
    done.unwrap_or_else(|died| Err(io::Error::other(died)))
}
