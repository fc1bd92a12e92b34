//! Notices about servers that need an operator, and the commands to type. `cluster` and `fsck` show them.

use std::collections::BTreeSet;

use minfs_client::Client;
use minfs_proto::admin::{DataServerUpkeep, GetNodeStatusResponse, GetUpkeepResponse};

use super::output::{Output, printable};
use super::{Exit, Failure};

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
        out.document(&serde_json::json!({"admitted": names}));
    }
    Ok(Exit::Ok)
}

/// DataServers that were refused, and those that wait for an operator.
pub(super) fn notices(upkeep: &GetUpkeepResponse) -> Vec<String> {
    let conflicts = upkeep
        .conflicts
        .iter()
        .map(|conflict| format!("CONFLICT: {conflict}"));
    let waiting = upkeep.data_servers.iter().filter(|server| server.not_admitted);
    let waiting = waiting.map(|server| {
        format!(
            "NOT ADMITTED: DataServer {} at {} holds {} blocks of another cluster and gets no new ones. If the \
             MetaServers have lost their data or use a wrong data directory, stop them and correct that. Otherwise \
             run `minfs cluster --admit {}`: the old blocks stay on the DataServer unchanged.",
            server.id, server.addr, server.foreign_blocks, server.id
        )
    });
    let blank = upkeep.data_servers.iter().filter(|server| server.blank);
    let blank = blank.map(|DataServerUpkeep { id, addr, .. }| {
        format!(
            "EMPTY DIRECTORY: DataServer {id} at {addr} has started with an empty data directory and takes no blocks. If \
             its disk is not mounted, mount it. If the disk is new, run `minfs cluster --admit {id}`."
        )
    });
    let failed = upkeep.data_servers.iter();
    let failed = failed.filter(|server| !server.disk_failure.is_empty() && !server.blank);
    let failed = failed.map(|server| {
        format!(
            "DISK FAILED: DataServer {} at {} takes no blocks, and its replicas are made again on others: {}",
            server.id, server.addr, server.disk_failure
        )
    });
    conflicts
        .chain(waiting)
        .chain(blank)
        .chain(failed)
        .map(|notice| printable(&notice))
        .collect()
}

/// The MetaServers that let everybody do everything.
pub(super) fn open_nodes<'a>(nodes: impl Iterator<Item = &'a GetNodeStatusResponse>) -> Option<String> {
    let names: Vec<&str> = nodes
        .filter(|node| node.open)
        .map(|node| node.name.as_str())
        .collect();
    let why = "everybody who reaches these MetaServers can read, change and delete all files";
    let notice = || {
        printable(&format!(
            "OPEN: {why}: {}. See `minfs security`.",
            names.join(", ")
        ))
    };
    (!names.is_empty()).then(notice)
}

/// What old clients and old DataServers weaken in a secured cluster. Nodes with the same settings share a notice.
pub(super) fn legacy<'a>(nodes: impl Iterator<Item = &'a GetNodeStatusResponse>) -> BTreeSet<String> {
    let mut notices = BTreeSet::new();
    for node in nodes.filter(|node| !node.legacy_networks.is_empty()) {
        notices.insert(printable(&format!(
            "OLD CLIENTS: everybody in {} has the rights of the user {}, and can read and overwrite all blocks. Their \
             connections are not encrypted.",
            node.legacy_networks.join(", "), node.legacy_user
        )));
        if !node.legacy_data_servers.is_empty() {
            notices.insert(printable(&format!(
                "OLD DATASERVERS: {}. Everybody who reaches them can read, change and delete their blocks. Their \
                 connections are not encrypted, and they do not prove their names.",
                node.legacy_data_servers.join(", ")
            )));
        }
    }
    notices
}
