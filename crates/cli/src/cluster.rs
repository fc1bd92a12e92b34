//! `cluster` and `leader`: the servers of the cluster.
//!
//! `cluster` prints its table even when there is no leader and most nodes do not answer.

use minfs_client::view::{self, Health, MetaServer};
use minfs_client::{Client, host_port};
use serde_json::json;

use super::output::{Output, fields, printable, table, word};
use super::{Exit, Failure, data_servers, exit_of};

pub(super) async fn leader(client: &Client, out: &mut Output) -> Result<Exit, Failure> {
    let answer = client.leader().await?;
    let leader = answer.leader.as_ref().map(host_port).unwrap_or_default();
    if out.json() {
        let followers: Vec<String> = answer.followers.iter().map(host_port).collect();
        out.document(&json!({"leader": leader, "followers": followers}));
    } else {
        out.line(printable(&leader));
    }
    Ok(Exit::Ok)
}

/// `cluster --admit`: allows these DataServers (ids or addresses) to take new blocks.
pub(super) async fn admit(client: &Client, out: &mut Output, names: &[String]) -> Result<Exit, Failure> {
    for name in names {
        client.admit_data_server(name).await?;
        if !out.json() {
            out.line(printable(&format!(
                "DataServer {name} takes new blocks from now on"
            )));
        }
    }
    if out.json() {
        out.document(&json!({"admitted": names}));
    }
    Ok(Exit::Ok)
}

pub(super) async fn cluster(client: &Client, out: &mut Output) -> Result<Exit, Failure> {
    let view = view::cluster(client).await;
    let notices = view.advice.iter().map(|advice| printable(&advice.to_string()));
    let (exit, error) = match view.health {
        Health::Healthy => (Exit::Ok, None),
        Health::Degraded => (Exit::Differences, None),
        Health::Unavailable(error) => (exit_of(&error), Some(Failure::from(error))),
    };
    if out.json() {
        let shown =
            "name role grpc raft term applied incarnation voter reachable free_space writes_refused problem";
        let mut document = json!({
            "cluster_id": view.cluster_id,
            "leader": view.leader,
            "nodes": Vec::from_iter(view.meta_servers.iter().map(|node| fields(node, shown))),
            "data_servers": view.data_servers.map(|all| Vec::from_iter(all.iter().map(data_servers::document))),
            "notices": Vec::from_iter(notices),
        });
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
        None => out.line("DataServers: unknown, the cluster does not answer"),
    }
    notices.for_each(|notice| out.line(notice));
    if let Some(error) = error {
        out.remark(printable(&error.to_string()));
    }
    Ok(exit)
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
        "REACHABLE",
    ];
    let mut rows = vec![heading.map(str::to_string)];
    for node in nodes {
        let mut reachable = if node.reachable { "yes" } else { "no" }.to_owned();
        if let Some(problem) = node.problem.as_ref().or(node.writes_refused.as_ref()) {
            reachable += &format!(": {problem}");
        }
        rows.push([
            node.name.clone().map_or_else(unknown, |name| printable(&name)),
            node.role.map_or_else(unknown, word),
            printable(&node.grpc),
            node.raft.clone().map_or_else(unknown, |raft| printable(&raft)),
            number(node.term),
            number(node.applied),
            node.incarnation.clone().unwrap_or_else(unknown),
            printable(&reachable),
        ]);
    }
    for line in table(&rows) {
        out.line(line);
    }
}
