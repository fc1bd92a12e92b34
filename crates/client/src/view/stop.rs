//! Checks whether it is safe to stop one server, several servers, or all servers of a host or zone.
//!
//! Servers that stop together are checked together, because it may be safe to stop either of two servers, but not both.

use std::collections::BTreeSet;
use std::fmt;

use futures::future::{BoxFuture, join_all};
use minfs_proto::admin::{CheckStopRequest, DataServerUpkeep};
use minfs_proto::transport::address::HostPort;
use serde::Serialize;
use tokio::net::lookup_host;

use super::Statuses;
use crate::{Client, Error, Result};

/// A reason not to stop servers. `Display` describes it in a sentence.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
#[non_exhaustive]
#[allow(missing_docs, reason = "the variants describe their fields")]
pub enum StopRisk {
    /// A problem that the leader describes in text, such as the loss of the Raft majority.
    Reported { description: String },
    /// Stopping the servers would make `blocks` blocks unreadable. `servers` is the number of servers to stop.
    Unreadable { blocks: u64, servers: usize },
    /// `blocks` blocks that should have more replicas would be left with only one.
    SingleReplica { blocks: u64 },
    /// Too few DataServers would remain to accept new blocks. Reads would still work.
    WritesStop { description: String },
    /// `blocks` healthy blocks would have no spare replica or shard. With two replicas or one parity shard, every stop
    /// has this effect.
    WithoutRedundancy { blocks: u64 },
}

impl StopRisk {
    /// Returns whether this risk means that files would become unreadable.
    pub fn stops_reads(&self) -> bool {
        matches!(self, StopRisk::Reported { .. } | StopRisk::Unreadable { .. })
    }

    /// Returns whether this risk is only a warning. Such a risk would be the same at any other time, so postponing the
    /// stop does not help.
    pub fn is_warning(&self) -> bool {
        matches!(self, StopRisk::WithoutRedundancy { .. })
    }
}

impl fmt::Display for StopRisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            StopRisk::Reported { description } | StopRisk::WritesStop { description } => {
                f.write_str(description)
            }
            StopRisk::WithoutRedundancy { blocks } => {
                write!(
                    f,
                    "{blocks} blocks stay readable, but have no spare replica or shard meanwhile"
                )
            }
            StopRisk::Unreadable { blocks, servers: 1 } => {
                write!(
                    f,
                    "{blocks} blocks could not be read: their only replica is there"
                )
            }
            StopRisk::Unreadable { blocks, .. } => {
                write!(
                    f,
                    "{blocks} blocks could not be read: all their replicas are there"
                )
            }
            StopRisk::SingleReplica { blocks } => {
                write!(
                    f,
                    "{blocks} blocks would have a single replica left, or no spare shard"
                )
            }
        }
    }
}

/// Returns the risks of stopping the servers `names` at the same time. The stop is safe if all returned risks are
/// warnings. Give MetaServers by name, and DataServers by id or address.
///
/// # Errors
/// Returns [`Error::NotFound`] if one of the servers is unknown.
pub fn check_stop<'a>(client: &'a Client, names: &'a [String]) -> BoxFuture<'a, Result<Vec<StopRisk>>> {
    Box::pin(async move {
        let mut risks = Vec::new();
        let mut blocks = 0;
        let mut single = 0;
        let mut from = 0;
        let mut unspared = 0;
        loop {
            let node = names.join(",");
            let page = client.check_stop(CheckStopRequest { node, from }).await?;
            let reported = page.problems.into_iter();
            risks.extend(reported.map(|description| {
                if description == page.stops_writes {
                    StopRisk::WritesStop { description }
                } else {
                    StopRisk::Reported { description }
                }
            }));
            unspared += page.without_redundancy;
            blocks += page.last_replicas;
            single += page.single_replicas;
            from = page.next;
            if from == 0 {
                break;
            }
        }
        let servers = names.len();
        risks.extend((blocks > 0).then_some(StopRisk::Unreadable { blocks, servers }));
        risks.extend((single > 0).then_some(StopRisk::SingleReplica { blocks: single }));
        risks.extend((unspared > 0).then_some(StopRisk::WithoutRedundancy { blocks: unspared }));
        Ok(risks)
    })
}

/// A kind of group whose servers stop together.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum FailureDomain {
    /// All servers on a host.
    Host,
    /// The DataServers of a zone, and the MetaServers on its hosts.
    Zone,
}

/// The servers of some hosts or zones.
#[derive(Debug, Clone, Default, Serialize)]
#[non_exhaustive]
pub struct ServerGroup {
    /// The names of the MetaServers in the group.
    pub meta_servers: BTreeSet<String>,
    /// The DataServers in the group, sorted by id.
    pub data_servers: Vec<DataServerUpkeep>,
}

/// A host's name and its IP addresses: servers of one host may name it in different ways.
pub(super) struct Host(pub(super) BTreeSet<String>);

impl Host {
    async fn of(address: &str) -> Host {
        Host::named(HostPort::split(address).map_or(address, |address| address.host)).await
    }

    async fn named(name: &str) -> Host {
        let name = name.trim_matches(['[', ']']);
        // Wait as long as the resolver does. Without the addresses, a check could overlook a server of this host.
        let addresses = lookup_host((name, 0)).await.into_iter().flatten();
        let addresses = addresses.map(|address| address.ip().to_canonical().to_string());
        Host(addresses.chain([name.to_ascii_lowercase()]).collect())
    }

    fn is(&self, other: &Host) -> bool {
        !self.0.is_disjoint(&other.0)
    }
}

impl ServerGroup {
    /// The servers of the hosts or zones with these `names`.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if a host or zone has no server, and [`Error::Unavailable`] if the cluster does not
    /// answer.
    pub fn find<'a>(
        client: &'a Client,
        domain: FailureDomain,
        names: &'a [String],
    ) -> BoxFuture<'a, Result<Self>> {
        Box::pin(async move {
            let servers = client.upkeep().await?.data_servers;
            let hosts = join_all(servers.iter().map(|server| Host::of(&server.addr))).await;
            let servers: Vec<_> = servers.into_iter().zip(hosts).collect();
            let mut lookups = Vec::new();
            for member in Statuses::of_members(client, None).await.members()? {
                for address in [member.grpc, member.raft] {
                    let name = member.name.clone();
                    lookups.push(async move { (name, Host::of(&address).await) });
                }
            }
            let members = join_all(lookups).await;
            match domain {
                FailureDomain::Zone => ServerGroup::select(&members, &servers, &[], names),
                FailureDomain::Host => {
                    let hosts = join_all(names.iter().map(|name| Host::named(name))).await;
                    let hosts: Vec<_> = names.iter().cloned().zip(hosts).collect();
                    ServerGroup::select(&members, &servers, &hosts, &[])
                }
            }
        })
    }

    /// Selects the MetaServers (`members`) and DataServers (`servers`) that are on one of the `hosts` or in one of the
    /// `zones`.
    pub(super) fn select(
        members: &[(String, Host)],
        servers: &[(DataServerUpkeep, Host)],
        hosts: &[(String, Host)],
        zones: &[String],
    ) -> Result<Self> {
        let on = |host| servers.iter().filter(move |(_, other)| other.is(host));
        if let Some(name) = zones
            .iter()
            .find(|zone| servers.iter().all(|(it, _)| it.zone != **zone))
        {
            return Err(Error::NotFound(format!("no DataServer is in the zone {name:?}")));
        }
        for (name, host) in hosts {
            if on(host).count() == 0 && !members.iter().any(|(_, other)| other.is(host)) {
                return Err(Error::NotFound(format!("no server is on the host {name:?}")));
            }
        }
        let is_wanted = |host| hosts.iter().any(|(_, wanted)| wanted.is(host));
        let mut group = ServerGroup::default();
        for (name, host) in members {
            // MetaServers have no zone setting. Select a MetaServer if all DataServers on its host are in the chosen
            // zones.
            if is_wanted(host) || on(host).count() > 0 && on(host).all(|(it, _)| zones.contains(&it.zone)) {
                group.meta_servers.insert(name.clone());
            }
        }
        let selected = servers
            .iter()
            .filter(|(it, host)| is_wanted(host) || zones.contains(&it.zone));
        group.data_servers = selected.map(|(server, _)| server.clone()).collect();
        group.data_servers.sort_by(|a, b| a.id.cmp(&b.id));
        Ok(group)
    }

    /// Returns the names of all servers in the group, in the form that [`check_stop`] takes.
    pub fn names(&self) -> Vec<String> {
        let data_servers = self.data_servers.iter().map(|server| &server.id);
        self.meta_servers.iter().chain(data_servers).cloned().collect()
    }
}
