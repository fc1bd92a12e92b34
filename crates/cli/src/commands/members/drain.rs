//! `minfs node drain` and `minfs node forget`, plus the `--no-wait` option and the output function that the `node`
//! subcommands share.

use std::time::{Duration, Instant};

use minfs_client::{Client, Error};
use minfs_proto::admin::change_data_server_request::Change;
use serde_json::json;

use crate::shared::failure::{Exit, Failure};
use crate::shared::output::{Output, printable};

/// The interval at which the progress of a drain is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The interval at which a drain prints how many blocks are left.
const REMARK_INTERVAL: Duration = Duration::from_secs(5);

/// Starts moving all blocks off a DataServer, or cancels the drain if `cancel` is set.
pub(crate) async fn drain(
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

/// Waits until the DataServer `id` is fully drained, and prints the number of remaining blocks every few seconds.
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

/// Removes a permanently failed DataServer from the cluster's lists.
pub(crate) async fn forget(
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

#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct Wait {
    /// Return immediately, and let the cluster complete the change in the background
    #[arg(long)]
    pub(crate) no_wait: bool,
}

pub(crate) fn report(out: &mut Output, name: &str, key: &str, done: &str) -> Result<Exit, Failure> {
    out.result(&json!({ key: name }), printable(&format!("{name} {done}")));
    Ok(Exit::Ok)
}
