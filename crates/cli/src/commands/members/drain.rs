//! `minfs node drain` and `minfs node forget`, plus the `--no-wait` option and the output function that the `node`
//! subcommands share.

use std::time::{Duration, Instant};

use minfs_client::{Client, Error};
use minfs_proto::admin::DataServerUpkeep;
use minfs_proto::admin::change_data_server_request::Change;
use serde_json::json;

use crate::shared::failure::{Exit, Failure};
use crate::shared::terminal::output::{Output, printable};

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
    let mut left_before = None;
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
            out.remark(printable(&progress(server, upkeep.unrepairable, left_before)));
            left_before = Some(server.placed_blocks);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Says what is left of a drain. `unrepairable` is the number of blocks in the cluster that have no good replica.
fn progress(server: &DataServerUpkeep, unrepairable: u64, left_before: Option<u64>) -> String {
    let mut text = format!("{}: {} blocks are left", server.id, server.placed_blocks);
    if server.open_blocks > 0 {
        text += &format!(", and {} that are being written", server.open_blocks);
    }
    if unrepairable > 0 {
        text += "; the cluster has blocks without a good replica, which cannot move: run `minfs fsck`";
    } else if server.placed_blocks > 0 && left_before == Some(server.placed_blocks) {
        text += "; if this number stays, look for disputed blocks with `minfs fsck`";
    }
    text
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_drain_that_may_never_end_says_why() {
        let server = DataServerUpkeep {
            id: "ds".to_owned(),
            placed_blocks: 2,
            ..DataServerUpkeep::default()
        };
        assert_eq!(progress(&server, 0, Some(3)), "ds: 2 blocks are left");
        assert!(progress(&server, 0, Some(2)).contains("disputed"));
        assert!(progress(&server, 1, None).ends_with("run `minfs fsck`"));
    }
}
