//! `mounts`: lists the sessions of mounts, and ends one.

use clap::Args;
use minfs_client::Client;
use serde_json::json;

use crate::shared::failure::{Exit, Failure};
use crate::shared::terminal::output::{Output, printable};

/// List the mounts of the cluster, or end the session of a mount
#[derive(Debug, Args)]
pub(crate) struct Mounts {
    /// End the session with this id. The mount loses its locks, its leases and the buffered writes of open files. If
    /// the mount is still running, it opens a new session, and stores its queued changes
    #[arg(long, value_name = "ID")]
    end: Option<u64>,
}

impl Mounts {
    pub(crate) async fn run(&self, client: &Client, out: &mut Output) -> Result<Exit, Failure> {
        if let Some(id) = self.end {
            client.end_mount(id).await?;
            out.done(&json!({"ended": id}), format!("session {id} has ended"));
            return Ok(Exit::Ok);
        }
        let mounts = client.mounts().await?;
        if out.json() {
            out.document(&Vec::from_iter(mounts.iter().map(|it| {
                json!({
                    "id": it.id, "caller": it.caller, "description": it.description, "silent_ms": it.silent_ms,
                    "read_leases": it.read_leases, "write_leases": it.write_leases, "holds": it.holds,
                })
            })));
        } else if mounts.is_empty() {
            out.note("nothing is mounted");
        } else {
            let mut rows =
                vec![["ID", "BY", "SILENT", "READ LEASES", "WRITE LEASES", "MOUNT"].map(str::to_owned)];
            rows.extend(mounts.iter().map(|it| {
                let [id, reads, writes] =
                    [it.id, it.read_leases, it.write_leases].map(|number| number.to_string());
                [
                    id,
                    printable(&it.caller),
                    format!("{} s", it.silent_ms / 1000),
                    reads,
                    writes,
                    printable(&it.description),
                ]
            }));
            out.table(&rows);
        }
        Ok(Exit::Ok)
    }
}
