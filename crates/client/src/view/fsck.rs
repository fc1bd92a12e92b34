//! Checks whether files have all their replicas. The leader compares the metadata with the DataServers' block reports;
//! no content is read.

use futures::future::BoxFuture;
use minfs_proto::admin::{
    BlockProblem, CheckFilesRequest, CheckFilesResponse, FileCounts, FileProblem, FileState,
};
use minfs_proto::objects::object_keys::{VERSION_MOMENTS, version_id};
use serde::Serialize;

use crate::{Client, Error, Result};

/// What to do after [`Verdict::Missing`], if no DataServer comes back with the blocks.
pub const IF_BLOCKS_ARE_LOST: &str = "If the replicas are lost for good, `minfs backup repair LOCATION` brings the blocks back from a backup with content.";

/// The result of [`check_files`].
#[derive(Debug, Clone, Default, Serialize)]
#[non_exhaustive]
pub struct FileCheck {
    /// The counts for the current files.
    pub counts: FileCounts,
    /// The counts for files that exist only in snapshots, and for noncurrent versions of objects.
    pub kept: FileCounts,
    /// The reports for the first unhealthy files, up to the limit `max_problems`.
    pub problems: Vec<FileReport>,
}

/// The overall result of a file check. Later variants are worse, so `max` combines the results of two checks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(tag = "kind", content = "files", rename_all = "snake_case")]
pub enum Verdict {
    /// Every file has all its replicas.
    Healthy,
    /// No replica is known to be missing, but some were written too recently to be reported.
    Unreported,
    /// Every file can be read, but replicas are missing or damaged. The cluster repairs them.
    Degraded,
    /// The given number of files cannot be read completely. The operator should start the DataServers that are down.
    Missing(u64),
    /// The given number of files do not match their checksums, and must be uploaded or restored again.
    Damaged(u64),
}

/// The findings of a check for one file.
#[derive(Debug, Clone, Serialize)]
#[non_exhaustive]
pub struct FileReport {
    /// The file's path, or its last path if it has been deleted.
    pub path: String,
    /// If the file exists only in snapshots, the name of the oldest of them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub snapshot: Option<String>,
    /// The S3 version id, if the file is a noncurrent version of an object.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// The file's inode number.
    pub inode: u64,
    /// The file's size in bytes.
    pub size: i64,
    /// How many replicas each block should have.
    pub expected_replicas: u32,
    /// The erasure coding scheme, such as `4+2`, if the file has erasure-coded blocks. Such blocks have shards instead
    /// of replicas.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub scheme: Option<String>,
    /// The file's health, which is determined by its worst block.
    pub state: FileHealth,
    /// The number of affected blocks.
    pub bad_blocks: u64,
    /// Details of the first few affected blocks.
    pub blocks: Vec<BlockProblem>,
}

/// Whether a file has its replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum FileHealth {
    /// Every block has all its replicas.
    Healthy,
    /// A block has too few replicas, but the file can be read.
    UnderReplicated,
    /// A block has no good replica on a running DataServer.
    Missing,
    /// A block has more replicas than wanted, for example while a replica is being moved.
    OverReplicated,
    /// The file is so new that some of its DataServers have not reported their blocks since it was written.
    #[serde(rename = "written just now")]
    Unreported,
}

/// Checks the replicas of the files at or below `path`, or of all files if `path` is empty. Counts the files by health,
/// and describes at most `max_problems` unhealthy files.
///
/// # Errors
/// Returns [`Error::NotFound`] if `path` does not exist, and [`Error::InvalidArgument`] if it is malformed.
pub fn check_files<'a>(
    client: &'a Client,
    path: &str,
    max_problems: u32,
) -> BoxFuture<'a, Result<FileCheck>> {
    let mut pages = CheckPages::new(CheckFilesRequest {
        path: path.to_owned(),
        max_problems,
        ..CheckFilesRequest::default()
    });
    Box::pin(async move {
        let mut check = FileCheck::default();
        while let Some((page, are_kept)) = pages.next(client).await? {
            let counts = if are_kept {
                &mut check.kept
            } else {
                &mut check.counts
            };
            counts.add(&page.counts.unwrap_or_default());
            check.problems.extend(page.problems.iter().map(FileReport::from));
        }
        Ok(check)
    })
}

impl FileCheck {
    /// Returns the combined counts for current files, files in snapshots and noncurrent versions.
    pub fn all(&self) -> FileCounts {
        let mut all = self.counts;
        all.add(&self.kept);
        all
    }

    /// The number of unhealthy files that are not in `problems`.
    pub fn problems_left_out(&self) -> u64 {
        self.all().unhealthy().saturating_sub(self.problems.len() as u64)
    }

    /// Returns the verdict for all files. It is never [`Verdict::Damaged`], because only reading the content can detect
    /// that.
    pub fn verdict(&self) -> Verdict {
        match self.all() {
            all if all.missing > 0 => Verdict::Missing(all.missing),
            all if !all.is_healthy() => Verdict::Degraded,
            all if all.unreported > 0 => Verdict::Unreported,
            _ => Verdict::Healthy,
        }
    }
}

impl Verdict {
    /// Returns the verdict for files that a [`Verifier`](crate::files::Verifier) has read, given the number of files
    /// with each kind of problem.
    pub fn of_content(damaged: u64, unreadable: u64, with_damaged_replica: u64) -> Verdict {
        match (damaged, unreadable, with_damaged_replica) {
            (1.., _, _) => Verdict::Damaged(damaged),
            (0, 1.., _) => Verdict::Missing(unreadable),
            (0, 0, 1..) => Verdict::Degraded,
            (0, 0, 0) => Verdict::Healthy,
        }
    }

    /// Whether no problem is known.
    pub fn is_healthy(self) -> bool {
        self < Verdict::Degraded
    }
}

impl std::fmt::Display for Verdict {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Verdict::Healthy => f.write_str("HEALTHY: every file has all its replicas"),
            Verdict::Unreported => f.write_str("HEALTHY: no replica is known to be missing"),
            Verdict::Degraded => f.write_str(
                "NOT HEALTHY: every file can be read, but some replicas or shards are missing or damaged",
            ),
            Verdict::Missing(1) => f.write_str("DATA MISSING: 1 file cannot be read completely"),
            Verdict::Damaged(1) => f.write_str("DATA DAMAGED: 1 file does not match its checksum"),
            Verdict::Missing(files) => write!(f, "DATA MISSING: {files} files cannot be read completely"),
            Verdict::Damaged(files) => write!(f, "DATA DAMAGED: {files} files do not match their checksums"),
        }
    }
}

impl From<&FileProblem> for FileReport {
    fn from(file: &FileProblem) -> Self {
        let (version, snapshot) = match &file.kept {
            None => (None, None),
            Some(kept) if kept.snapshot.is_empty() => (Some(kept.at), None),
            Some(kept) => (None, Some(kept.snapshot.clone())),
        };
        FileReport {
            path: file.path.clone(),
            snapshot,
            version: version.map(|at| version_id(at.saturating_sub(VERSION_MOMENTS.start))),
            inode: file.inode,
            size: file.size,
            expected_replicas: file.expected_replicas,
            scheme: Some(file.scheme.clone()).filter(|scheme| !scheme.is_empty()),
            state: match file.state() {
                FileState::FileHealthy => FileHealth::Healthy,
                FileState::FileUnderReplicated => FileHealth::UnderReplicated,
                FileState::FileMissing => FileHealth::Missing,
                FileState::FileOverReplicated => FileHealth::OverReplicated,
                FileState::FileUnreported => FileHealth::Unreported,
            },
            bad_blocks: file.bad_blocks,
            blocks: file.blocks.clone(),
        }
    }
}

/// Fetches the results of a file check page by page: first for current files, then for files in snapshots and
/// noncurrent versions.
#[derive(Debug)]
pub struct CheckPages {
    /// The request for the next page, or `None` after the last page.
    request: Option<CheckFilesRequest>,
    are_kept: bool,
}

impl CheckPages {
    /// Starts a check with `request`. Its `max_problems` limits the total over all pages, or each page if
    /// `describe_all` is set.
    pub fn new(request: CheckFilesRequest) -> Self {
        let request = Some(request);
        let are_kept = false;
        CheckPages { request, are_kept }
    }

    /// Returns the next page, or `None` at the end. The flag is `true` if the page covers snapshots and noncurrent
    /// versions instead of current files.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if the checked path does not exist, and [`Error::Server`] if the server repeats a
    /// page instead of advancing.
    pub fn next<'a>(
        &'a mut self,
        client: &'a Client,
    ) -> BoxFuture<'a, Result<Option<(CheckFilesResponse, bool)>>> {
        Box::pin(async move {
            let Some(mut request) = self.request.take() else {
                return Ok(None);
            };
            let page = client.check_files(request.clone()).await?;
            let are_kept = self.are_kept;
            self.are_kept |= page.next.is_empty();
            if let Some(after) = [&page.next, &page.next_kept]
                .into_iter()
                .find(|it| !it.is_empty())
            {
                if *after == request.after {
                    return Err(Error::Server {
                        code: tonic::Code::Internal,
                        message: format!("the check makes no progress after {after}"),
                    });
                }
                if !request.describe_all {
                    let described = u32::try_from(page.problems.len()).unwrap_or(u32::MAX);
                    request.max_problems = request.max_problems.saturating_sub(described);
                }
                request.after.clone_from(after);
                self.request = Some(request);
            }
            Ok(Some((page, are_kept)))
        })
    }
}
