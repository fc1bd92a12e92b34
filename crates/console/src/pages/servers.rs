//! Lists the servers by zone and host, and handles the forms that drain a DataServer or put it into maintenance.

use std::collections::BTreeMap;

use askama::Template;
use minfs_client::proto::admin::Role;
use minfs_client::proto::admin::change_data_server_request::Change;
use minfs_client::proto::transport::address::HostPort;
use minfs_client::view::{
    ClusterView, DataServer, DataServerState, MetaServer, check_stop, encryption_in_words,
};

use super::cluster::Level;
use crate::failure::Result;
use crate::place::encode;
use crate::response::{Response, redirect};
use crate::text::{Icon, Time, count, size};
use crate::visit::Visit;

pub(crate) struct Host {
    pub name: String,
    pub zone: String,
    pub servers: Vec<Server>,
}

pub(crate) struct Server {
    pub name: String,
    pub kind: &'static str,
    pub address: String,
    pub level: Level,
    pub state: &'static str,
    pub until: Option<Time>,
    pub load: String,
    pub free: String,
    pub encryption: String,
    /// The label and the URL of each action that is offered for this server.
    pub actions: Vec<(&'static str, String)>,
}

impl From<&MetaServer> for Server {
    fn from(server: &MetaServer) -> Self {
        let (level, state) = match server.role {
            None => (Level::Bad, "no answer"),
            Some(_) if server.writes_refused.is_some() => (Level::Bad, "refuses writes"),
            Some(Role::Leader) => (Level::Good, "leader"),
            Some(Role::Follower) => (Level::Good, "follower"),
            Some(Role::Candidate) => (Level::Warning, "candidate"),
            Some(Role::Learner) => (Level::Warning, "learner"),
        };
        Server {
            name: server.name.clone().unwrap_or_default(),
            kind: "MetaServer",
            address: server.grpc.clone(),
            level,
            state,
            until: None,
            load: server.lag.map_or(String::new(), |lag| format!("lag {lag}")),
            free: server.free_space.map(size).unwrap_or_default(),
            encryption: if server.reachable {
                encryption_in_words(server.encryption.as_ref())
            } else {
                String::new()
            },
            actions: Vec::new(),
        }
    }
}

impl From<&DataServer> for Server {
    fn from(server: &DataServer) -> Self {
        let action = |label, view, more| (label, format!("{view}?server={}{more}", encode(&server.id)));
        let drain = || action("Drain", "drain", "");
        let mut until = None;
        let undrain = || vec![action("End drain", "drain", "&end=1")];
        let (level, state, actions) = match server.state {
            DataServerState::Alive => (
                Level::Good,
                "running",
                vec![action("Maintenance", "maintenance", ""), drain()],
            ),
            DataServerState::Silent => (
                Level::Bad,
                "silent",
                vec![action("Maintenance", "maintenance", ""), drain()],
            ),
            DataServerState::Down => (Level::Bad, "down", vec![drain()]),
            DataServerState::DiskFailed => (Level::Bad, "disk failed", vec![drain()]),
            DataServerState::EmptyDirectory => (Level::Bad, "empty directory", Vec::new()),
            DataServerState::Draining => (Level::Warning, "draining", undrain()),
            DataServerState::Drained => (Level::Good, "drained", undrain()),
            DataServerState::Maintenance { left_ms } => {
                until = Some(Time(Time::now().0.saturating_add_unsigned(left_ms)));
                (
                    Level::Warning,
                    "maintenance",
                    vec![action("End maintenance", "maintenance", "&end=1")],
                )
            }
        };
        let bytes = server.show(server.block_bytes, size);
        Server {
            name: server.id.clone(),
            kind: "DataServer",
            address: server.address.clone(),
            level,
            state,
            until,
            load: server.show(server.blocks, |blocks| {
                format!("{}, {bytes}", count(blocks, "block"))
            }),
            free: server.show(server.free_bytes, size),
            encryption: encryption_in_words(server.encryption.as_ref()),
            actions,
        }
    }
}

/// Groups the servers by zone and host. A MetaServer is shown in the zone of a DataServer on the same host.
pub(crate) fn by_host(cluster: &ClusterView) -> Vec<Host> {
    let host_of = |address: &str| {
        HostPort::split(address)
            .map_or(address, |address| address.host)
            .to_owned()
    };
    let data_servers = || cluster.data_servers.iter().flatten();
    let mut hosts = BTreeMap::<(String, String), Vec<Server>>::new();
    for server in &cluster.meta_servers {
        let host = host_of(&server.grpc);
        let beside = data_servers().find(|other| host_of(&other.address) == host);
        let zone = beside.map(|other| other.zone.clone()).unwrap_or_default();
        hosts.entry((zone, host)).or_default().push(server.into());
    }
    for server in data_servers() {
        hosts
            .entry((server.zone.clone(), host_of(&server.address)))
            .or_default()
            .push(server.into());
    }
    hosts
        .into_iter()
        .map(|((zone, name), servers)| Host { name, zone, servers })
        .collect()
}

#[derive(Template)]
#[template(path = "stop.html")]
struct Stop<'a> {
    token: &'a str,
    title: &'a str,
    action: String,
    server: &'a str,
    is_drain: bool,
    ends: bool,
    /// The risks of stopping the server, as the `safe-to-stop` check reports them.
    risks: Vec<String>,
    warnings: Vec<String>,
}

pub(crate) async fn form(visit: &Visit) -> Result<Response> {
    let view = visit.request.view.as_str();
    let server = visit.params().typed("server", "the server")?;
    let is_drain = view == "drain";
    let ends = visit.params().has("end");
    let risks = check_stop(visit.client(), &[server.to_owned()]).await?;
    let title = &match (is_drain, ends) {
        (true, false) => format!("Drain {server}"),
        (false, false) => format!("Maintenance of {server}"),
        (_, true) => format!("End the {view} of {server}"),
    };
    let page = Stop {
        token: visit.token(),
        title,
        action: format!("{view}?server={}", encode(server)),
        server,
        is_drain,
        ends,
        risks: risks
            .iter()
            .filter(|it| !it.is_warning())
            .map(ToString::to_string)
            .collect(),
        warnings: risks
            .iter()
            .filter(|it| it.is_warning())
            .map(ToString::to_string)
            .collect(),
    };
    visit.page("cluster", title, &page)
}

pub(crate) async fn change(visit: &Visit) -> Result<Response> {
    let params = visit.params();
    let change = match (visit.request.view.as_str(), params.has("end")) {
        ("drain", ends) => Change::Drain(!ends),
        (_, true) => Change::MaintenanceMs(0),
        (_, false) => {
            Change::MaintenanceMs(params.duration("for")?.as_millis().try_into().unwrap_or(u64::MAX))
        }
    };
    visit
        .client()
        .change_data_server(params.typed("server", "the server")?, change)
        .await?;
    Ok(redirect("cluster"))
}
