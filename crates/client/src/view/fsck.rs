//! Whether files have their replicas. The leader compares them with the block reports; no content is read.

use futures::future::BoxFuture;
use minfs_proto::admin::{
    BlockProblem, CheckFilesRequest, CheckFilesResponse, FileCounts, FileProblem, FileState,
};
use minfs_proto::object_keys::{VERSION_MOMENTS, version_id};
use serde::Serialize;

use crate::{Client, Error, Result};

/// What to do after [`Verdict::Missing`], if no DataServer comes back with the blocks.
pub const IF_BLOCKS_ARE_LOST: &str = "If the replicas are lost for good, `minfs backup repair PLACE` brings the blocks back from a backup with content.";

/// The result of [`check_files`].
#[derive(Debug, Clone, Default, Serialize)]
#[non_exhaustive]
pub struct FileCheck {
    /// The files of the present.
    pub counts: FileCounts,
    /// The files that only snapshots have, and the noncurrent versions of objects.
    pub kept: FileCounts,
    /// The first unhealthy files.
    pub problems: Vec<FileReport>,
}

/// How bad things are. Later variants are worse, so `max` combines two checks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(tag = "kind", content = "files", rename_all = "snake_case")]
pub enum Verdict {
    /// Every file has all its replicas.
    Healthy,
    /// No replica is known to be missing, but some were written too recently to be reported.
    Unreported,
    /// Every file can be read, but replicas are missing or damaged. The cluster repairs them.
    Degraded,
    /// So many files cannot be read completely. Start the DataServers that are down.
    Missing(u64),
    /// So many files do not match their checksums. Put or restore them again.
    Damaged(u64),
}

/// One file of a check.
#[derive(Debug, Clone, Serialize)]
#[non_exhaustive]
pub struct FileReport {
    /// Its path, or its last one.
    pub path: String,
    /// The oldest snapshot that has it, if only snapshots do.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub snapshot: Option<String>,
    /// Its version id in S3, if it is a noncurrent version.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// Its inode number.
    pub inode: u64,
    /// In bytes.
    pub size: i64,
    /// How many replicas each block should have.
    pub expected_replicas: u32,
    /// Its scheme of erasure coding, such as `4+2`, if it has coded blocks. These have shards instead of replicas.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub scheme: Option<String>,
    /// That of its worst block.
    pub state: FileHealth,
    /// The number of affected blocks.
    pub bad_blocks: u64,
    /// The first of them.
    pub blocks: Vec<BlockProblem>,
}

/// Whether a file has its replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum FileHealth {
    /// It has all.
    Healthy,
    /// It has too few, but can be read.
    UnderReplicated,
    /// A block has no good replica on a running DataServer.
    Missing,
    /// It has too many, as while they move.
    OverReplicated,
    /// Not all its DataServers have reported since it was written.
    #[serde(rename = "written just now")]
    Unreported,
}

/// Checks the files at or below `path`; empty: all. Counts them, and describes at most `max_problems`.
///
/// # Errors
/// Those of [`Client::check_files`].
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
    /// The present and the kept files together.
    pub fn all(&self) -> FileCounts {
        let mut all = self.counts;
        all.add(&self.kept);
        all
    }

    /// The number of unhealthy files that are not in `problems`.
    pub fn problems_left_out(&self) -> u64 {
        self.all().unhealthy().saturating_sub(self.problems.len() as u64)
    }

    /// The verdict on all files. It is never [`Verdict::Damaged`]: only reading finds that.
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
    /// The verdict on files that a [`Verifier`](crate::files::Verifier) has read, from the numbers of its findings.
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

/// The pages of a check: first those of the present files, then those of snapshots and versions.
#[derive(Debug)]
pub struct CheckPages {
    /// For the next page. `None`: there is none.
    request: Option<CheckFilesRequest>,
    are_kept: bool,
}

impl CheckPages {
    /// Begins with the page of `request`. Its `max_problems` holds for all pages together, unless it has `describe_all`.
    pub fn new(request: CheckFilesRequest) -> Self {
        let (request, are_kept) = (Some(request), false);
        CheckPages { request, are_kept }
    }

    /// The next page, and whether it has kept files.
    ///
    /// # Errors
    /// Those of [`Client::check_files`]; [`Error::Server`] when a page repeats.
    pub fn next<'a>(
        &'a mut self,
        client: &'a Client,
    ) -> BoxFuture<'a, Result<Option<(CheckFilesResponse, bool)>>> {
        Box::pin(async move {
            let Some(mut request) = self.request.take() else {
                return Ok(None);
            };
            let (page, are_kept) = (client.check_files(request.clone()).await?, self.are_kept);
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
