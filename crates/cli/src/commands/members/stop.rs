//! `minfs node safe-to-stop` and `minfs node maintenance`. Both accept individual servers, or all servers of a host or
//! zone.

use std::time::Duration;

use minfs_client::view::{FailureDomain, ServerGroup, StopRisk, check_stop};
use minfs_client::{Client, Error};
use minfs_proto::admin::change_data_server_request::Change;
use serde_json::json;

use crate::shared::arguments::options::server_name;
use crate::shared::failure::{Exit, Failure};
use crate::shared::terminal::output::{Output, printable};

/// The arguments that select the servers to be stopped.
#[derive(Debug, clap::Args)]
pub(crate) struct Selection {
    /// Treat NAME as a host, and select all servers on that host
    #[arg(long)]
    host: bool,
    /// Treat NAME as a zone, and select its DataServers and the MetaServers on the same hosts
    #[arg(long, conflicts_with = "host")]
    zone: bool,
    /// The id or address of a DataServer. safe-to-stop also accepts the name of a MetaServer
    #[arg(value_name = "NAME", required = true, value_parser = server_name)]
    names: Vec<String>,
}

impl Selection {
    /// Looks up the servers of the selected hosts or zones. Returns `None` if the user named individual servers.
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
        out.line(printable(&if safe {
            format!("{shown} can be stopped")
        } else {
            format!("do not stop {shown}:")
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

/// Puts the selected DataServers into maintenance for the duration `lasts`, or ends their maintenance if `lasts` is
/// `None`.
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
    // Check all names first, so that a typo does not leave the list half applied.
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
        // Print each result immediately, so that the operator knows which DataServers were changed if a later one
        // fails.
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

/// Returns the ids of the DataServers in `group`. When a maintenance `begins`, DataServers that are down or being
/// drained are skipped: their blocks are being copied anyway, and one broken disk must not prevent the maintenance of
/// its host.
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
    if ids.is_empty() {
        return Err(Error::FailedPrecondition(
            "no DataServer there can have a maintenance".to_owned(),
        ));
    }
    Ok(ids)
}
