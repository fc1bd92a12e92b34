//! The option `--at`, which makes a command read the cluster as it was at an earlier time or in a snapshot.
//!
//! A time without a zone is a local time. An ambiguous time is refused, and so is a time before the cluster existed.

use chrono::Local;
use clap::Args;
use minfs_client::{Client, Error, Moment};
use minfs_daemon::settings::times::{is_never_a_name, parse_time};

use crate::shared::failure::Failure;

const FORMS: &str = "2026-12-17T07:00:00Z, '2026-12-17 07:00', 'yesterday 14:00', 12:30, '10m ago', or the name of a snapshot";

/// The option `--at`.
#[derive(Debug, Args)]
pub(crate) struct At {
    /// Use the files as they were at an earlier time: 2026-12-17, '2026-12-17 07:00 UTC', 12:30, yesterday, '10m ago',
    /// 7d, or the name of a snapshot. A time without a zone is local time
    #[arg(long, value_name = "TIME")]
    at: Option<String>,
}

impl From<&str> for At {
    fn from(typed: &str) -> Self {
        let at = Some(typed.to_owned());
        Self { at }
    }
}

impl At {
    /// Whether the option was given.
    pub(crate) fn is_given(&self) -> bool {
        self.at.is_some()
    }

    /// Returns a client that reads as of the `--at` time, or a plain clone of `client` if the option was not given.
    pub(crate) async fn client(&self, client: &Client) -> Result<Client, Failure> {
        match &self.at {
            None => Ok(client.clone()),
            Some(typed) => Ok(client.at(find(client, typed).await?)),
        }
    }
}

async fn find(client: &Client, typed: &str) -> Result<Moment, Failure> {
    let now = Local::now();
    let time = parse_time(typed, now).map_err(Failure::Usage);
    let may_be_a_name = !is_never_a_name(typed);
    let is_past = matches!(time, Ok(Some(time)) if time <= now);
    let mut history = minfs_proto::v1::ListSnapshotsResponse::default();
    if may_be_a_name || is_past {
        history = match client.snapshots().await {
            Err(Error::Denied(_)) if !matches!(time, Ok(None)) => history,
            answer => answer?,
        };
    }
    if let Some(snapshot) = history
        .snapshots
        .iter()
        .find(|snapshot| may_be_a_name && snapshot.name == typed)
    {
        return Ok(Moment::of_change(snapshot.at));
    }
    let time =
        time?.ok_or_else(|| Error::NotFound(format!("no snapshot or time: {typed} (possible: {FORMS})")))?;
    if time > now {
        let message = format!("{typed} is in the future: {}", time.to_rfc3339());
        return Err(Failure::Usage(message));
    }
    let moment = Moment::corrected(time.timestamp_millis(), &history)
        .with_nanoseconds(time.timestamp_subsec_nanos() % 1_000_000);
    // Look up the root to get a clear error for a time before the cluster existed. For any other path, the servers
    // would answer only "not found".
    match client.at(moment).stat("/").await {
        Ok(_) | Err(Error::Denied(_)) => Ok(moment),
        Err(error) => Err(error.into()),
    }
}
