//! Formats the DataServers for `minfs cluster`, as a table or as JSON.

use std::time::Duration;

use minfs_client::view::{DataServer, DataServerState, encryption_in_words};
use serde_json::{Value, json};

use crate::shared::terminal::output::{Output, fields, human, printable};

/// Returns the short text for the STATE column.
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

pub(crate) fn document(server: &DataServer) -> Value {
    let shown = "id address zone alive disk_failure blocks block_bytes free_bytes used_percent counted encryption directory";
    let mut document = fields(server, shown);
    document["state"] = json!(state(server));
    document
}

pub(crate) fn print(out: &mut Output, servers: &[DataServer], moving: u64) {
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
        "ENCRYPTION",
        if servers.iter().any(|it| it.directory.is_some()) {
            "DIRECTORY"
        } else {
            ""
        },
    ];
    let mut rows = vec![header.map(str::to_owned)];
    rows.extend(servers.iter().map(|server| {
        let zone = if server.zone.is_empty() { "-" } else { &server.zone };
        // Sizes are unknown for a DataServer that is down, so show a dash.
        let known = |text: String| if server.alive { text } else { "-".to_owned() };
        [
            printable(&server.id),
            printable(&server.address),
            printable(zone),
            state(server),
            server.show(server.blocks, |blocks| blocks.to_string()),
            known(server.show(server.block_bytes, human)),
            known(server.show(server.free_bytes, human)),
            known(server.show(server.block_bytes, |_| format!("{:.1}%", server.used_percent))),
            printable(&encryption_in_words(server.encryption.as_ref())),
            printable(server.directory.as_deref().unwrap_or_default()),
        ]
    }));
    out.table(&rows);
    if moving > 0 {
        out.line(format!(
            "balance: replicas on their way to other DataServers: {moving}"
        ));
    }
}
