//! The content of files: reading it from DataServers and writing it to them.
//!
//! [`Files`] asks the MetaServers for the blocks of a file and transfers several blocks at once.
//!
//! Invariants:
//!
//! - A file becomes visible, locally or in the cluster, only when it is complete.
//! - At most `jobs` blocks are in memory at a time, beside up to 256 KiB for each file in transfer.
//! - `data_servers`: one connection per DataServer. `nearest`: which replica is read. `window`: how much is under way
//! - `rounds`, `small_blocks`, `requests`: what the transfers of many small files share: calls to DataServers and MetaServers
//! - `content`: what a file will contain
//! - `unchanged`: notices that a local file changes while it is read
//! - `local_path`: local paths that stay inside a directory
//! - `read`: the one reader, [`Opened`]
//! - `write`: the one writer, [`Writer`]
//! - `blocks`: chooses the transport of a block, and retries on other replicas
//! - `hash`: the checksums of content
//! - `open_writes`: gives up what does not become a file
//! - `temporary`: a local file that appears only when it is complete
//! - `error`: the errors of a transfer

mod blocks;
mod content;
mod data_servers;
mod error;
mod hash;
mod local_path;
mod md5_lanes;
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
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

pub use self::blocks::Delivery;
pub use self::content::{Content, Source, attributes_of, md5_of, md5_of_local, plain_mode_of, time_of};
use self::data_servers::DataServers;
pub use self::error::TransferError;
pub use self::local_path::{LocalPath, set_attributes};
pub use self::open_writes::writes_given_up;
pub use self::read::{BlockPlace, Fetched, Opened, Verified, Verifier};
use self::requests::Requests;
pub use self::temporary::Preserve;
pub use self::write::{
    Appended, Begun, Committed, Destination, Patch, Staged, Stored, WriteOptions, Writer, Written,
};
use super::Client;

/// Limits of a transfer.
#[derive(Debug, Clone)]
pub struct TransferOptions {
    /// The most blocks in transfer at once, for all files together. Whole files of up to 256 KiB do not count. Default: 8.
    pub jobs: usize,
    /// Blocks with more bytes count more than once. So `jobs` times this is the most memory for blocks, if no block is
    /// larger. Default: 32 MiB.
    pub job_bytes: u64,
    /// A DataServer has failed when it transfers no data for this time. Default: 20 s.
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

/// Reads and writes whole files. All transfers share what is known about failed DataServers. Small files that are
/// transferred at the same time share requests, so one `Files` for all of them is fastest.
#[derive(Debug, Clone)]
pub struct Files {
    client: Client,
    requests: Arc<Requests>,
    data_servers: Arc<DataServers>,
    options: TransferOptions,
    permits: Arc<Semaphore>,
    /// See [`Files::with_share`]: these permits, and their number.
    share: Option<(Arc<Semaphore>, usize)>,
    /// The bytes of the first allocation for content whose size is not known.
    part: u64,
    /// See [`Files::with_rate`].
    pace: Option<Arc<pace::Pace>>,
    /// See [`Files::without_digests`].
    returns_digests: bool,
}

/// Lets a block be in memory.
#[derive(Debug)]
struct Permit {
    _of_share: Option<OwnedSemaphorePermit>,
    _of_all: OwnedSemaphorePermit,
}

impl Files {
    /// Creates the transfer side of `client`. Sends nothing yet.
    pub fn new(client: Client, options: TransferOptions) -> Self {
        let jobs = options.jobs.clamp(1, Semaphore::MAX_PERMITS);
        Self {
            requests: Arc::new(Requests::new()),
            data_servers: Arc::new(DataServers::new(client.clone(), options.stall, jobs)),
            client,
            permits: Arc::new(Semaphore::new(jobs)),
            share: None,
            options: TransferOptions { jobs, ..options },
            part: minfs_proto::limits::STREAM_PART,
            pace: None,
            returns_digests: true,
        }
    }

    /// The same, but [`Fetched::md5`] is empty for a file whose MD5 the cluster does not have. To compute it would take most of a
    /// download's CPU time. The content is verified all the same.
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

    /// The same connections and limits with another client, for example one for another user or another moment.
    pub fn with_client(&self, client: Client) -> Self {
        Self {
            client,
            // Requests that are sent together are those of one user, at one moment.
            requests: Arc::new(Requests::new()),
            ..self.clone()
        }
    }

    /// The same client and DataServers with permits of its own: for reads whose content is written at the same time. With
    /// shared permits, they could wait for each other.
    pub fn with_own_permits(&self) -> Self {
        Self {
            permits: Arc::new(Semaphore::new(self.options.jobs)),
            share: None,
            ..self.clone()
        }
    }

    /// The same, but this value and its clones take only `jobs` of [`TransferOptions::jobs`]. So the rest is left for others.
    pub fn with_share(&self, jobs: usize) -> Self {
        let jobs = jobs.clamp(1, self.options.jobs);
        Self {
            share: Some((Arc::new(Semaphore::new(jobs)), jobs)),
            ..self.clone()
        }
    }

    /// Whether blocks take all memory that the options or the share allow, so that further ones wait.
    pub fn is_short_of_memory(&self) -> bool {
        let mut share = self.share.iter();
        self.permits.available_permits() == 0 || share.any(|(permits, _)| permits.available_permits() == 0)
    }

    /// Waits until one more block of `size` bytes may be in memory. The semaphore is fair, so the first block of
    /// a file never waits for later ones.
    async fn permit(&self, size: u64) -> Result<Permit, TransferError> {
        let acquire = |permits: Arc<Semaphore>, jobs: usize| async move {
            let max_permits = u64::try_from(jobs).unwrap_or(u64::MAX);
            let wanted = size.div_ceil(self.options.job_bytes.max(1)).clamp(1, max_permits);
            let permit = permits.acquire_many_owned(u32::try_from(wanted).unwrap_or(u32::MAX));
            permit
                .await
                .map_err(|closed| TransferError::DataServers(closed.to_string()))
        };
        Ok(Permit {
            _of_share: match self.share.clone() {
                Some((permits, jobs)) => Some(acquire(permits, jobs).await?),
                None => None,
            },
            _of_all: acquire(self.permits.clone(), self.options.jobs).await?,
        })
    }
}

/// The result of a blocking task. A panic becomes an error.
fn joined<T>(done: Result<io::Result<T>, tokio::task::JoinError>) -> io::Result<T> {
    done.unwrap_or_else(|died| Err(io::Error::other(died)))
}
