//! `minfs cluster --verify`: checks that the metadata on every MetaServer is intact, and that all copies are equal.
//!
//! Each MetaServer reads all its records and checks them against its stored state hash. Then this command compares the
//! state hashes that all MetaServers had at the same Raft log index. It needs no leader.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use futures::future::join_all;
use minfs_client::Client;
use minfs_client::view::{MetaServer, NODE_TIMEOUT, Statuses};
use minfs_proto::admin::{StateVerification, VerifyStateResponse};
use minfs_proto::cluster::state_hash::{Hashes, StateHash};
use serde::Serialize;
use serde_json::json;

use crate::shared::failure::{Exit, Failure};
use crate::shared::terminal::output::{Output, printable};

/// The interval at which a running verification is polled.
const POLL: Duration = Duration::from_millis(200);

/// The maximum number of polls to wait until all responding MetaServers have reported a state hash for the same log
/// index.
const TRIES: usize = 25;

/// The verification result for one MetaServer.
#[derive(Debug, Serialize)]
struct Report {
    name: String,
    grpc: String,
    applied: Option<u64>,
    records: Option<u64>,
    took_ms: Option<u64>,
    /// The node's state hash at the log index at which all nodes are compared.
    hash: Option<String>,
    verdict: Agreement,
    #[serde(skip_serializing_if = "Option::is_none")]
    problem: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
enum Agreement {
    /// The MetaServer's records match its state hash, and a majority of the MetaServers have the same hash.
    Agrees,
    /// The MetaServer's records match its state hash, but no majority of the MetaServers shares that hash.
    Differs,
    /// The MetaServer's records do not match its stored state hash, or its verification reported another problem.
    Damaged,
    /// The MetaServer did not finish its verification, or there is no log index at which its state hash can be
    /// compared.
    Unknown,
}

/// The finished verification of a node.
struct Verified {
    verification: StateVerification,
    hashes: Hashes,
}

pub(crate) async fn verify(client: &Client, out: &mut Output) -> Result<Exit, Failure> {
    let (statuses, _) = Statuses::of_cluster(client).await;
    let mut nodes = statuses.meta_servers();
    // A MetaServer that lost its disk is listed twice until its old membership is removed.
    nodes.dedup_by(|a, b| a.grpc == b.grpc);
    let asked = nodes.iter().map(|node| verify_node(client, &node.grpc));
    let mut verified: Vec<_> = join_all(asked).await;
    let common = common_index(client, &addresses(&nodes), &mut verified).await;
    let hashes: Vec<_> = verified
        .iter()
        .map(|verified| verified.as_ref().ok()?.hashes.get(&common?).copied())
        .collect();
    let majority = majority(&hashes);
    let reports: Vec<_> = nodes
        .iter()
        .zip(verified)
        .zip(hashes)
        .map(|((node, verified), hash)| report(node.name.as_deref(), &node.grpc, verified, hash, majority))
        .collect();
    let exit = exit(&reports);
    if out.json() {
        out.document(&json!({"index": common, "nodes": reports}));
    } else {
        print(out, &reports, common);
    }
    Ok(exit)
}

fn addresses(nodes: &[MetaServer]) -> Vec<&str> {
    nodes.iter().map(|node| node.grpc.as_str()).collect()
}

/// Starts the verification of a node and waits while it makes progress.
async fn verify_node(client: &Client, addr: &str) -> Result<Verified, String> {
    let limit = NODE_TIMEOUT.min(client.timeout());
    let ask = async |begin| {
        let answer = client.verify_state(addr, begin, limit).await;
        answer.map_err(|error| error.to_string())
    };
    let mut answer = ask(true).await?;
    let wanted = answer.begun;
    let mut read = None;
    let mut since = Instant::now();
    loop {
        if let Some(verification) = answer.last.take_if(|last| last.number >= wanted) {
            let hashes = hashes(&answer, Some(&verification));
            return Ok(Verified { verification, hashes });
        }
        // A working MetaServer reads thousands of records between two polls. Give up if its count stops growing,
        // because the verification would never finish.
        if answer.records_so_far != read {
            (read, since) = (answer.records_so_far, Instant::now());
        } else if since.elapsed() > client.timeout() {
            return Err(format!(
                "its verification made no progress for {:?}",
                client.timeout()
            ));
        }
        tokio::time::sleep(POLL).await;
        answer = ask(false)
            .await
            .map_err(|error| format!("no answer during the verification: {error}"))?;
    }
}

fn hashes(answer: &VerifyStateResponse, verification: Option<&StateVerification>) -> Hashes {
    let verified = verification.and_then(|verification| verification.recorded.as_ref());
    let all = answer.recent.iter().chain(verified);
    all.filter_map(|told| Some((told.index, StateHash::from_bytes(&told.hash)?)))
        .collect()
}

/// Returns the highest log index for which every responding node has reported a state hash. Polls the nodes again if
/// there is no such index yet.
async fn common_index(
    client: &Client,
    addrs: &[&str],
    verified: &mut [Result<Verified, String>],
) -> Option<u64> {
    for n in 0..TRIES {
        let known = verified
            .iter()
            .flatten()
            .map(|verified| verified.hashes.keys().copied().collect());
        let common = known.reduce(|a: BTreeSet<u64>, b| &a & &b)?;
        if let Some(last) = common.last() {
            return Some(*last);
        }
        if n > 0 {
            tokio::time::sleep(POLL).await;
        }
        for (addr, verified) in addrs.iter().zip(verified.iter_mut()) {
            let Ok(verified) = verified else { continue };
            if let Ok(answer) = client.verify_state(addr, false, NODE_TIMEOUT).await {
                verified.hashes.extend(hashes(&answer, None));
            }
        }
    }
    None
}

/// Returns the state hash that more than half of all MetaServers have reported, if there is one.
fn majority(hashes: &[Option<StateHash>]) -> Option<StateHash> {
    let mut count: BTreeMap<StateHash, usize> = BTreeMap::new();
    for hash in hashes.iter().flatten() {
        *count.entry(*hash).or_default() += 1;
    }
    let (hash, most) = count.into_iter().max_by_key(|(_, count)| *count)?;
    (2 * most > hashes.len()).then_some(hash)
}

fn report(
    name: Option<&str>,
    grpc: &str,
    verified: Result<Verified, String>,
    hash: Option<StateHash>,
    majority: Option<StateHash>,
) -> Report {
    let unknown = |problem| Report {
        name: name.unwrap_or("-").to_owned(),
        grpc: grpc.to_owned(),
        applied: None,
        records: None,
        took_ms: None,
        hash: None,
        verdict: Agreement::Unknown,
        problem: Some(problem),
    };
    let Verified { verification, .. } = match verified {
        Ok(verified) => verified,
        Err(problem) => return unknown(problem),
    };
    let recorded = verification.recorded.clone().unwrap_or_default();
    let (verdict, problem) = if !verification.problem.is_empty() {
        (Agreement::Damaged, Some(verification.problem))
    } else if verification.computed != recorded.hash {
        let [found, expected] = [&verification.computed, &recorded.hash]
            .map(|hash| StateHash::from_bytes(hash).map_or("nothing".to_owned(), |hash| hash.to_string()));
        let problem = format!("its records have the hash {found} instead of {expected}");
        (Agreement::Damaged, Some(problem))
    } else {
        match (hash, majority) {
            (None, _) => (
                Agreement::Unknown,
                Some("it has no log entry in common with the others".to_owned()),
            ),
            (hash, majority) if hash == majority => (Agreement::Agrees, None),
            (_, Some(_)) => (
                Agreement::Differs,
                Some("the majority has another state".to_owned()),
            ),
            (_, None) => (
                Agreement::Differs,
                Some("no majority has the same state".to_owned()),
            ),
        }
    };
    Report {
        applied: Some(recorded.index),
        records: Some(verification.records),
        took_ms: Some(verification.took_ms),
        hash: hash.map(|hash| hash.to_string()),
        verdict,
        problem,
        ..unknown(String::new())
    }
}

fn exit(reports: &[Report]) -> Exit {
    let any = |verdict| reports.iter().any(|report| report.verdict == verdict);
    if any(Agreement::Damaged) {
        Exit::Damaged
    } else if any(Agreement::Differs) {
        Exit::Differences
    } else if any(Agreement::Unknown) || reports.is_empty() {
        Exit::Unavailable
    } else {
        Exit::Ok
    }
}

fn print(out: &mut Output, reports: &[Report], common: Option<u64>) {
    let number = |number: Option<u64>| number.map_or("-".to_owned(), |number| number.to_string());
    let header = ["NODE", "GRPC", "APPLIED", "RECORDS", "HASH", "VERDICT"];
    let mut rows = vec![header.map(str::to_string)];
    for report in reports {
        let verdict = match report.verdict {
            Agreement::Agrees => "agrees",
            Agreement::Differs => "DIFFERS",
            Agreement::Damaged => "DAMAGED",
            Agreement::Unknown => "unknown",
        };
        let verdict = match &report.problem {
            None => verdict.to_owned(),
            Some(problem) => format!("{verdict}: {problem}"),
        };
        rows.push([
            printable(&report.name),
            printable(&report.grpc),
            number(report.applied),
            number(report.records),
            report.hash.clone().unwrap_or_else(|| "-".to_owned()),
            printable(&verdict),
        ]);
    }
    out.table(&rows);
    if let Some(common) = common {
        out.line(format!("hashes after log entry {common}"));
    }
}
