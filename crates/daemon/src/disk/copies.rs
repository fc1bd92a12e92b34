//! Helps MetaServers and DataServers tell a copied data directory from a directory that has moved to a new address.
//!
//! Invariant: once a directory is marked as a copy, no server starts in it until an operator removes the mark.
//! Otherwise a service manager would keep restarting the copy, and the copy would take the original's place the next
//! time the original restarts.

use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use tokio::time::timeout;

use crate::disk::durable;

/// The name of the file that marks a data directory as a copy. The file contains the reason.
pub const MARK: &str = "copy";

/// The caution that follows every advice to remove a copied data directory. The directory whose server started second
/// is treated as the copy, but it may hold the newer data.
pub const KEEP_DISK: &str = "but keep its disk until `minfs fsck` names no missing file";

/// How long a server may take to accept a connection, and then to say who it is.
pub const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// Marks `dir` as a copy of another server's data directory. Returns the error with which the calling server should
/// exit.
pub fn mark(dir: &Path, why: &str) -> io::Error {
    if let Err(error) = durable::replace_file(&dir.join(MARK), format!("{why}\n").as_bytes()) {
        log::warn!("the data directory is not marked as a copy: {error}");
    }
    refusal(dir, why)
}

/// Checks that `dir` is not marked as a copy.
///
/// # Errors
/// Fails if the directory is marked. The message contains the recorded reason.
pub fn check_unmarked(dir: &Path) -> io::Result<()> {
    fs::read_to_string(dir.join(MARK)).map_or(Ok(()), |why| Err(refusal(dir, why.trim())))
}

fn refusal(dir: &Path, why: &str) -> io::Error {
    io::Error::other(format!(
        "this is a copy of another server's data directory: {why}. Remove this copy, {KEEP_DISK}. If the other server is \
         gone for good, docs/guides/copies.md says when you may delete {}",
        dir.join(MARK).display()
    ))
}

/// The result of probing a server's address.
#[derive(Debug)]
pub enum Probe<T> {
    /// Nothing accepts connections there.
    Off,
    /// A process accepts connections and does not answer: it is frozen, or it is starting.
    Silent,
    /// The request completed with this result.
    Answered(T),
}

/// Checks whether a process listens at `address`, and if so awaits the request `question`. Each step may take up to
/// [`PROBE_TIMEOUT`].
pub async fn probe<T>(address: &str, question: impl Future<Output = T>) -> Probe<T> {
    if !matches!(timeout(PROBE_TIMEOUT, minfs_net::dial(address)).await, Ok(Ok(_))) {
        return Probe::Off;
    }
    timeout(PROBE_TIMEOUT, question)
        .await
        .map_or(Probe::Silent, Probe::Answered)
}

/// Returns the line that a server logs while it waits to start, because a process at its `former` address accepts
/// connections but does not answer ([`Probe::Silent`]).
pub fn waits_for(former: &str) -> String {
    format!(
        "this data directory was last used at {former}, where a process listens and does not answer. It may be the original of \
         this server: waiting until it answers or ends"
    )
}
