//! `cluster` and `leader`: the servers of the cluster.
//!
//! `cluster` must work in a broken cluster. It asks every node separately with a short timeout, and prints
//! the table even when there is no leader and most nodes do not answer.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use minfs_client::{Client, Error, host_port};
use minfs_proto::admin::{GetNodeStatusResponse, Member, Role};
use minfs_proto::dfs::ClusterInfo;
use serde::Serialize;
use serde_json::json;

use super::output::{Output, printable, table};
use super::{Exit, Failure, data_servers, exit_of, notices};

/// Timeout for the status of one node. A running node answers within it, with or without a leader.
pub(super) const NODE_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for requests that need a leader: a bit longer than an election.
const INFO_TIMEOUT: Duration = Duration::from_secs(4);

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

/// One MetaServer. Fields that only the node itself can tell are `None` when it does not answer.
#[derive(Debug, Serialize)]
pub(super) struct Node {
    pub(super) name: Option<String>,
    role: Option<&'static str>,
    pub(super) grpc: String,
    raft: Option<String>,
    term: Option<u64>,
    applied: Option<u64>,
    /// Decimal, as a string: many JSON readers round numbers of this size.
    incarnation: Option<String>,
    /// Whether the node is a voter; `None` when no member list is known.
    voter: Option<bool>,
    reachable: bool,
    /// Free space on its disk, in bytes.
    free_space: Option<u64>,
    /// Why it accepts no writes.
    #[serde(skip_serializing_if = "Option::is_none")]
    writes_refused: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    problem: Option<String>,
}

/// The answer of the node at one address.
type Answer = Result<GetNodeStatusResponse, Error>;

/// The answers of all nodes, by address.
pub(super) type Answers = BTreeMap<String, Answer>;

/// Asks all nodes that are known to the client, to a member or to the cluster. Also returns the cluster's own
/// list.
pub(super) async fn query_all(client: &Client) -> (Answers, Result<ClusterInfo, Error>) {
    let mut answers = BTreeMap::new();
    query(client, client.addresses(), &mut answers).await;
    let info = client
        .with_timeout(client.timeout().min(INFO_TIMEOUT))
        .cluster_info()
        .await;
    // Add the members that the answers name, and the nodes that only the cluster's list names.
    let members = answers.values().flatten().flat_map(|status| &status.members);
    let mut named: Vec<String> = members.map(|member| member.grpc_addr.clone()).collect();
    if let Ok(info) = &info {
        named.extend(
            info.master_meta_server
                .iter()
                .chain(&info.slave_meta_server)
                .map(host_port),
        );
    }
    query(client, named, &mut answers).await;
    (answers, info)
}

pub(super) async fn cluster(client: &Client, out: &mut Output) -> Result<Exit, Failure> {
    let (answers, info) = query_all(client).await;
    let nodes = merge(&answers);
    let best = most_recent(&answers);
    let upkeep = match &info {
        Ok(_) => client.upkeep().await.ok(),
        Err(_) => None,
    };
    let mut notices = upkeep.as_ref().map(notices::notices).unwrap_or_default();
    notices.extend(notices::open_nodes(answers.values().flatten()));
    notices.extend(notices::legacy(answers.values().flatten()));
    let exit = match &info {
        Err(error) => exit_of(error),
        Ok(_) if nodes.iter().all(Node::is_healthy) => Exit::Ok,
        Ok(_) => Exit::Differences,
    };
    if out.json() {
        let mut document = json!({
            "cluster_id": best.map(|status| &status.cluster_id).filter(|id| !id.is_empty()),
            "leader": best.and_then(|status| status.leader.as_ref()),
            "nodes": nodes,
            "data_servers": upkeep.as_ref().map(data_servers::documents),
            "notices": notices,
        });
        if let Err(error) = &info {
            document["error"] = Failure::from(error.clone()).document();
        }
        out.document(&document);
        return Ok(exit);
    }
    print_nodes(out, &nodes);
    out.line("");
    match upkeep {
        Some(upkeep) => data_servers::print(out, &upkeep),
        None => out.line("DataServers: unknown, the cluster does not answer"),
    }
    notices.into_iter().for_each(|notice| out.line(notice));
    if let Err(error) = info {
        out.remark(printable(&error.to_string()));
    }
    Ok(exit)
}

/// Asks all addresses that were not asked yet, in parallel.
pub(super) async fn query(client: &Client, mut addresses: Vec<String>, answers: &mut Answers) {
    addresses.sort_unstable();
    addresses.dedup();
    addresses.retain(|addr| !addr.is_empty() && !answers.contains_key(addr));
    let limit = NODE_TIMEOUT.min(client.timeout());
    let asked = addresses.iter().map(|addr| client.node_status(addr, limit));
    let statuses = join_all(asked).await;
    answers.extend(addresses.into_iter().zip(statuses));
}

/// The most recent status: the highest term first, then the leader, then the highest applied index.
pub(super) fn most_recent(answers: &Answers) -> Option<&GetNodeStatusResponse> {
    let statuses = answers.values().flatten();
    statuses.max_by_key(|status| (status.term, status.role() == Role::Leader, status.applied_index))
}

/// One row per node: the members in the most recent status, then all other nodes that answered or were named.
/// The incarnation identifies a node that was asked at two addresses.
pub(super) fn merge(answers: &Answers) -> Vec<Node> {
    let members: &[Member] = most_recent(answers).map_or(&[], |status| &status.members);
    let mut nodes = Vec::new();
    let mut shown: Vec<u64> = Vec::new();
    for member in members {
        let status = answers
            .values()
            .flatten()
            .find(|status| status.incarnation == member.incarnation);
        let problem = match (status, answers.get(&member.grpc_addr)) {
            (None, Some(Err(error))) => Some(error.to_string()),
            (None, Some(Ok(other))) => Some(format!("incarnation {} answers there", other.incarnation)),
            _ => None,
        };
        shown.push(member.incarnation);
        nodes.push(Node {
            name: Some(member.name.clone()),
            raft: Some(member.raft_addr.clone()),
            incarnation: Some(member.incarnation.to_string()),
            voter: Some(member.voter),
            problem,
            ..Node::answering(&member.grpc_addr, status)
        });
    }
    for (addr, answer) in answers {
        match answer {
            Ok(status) if !shown.contains(&status.incarnation) => {
                shown.push(status.incarnation);
                nodes.push(Node::answering(addr, Some(status)));
            }
            Ok(_) => (),
            Err(_) if members.iter().any(|member| member.grpc_addr == *addr) => (),
            Err(error) => {
                let reachable = !matches!(error, Error::Unavailable(_));
                let problem = Some(error.to_string());
                nodes.push(Node {
                    reachable,
                    problem,
                    ..Node::answering(addr, None)
                });
            }
        }
    }
    nodes.sort_by(|a, b| (&a.name, &a.grpc).cmp(&(&b.name, &b.grpc)));
    nodes
}

impl Node {
    fn is_healthy(&self) -> bool {
        self.reachable && self.problem.is_none() && self.writes_refused.is_none()
    }

    fn answering(grpc: &str, status: Option<&GetNodeStatusResponse>) -> Self {
        let own = status.and_then(|status| {
            status
                .members
                .iter()
                .find(|member| member.incarnation == status.incarnation)
        });
        Node {
            name: status.map(|status| status.name.clone()),
            role: status.map(|status| role_name(status.role())),
            grpc: grpc.to_string(),
            raft: own.map(|member| member.raft_addr.clone()),
            term: status.map(|status| status.term),
            applied: status.and_then(|status| status.applied_index),
            incarnation: status.map(|status| status.incarnation.to_string()),
            voter: own.map(|member| member.voter),
            reachable: status.is_some(),
            free_space: status.map(|status| status.free_space),
            writes_refused: status
                .map(|status| status.writes_refused.clone())
                .filter(|why| !why.is_empty()),
            problem: None,
        }
    }
}

fn role_name(role: Role) -> &'static str {
    match role {
        Role::Leader => "leader",
        Role::Follower => "follower",
        Role::Candidate => "candidate",
        Role::Learner => "learner",
    }
}

fn print_nodes(out: &mut Output, nodes: &[Node]) {
    let unknown = || "-".to_string();
    let number = |number: Option<u64>| number.map_or_else(unknown, |number| number.to_string());
    let mut rows = vec![
        [
            "NODE",
            "ROLE",
            "GRPC",
            "RAFT",
            "TERM",
            "APPLIED",
            "INCARNATION",
            "REACHABLE",
        ]
        .map(str::to_string),
    ];
    for node in nodes {
        let reachable = match (
            node.problem.as_ref().or(node.writes_refused.as_ref()),
            node.reachable,
        ) {
            (Some(problem), true) => format!("yes: {problem}"),
            (None, true) => "yes".to_string(),
            (Some(problem), false) => format!("no: {problem}"),
            (None, false) => "no".to_string(),
        };
        rows.push([
            node.name.clone().map_or_else(unknown, |name| printable(&name)),
            node.role.map_or_else(unknown, str::to_string),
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
