//! `node safe-to-stop` and `node maintenance`: for one server, several, or all of a host or zone.

use std::time::Duration;

use minfs_client::view::{FailureDomain, ServerGroup, StopRisk, check_stop};
use minfs_client::{Client, Error};
use minfs_proto::admin::change_data_server_request::Change;
use serde_json::json;

use crate::shared::failure::{Exit, Failure};
use crate::shared::options::server_name;
use crate::shared::output::{Output, printable};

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
    #[arg(value_name = "NAME", required = true, value_parser = server_name)]
    names: Vec<String>,
}

impl Selection {
    /// `None`: the names are those of servers.
    async fn group(&self, client: &Client) -> Result<Option<ServerGroup>, Error> {
        let domain = match (self.host, self.zone) {
            (true, _) => FailureDomain::Host,
            (false, true) => FailureDomain::Zone,
            (false, false) => return Ok(None),
        };
        ServerGroup::find(client, domain, &self.names).await.map(Some)
    }
}

pub(crate) async fn safe_to_stop(
    client: &Client,
    out: &mut Output,
    selection: Selection,
    allow_degraded: bool,
) -> Result<Exit, Failure> {
    let node = selection.names.join(", ");
    let (servers, shown) = match selection.group(client).await? {
        Some(group) => (group.names(), format!("{node} ({})", group.names().join(", "))),
        None => (selection.names, node.clone()),
    };
    let risks = check_stop(client, &servers).await?;
    let readable = !risks.iter().any(StopRisk::stops_reads);
    let is_warning = |risk: &&StopRisk| risk.is_warning() || allow_degraded && !risk.stops_reads();
    let warnings = Vec::from_iter(risks.iter().filter(is_warning).map(ToString::to_string));
    let problems = Vec::from_iter(
        risks
            .iter()
            .filter(|risk| !is_warning(risk))
            .map(ToString::to_string),
    );
    let safe = problems.is_empty();
    if out.json() {
        out.document(&json!({
            "node": node, "servers": servers, "safe": safe, "readable": readable, "problems": problems, "warnings": warnings,
        }));
    } else {
        out.line(printable(&match safe {
            true => format!("{shown} can be stopped"),
            false => format!("do not stop {shown}:"),
        }));
        problems
            .iter()
            .for_each(|problem| out.line(printable(&format!("  {problem}"))));
        warnings
            .iter()
            .for_each(|warning| out.line(printable(&format!("  warning: {warning}"))));
    }
    Ok(if safe { Exit::Ok } else { Exit::Differences })
}

/// Begins a maintenance; `None` ends it.
pub(crate) async fn maintenance(
    client: &Client,
    out: &mut Output,
    lasts: Option<Duration>,
    selection: Selection,
) -> Result<Exit, Failure> {
    let group = selection.group(client).await?;
    let names = match &group {
        Some(group) => for_maintenance(group, out, lasts.is_some())?,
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
        for problem in check_stop(client, &stopped).await? {
            out.remark(printable(&format!("while {who} stopped: {problem}")));
        }
    }
    out.if_json(&json!({ key: ids.join(", "), "servers": ids }));
    Ok(Exit::Ok)
}

/// The ids of the DataServers. If the maintenance `begins`, without those whose blocks are copied to others anyway: a broken
/// disk must not prevent the maintenance of its host.
fn for_maintenance(group: &ServerGroup, out: &Output, begins: bool) -> Result<Vec<String>, Error> {
    let mut ids = Vec::new();
    for server in &group.data_servers {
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
