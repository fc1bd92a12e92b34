//! `minfs fsck --deep`: reads every replica of every file, verifies the content, and has wrong replicas replaced.
//!
//! An ordinary reader uses only one replica, so the others may be wrong until the scrub reaches them. This check
//! compares all replicas with the writer's checksums at once, and computes all parity again. The client's `Verifier`
//! does that for one file.
//!
//! Invariant: only a checksum or the operator decides between replicas that differ. A majority can be wrong.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::{StreamExt, stream};
use minfs_client::files::{Files, TransferError, TransferOptions, Verified, Verifier};
use minfs_client::view::{CheckPages, DataServer, FaultTolerance, FileCheck, FileReport, Verdict};
use minfs_client::{Client, Error, Moment};
use minfs_net::RateLimit;
use minfs_proto::admin::{CheckFilesRequest, DataServerUpkeep, FileProblem};
use minfs_proto::v1::Target;
use serde::Serialize;
use tokio::time::Instant;

use super::label;
use crate::shared::failure::Failure;
use crate::shared::terminal::output::{Output, counted, name_of, printable};
use crate::shared::terminal::progress::Progress;

/// The number of files that are verified concurrently.
pub(crate) const FILES_AT_ONCE: usize = 8;

/// The rate limit charges each read at least this many bytes, because even a small read costs a disk seek.
const MIN_READ_BYTES: u64 = 16 << 10;

/// How long the leader may take to learn of a damaged replica: two heartbeats.
const REPORT_TIMEOUT: Duration = Duration::from_secs(10);

/// The counts and problems that the deep check has found.
#[derive(Debug, Default, Serialize)]
pub(super) struct ReadSummary {
    /// The number of files that the check read or tried to read.
    files: u64,
    bytes: u64,
    damaged: u64,
    unreadable: u64,
    with_damaged_replica: u64,
    without_checksum: u64,
    /// The number of files that were deleted or replaced during the check.
    changed: u64,
    pub(super) unread_replicas: u64,
    /// The addresses of the DataServers that did not answer, so that some of their replicas were not verified.
    unreachable: BTreeSet<String>,
    problems: Vec<Problem>,
    /// The addresses of the DataServers with a damaged or missing replica.
    #[serde(skip)]
    damaged_on: BTreeSet<String>,
}

#[derive(Debug, Serialize)]
struct Problem {
    path: String,
    snapshot: Option<String>,
    state: &'static str,
    /// The description of the problem, which begins with the file's name.
    message: String,
}

/// Verifies the content of all files at or below `path`. `checked` supplies their total size for the progress bar.
/// `rate` is in bytes per second, and 0 means no limit.
pub(super) async fn read_all(
    client: &Client,
    out: &Output,
    path: &str,
    checked: &FileCheck,
    rate: u64,
    max_problems: u32,
    trusted: Option<&str>,
) -> Result<ReadSummary, Failure> {
    let mut verifier = Verifier::new(Files::new(client.clone(), TransferOptions::default())).repairing();
    if let Some(name) = trusted {
        let servers = client.upkeep().await?.data_servers;
        let found = servers
            .into_iter()
            .rfind(|server| server.id == name || server.addr == name);
        verifier = verifier.trusting(
            found
                .ok_or_else(|| Error::NotFound(format!("no DataServer {name}")))?
                .addr,
        );
    }
    let limit = RateLimit::new(rate);
    let progress = Progress::new(out);
    progress.expect(checked.all().bytes);
    let read = async |size: u64, replicas: u64| {
        progress.moved(i64::try_from(size).unwrap_or(i64::MAX));
        if rate > 0 {
            // The bytes have been read already, so their whole time slot may lie in the past.
            let bytes = size.max(MIN_READ_BYTES) * replicas;
            limit.wait(bytes, limit.time_for(bytes)).await;
        }
    };
    let mut pages = CheckPages::new(CheckFilesRequest {
        path: path.to_owned(),
        max_problems: u32::MAX,
        describe_all: true,
        ..CheckFilesRequest::default()
    });
    let mut content = ReadSummary::default();
    while let Some((page, _)) = pages.next(client).await? {
        let verified = page.problems.iter().map(async |file| {
            let (target, at) = place_of(file);
            let name = label(&FileReport::from(file));
            progress.name(&printable(&name));
            (file, verifier.verify(target, at, &name, &read).await)
        });
        let mut verified = stream::iter(verified).buffer_unordered(FILES_AT_ONCE);
        while let Some((file, verified)) = verified.next().await {
            content.add(&FileReport::from(file), verified)?;
            content.problems.truncate(max_problems as usize);
        }
    }
    progress.finish(content.bytes);
    content.problems.sort_by(|a, b| a.message.cmp(&b.message));
    content.unreachable = verifier.unreachable();
    await_reports(client, &(&content.damaged_on - &content.unreachable)).await?;
    Ok(content)
}

/// Waits for the next heartbeat of these DataServers. Until then the leader counts their damaged replicas as good.
async fn await_reports(client: &Client, addresses: &BTreeSet<String>) -> Result<(), Failure> {
    let begun = Instant::now();
    while !addresses.is_empty() && begun.elapsed() < REPORT_TIMEOUT {
        tokio::time::sleep(Duration::from_millis(100)).await;
        let waited = begun.elapsed();
        let servers = client.upkeep().await?.data_servers;
        let mut awaited = servers
            .iter()
            .filter(|server| server.alive && addresses.contains(&server.addr));
        if awaited.all(|server| {
            server
                .silent_ms
                .is_some_and(|ms| Duration::from_millis(ms) < waited)
        }) {
            break;
        }
    }
    Ok(())
}

/// Returns the target and the point in time at which `file` can be read. A file from the history is addressed through
/// the inode of its directory.
pub(crate) fn place_of(file: &FileProblem) -> (Target, Moment) {
    match &file.kept {
        None => (file.path.as_str().into(), Moment::PRESENT),
        Some(kept) => {
            let target = Target {
                directory: kept.directory,
                path: format!("/{}", name_of(&file.path)),
            };
            (target, Moment::of_change(kept.at))
        }
    }
}

impl ReadSummary {
    fn add(&mut self, file: &FileReport, verified: Result<Verified, TransferError>) -> Result<(), Failure> {
        self.files += 1;
        self.bytes += u64::try_from(file.size).unwrap_or(0);
        let (count, state, message) = match verified {
            Ok(Verified {
                dispute: Some(why), ..
            }) => {
                let advice = "no checksum says which is right: choose one with `minfs fsck --deep --trust DATASERVER PATH`";
                (&mut self.damaged, "damaged", format!("{why}; {advice}"))
            }
            Ok(verified) => {
                self.without_checksum += u64::from(!verified.has_checksum);
                self.unread_replicas += verified.unread_replicas;
                let bad = verified.damaged_replicas.iter().chain(&verified.unread);
                self.damaged_on.extend(bad.map(|(_, addr)| addr.clone()));
                let Some((block, addr)) = verified.damaged_replicas.first() else {
                    return Ok(());
                };
                let message = format!(
                    "{}: can be read, but block {block} is damaged on {addr}",
                    label(file)
                );
                (&mut self.with_damaged_replica, "damaged replica", message)
            }
            Err(TransferError::Damaged(message)) => (&mut self.damaged, "damaged", message),
            Err(TransferError::DataServers(message)) => (&mut self.unreadable, "unreadable", message),
            // The path is too long for a request.
            Err(TransferError::Meta(Error::InvalidArgument(why))) => (
                &mut self.unreadable,
                "unreadable",
                format!("{}: {why}", label(file)),
            ),
            // The file is gone: it was deleted or replaced, possibly by a directory, or its snapshot was deleted.
            Err(
                TransferError::Changed(_)
                | TransferError::Meta(Error::NotFound(_) | Error::FailedPrecondition(_)),
            ) => {
                self.changed += 1;
                return Ok(());
            }
            Err(error @ (TransferError::Meta(_) | TransferError::Local { .. })) => return Err(error.into()),
        };
        *count += 1;
        self.problems.push(Problem {
            path: file.path.clone(),
            snapshot: file.snapshot.clone(),
            state,
            message,
        });
        Ok(())
    }

    pub(super) fn verdict(&self) -> Verdict {
        Verdict::of_content(self.damaged, self.unreadable, self.with_damaged_replica)
    }

    /// Returns a warning if the check could not reach DataServers whose replicas the leader counts as good. That
    /// happens, for example, when a firewall blocks only this client.
    pub(super) fn unverified(&self, servers: &[DataServerUpkeep]) -> Option<String> {
        let working = servers
            .iter()
            .filter(|it| it.alive && DataServer::from(*it).disk_failure.is_none());
        let unread = working
            .map(|it| it.addr.as_str())
            .filter(|addr| self.unreachable.contains(*addr));
        let servers = Vec::from_iter(unread).join(", ");
        (!servers.is_empty()).then(|| format!("NOT VERIFIED: the replicas on {servers} could not be read"))
    }

    /// Sets the reported fault tolerance to zero if this check found damaged or unreadable files. The leader's figure
    /// can be too high, because block reports do not reveal wrong bytes that match their block checksums.
    pub(super) fn correct(&self, tolerance: &mut FaultTolerance) {
        let lost = self.damaged + self.unreadable;
        if lost > 0 {
            (tolerance.zones, tolerance.hosts, tolerance.disks) = (0, 0, 0);
            tolerance.at_risk = true;
            let lost = counted(lost, "file is", "files are");
            tolerance.summary = format!("AT RISK: {lost} damaged or cannot be read.");
        }
    }

    pub(super) fn print(&self, out: &mut Output) {
        let files = counted(self.files, "file", "files");
        out.line(format!("content: {files}, {} bytes", self.bytes));
        for (count, what) in [
            (
                self.damaged,
                "damaged: the content does not match its checksum; put or restore these files again",
            ),
            (self.unreadable, "unreadable: no DataServer delivers a block"),
            (
                self.with_damaged_replica,
                "with a damaged replica: the cluster replaces it from a good one",
            ),
            (
                self.without_checksum,
                "without a checksum of the whole file: only each block was checked",
            ),
            (self.changed, "deleted or replaced during the check"),
            (
                self.unread_replicas,
                "replicas are missing, or their DataServers do not answer",
            ),
        ] {
            out.line(format!("  {count:>8} {what}"));
        }
        self.problems
            .iter()
            .for_each(|problem| out.line(printable(&problem.message)));
        let unhealthy = self.damaged + self.unreadable + self.with_damaged_replica;
        let not_described = unhealthy - self.problems.len() as u64;
        if not_described > 0 {
            out.line(format!("... and {not_described} more files (see --max-problems)"));
        }
        out.line("");
    }
}
