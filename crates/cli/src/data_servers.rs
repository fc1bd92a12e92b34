//! `node drain`, `node forget`, and the table of the DataServers.

use std::time::{Duration, Instant};

use minfs_client::view::{DataServer, DataServerState};
use minfs_client::{Client, Error};
use minfs_proto::admin::change_data_server_request::Change;
use serde_json::{Value, json};

use super::members::{Wait, report};
use super::output::{Output, fields, printable, table};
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
fn state(server: &DataServer) -> String {
    let words = match server.state {
        DataServerState::EmptyDirectory => "empty directory",
        DataServerState::DiskFailed => "disk failed",
        DataServerState::Drained => "drained",
        DataServerState::Draining => "draining",
        DataServerState::Maintenance { left_ms } => {
            let left = Duration::from_secs(left_ms.div_ceil(60_000) * 60);
            &format!("maintenance, {} left", humantime::format_duration(left))
        }
        DataServerState::Alive => "alive",
        DataServerState::Down => "down",
        DataServerState::Silent => "silent",
    };
    words.to_owned()
}

pub(super) fn document(server: &DataServer) -> Value {
    let shown = "id address zone alive disk_failure blocks block_bytes free_bytes used_percent";
    let mut document = fields(server, shown);
    document["state"] = json!(state(server));
    document
}

pub(super) fn print(out: &mut Output, servers: &[DataServer], moving: u64) {
    if servers.is_empty() {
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
    rows.extend(servers.iter().map(|server| {
        let zone = if server.zone.is_empty() { "-" } else { &server.zone };
        // Nobody knows this of a DataServer that is away.
        let known = |text: String| if server.alive { text } else { "-".to_owned() };
        [
            printable(&server.id),
            printable(&server.address),
            printable(zone),
            state(server),
            server.blocks.to_string(),
            known(human(server.block_bytes)),
            known(human(server.free_bytes)),
            known(format!("{:.1}%", server.used_percent)),
        ]
    }));
    table(&rows).into_iter().for_each(|line| out.line(line));
    if moving > 0 {
        out.line(format!(
            "balance: replicas on their way to other DataServers: {moving}"
        ));
    }
}
