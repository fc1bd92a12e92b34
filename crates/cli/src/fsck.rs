//! `fsck`: the problems of files and DataServers, and what to do about them.

use minfs_client::{Client, Error};
use minfs_proto::admin::{
    BlockProblem, CheckFilesRequest, CheckFilesResponse, DataServerUpkeep, FileCounts, FileProblem,
    FileState, GetUpkeepResponse, KeptFile,
};
use minfs_proto::object_keys::{VERSION_MOMENTS, version_id};
use serde_json::json;

use super::notices::notices;
use super::output::{Output, printable, table};
use super::{Exit, Failure};

mod deep;

/// All pages of a check together.
#[derive(Debug, Default)]
struct CheckResult {
    counts: FileCounts,
    /// The files that only snapshots have, and the noncurrent versions of objects.
    kept: FileCounts,
    problems: Vec<FileProblem>,
    /// With `--deep`.
    content: Option<deep::Content>,
}

pub(super) async fn allow_mass_delete(client: &Client, out: &mut Output) -> Result<Exit, Failure> {
    let allowed = client.allow_mass_delete().await?;
    if out.json() {
        out.document(&json!({"allowed_deletes": allowed}));
    } else if allowed == 0 {
        out.line("no deletes are held back");
    } else {
        out.line(format!("{allowed} deletes that were held back are allowed now"));
    }
    Ok(Exit::Ok)
}

/// `deep`: also read the content, at most so many bytes in a second; 0: without a limit.
pub(super) async fn fsck(
    client: &Client,
    out: &mut Output,
    path: Option<&str>,
    max_problems: u32,
    deep: Option<u64>,
) -> Result<Exit, Failure> {
    let below = path.unwrap_or_default();
    let mut result = check_files(client, below, max_problems).await?;
    if let Some(rate) = deep {
        result.content = Some(deep::read_all(client, out, (below, &result), rate, max_problems).await?);
    }
    let upkeep = client.upkeep().await?;
    if out.json() {
        out.document(&document(path, &result, &upkeep));
    } else {
        out.line(result.verdict());
        print_files(out, &result);
        result.content.iter().for_each(|content| content.print(out));
        print_data_servers(out, &upkeep.data_servers);
        print_upkeep(out, &upkeep);
    }
    Ok(match &result.content {
        Some(content) if content.damaged > 0 => Exit::Damaged,
        _ if result.is_healthy() => Exit::Ok,
        _ => Exit::Differences,
    })
}

/// The pages of a check: first those of the present files, then those of snapshots and versions.
struct Pages {
    /// For the next page. `None`: there is none.
    request: Option<CheckFilesRequest>,
    are_kept: bool,
}

impl Pages {
    fn new(request: CheckFilesRequest) -> Self {
        Pages {
            request: Some(request),
            are_kept: false,
        }
    }

    /// The next page, and whether it has kept files.
    async fn next(&mut self, client: &Client) -> Result<Option<(CheckFilesResponse, bool)>, Error> {
        let Some(request) = self.request.take() else {
            return Ok(None);
        };
        let (page, are_kept) = (client.check_files(request.clone()).await?, self.are_kept);
        self.are_kept |= page.next.is_empty();
        let after = if page.next.is_empty() {
            &page.next_kept
        } else {
            &page.next
        };
        if !after.is_empty() && *after == request.after {
            return Err(Error::Server {
                code: tonic::Code::Internal,
                message: format!("the check makes no progress after {after}"),
            });
        }
        let described = u32::try_from(page.problems.len()).unwrap_or(u32::MAX);
        self.request = (!after.is_empty()).then(|| CheckFilesRequest {
            after: after.clone(),
            max_problems: match request.describe_all {
                true => request.max_problems,
                false => request.max_problems.saturating_sub(described),
            },
            ..request
        });
        Ok(Some((page, are_kept)))
    }
}

async fn check_files(client: &Client, path: &str, max_problems: u32) -> Result<CheckResult, Error> {
    let mut result = CheckResult::default();
    let mut pages = Pages::new(CheckFilesRequest {
        path: path.to_string(),
        max_problems,
        ..CheckFilesRequest::default()
    });
    while let Some((page, are_kept)) = pages.next(client).await? {
        let counts = if are_kept {
            &mut result.kept
        } else {
            &mut result.counts
        };
        counts.add(&page.counts.unwrap_or_default());
        result.problems.extend(page.problems);
    }
    Ok(result)
}

impl CheckResult {
    /// The present and the kept files together.
    fn all(&self) -> FileCounts {
        let mut all = self.counts;
        all.add(&self.kept);
        all
    }

    fn is_healthy(&self) -> bool {
        self.all().is_healthy()
            && self
                .content
                .as_ref()
                .is_none_or(|content| content.unhealthy() == 0)
    }

    /// The number of unhealthy files without a description.
    fn not_described(&self) -> u64 {
        self.all().unhealthy().saturating_sub(self.problems.len() as u64)
    }

    fn verdict(&self) -> String {
        let (all, content) = (self.all(), self.content.as_ref());
        let (damaged, unreadable) = content.map_or((0, 0), |content| (content.damaged, content.unreadable));
        match (damaged, all.missing.max(unreadable), self.is_healthy()) {
            (1.., _, _) => format!("DATA DAMAGED: {damaged} files do not match their checksums"),
            (0, missing @ 1.., _) => format!("DATA MISSING: {missing} files cannot be read completely"),
            (0, 0, false) => {
                "NOT HEALTHY: every file can be read, but some replicas are missing or damaged".to_string()
            }
            (0, 0, true) if all.unreported > 0 => "HEALTHY: no replica is known to be missing".to_string(),
            (0, 0, true) => "HEALTHY: every file has all its replicas".to_string(),
        }
    }
}

/// The path of a file, and what keeps it if it is not of the present.
fn label(file: &FileProblem) -> String {
    match &file.kept {
        None => file.path.clone(),
        Some(kept) if kept.snapshot.is_empty() => format!("{} (version {})", file.path, version_of(kept)),
        Some(kept) => format!("{} (in snapshot {})", file.path, kept.snapshot),
    }
}

/// The id of a version, as S3 has it.
fn version_of(kept: &KeptFile) -> String {
    version_id(kept.at.saturating_sub(VERSION_MOMENTS.start))
}

fn state_name(state: FileState) -> &'static str {
    match state {
        FileState::FileHealthy => "healthy",
        FileState::FileUnderReplicated => "under-replicated",
        FileState::FileMissing => "missing",
        FileState::FileOverReplicated => "over-replicated",
        FileState::FileUnreported => "written just now",
    }
}

// --- Text ---

fn print_files(out: &mut Output, result: &CheckResult) {
    let counts = &result.counts;
    out.line("");
    let (files, blocks, bytes) = (counts.files, counts.blocks, counts.bytes);
    out.line(format!("{files} files, {blocks} blocks, {bytes} bytes"));
    for (count, what) in [
        (counts.healthy, "healthy"),
        (
            counts.under_replicated,
            "under-replicated: can be read; the cluster creates the missing replicas",
        ),
        (
            counts.missing,
            "missing: a block has no good replica on a running DataServer; start the DataServers that are down",
        ),
        (
            counts.over_replicated,
            "over-replicated: replicas move, and the cluster deletes the old ones",
        ),
        (
            counts.corrupt,
            "of these with a damaged replica: the cluster replaces it from a good one, if there is one",
        ),
        (
            counts.unreported,
            "written just now: not all their DataServers have reported yet, check again in some seconds",
        ),
        (counts.being_written, "being written, not checked"),
    ] {
        out.line(format!("  {count:>8} {what}"));
    }
    let kept = &result.kept;
    if kept.files > 0 {
        out.line(format!(
            "{} more files in snapshots and versions, {} bytes: {} under-replicated, {} missing",
            kept.files, kept.bytes, kept.under_replicated, kept.missing
        ));
    }
    if !result.problems.is_empty() {
        out.line("");
    }
    for problem in &result.problems {
        print_problem(out, problem);
    }
    let not_described = result.not_described();
    if not_described > 0 {
        out.line(format!("... and {not_described} more files (see --max-problems)"));
    }
    out.line("");
}

fn print_problem(out: &mut Output, problem: &FileProblem) {
    out.line(printable(&format!(
        "{}: {} ({} bytes, {} replicas wanted, {} blocks affected)",
        label(problem),
        state_name(problem.state()),
        problem.size,
        problem.expected_replicas,
        problem.bad_blocks
    )));
    for block in &problem.blocks {
        out.line(printable(&block_line(block)));
    }
    let not_described = problem.bad_blocks.saturating_sub(problem.blocks.len() as u64);
    if not_described > 0 {
        out.line(format!("    ... and {not_described} more blocks"));
    }
}

fn block_line(block: &BlockProblem) -> String {
    let mut line = format!("    block {} (number {})", block.block_id, block.index);
    match block.live.as_slice() {
        [] => line += ": no good replica",
        live => line += &format!(": good on {}", live.join(" ")),
    }
    for (what, addresses) in [
        ("missing on", &block.missing),
        ("damaged on", &block.corrupt),
        ("surplus on", &block.surplus),
    ] {
        if !addresses.is_empty() {
            line += &format!("; {what} {}", addresses.join(" "));
        }
    }
    line
}

fn print_data_servers(out: &mut Output, servers: &[DataServerUpkeep]) {
    if servers.is_empty() {
        out.line("no DataServers");
        return;
    }
    let heading = [
        "DATASERVER",
        "ADDRESS",
        "STATUS",
        "HEARTBEAT",
        "BLOCKS",
        "CORRUPT",
        "UNKNOWN",
        "HELD BACK",
        "FREE MB",
        "TOTAL MB",
    ];
    let mut rows = vec![heading.map(str::to_string)];
    for server in servers {
        let beat = match (server.silent_ms, server.alive) {
            (None, _) => "none yet".to_string(),
            (Some(ms), true) => format!("{:.1} s ago", ms as f64 / 1e3),
            (Some(ms), false) => format!("SILENT for {:.0} s", ms as f64 / 1e3),
        };
        rows.push([
            printable(&server.id),
            printable(&server.addr),
            printable(super::data_servers::disk_failure(server).map_or(&server.status, |_| "NO DISK")),
            beat,
            server.blocks.to_string(),
            server.corrupt_blocks.to_string(),
            server.unknown_blocks.to_string(),
            server.held_back.to_string(),
            (server.free_space >> 20).to_string(),
            (server.total_capacity >> 20).to_string(),
        ]);
    }
    table(&rows).into_iter().for_each(|line| out.line(line));
}

fn print_upkeep(out: &mut Output, upkeep: &GetUpkeepResponse) {
    let ago = |ms: Option<u64>| match ms {
        Some(ms) => format!("{:.0} s ago", ms as f64 / 1e3),
        None => "not yet".to_string(),
    };
    out.line("");
    out.line(format!(
        "garbage waiting: {} blocks, {} replicas of them still on DataServers",
        upkeep.garbage_blocks, upkeep.garbage_replicas
    ));
    out.line(format!(
        "repairs: {} running, {} waiting; {} blocks cannot be repaired: they have no good replica",
        upkeep.repairs_running, upkeep.repairs_waiting, upkeep.unrepairable
    ));
    out.line(format!("open writes: {}", upkeep.open_writes));
    out.line(format!(
        "last complete pass: repair {}, garbage {}",
        ago(upkeep.fsck_ms_ago),
        ago(upkeep.gc_ms_ago)
    ));
    if upkeep.reclaiming {
        out.line("the records of deleted directories are still being removed");
    }
    if upkeep.waiting_for_reports {
        out.line(
            "NOTE: the leader is new, and not all DataServers have reported yet. Replicas that are missing above may \
             exist. Repairs and deletes start after the reports.",
        );
    }
    notices(upkeep).into_iter().for_each(|notice| out.line(notice));
    let foreign: u64 = upkeep
        .data_servers
        .iter()
        .map(|server| server.foreign_blocks)
        .sum();
    if foreign > 0 {
        out.line(format!(
            "NOTE: {foreign} blocks on DataServers belong to another cluster; they are never deleted"
        ));
    }
    let held_back: u64 = upkeep.data_servers.iter().map(|server| server.held_back).sum();
    if held_back > 0 {
        let servers = upkeep.data_servers.iter().filter(|server| server.held_back > 0);
        out.line(format!(
            "HELD BACK: {held_back} deletes on {} DataServers wait for an operator: no file has these blocks, and so \
             many at once may be a mistake. `minfs fsck --allow-mass-delete` allows these {held_back} deletes; the \
             DataServers then delete the replicas, which cannot be undone.",
            servers.count()
        ));
    }
}

// --- JSON ---

fn counts_document(counts: &FileCounts) -> serde_json::Value {
    json!({
        "files": counts.files,
        "healthy": counts.healthy,
        "under_replicated": counts.under_replicated,
        "missing": counts.missing,
        "over_replicated": counts.over_replicated,
        "being_written": counts.being_written,
        "corrupt": counts.corrupt,
        "blocks": counts.blocks,
        "bytes": counts.bytes,
        "unreported": counts.unreported,
    })
}

fn document(path: Option<&str>, result: &CheckResult, upkeep: &GetUpkeepResponse) -> serde_json::Value {
    let block = |block: &BlockProblem| {
        json!({
            "block": block.block_id,
            "index": block.index,
            "live": block.live,
            "missing": block.missing,
            "corrupt": block.corrupt,
            "surplus": block.surplus,
        })
    };
    let problem = |problem: &FileProblem| {
        let mut described = json!({
            "path": problem.path,
            "inode": problem.inode,
            "size": problem.size,
            "expected_replicas": problem.expected_replicas,
            "state": state_name(problem.state()),
            "bad_blocks": problem.bad_blocks,
            "blocks": problem.blocks.iter().map(block).collect::<Vec<_>>(),
        });
        match &problem.kept {
            Some(kept) if kept.snapshot.is_empty() => described["version"] = version_of(kept).into(),
            Some(kept) => described["snapshot"] = kept.snapshot.as_str().into(),
            None => (),
        }
        described
    };
    let server = |server: &DataServerUpkeep| {
        json!({
            "id": server.id,
            "addr": server.addr,
            "status": server.status,
            "alive": server.alive,
            "silent_ms": server.silent_ms,
            "blocks": server.blocks,
            "corrupt_blocks": server.corrupt_blocks,
            "unknown_blocks": server.unknown_blocks,
            "foreign_blocks": server.foreign_blocks,
            "held_back": server.held_back,
            "not_admitted": server.not_admitted,
            "disk_failure": super::data_servers::disk_failure(server),
            "free_space": server.free_space,
            "total_capacity": server.total_capacity,
        })
    };
    let mut document = json!({
        "path": path.unwrap_or("/"),
        "healthy": result.is_healthy(),
        "counts": counts_document(&result.counts),
        "problems": result.problems.iter().map(problem).collect::<Vec<_>>(),
        "problems_left_out": result.not_described(),
        "data_servers": upkeep.data_servers.iter().map(server).collect::<Vec<_>>(),
        "upkeep": {
            "waiting_for_reports": upkeep.waiting_for_reports,
            "garbage_runs": upkeep.garbage_runs,
            "garbage_blocks": upkeep.garbage_blocks,
            "garbage_replicas": upkeep.garbage_replicas,
            "repairs_running": upkeep.repairs_running,
            "repairs_waiting": upkeep.repairs_waiting,
            "unrepairable": upkeep.unrepairable,
            "open_writes": upkeep.open_writes,
            "reclaiming": upkeep.reclaiming,
            "fsck_ms_ago": upkeep.fsck_ms_ago,
            "gc_ms_ago": upkeep.gc_ms_ago,
            "conflicts": upkeep.conflicts,
            "held_back": upkeep.data_servers.iter().map(|server| server.held_back).sum::<u64>(),
        },
    });
    if result.kept.files > 0 {
        document["kept"] = counts_document(&result.kept);
    }
    if let Some(content) = &result.content {
        document["deep"] = json!(content);
    }
    document
}
