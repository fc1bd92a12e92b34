//! `minfs cluster` and `minfs leader`: show the servers of the cluster.
//!
//! Begin with `Cluster::run`. It prints its table even when there is no leader and most MetaServers do not answer.
//! `data_servers` formats the table of DataServers, and `verify` implements `--verify`.

mod data_servers;
mod verify;

use std::time::Duration;

use clap::Args;
use minfs_client::view::{self, Health, MetaServer};
use minfs_client::{Client, host_port};
use serde_json::json;

use crate::shared::arguments::options::server_name;
use crate::shared::failure::{Exit, Failure, exit_of};
use crate::shared::terminal::output::{Output, fields, printable, word};

pub(crate) async fn leader(client: &Client, out: &mut Output) -> Result<Exit, Failure> {
    let answer = client.leader().await?;
    let leader = answer.leader.as_ref().map(host_port).unwrap_or_default();
    let followers: Vec<String> = answer.followers.iter().map(host_port).collect();
    let document = json!({"leader": leader, "followers": followers});
    out.result(&document, printable(&leader));
    Ok(Exit::Ok)
}

/// `cluster --admit`: allows these DataServers (ids or addresses) to take new blocks.
async fn admit(client: &Client, out: &mut Output, names: &[String]) -> Result<Exit, Failure> {
    for name in names {
        client.admit_data_server(name).await?;
        if !out.json() {
            out.line(printable(&format!(
                "DataServer {name} takes new blocks from now on"
            )));
        }
    }
    out.if_json(&json!({"admitted": names}));
    Ok(Exit::Ok)
}

/// Show all MetaServers and DataServers
///
/// The exit code is 1 when a MetaServer does not answer or accepts no writes.
///
/// With --verify, every MetaServer reads all its metadata and checks it against its stored hash. The command then
/// compares the hashes of all MetaServers. The exit code is 0 if they all agree, 1 if some differ, 10 if a MetaServer's
/// metadata is damaged, and 6 if a MetaServer did not answer.
#[derive(Debug, Args)]
pub(crate) struct Cluster {
    /// Verify the metadata on every MetaServer, and check that all copies are equal
    #[arg(long)]
    verify: bool,
    /// Allow these DataServers (ids or addresses, separated by commas) to store new blocks, even though they have a
    /// new, empty disk or hold blocks of another cluster
    #[arg(long, value_name = "ID", value_delimiter = ',', conflicts_with = "verify", value_parser = server_name)]
    admit: Vec<String>,
}

impl Cluster {
    pub(crate) async fn run(&self, client: &Client, out: &mut Output) -> Result<Exit, Failure> {
        if self.verify {
            return verify::verify(client, out).await;
        }
        if !self.admit.is_empty() {
            return admit(client, out, &self.admit).await;
        }
        let view = view::cluster(client).await;
        let tolerance = match view.data_servers {
            Some(_) => view::fault_tolerance(client).await.ok(),
            None => None,
        };
        let notices = view.advice.iter().map(|advice| printable(&advice.to_string()));
        let (exit, error) = match view.health {
            Health::Healthy => (Exit::Ok, None),
            Health::Degraded => (Exit::Differences, None),
            Health::Unavailable(error) => (exit_of(&error), Some(Failure::from(error))),
        };
        if out.json() {
            let shown = "name role grpc raft term applied incarnation voter reachable free_space writes_refused problem encryption directory";
            let mut document = json!({
                "cluster_id": view.cluster_id,
                "leader": view.leader,
                "nodes": Vec::from_iter(view.meta_servers.iter().map(|node| fields(node, shown))),
                "data_servers": view.data_servers.map(|all| Vec::from_iter(all.iter().map(data_servers::document))),
                "encryption_required": view.encryption_required,
                "followers": view.followers,
                "notices": Vec::from_iter(notices),
            });
            if let Some(found) = tolerance {
                document["fault_tolerance"] = json!(found);
            }
            if let Some(error) = error {
                document["error"] = error.document();
            }
            out.document(&document);
            return Ok(exit);
        }
        print_nodes(out, &view.meta_servers);
        out.line("");
        match &view.data_servers {
            Some(servers) => data_servers::print(out, servers, view.relocations),
            None if error.is_none() || exit == Exit::Denied => {
                out.line("DataServers: unknown; the leader lists them only for administrators")
            }
            None => out.line("DataServers: unknown, the cluster does not answer"),
        }
        tolerance
            .iter()
            .for_each(|found| out.line(format!("\n{}", printable(&found.to_string()))));
        for follower in view.followers.iter().filter(|it| !it.is_stalled) {
            out.line(printable(&follower.to_string()));
        }
        notices.for_each(|notice| out.line(notice));
        // The time limit is for a leader that waits for the reports of the DataServers.
        if tolerance.is_some_and(|found| found.known)
            && let Ok(Ok(space)) = tokio::time::timeout(Duration::from_secs(2), client.erasure_coding()).await
            && space.free_bytes < space.reserved_bytes
        {
            out.line("The disks are nearly full, so the history may expire early, and undo may fail. Free some space, or lower `history.min_free`.");
        }
        if let Some(error) = error {
            out.remark(printable(&error.to_string()));
        }
        Ok(exit)
    }
}

fn print_nodes(out: &mut Output, nodes: &[MetaServer]) {
    let unknown = || "-".to_string();
    let number = |number: Option<u64>| number.map_or_else(unknown, |number| number.to_string());
    let heading = [
        "NODE",
        "ROLE",
        "GRPC",
        "RAFT",
        "TERM",
        "APPLIED",
        "INCARNATION",
        "ENCRYPTION",
        "REACHABLE",
    ];
    let mut rows = vec![heading.map(str::to_string)];
    for node in nodes {
        let mut reachable = if node.reachable { "yes" } else { "no" }.to_owned();
        if let Some(problem) = node.problem.as_ref().or(node.writes_refused.as_ref()) {
            reachable += &format!(": {problem}");
        }
        if let Some(directory) = &node.directory {
            reachable += &format!(" (in {directory})");
        }
        rows.push([
            node.name.clone().map_or_else(unknown, |name| printable(&name)),
            node.role.map_or_else(unknown, word),
            printable(&node.grpc),
            node.raft.clone().map_or_else(unknown, |raft| printable(&raft)),
            number(node.term),
            number(node.applied),
            node.incarnation.clone().unwrap_or_else(unknown),
            if node.reachable {
                printable(&view::encryption_in_words(node.encryption.as_ref()))
            } else {
                unknown()
            },
            printable(&reachable),
        ]);
    }
    out.table(&rows);
}
