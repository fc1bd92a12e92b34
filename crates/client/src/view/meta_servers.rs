//! Collects the status of the MetaServers. Each server is asked separately with a short timeout, so this also works in
//! a broken cluster.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use minfs_proto::admin::{self, GetNodeStatusResponse, Role};
use serde::Serialize;

use crate::{Client, Error, Result, host_port};

/// The timeout for a status request to one MetaServer. A running MetaServer answers within this time, even if the
/// cluster has no leader.
pub const NODE_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for requests that need a leader: a bit longer than an election.
const INFO_TIMEOUT: Duration = Duration::from_secs(4);

/// The status of one MetaServer, which need not be a member of the cluster. If the server does not answer, the fields
/// that only it can supply are `None`.
#[derive(Debug, Clone, Serialize)]
#[non_exhaustive]
pub struct MetaServer {
    /// The server's name, such as `meta-9090`.
    pub name: Option<String>,
    /// The server's Raft role.
    pub role: Option<Role>,
    /// The address at which clients reach the server.
    pub grpc: String,
    /// The address at which the other MetaServers reach the server.
    pub raft: Option<String>,
    /// The server's current Raft term.
    pub term: Option<u64>,
    /// The index of the last log entry that the server has applied.
    pub applied: Option<u64>,
    /// The number of log entries by which this server is behind the most up-to-date MetaServer.
    pub lag: Option<u64>,
    /// The random id of the server's data directory. It is a decimal string, because many JSON readers round numbers of
    /// this size.
    pub incarnation: Option<String>,
    /// Whether the server votes in Raft, or `None` if it is in no list of members.
    pub voter: Option<bool>,
    /// Whether the server answers.
    pub reachable: bool,
    /// The free space on the MetaServer's disk, in bytes.
    pub free_space: Option<u64>,
    /// The server's encryption at rest, or `None` if it is not encrypted or does not answer.
    pub encryption: Option<admin::Encryption>,
    /// The reason why the server refuses writes, if it does.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub writes_refused: Option<String>,
    /// The reason why the server's status could not be read, if that is the case.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// The path of the data directory, if the server runs as part of `minfs server`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub directory: Option<String>,
}

/// A MetaServer in the list of members.
#[derive(Debug, Clone, Serialize)]
#[non_exhaustive]
pub struct Member {
    /// The member's name, such as `meta-9090`.
    pub name: String,
    /// The member's role in the cluster.
    pub state: MemberState,
    /// Whether the member votes in Raft. A member that is leaving may still vote.
    pub voter: bool,
    /// The address at which clients reach the member.
    pub grpc: String,
    /// The address at which the other MetaServers reach the member.
    pub raft: String,
    /// The release that the member runs, or `None` if it does not answer.
    pub release: Option<String>,
}

/// The role of a member in the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum MemberState {
    /// The member is the Raft leader.
    Leader,
    /// The member is a follower that votes.
    Voter,
    /// The member receives the log, but does not vote yet.
    Learner,
    /// The member is leaving, because an operator has removed or replaced it.
    Leaving,
}

/// The answers of MetaServers about themselves, by address.
#[derive(Debug, Clone, Default)]
pub struct Statuses(pub(super) BTreeMap<String, Result<GetNodeStatusResponse>>);

impl Statuses {
    /// Requests the status of each of `addresses` in parallel, skipping the addresses that were already asked.
    pub fn ask<'a>(&'a mut self, client: &'a Client, mut addresses: Vec<String>) -> BoxFuture<'a, ()> {
        addresses.sort_unstable();
        addresses.dedup();
        addresses.retain(|addr| !addr.is_empty() && !self.0.contains_key(addr));
        let limit = NODE_TIMEOUT.min(client.timeout());
        Box::pin(async move {
            join_all(addresses.iter().map(|addr| client.await_dns(addr))).await;
            let answers = join_all(addresses.iter().map(|addr| client.node_status(addr, limit))).await;
            self.0.extend(addresses.into_iter().zip(answers));
        })
    }

    /// Requests the status of every MetaServer that the client or any member knows. Also asks the addresses in
    /// `earlier`, because the servers that the client knows may have left the cluster since.
    pub fn of_members(client: &Client, earlier: Option<Statuses>) -> BoxFuture<'_, Statuses> {
        let mut known = client.addresses();
        known.extend(earlier.unwrap_or_default().0.into_keys());
        Box::pin(async move {
            let mut statuses = Statuses::default();
            statuses.ask(client, known).await;
            statuses.ask(client, statuses.named()).await;
            statuses
        })
    }

    /// Asks all MetaServers that the client, a member or the cluster knows. Also returns whether the cluster answers.
    pub fn of_cluster(client: &Client) -> BoxFuture<'_, (Statuses, Result<()>)> {
        Box::pin(async move {
            let mut statuses = Statuses::default();
            statuses.ask(client, client.addresses()).await;
            statuses.avoid_silent(client).await;
            // The next request is redirected to the leader, whose host name may not be resolved yet.
            join_all(statuses.named().iter().map(|addr| client.await_dns(addr))).await;
            let brief = client.with_timeout(client.timeout().min(INFO_TIMEOUT));
            let info = brief.lagging().cluster_info().await;
            let mut named = statuses.named();
            if let Ok(info) = &info {
                named.extend(info.master_meta_server.iter().map(host_port));
                named.extend(info.slave_meta_server.iter().map(host_port));
                // Only administrators get the status that identifies a server. For other users, drop addresses that the
                // cluster does not list, or an alias would appear as an extra server.
                statuses.0.retain(|addr, answer| {
                    named.is_empty() || named.contains(addr) || !matches!(answer, Err(Error::Denied(_)))
                });
            }
            statuses.ask(client, named).await;
            (statuses, info.map(drop))
        })
    }

    /// Makes `client` send its next request to a MetaServer that has answered. A server that hangs still accepts
    /// connections, and would use up that request's whole timeout.
    async fn avoid_silent(&self, client: &Client) {
        let servers = client.servers();
        let first = servers.preferred();
        let count = servers.count();
        for index in (first..count).chain(0..first) {
            let server = servers.get(index);
            let is_silent = matches!(self.0.get(&server.addr), Some(Err(Error::Unavailable(_))));
            if !is_silent && server.connect().await {
                return servers.prefer_instead(first, index);
            }
        }
    }

    /// Returns the client addresses of all cluster members that the collected statuses list.
    fn named(&self) -> Vec<String> {
        let members = self.answered().flat_map(|status| &status.members);
        members.map(|member| member.grpc_addr.clone()).collect()
    }

    /// Returns the statuses of the MetaServers that answered.
    pub fn answered(&self) -> impl Iterator<Item = &GetNodeStatusResponse> {
        self.0.values().flatten()
    }

    /// Merges the problems and the data directories that the responding MetaServers report.
    pub(super) fn condition(&self) -> admin::Condition {
        let mut all = admin::Condition::default();
        for known in self.answered().filter_map(|status| status.condition.clone()) {
            all.problems.extend(known.problems);
            all.directories.extend(known.directories);
        }
        all.problems.sort();
        all.problems.dedup();
        all
    }

    /// Returns the most up-to-date status. It prefers the highest Raft term, then the leader, then the highest applied
    /// index.
    pub(super) fn newest(&self) -> Option<&GetNodeStatusResponse> {
        let leads = |status: &GetNodeStatusResponse| status.role() == Role::Leader;
        (self.answered()).max_by_key(|status| (status.term, leads(status), status.applied_index))
    }

    /// The status of the leader, if it answered. Only its list of members is sure to be current.
    pub fn leader(&self) -> Option<&GetNodeStatusResponse> {
        self.answered()
            .filter(|status| status.leader.as_ref() == Some(&status.name))
            .max_by_key(|status| status.term)
    }

    /// Returns the members according to the most up-to-date status, sorted by name.
    ///
    /// # Errors
    /// Returns [`Error::Unavailable`] if no member answered.
    pub fn members(&self) -> Result<Vec<Member>> {
        let newest = self.newest().filter(|status| !status.members.is_empty());
        let newest = newest.ok_or_else(|| Error::Unavailable("no member of a cluster answers".to_owned()))?;
        let member = |member: &admin::Member| Member {
            name: member.name.clone(),
            state: if member.leaving {
                MemberState::Leaving
            } else if !member.voter {
                MemberState::Learner
            } else if newest.leader.as_ref() == Some(&member.name) {
                MemberState::Leader
            } else {
                MemberState::Voter
            },
            voter: member.voter,
            grpc: member.grpc_addr.clone(),
            raft: member.raft_addr.clone(),
            release: match self.0.get(&member.grpc_addr) {
                Some(Ok(own)) if own.incarnation == member.incarnation => Some(own.version.clone()),
                _ => None,
            },
        };
        let mut members: Vec<_> = newest.members.iter().map(member).collect();
        members.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(members)
    }

    /// Returns the cluster's members and all other MetaServers that were asked, sorted by name. A server that answered
    /// at two addresses appears once, because it is identified by its incarnation (the id of its data directory).
    pub fn meta_servers(&self) -> Vec<MetaServer> {
        let members: &[admin::Member] = self.newest().map_or(&[], |status| &status.members);
        let mut servers = Vec::new();
        let mut shown: Vec<u64> = Vec::new();
        for member in members {
            let status = (self.answered()).find(|status| status.incarnation == member.incarnation);
            let problem = match (status, self.0.get(&member.grpc_addr)) {
                (None, Some(Err(error))) => Some(error.to_string()),
                (None, Some(Ok(other))) => Some(format!("incarnation {} answers there", other.incarnation)),
                _ => None,
            };
            shown.push(member.incarnation);
            servers.push(MetaServer {
                name: Some(member.name.clone()),
                raft: Some(member.raft_addr.clone()),
                incarnation: Some(member.incarnation.to_string()),
                voter: Some(member.voter),
                problem,
                ..self.meta_server(&member.grpc_addr, status)
            });
        }
        for (addr, answer) in &self.0 {
            match answer {
                Ok(status) if !shown.contains(&status.incarnation) => {
                    shown.push(status.incarnation);
                    servers.push(self.meta_server(addr, Some(status)));
                }
                Ok(_) => (),
                Err(_) if members.iter().any(|member| member.grpc_addr == *addr) => (),
                Err(error) => servers.push(MetaServer {
                    reachable: !matches!(error, Error::Unavailable(_)),
                    problem: Some(error.to_string()),
                    ..self.meta_server(addr, None)
                }),
            }
        }
        let directories = self.condition().directories;
        for server in &mut servers {
            server.directory = server
                .name
                .as_ref()
                .and_then(|name| directories.get(name))
                .cloned();
        }
        servers.sort_by(|a, b| (&a.name, &a.grpc).cmp(&(&b.name, &b.grpc)));
        servers
    }

    /// Describes the MetaServer at `grpc` from the status that it reported.
    fn meta_server(&self, grpc: &str, status: Option<&GetNodeStatusResponse>) -> MetaServer {
        let own = status.and_then(|own| own.members.iter().find(|it| it.incarnation == own.incarnation));
        let applied = status.and_then(|status| status.applied_index);
        let most = self.answered().filter_map(|status| status.applied_index).max();
        let writes_refused = status.map(|status| status.writes_refused.clone());
        MetaServer {
            name: status.map(|status| status.name.clone()),
            role: status.map(GetNodeStatusResponse::role),
            grpc: grpc.to_owned(),
            raft: own.map(|member| member.raft_addr.clone()),
            term: status.map(|status| status.term),
            applied,
            lag: most.zip(applied).map(|(most, applied)| most - applied),
            incarnation: status.map(|status| status.incarnation.to_string()),
            voter: own.map(|member| member.voter),
            reachable: status.is_some(),
            free_space: status.map(|status| status.free_space),
            encryption: status.and_then(|status| status.encryption.clone()),
            writes_refused: writes_refused.filter(|why| !why.is_empty()),
            problem: None,
            directory: None,
        }
    }
}

impl MetaServer {
    /// Returns whether the MetaServer answers and accepts writes.
    pub fn is_healthy(&self) -> bool {
        self.reachable && self.problem.is_none() && self.writes_refused.is_none()
    }
}
