//! `retention`: for how long the history below a directory is kept.

use std::fmt;
use std::time::Duration;

use clap::Args;
use minfs_client::proto::errors::refusals;
use minfs_client::{Client, Error, Kind};
use minfs_daemon::settings::values::any_duration;
use serde_json::json;

use crate::shared::failure::{Exit, Failure};
use crate::shared::terminal::output::{Output, parent_of, printable};

/// Show or set for how long the history below a directory is kept
///
/// A directory can keep its history for a shorter time than `history.keep`. Older history then expires, also that of
/// its subdirectories. Snapshots and the versions of S3 objects stay.
#[derive(Debug, Args)]
pub(crate) struct Retention {
    /// A duration such as 12h; `none` keeps no history; `default` removes the directory's own retention
    #[arg(long, value_name = "DURATION", value_parser = Keep::parse)]
    set: Option<Keep>,
    /// Absolute path of a directory
    pub(crate) path: String,
}

/// A directory's own retention.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Keep {
    /// `None` if the directory has no retention of its own.
    pub(crate) ms: Option<u64>,
}

impl Keep {
    pub(crate) fn parse(text: &str) -> Result<Keep, String> {
        let ms = match text {
            "default" => None,
            "none" => Some(0),
            _ => Some(u64::try_from(any_duration(text)?.as_millis()).unwrap_or(u64::MAX)),
        };
        Ok(Keep { ms })
    }
}

impl fmt::Display for Keep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const UNITS: [(u64, &str); 4] = [(86_400_000, "d"), (3_600_000, "h"), (60_000, "m"), (1000, "s")];
        match self.ms {
            None => f.write_str("default"),
            Some(0) => f.write_str("none"),
            Some(ms) => {
                let unit = UNITS.into_iter().find(|(unit, _)| ms.is_multiple_of(*unit));
                let (unit, name) = unit.unwrap_or((1, "ms"));
                write!(f, "{}{name}", ms / unit)
            }
        }
    }
}

impl Retention {
    pub(crate) async fn run(&self, client: &Client, out: &mut Output) -> Result<Exit, Failure> {
        if let Some(keep) = self.set {
            client
                .set_retention(&self.path, keep.ms.map(Duration::from_millis))
                .await?;
        }
        let node = client.stat(&self.path).await?;
        if node.kind() != Kind::Directory {
            return Err(Error::from(refusals::not_a_directory(&self.path)).into());
        }
        let mut shortest = client.snapshots().await?.keep_ms.unwrap_or(u64::MAX);
        let mut set_by = "history.keep";
        let mut path = self.path.as_str();
        loop {
            if let Some(ms) = client.stat(path).await?.keep_ms.filter(|ms| *ms < shortest) {
                shortest = ms;
                set_by = path;
            }
            if path == "/" {
                break;
            }
            path = parent_of(path);
        }
        if out.json() {
            out.document(&json!({"path": self.path, "own_keep_ms": node.keep_ms, "keep_ms": shortest, "set_by": set_by}));
        } else {
            out.line(printable(&format!(
                "{}, set by {set_by}",
                Keep { ms: Some(shortest) }
            )));
        }
        Ok(Exit::Ok)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_retention_is_shown_as_it_was_typed() {
        for text in ["default", "none", "90s", "12h", "2d"] {
            assert_eq!(Keep::parse(text).unwrap().to_string(), text);
        }
        assert!(Keep::parse("forever").is_err());
    }
}
