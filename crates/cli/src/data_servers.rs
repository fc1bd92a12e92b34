//! `node drain`, `node forget`, and the table of the DataServers.

use std::time::{Duration, Instant};

use minfs_client::{Client, Error};
use minfs_proto::admin::change_data_server_request::Change;
use minfs_proto::admin::{DataServerUpkeep, GetUpkeepResponse};
use serde_json::{Value, json};

use super::members::{Wait, report};
use super::output::{Output, printable, table};
use super::usage::human;
use super::{Exit, Failure};

/// The pause between two looks at a DataServer that is drained.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// How often to say how many blocks are left.
const REMARK_INTERVAL: Duration = Duration::from_secs(5);

/// Moves everything away from a DataServer, or takes that back.
pub(super) async fn drain(
    client: &Client,
    out: &mut Output,
    wait: Wait,
    cancel: bool,
    name: &str,
) -> Result<Exit, Failure> {
    let id = client.change_data_server(name, Change::Drain(!cancel)).await?;
    match (cancel, wait.no_wait) {
        (true, _) => report(out, &id, "not_drained", "takes blocks again"),
        (false, true) => report(
            out,
            &id,
            "draining",
            "gets no new blocks, and its blocks move to others",
        ),
        (false, false) => {
            until_drained(client, out, &id).await?;
            report(out, &id, "drained", "can go: nothing needs it any more")
        }
    }
}

/// Waits until nothing needs a DataServer. Prints every few seconds how many blocks are left.
async fn until_drained(client: &Client, out: &Output, id: &str) -> Result<(), Failure> {
    let mut last_remark = Instant::now();
    loop {
        let upkeep = client.upkeep().await?;
        let server = upkeep.data_servers.iter().find(|server| server.id == id);
        let Some(server) = server.filter(|server| server.draining) else {
            let why = format!("the drain of {id} was taken back");
            return Err(Error::FailedPrecondition(why).into());
        };
        if server.drained {
            return Ok(());
        }
        if last_remark.elapsed() >= REMARK_INTERVAL {
            last_remark = Instant::now();
            let being_written = match server.open_blocks {
                0 => String::new(),
                open => format!(", and {open} that are being written"),
            };
            let left = format!("{id}: {} blocks are left{being_written}", server.placed_blocks);
            out.remark(printable(&left));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Removes a DataServer that is down for good from all lists.
pub(super) async fn forget(
    client: &Client,
    out: &mut Output,
    lose_blocks: bool,
    name: &str,
) -> Result<Exit, Failure> {
    let id = client
        .change_data_server(name, Change::Forget(lose_blocks))
        .await?;
    report(out, &id, "forgotten", "is forgotten")
}

/// In one word, or two.
fn state(server: &DataServerUpkeep) -> String {
    let left = Duration::from_secs(server.maintenance_ms.div_ceil(60_000) * 60);
    match server {
        server if server.blank => "empty directory".to_owned(),
        server if server.alive && !server.disk_failure.is_empty() => "disk failed".to_owned(),
        server if server.drained => "drained".to_owned(),
        server if server.draining => "draining".to_owned(),
        server if server.maintenance_ms > 0 => {
            format!("maintenance, {} left", humantime::format_duration(left))
        }
        server if server.alive => "alive".to_owned(),
        server if server.status == "down" => "down".to_owned(),
        _ => "silent".to_owned(),
    }
}

/// In the order of their ids.
fn sorted(upkeep: &GetUpkeepResponse) -> Vec<&DataServerUpkeep> {
    let mut servers: Vec<_> = upkeep.data_servers.iter().collect();
    servers.sort_by_key(|server| &server.id);
    servers
}

/// The part of its space for blocks that blocks use, in percent.
fn used_percent(server: &DataServerUpkeep) -> f64 {
    let space = server.block_bytes.saturating_add(server.free_space).max(1);
    server.block_bytes as f64 * 100.0 / space as f64
}

/// Why its disk takes no blocks. `None`: it works.
pub(super) fn disk_failure(server: &DataServerUpkeep) -> Option<&str> {
    match server.blank {
        true => Some("the data directory is empty"),
        false => Some(server.disk_failure.as_str()).filter(|why| !why.is_empty()),
    }
}

pub(super) fn documents(upkeep: &GetUpkeepResponse) -> Vec<Value> {
    let document = |server: &DataServerUpkeep| {
        json!({
            "id": server.id,
            "address": server.addr,
            "zone": server.zone,
            "state": state(server),
            "alive": server.alive,
            "disk_failure": disk_failure(server),
            "blocks": server.blocks,
            "block_bytes": server.block_bytes,
            "free_bytes": server.free_space,
            "used_percent": used_percent(server),
        })
    };
    sorted(upkeep).into_iter().map(document).collect()
}

pub(super) fn print(out: &mut Output, upkeep: &GetUpkeepResponse) {
    if upkeep.data_servers.is_empty() {
        return out.line("no DataServers");
    }
    let header = [
        "DATASERVER",
        "ADDRESS",
        "ZONE",
        "STATE",
        "BLOCKS",
        "SIZE",
        "FREE",
        "USED",
    ];
    let mut rows = vec![header.map(str::to_owned)];
    rows.extend(sorted(upkeep).into_iter().map(|server| {
        let zone = if server.zone.is_empty() { "-" } else { &server.zone };
        // Nobody knows this of a DataServer that is away.
        let known = |text: String| if server.alive { text } else { "-".to_owned() };
        [
            printable(&server.id),
            printable(&server.addr),
            printable(zone),
            state(server),
            server.blocks.to_string(),
            known(human(server.block_bytes)),
            known(human(server.free_space)),
            known(format!("{:.1}%", used_percent(server))),
        ]
    }));
    table(&rows).into_iter().for_each(|line| out.line(line));
    if upkeep.relocations > 0 {
        let moving = upkeep.relocations;
        out.line(format!(
            "balance: replicas on their way to other DataServers: {moving}"
        ));
    }
}
