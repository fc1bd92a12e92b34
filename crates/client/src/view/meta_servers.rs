//! The MetaServers. Each one is asked separately with a short timeout, so this works in a broken cluster.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use minfs_proto::admin::{self, GetNodeStatusResponse, Role};
use serde::Serialize;

use crate::{Client, Error, Result, host_port};

/// Timeout for the status of one MetaServer. A running one answers within it, with or without a leader.
pub const NODE_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for requests that need a leader: a bit longer than an election.
const INFO_TIMEOUT: Duration = Duration::from_secs(4);

/// One MetaServer, a member or not. What only the server itself can tell is `None` when it does not answer.
#[derive(Debug, Clone, Serialize)]
#[non_exhaustive]
pub struct MetaServer {
    /// Such as `meta-9090`.
    pub name: Option<String>,
    /// Its role in Raft.
    pub role: Option<Role>,
    /// Its address for clients.
    pub grpc: String,
    /// Its address for the other MetaServers.
    pub raft: Option<String>,
    /// Its term in Raft.
    pub term: Option<u64>,
    /// The index of the last log entry that it has applied.
    pub applied: Option<u64>,
    /// How many log entries it has applied less than the MetaServer that has applied most.
    pub lag: Option<u64>,
    /// Decimal, as a string: many JSON readers round numbers of this size.
    pub incarnation: Option<String>,
    /// Whether it votes; `None` when no list of members has it.
    pub voter: Option<bool>,
    /// Whether it answers.
    pub reachable: bool,
    /// Free space on its disk, in bytes.
    pub free_space: Option<u64>,
    /// `None`: it is not encrypted, or does not answer.
    pub encryption: Option<admin::Encryption>,
    /// Why it accepts no writes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub writes_refused: Option<String>,
    /// Why its status is not known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// Its data directory, if it is a part of `minfs server`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub directory: Option<String>,
}

/// A MetaServer in the list of members.
#[derive(Debug, Clone, Serialize)]
#[non_exhaustive]
pub struct Member {
    /// Such as `meta-9090`.
    pub name: String,
    /// Its place in the cluster.
    pub state: MemberState,
    /// Whether it votes. One that leaves may still do so.
    pub voter: bool,
    /// Its address for clients.
    pub grpc: String,
    /// Its address for the other MetaServers.
    pub raft: String,
    /// The release that it runs. `None`: it does not answer.
    pub release: Option<String>,
}

/// The place of a member in the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum MemberState {
    /// It votes and leads.
    Leader,
    /// It votes.
    Voter,
    /// It has no vote yet.
    Learner,
    /// An operator has removed or replaced it.
    Leaving,
}

/// The answers of MetaServers about themselves, by address.
#[derive(Debug, Clone, Default)]
pub struct Statuses(pub(super) BTreeMap<String, Result<GetNodeStatusResponse>>);

impl Statuses {
    /// Asks those `addresses` that were not asked yet, in parallel.
    pub fn ask<'a>(&'a mut self, client: &'a Client, mut addresses: Vec<String>) -> BoxFuture<'a, ()> {
        addresses.sort_unstable();
        addresses.dedup();
        addresses.retain(|addr| !addr.is_empty() && !self.0.contains_key(addr));
        let limit = NODE_TIMEOUT.min(client.timeout());
        Box::pin(async move {
            let answers = join_all(addresses.iter().map(|addr| client.node_status(addr, limit))).await;
            self.0.extend(addresses.into_iter().zip(answers));
        })
    }

    /// Asks all MetaServers that the client or a member knows, and those that were asked `earlier`: the client's may have
    /// left since.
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
            let brief = client.with_timeout(client.timeout().min(INFO_TIMEOUT));
            let (info, mut named) = (brief.cluster_info().await, statuses.named());
            if let Ok(info) = &info {
                named.extend(info.master_meta_server.iter().map(host_port));
                named.extend(info.slave_meta_server.iter().map(host_port));
                // A server tells only an administrator who it is. To others, its second address would look like one more server.
                statuses.0.retain(|addr, answer| {
                    named.is_empty() || named.contains(addr) || !matches!(answer, Err(Error::Denied(_)))
                });
            }
            statuses.ask(client, named).await;
            (statuses, info.map(drop))
        })
    }

    /// The addresses of the members in all answers.
    fn named(&self) -> Vec<String> {
        let members = self.answered().flat_map(|status| &status.members);
        members.map(|member| member.grpc_addr.clone()).collect()
    }

    /// The statuses of those that answered.
    pub fn answered(&self) -> impl Iterator<Item = &GetNodeStatusResponse> {
        self.0.values().flatten()
    }

    /// The problems and the directories that any of them knows.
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

    /// The highest term first, then the leader, then the highest applied index.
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

    /// The members in the newest status, by name.
    ///
    /// # Errors
    /// [`Error::Unavailable`] when no member answered.
    pub fn members(&self) -> Result<Vec<Member>> {
        let newest = self.newest().filter(|status| !status.members.is_empty());
        let newest = newest.ok_or_else(|| Error::Unavailable("no member of a cluster answers".to_owned()))?;
        let member = |member: &admin::Member| Member {
            name: member.name.clone(),
            state: match member.voter {
                _ if member.leaving => MemberState::Leaving,
                true if newest.leader.as_ref() == Some(&member.name) => MemberState::Leader,
                true => MemberState::Voter,
                false => MemberState::Learner,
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

    /// The members in the newest status, and all other MetaServers that were asked, by name. One that was asked at two
    /// addresses appears once: its incarnation identifies it.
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

    /// What the MetaServer at `grpc` says about itself.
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
    /// Whether it answers and accepts writes.
    pub fn is_healthy(&self) -> bool {
        self.reachable && self.problem.is_none() && self.writes_refused.is_none()
    }
}
