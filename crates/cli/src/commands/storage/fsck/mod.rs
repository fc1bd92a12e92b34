//! `minfs fsck`: reports the problems of files and DataServers, and advises what to do about them.
//!
//! Begin with `Fsck::run`. A plain check reads no content: the leader compares the metadata with the DataServers' block
//! reports, and this file prints the result. The module `deep` implements `--deep`, which reads the content as well.

pub(crate) mod deep;

use std::time::{Duration, Instant};

use clap::Args;
use minfs_client::Client;
use minfs_client::view::{self, Advice, DataServer, FaultTolerance, FileCheck, FileReport, Verdict};
use minfs_proto::admin::{BlockProblem, DataServerUpkeep, GetUpkeepResponse};
use serde_json::{Value, json};

use crate::shared::arguments::size_change;
use crate::shared::failure::{Exit, Failure};
use crate::shared::terminal::output::{Output, counted, fields, printable, word};

async fn allow_mass_delete(client: &Client, out: &mut Output) -> Result<Exit, Failure> {
    let allowed = client.allow_mass_delete().await?;
    let line = match allowed {
        0 => "no deletes are held back",
        _ => &format!("{allowed} deletes that were held back are allowed now"),
    };
    out.result(&json!({"allowed_deletes": allowed}), line);
    Ok(Exit::Ok)
}

/// Check files, DataServers and garbage collection, and suggest how to fix problems
///
/// The check includes files in snapshots and older versions of S3 objects. The exit code is 1 if a file is
/// under-replicated, missing or corrupt, or if --deep cannot reach a DataServer. It is 10 if --deep finds content that
/// does not match its checksum.
#[derive(Debug, Args)]
pub(crate) struct Fsck {
    /// List details for at most this many unhealthy files. The totals still include all files
    #[arg(long, value_name = "N", default_value_t = 100)]
    max_problems: u32,
    /// Do not check. Instead, let garbage collection delete the orphan blocks that it is holding back as a precaution
    /// (see scheduler.mass_delete_share)
    #[arg(long, conflicts_with_all = ["path", "max_problems", "deep"])]
    allow_mass_delete: bool,
    /// Also read every replica, verify the content against the files' checksums, and replace damaged replicas
    #[arg(long)]
    deep: bool,
    /// With --deep, the maximum bytes to read per second, such as 20M. 0 means no limit
    #[arg(long, value_name = "SIZE", default_value = "100M", requires = "deep", value_parser = size_change::rate)]
    rate: u64,
    /// With --deep, keep the replica on this DataServer (its id or address) where replicas differ and no checksum says
    /// which is right. The other replicas are replaced
    #[arg(long, value_name = "DATASERVER", requires_all = ["deep", "path"])]
    trust: Option<String>,
    /// Absolute path of a file or directory [default: everything]
    pub(crate) path: Option<String>,
}

impl Fsck {
    pub(crate) async fn run(&self, client: &Client, out: &mut Output) -> Result<Exit, Failure> {
        if self.allow_mass_delete {
            return allow_mass_delete(client, out).await;
        }
        let path = self.path.as_deref();
        let max_problems = self.max_problems;
        let below = path.unwrap_or_default();
        let begun = Instant::now();
        let mut result = view::check_files(client, below, max_problems).await?;
        let patience = begun.elapsed() * 3;
        let content = match self.deep.then_some(self.rate) {
            Some(rate) => Some(
                deep::read_all(
                    client,
                    out,
                    below,
                    &result,
                    rate,
                    max_problems,
                    self.trust.as_deref(),
                )
                .await?,
            ),
            None => None,
        };
        // A DataServer may notice that a replica is gone only when the deep check tries to read it.
        let has_found_loss =
            result.verdict().is_healthy() && content.as_ref().is_some_and(|it| it.unread_replicas > 0);
        let may_have_sealed = self.deep && result.all().disputed_blocks > 0;
        if has_found_loss || may_have_sealed {
            result = view::check_files(client, below, max_problems).await?;
        }
        // Ask for the fault tolerance last, so that it reflects any damage that the deep read has found.
        let mut tolerance = fault_tolerance(client, patience).await?;
        if let Some(content) = &content {
            content.correct(&mut tolerance);
        }
        let verdict = content
            .iter()
            .map(deep::ReadSummary::verdict)
            .fold(result.verdict(), Verdict::max);
        let upkeep = upkeep(client, begun, result.all().missing == 0).await?;
        let unverified = content
            .as_ref()
            .and_then(|it| it.unverified(&upkeep.data_servers));
        let (verdict, headline) = match unverified {
            Some(warning) if verdict.is_healthy() => (Verdict::Degraded, warning),
            // The leader cannot confirm the loss of a replica that its DataServer has not reported yet.
            None if has_found_loss && verdict == Verdict::Unreported => {
                (Verdict::Degraded, Verdict::Degraded.to_string())
            }
            _ => (verdict, verdict.to_string()),
        };
        if out.json() {
            let mut document = document(path, &result, verdict, &upkeep);
            content
                .iter()
                .for_each(|content| document["deep"] = json!(content));
            document["fault_tolerance"] = json!(tolerance);
            out.document(&document);
        } else {
            out.line(printable(&headline));
            out.line(printable(&tolerance.to_string()));
            print_files(out, &result);
            content.iter().for_each(|content| content.print(out));
            if matches!(verdict, Verdict::Missing(_))
                && (result.all().disputed_blocks == 0 || upkeep.unrepairable > 0)
            {
                out.line(format!("{}\n", view::IF_BLOCKS_ARE_LOST));
            }
            print_data_servers(out, &upkeep.data_servers);
            print_upkeep(out, &upkeep);
            if upkeep.unrepairable > 0 && result.all().missing == 0 {
                out.line(match below.trim_matches('/') {
                    "" => "no file, snapshot or version has these blocks: only the history has lost them",
                    _ => "no file at this path has these blocks",
                });
            }
            if let Some(coded) = crate::commands::storage::erasure::coded(client).await {
                let bytes = coded.coded_bytes;
                let shards = coded.shard_bytes;
                out.line(format!(
                    "erasure-coded in the whole cluster: {bytes} bytes, in {shards} bytes of shards"
                ));
            }
        }
        Ok(match verdict {
            Verdict::Healthy | Verdict::Unreported => Exit::Ok,
            Verdict::Degraded | Verdict::Missing(_) => Exit::Differences,
            Verdict::Damaged(_) => Exit::Damaged,
        })
    }
}

/// Asks the leader for the result of its last background scan of all blocks.
///
/// That scan may be older than a restore, and then counts restored blocks as lost. So if it reports lost blocks
/// although every file can be read (`are_whole`), this function waits up to 4 s for a scan that ended after `begun`,
/// the time at which the command began to check the files.
async fn upkeep(client: &Client, begun: Instant, are_whole: bool) -> Result<GetUpkeepResponse, Failure> {
    let asked = Instant::now();
    loop {
        let age = begun.elapsed();
        let upkeep = client.upkeep().await?;
        let is_new = upkeep
            .fsck_ms_ago
            .is_none_or(|ms| Duration::from_millis(ms) < age);
        if upkeep.unrepairable == 0 || !are_whole || is_new || asked.elapsed() > Duration::from_secs(4) {
            return Ok(upkeep);
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Returns the cluster's fault tolerance, waiting up to `patience` for a result that the leader computed after this
/// call began. That computation takes about as long as checking all files.
async fn fault_tolerance(client: &Client, patience: Duration) -> Result<FaultTolerance, Failure> {
    let begun = Instant::now();
    loop {
        let waited = begun.elapsed();
        let found = view::fault_tolerance(client).await?;
        let is_new = found.known && Duration::from_millis(found.age_ms) <= waited;
        if is_new || begun.elapsed() > patience {
            return Ok(found);
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

// --- Text ---

/// Returns the path of a file for display, with the snapshot or S3 version that it belongs to, if any.
pub(crate) fn label(file: &FileReport) -> String {
    match (&file.snapshot, &file.version) {
        (Some(snapshot), _) => format!("{} (in snapshot {snapshot})", file.path),
        (None, Some(version)) => format!("{} (version {version})", file.path),
        (None, None) => file.path.clone(),
    }
}

fn print_files(out: &mut Output, result: &FileCheck) {
    let counts = &result.counts;
    out.line("");
    let files = counted(counts.files, "file", "files");
    let blocks = counted(counts.blocks, "block", "blocks");
    out.line(format!("{files}, {blocks}, {} bytes", counts.bytes));
    for (count, what) in [
        (counts.healthy, "healthy"),
        (
            counts.under_replicated,
            "under-replicated: can be read; the cluster creates the missing replicas or shards",
        ),
        (
            counts.missing,
            "missing: a block has no good replica, or too few shards, on running DataServers; start the DataServers that are down",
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
    let disputed = result.all().disputed_blocks;
    if disputed > 0 {
        let blocks = counted(disputed, "block is", "blocks are");
        out.line(format!("{blocks} disputed: a replica may be wrong, so reads fail until `minfs fsck --deep` has chosen one"));
    }
    let unsealed = result.all().unsealed_blocks.saturating_sub(disputed);
    if unsealed > 0 {
        let blocks = counted(unsealed, "block has", "blocks have");
        out.line(format!(
            "{blocks} no checksum yet: the leader records it once all replicas have answered"
        ));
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
    let not_described = result.problems_left_out();
    if not_described > 0 {
        out.line(format!("... and {not_described} more files (see --max-problems)"));
    }
    out.line("");
}

fn print_problem(out: &mut Output, problem: &FileReport) {
    let (wanted, what) = match &problem.scheme {
        Some(scheme) => (scheme.clone(), "shard"),
        None => (problem.expected_replicas.to_string(), "replica"),
    };
    out.line(printable(&format!(
        "{}: {} ({} bytes, {wanted} {what}s wanted, {} blocks affected)",
        label(problem),
        word(problem.state),
        problem.size,
        problem.bad_blocks
    )));
    for block in &problem.blocks {
        out.line(printable(&block_line(block, what)));
    }
    let not_described = problem.bad_blocks.saturating_sub(problem.blocks.len() as u64);
    if not_described > 0 {
        out.line(format!("    ... and {not_described} more blocks"));
    }
}

fn block_line(block: &BlockProblem, what: &str) -> String {
    let mut line = format!("    block {} (number {})", block.block_id, block.index);
    match block.live.as_slice() {
        [] => line += &format!(": no good {what}"),
        live if block.is_disputed => line += &format!(": disputed, stored on {}", live.join(" ")),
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
        // A new leader has only the stored status until a heartbeat arrives.
        let is_unconfirmed = server.silent_ms.is_none() && server.status == "healthy";
        let status = if is_unconfirmed { "unknown" } else { &server.status };
        rows.push([
            printable(&server.id),
            printable(&server.addr),
            printable(
                DataServer::from(server)
                    .disk_failure
                    .map_or(status, |_| "NO DISK"),
            ),
            beat,
            server.blocks.to_string(),
            server.corrupt_blocks.to_string(),
            server.unknown_blocks.to_string(),
            server.held_back.to_string(),
            (server.free_space >> 20).to_string(),
            (server.total_capacity >> 20).to_string(),
        ]);
    }
    out.table(&rows);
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
    for advice in Advice::for_upkeep(upkeep) {
        out.line(printable(&advice.to_string()));
    }
}

// --- JSON ---

fn document(path: Option<&str>, result: &FileCheck, verdict: Verdict, upkeep: &GetUpkeepResponse) -> Value {
    let server = |server: &DataServerUpkeep| {
        let shown = "id addr status alive silent_ms blocks corrupt_blocks unknown_blocks foreign_blocks held_back \
                     not_admitted free_space total_capacity";
        let mut document = fields(server, shown);
        document["disk_failure"] = json!(DataServer::from(server).disk_failure);
        document
    };
    let shown = "waiting_for_reports garbage_runs garbage_blocks garbage_replicas repairs_running repairs_waiting \
                 unrepairable open_writes reclaiming fsck_ms_ago gc_ms_ago conflicts";
    let mut document = json!({
        "path": path.unwrap_or("/"),
        "healthy": verdict.is_healthy(),
        "counts": result.counts,
        "problems": result.problems,
        "problems_left_out": result.problems_left_out(),
        "data_servers": upkeep.data_servers.iter().map(server).collect::<Vec<_>>(),
        "upkeep": fields(upkeep, shown),
    });
    let held_back = upkeep.data_servers.iter().map(|server| server.held_back);
    document["upkeep"]["held_back"] = json!(held_back.sum::<u64>());
    if result.kept.files > 0 {
        document["kept"] = json!(result.kept);
    }
    document
}
