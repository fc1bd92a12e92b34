//! Handles `CheckFiles`, which compares every file with the block reports of the DataServers, one page at a time.
//!
//! Each page is read in one transaction on a background thread, with the reports of that moment. A page ends early
//! enough for its response to arrive in time and to have a moderate size. Paths are ordered by comparing their
//! components as bytes (`/a`, `/a/b`, `/a-b`). So the last path of a page is enough to resume, and a file that exists
//! throughout the check appears in exactly one page.
//!
//! After the current files, further pages cover the *kept files*: files in snapshots, and earlier versions of objects
//! ([`kept_files`]).

use std::collections::HashMap;
use std::time::Instant;

use minfs_proto::admin::{
    BlockProblem, CheckFilesRequest, CheckFilesResponse, FileCounts, FileProblem, FileState, KeptFile,
};
use minfs_proto::ids::{InodeId, ServerId};
use minfs_proto::path::{CleanPath, InvalidPath, MAX_PATH_BYTES};
use minfs_state::domain::access::rights::{Demand, real_path};
use minfs_state::domain::blocks::checksums::ChecksumReader;
use minfs_state::domain::command::Refusal;
use minfs_state::domain::history::kept_files::{self, Position, Walk};
use minfs_state::domain::state::{Entry, EntryKind, Seal};
use minfs_state::domain::upkeep::judge::{Health, Judgement, judge_file};
use minfs_state::domain::upkeep::replica_map::ReplicaMap;
use minfs_state::storage::StorageError;
use minfs_state::storage::tables::StateView;
use prost::Message;

use crate::data_servers::messages::DataServerReports;
use crate::gateway::backend::Backend;
use crate::gateway::call::Call;
use crate::gateway::scanner::{ScanError, entry_at};
use crate::gateway::status::Failure;

/// The maximum number of files in a page.
const PAGE_FILES: u64 = 5_000;

/// The maximum number of records that are examined for one page of snapshot files and earlier versions.
const PAGE_RECORDS: usize = 50_000;

/// A page ends after the file that brings it to this many blocks.
const PAGE_BLOCKS: u64 = 200_000;

/// A page ends after the file that brings its problem descriptions to this many bytes. Clients accept messages of up to
/// 4 MiB.
const PAGE_BYTES: usize = 1 << 20;

/// The maximum number of bad blocks that are described for one file.
const BLOCKS_DESCRIBED: usize = 16;

/// Checks the next page of files.
pub(super) async fn check_files(
    backend: &Backend,
    call: &Call,
    request: CheckFilesRequest,
) -> Result<CheckFilesResponse, Failure> {
    let path = match request.path.as_str() {
        "" => CleanPath::root(),
        given => CleanPath::parse(given)?,
    };
    let kept = request.after.parse::<Position>().ok();
    let after = match request.after.as_str() {
        "" => None,
        _ if kept.is_some() => None,
        given => Some(below(&path, position(given)?)?),
    };
    backend.confirm_leadership(call).await?;
    let reports = backend.neighbours.registry.reports(call).await?;
    super::check_complete(&reports)?;
    let page = Page {
        describes_all: request.describe_all,
        with_history: request.with_history,
        ..Page::new(&reports, request.max_problems, call.deadline.halfway())
    };
    let scan = backend.scanner.scan_large(call, move |view| match kept {
        Some(after) => page.fill_with_kept(view, &path, after),
        None => page.fill(view, &path, after.as_ref()),
    });
    scan.await
}

/// Parses the path at which the previous page ended. It may exceed the usual length limit, because renaming directories
/// can create longer paths than a request may contain.
fn position(path: &str) -> Result<CleanPath, InvalidPath> {
    if path.len() <= MAX_PATH_BYTES {
        return CleanPath::parse(path);
    }
    for name in path.split('/') {
        CleanPath::parse(&format!("/{name}"))?;
    }
    Ok(CleanPath::root().child(path.trim_start_matches('/')))
}

/// Returns `after` if it is `path` or lies below `path`, and fails otherwise.
fn below(path: &CleanPath, after: CleanPath) -> Result<CleanPath, Refusal> {
    let inside = {
        let mut names = after.names();
        path.names().all(|name| names.next() == Some(name))
    };
    if !inside {
        return Err(Refusal::invalid_argument(format!("not below {path}: {after}")));
    }
    Ok(after)
}

/// One page of the answer to `CheckFiles`, while files are being added to it.
struct Page {
    replica_map: ReplicaMap,
    addresses: HashMap<ServerId, String>,
    max_problems: usize,
    describes_all: bool,
    with_history: bool,
    /// When the page must end, full or not.
    until: Instant,
    problem_bytes: usize,
    answer: CheckFilesResponse,
    counts: FileCounts,
}

impl Page {
    fn new(reports: &DataServerReports, max_problems: u32, until: Instant) -> Self {
        let servers = reports.servers.iter();
        Page {
            replica_map: ReplicaMap::from(reports),
            addresses: servers
                .map(|report| (report.server, report.addr.clone()))
                .collect(),
            max_problems: max_problems as usize,
            describes_all: false,
            with_history: false,
            until,
            problem_bytes: 0,
            answer: CheckFilesResponse::default(),
            counts: FileCounts::default(),
        }
    }

    /// Adds the file at `path`, or the files below the directory at `path` that come after `after`.
    fn fill(
        mut self,
        view: &StateView<'_>,
        path: &CleanPath,
        after: Option<&CleanPath>,
    ) -> Result<CheckFilesResponse, ScanError> {
        let entry = entry_at(view, Demand::UNCHECKED, path)?;
        if entry.is_directory() {
            let after: Vec<&str> = after.map_or_else(Vec::new, |after| {
                after.names().skip(path.names().count()).collect()
            });
            let mut last = CleanPath::root();
            let all = view.for_each_file_after(entry.inode, path, &after, &mut |path, file| {
                self.add(view, path, file, None)?;
                last = path.clone();
                Ok(!self.is_full())
            })?;
            if !all {
                self.answer.next = last.to_string();
            }
        } else if after.is_none() {
            self.add(view, path, &entry, None)?;
        }
        if self.answer.next.is_empty() && (self.with_history || kept_files::may_exist(view)?) {
            self.answer.next_kept = Position::before(InodeId::ROOT).to_string();
        }
        self.answer.counts = Some(self.counts);
        Ok(self.answer)
    }

    /// Adds the snapshot files and earlier versions at or below `path`, starting after the position `after`.
    fn fill_with_kept(
        mut self,
        view: &StateView<'_>,
        path: &CleanPath,
        after: Position,
    ) -> Result<CheckFilesResponse, ScanError> {
        // The path may lead through links.
        let entry = entry_at(view, Demand::UNCHECKED, path)?;
        let real = real_path(view, entry.inode, "")?
            .map(|real| position(&real))
            .and_then(Result::ok);
        let scope = real.as_ref().unwrap_or(path);
        // A file in an expired directory has no known path, so only a check of the root includes it.
        let is_root = scope.names().next().is_none();
        let mut walk = Walk::new(view, after)?;
        if self.with_history {
            walk = walk.with_history();
        }
        for _ in 0..PAGE_RECORDS {
            if let Some(file) = walk.step()?
                && (is_root || real_path(view, file.directory, "")?.is_some())
                && let Ok(path) = position(&file.path(view)?)
                && let Ok(path) = below(scope, path)
            {
                let kept = KeptFile {
                    snapshot: file.snapshot.unwrap_or_default(),
                    directory: file.directory.0,
                    at: file.at.0,
                };
                self.add(view, &path, &file.entry, Some(kept))?;
            }
            if walk.position().is_none() || self.is_full() {
                break;
            }
        }
        self.answer.next = walk.position().map(Position::to_string).unwrap_or_default();
        self.answer.counts = Some(self.counts);
        Ok(self.answer)
    }

    fn is_full(&self) -> bool {
        self.counts.files >= PAGE_FILES
            || self.counts.blocks >= PAGE_BLOCKS
            || self.problem_bytes >= PAGE_BYTES
            || Instant::now() >= self.until
    }

    fn add(
        &mut self,
        view: &StateView<'_>,
        path: &CleanPath,
        file: &Entry,
        kept: Option<KeptFile>,
    ) -> Result<(), StorageError> {
        self.counts.files += 1;
        if let EntryKind::File { pieces, open, .. } = &file.kind
            && pieces.is_empty()
            && !open.is_empty()
        {
            self.counts.being_written += 1;
            return Ok(());
        }
        let mut worst = Health::Healthy;
        let mut corrupt = false;
        let mut blocks = 0;
        let mut bad_blocks = 0;
        let mut described = Vec::new();
        let mut scheme = None;
        let mut checksums = ChecksumReader::default();
        let mut unsealed = 0;
        let mut disputed = 0;
        let replication = judge_file(view, &self.replica_map, file, |block, index, alike| {
            worst = worst.max(block.health);
            scheme = scheme.or(block.view.scheme);
            blocks += alike;
            let is_damaged = block.view.servers_with(false).next().is_some();
            let seal = checksums.seal_of(view, block.view.block)?;
            disputed += u64::from(seal == Seal::Disputed);
            if seal.crc32c().is_none() {
                unsealed += alike;
            }
            corrupt |= is_damaged;
            // Surplus replicas are no problem: the cluster moves replicas, and deletes the old ones afterwards.
            if block.health >= Health::UnderReplicated || is_damaged {
                bad_blocks += alike;
                if described.len() < BLOCKS_DESCRIBED {
                    described.push(self.describe(block, index, seal));
                }
            }
            view.spend(1)
        })?;
        self.counts.blocks = self.counts.blocks.saturating_add(blocks);
        self.counts.unsealed_blocks = self.counts.unsealed_blocks.saturating_add(unsealed);
        self.counts.disputed_blocks += disputed;
        self.counts.bytes = self.counts.bytes.saturating_add(file.size);
        let (count, state) = match worst {
            Health::Healthy => (&mut self.counts.healthy, FileState::FileHealthy),
            Health::OverReplicated => (&mut self.counts.over_replicated, FileState::FileOverReplicated),
            Health::Unreported => (&mut self.counts.unreported, FileState::FileUnreported),
            Health::UnderReplicated => (&mut self.counts.under_replicated, FileState::FileUnderReplicated),
            Health::Missing => (&mut self.counts.missing, FileState::FileMissing),
        };
        *count += 1;
        self.counts.corrupt += u64::from(corrupt);
        if (bad_blocks > 0 || self.describes_all) && self.answer.problems.len() < self.max_problems {
            let problem = FileProblem {
                path: path.to_string(),
                inode: file.inode.0,
                size: i64::try_from(file.size).unwrap_or(i64::MAX),
                expected_replicas: replication,
                state: state.into(),
                blocks: described,
                bad_blocks,
                kept,
                scheme: scheme.map(|scheme| scheme.to_string()).unwrap_or_default(),
            };
            self.problem_bytes += problem.encoded_len();
            self.answer.problems.push(problem);
        }
        Ok(())
    }

    fn describe(&self, block: Judgement<'_>, index: u64, seal: Seal) -> BlockProblem {
        BlockProblem {
            block_id: block.view.block.0,
            index,
            is_disputed: seal == Seal::Disputed,
            live: self.named(block.holders()),
            missing: self.named(block.missing()),
            corrupt: self.named(block.view.servers_with(false)),
            surplus: self.named(block.view.surplus()),
        }
    }

    fn named(&self, servers: impl Iterator<Item = ServerId>) -> Vec<String> {
        servers
            .filter_map(|server| self.addresses.get(&server).cloned())
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use minfs_state::domain::command::{AttributeChange, ClientOp, NewKind, Op};

    use super::*;
    use crate::testing::TestState;

    #[actix::test]
    async fn a_page_without_time_still_has_one_file() {
        let state = TestState::empty();
        for name in ["/a", "/b", "/c"] {
            let path = CleanPath::parse(name).unwrap();
            state
                .apply(Op::Client(ClientOp::Create {
                    target: path.into(),
                    kind: NewKind::File,
                    attributes: AttributeChange::default(),
                }))
                .unwrap();
        }
        let mut after = None;
        for (next, files) in [("/a", 1), ("/b", 1), ("/c", 1), ("", 0)] {
            let page = Page::new(&DataServerReports::default(), 10, Instant::now());
            let filled = state.reader().read(|view| {
                let filled = page.fill(view, &CleanPath::root(), after.as_ref());
                Ok(filled.unwrap_or_else(|_| panic!("no page")))
            });
            let filled = filled.unwrap();
            assert_eq!(
                (filled.next.as_str(), filled.counts.unwrap().files),
                (next, files)
            );
            after = CleanPath::parse(&filled.next).ok();
        }
    }
}
