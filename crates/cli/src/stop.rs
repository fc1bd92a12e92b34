//! `node safe-to-stop` and `node maintenance`: for one server, several, or all of a host or zone.
//!
//! Servers that stop together are judged together: each of two may be safe to stop while both are not.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use minfs_client::{Client, Error};
use minfs_proto::address::HostPort;
use minfs_proto::admin::change_data_server_request::Change;
use minfs_proto::admin::{CheckStopRequest, DataServerUpkeep};
use serde_json::json;
use tokio::net::lookup_host;
use tokio::time::timeout;

use super::cluster::{NODE_TIMEOUT, most_recent};
use super::members::statuses;
use super::output::{Output, printable};
use super::{Exit, Failure};

/// The servers that stop.
#[derive(Debug, clap::Args)]
pub(crate) struct Selection {
    /// NAME is a host: all servers on it
    #[arg(long)]
    host: bool,
    /// NAME is a zone: its DataServers, and the MetaServers on its hosts
    #[arg(long, conflicts_with = "host")]
    zone: bool,
    /// A DataServer's id or address; for safe-to-stop also a MetaServer's name
    #[arg(value_name = "NAME", required = true)]
    names: Vec<String>,
}

/// The servers of some hosts or zones.
#[derive(Default)]
struct Group {
    members: BTreeSet<String>,
    data_servers: Vec<DataServerUpkeep>,
}

/// A host's name and its IP addresses: servers of one host may name it in different ways.
struct Host(BTreeSet<String>);

impl Host {
    async fn of(address: &str) -> Host {
        let host = HostPort::split(address).map_or(address, |address| address.host);
        Host::named(host).await
    }

    async fn named(name: &str) -> Host {
        let name = name.trim_matches(['[', ']']);
        let found = timeout(NODE_TIMEOUT, lookup_host((name, 0))).await;
        let addresses = found.into_iter().flatten().flatten();
        let addresses = addresses.map(|address| address.ip().to_canonical().to_string());
        Host(addresses.chain([name.to_ascii_lowercase()]).collect())
    }

    fn is(&self, other: &Host) -> bool {
        !self.0.is_disjoint(&other.0)
    }
}

impl Selection {
    /// `None`: the names are those of servers.
    async fn group(&self, client: &Client) -> Result<Option<Group>, Error> {
        if !self.host && !self.zone {
            return Ok(None);
        }
        let servers = client.upkeep().await?.data_servers;
        let hosts = join_all(servers.iter().map(|server| Host::of(&server.addr))).await;
        let servers: Vec<_> = servers.into_iter().zip(hosts).collect();
        let answers = statuses(client, Vec::new()).await;
        let status = most_recent(&answers).filter(|status| !status.members.is_empty());
        let status = status.ok_or_else(|| Error::Unavailable("no member of a cluster answers".to_owned()))?;
        let mut members = Vec::new();
        for member in &status.members {
            for address in [&member.grpc_addr, &member.raft_addr] {
                members.push((member.name.clone(), Host::of(address).await));
            }
        }
        let mut wanted = Vec::new();
        for name in &self.names {
            if self.zone && servers.iter().all(|(server, _)| server.zone != *name) {
                return Err(Error::NotFound(format!("no DataServer is in the zone {name:?}")));
            }
            if self.host {
                let host = Host::named(name).await;
                let known = servers.iter().map(|(_, host)| host);
                if !known
                    .chain(members.iter().map(|(_, host)| host))
                    .any(|known| known.is(&host))
                {
                    return Err(Error::NotFound(format!("no server is on the host {name:?}")));
                }
                wanted.push(host);
            }
        }
        let is_wanted = |host: &Host| wanted.iter().any(|wanted| wanted.is(host));
        let in_zone = |server: &DataServerUpkeep| self.zone && self.names.contains(&server.zone);
        let mut group = Group::default();
        for (name, host) in members {
            // A MetaServer names no zone. Its host is in one if all DataServers there are.
            let mut neighbours = servers.iter().filter(|(_, other)| other.is(&host)).peekable();
            if is_wanted(&host)
                || neighbours.peek().is_some() && neighbours.all(|(server, _)| in_zone(server))
            {
                group.members.insert(name);
            }
        }
        let selected = servers
            .iter()
            .filter(|(server, host)| is_wanted(host) || in_zone(server));
        group.data_servers = selected.map(|(server, _)| server.clone()).collect();
        group.data_servers.sort_by(|a, b| a.id.cmp(&b.id));
        Ok(Some(group))
    }
}

impl Group {
    fn names(&self) -> Vec<String> {
        let data_servers = self.data_servers.iter().map(|server| &server.id);
        self.members.iter().chain(data_servers).cloned().collect()
    }
}

/// The problems that would follow if these servers stopped together.
async fn problems_without(client: &Client, names: &[String]) -> Result<Vec<String>, Error> {
    let (mut problems, mut last, mut single, mut from) = (Vec::new(), 0, 0, 0);
    loop {
        let node = names.join(",");
        let page = client.check_stop(CheckStopRequest { node, from }).await?;
        problems.extend(page.problems);
        last += page.last_replicas;
        single += page.single_replicas;
        from = page.next;
        if from == 0 {
            break;
        }
    }
    if last > 0 {
        let why = match names {
            [_] => "their only replica is there",
            _ => "all their replicas are there",
        };
        problems.push(format!("{last} blocks could not be read: {why}"));
    }
    if single > 0 {
        problems.push(format!("{single} blocks would have a single replica left"));
    }
    Ok(problems)
}

pub(super) async fn safe_to_stop(
    client: &Client,
    out: &mut Output,
    selection: Selection,
) -> Result<Exit, Failure> {
    let node = selection.names.join(", ");
    let (servers, shown) = match selection.group(client).await? {
        Some(group) => (group.names(), format!("{node} ({})", group.names().join(", "))),
        None => (selection.names, node.clone()),
    };
    let problems = problems_without(client, &servers).await?;
    let safe = problems.is_empty();
    if out.json() {
        out.document(&json!({"node": node, "servers": servers, "safe": safe, "problems": problems}));
    } else if safe {
        out.line(printable(&format!("{shown} can be stopped")));
    } else {
        out.line(printable(&format!("do not stop {shown}:")));
        for problem in problems {
            out.line(printable(&format!("  {problem}")));
        }
    }
    Ok(if safe { Exit::Ok } else { Exit::Differences })
}

/// Begins a maintenance; `None` ends it.
pub(super) async fn maintenance(
    client: &Client,
    out: &mut Output,
    lasts: Option<Duration>,
    selection: Selection,
) -> Result<Exit, Failure> {
    let group = selection.group(client).await?;
    let names = match &group {
        Some(group) => group.for_maintenance(out, lasts.is_some())?,
        None => selection.names,
    };
    // A wrong name in a list must change nothing.
    if group.is_none() && names.len() > 1 {
        let known = client.upkeep().await?.data_servers;
        let is_unknown = |name: &&String| {
            known
                .iter()
                .all(|server| server.id != **name && server.addr != **name)
        };
        if let Some(name) = names.iter().find(is_unknown) {
            return Err(Error::NotFound(format!("no DataServer has the id or address {name:?}")).into());
        }
    }
    let ms = lasts.map_or(0, |lasts| u64::try_from(lasts.as_millis()).unwrap_or(u64::MAX));
    let (key, done) = match lasts.map(humantime::format_duration) {
        None => ("maintenance_ended", "is not in maintenance any more".to_owned()),
        Some(lasts) => (
            "maintenance",
            format!("may be stopped for {lasts}: its blocks are not copied meanwhile"),
        ),
    };
    let mut ids = Vec::new();
    for name in &names {
        let id = client.change_data_server(name, Change::MaintenanceMs(ms)).await?;
        // At once: the operator sees which ones are done if the next one fails.
        if !out.json() {
            out.line(printable(&format!("{id} {done}")));
        }
        ids.push(id);
    }
    if lasts.is_some() {
        let stopped = group.map_or_else(|| ids.clone(), |group| group.names());
        let who = match &stopped[..] {
            [id] => format!("{id} is"),
            all => format!("{} are", all.join(", ")),
        };
        for problem in problems_without(client, &stopped).await? {
            out.remark(printable(&format!("while {who} stopped: {problem}")));
        }
    }
    if out.json() {
        out.document(&json!({ key: ids.join(", "), "servers": ids }));
    }
    Ok(Exit::Ok)
}

impl Group {
    /// The ids of the DataServers. If the maintenance `begins`, without those whose blocks are copied to others anyway: a broken
    /// disk must not prevent the maintenance of its host.
    fn for_maintenance(&self, out: &Output, begins: bool) -> Result<Vec<String>, Error> {
        let mut ids = Vec::new();
        for server in &self.data_servers {
            let id = &server.id;
            match server {
                server if begins && server.draining => {
                    out.remark(printable(&format!("{id} is left out: it is being drained")))
                }
                server if begins && server.status == "down" => {
                    out.remark(printable(&format!("{id} is left out: it is down")))
                }
                _ => ids.push(id.clone()),
            }
        }
        match ids.is_empty() {
            true => Err(Error::FailedPrecondition(
                "no DataServer there can have a maintenance".to_owned(),
            )),
            false => Ok(ids),
        }
    }
}
