//! `minfs log` shows the history of a path, and `minfs snapshot` manages snapshots.

use clap::{Args, Subcommand};
use minfs_client::proto::v1::Change;
use minfs_client::{Client, Kind, Moment, Version};
use minfs_daemon::settings::times::is_never_a_name;
use serde_json::json;

use crate::shared::arguments::moment::At;
use crate::shared::arguments::paths::clean;
use crate::shared::failure::{Exit, Failure};
use crate::shared::listing::ListingRow;
use crate::shared::terminal::output::{Output, print_error, printable, time};

/// Show the history of a path: when it changed, how, and who did it
#[derive(Debug, Args)]
pub(crate) struct Log {
    /// Absolute path; it need not exist any more
    pub(crate) path: String,
}

fn change_name(change: Change) -> &'static str {
    match change {
        Change::Deleted => "deleted",
        Change::Replaced => "replaced",
        Change::Renamed => "renamed",
        Change::Modified => "attributes",
    }
}

/// One line in the output of `minfs log`.
struct Event {
    at: Moment,
    what: &'static str,
    caller: String,
    /// The size of the entry after the event. If the event removed the entry, this is its last size.
    size: u64,
    kind: Kind,
}

/// Converts the versions of a path into events, newest first. The end of each version is an event. A version that does
/// not directly follow another one also gets a "new" event.
fn events(versions: &[Version]) -> Vec<Event> {
    let mut events = Vec::new();
    let mut ended = 0;
    for (number, version) in versions.iter().enumerate() {
        let node = version.node.clone().unwrap_or_default();
        let event = |at, what, caller: &str, size, kind| Event {
            at: Moment::of_change(at),
            what,
            caller: caller.to_owned(),
            size,
            kind,
        };
        if node.version != ended {
            events.push(event(
                node.version,
                "new",
                &version.author,
                node.size,
                node.kind(),
            ));
        }
        ended = version.until;
        if ended != 0 {
            let next = versions.get(number + 1).and_then(|next| next.node.clone());
            let after = next.filter(|next| next.version == ended).unwrap_or(node);
            let what = change_name(version.ended_by());
            events.push(event(ended, what, &version.caller, after.size, after.kind()));
        }
    }
    events.reverse();
    events
}

impl Log {
    pub(crate) async fn run(&self, client: &Client, out: &mut Output) -> Result<Exit, Failure> {
        let versions = minfs_client::tree::history(client, &clean(&self.path)?).await?;
        if out.json() {
            let versions = versions.into_iter().filter_map(|version| {
                let until = version.until;
                let ended_by = version.ended_by();
                let node = version.node?;
                let since = Moment::of_change(node.version);
                let mut document = json!(ListingRow::new(self.path.clone(), node, Moment::PRESENT));
                document["since"] = json!(time(since.unix_ms()));
                document["author"] = json!(version.author);
                if until != 0 {
                    document["until"] = json!(time(Moment::of_change(until).unix_ms()));
                    document["ended_by"] = json!(change_name(ended_by));
                    document["caller"] = json!(version.caller);
                }
                Some(document)
            });
            let versions: Vec<_> = versions.collect();
            out.document(&json!({"path": self.path, "versions": versions}));
            return Ok(Exit::Ok);
        }
        let rows: Vec<[String; 4]> = events(&versions)
            .into_iter()
            .map(|event| {
                let size = match event.kind {
                    Kind::Directory => "directory".to_owned(),
                    Kind::Symlink => "symlink".to_owned(),
                    Kind::File => format!("{} bytes", event.size),
                };
                let at = out.style().time(event.at.unix_ms());
                [at, event.what.to_owned(), size, printable(&event.caller)]
            })
            .collect();
        out.table(&rows);
        Ok(Exit::Ok)
    }
}

/// Create, list and delete snapshots: named points in time that stay readable
#[derive(Debug, Subcommand)]
pub(crate) enum Snapshot {
    /// Create a snapshot of the current state, or of an earlier time. That state stays readable until you delete the
    /// snapshot
    Create {
        #[command(flatten)]
        at: At,
        /// The name of the new snapshot
        name: String,
    },
    /// List the snapshots, and show how far back the history reaches
    List,
    /// Delete a snapshot. Data that only this snapshot needed is freed in the background
    Delete {
        /// The name of the snapshot
        name: String,
    },
}

impl Snapshot {
    pub(crate) async fn run(&self, client: &Client, out: &mut Output) -> Result<Exit, Failure> {
        match self {
            Snapshot::Create { at, name } => {
                if is_never_a_name(name) {
                    let message = format!("{name} cannot be the name of a snapshot: --at reads it as a time");
                    return Err(Failure::Usage(message));
                }
                let moment = at.client(client).await?.create_snapshot(name).await?;
                let is_whole_minute = moment.unix_ms() % 60_000 == 0;
                if at.is_given() && !is_whole_minute {
                    print_error(
                        "the snapshot may hold a later version of a file that changed several times in that minute; \
                         a snapshot of a whole minute is exact",
                    );
                }
                out.if_json(&json!({"created": name, "at": time(moment.unix_ms())}));
            }
            Snapshot::List => {
                let answer = client.snapshots().await?;
                let horizon = Moment::of_change(answer.horizon);
                let style = out.style();
                let moment = |at| style.time(Moment::of_change(at).unix_ms());
                if out.json() {
                    let snapshots = answer.snapshots.iter();
                    let snapshots = snapshots.map(|one| json!({"name": one.name, "at": moment(one.at)}));
                    let snapshots: Vec<_> = snapshots.collect();
                    out.document(&json!({"snapshots": snapshots, "past_since": time(horizon.unix_ms())}));
                    return Ok(Exit::Ok);
                }
                for snapshot in &answer.snapshots {
                    out.line(printable(&format!("{} {}", moment(snapshot.at), snapshot.name)));
                }
                if horizon.unix_ms() > 0 {
                    let since = style.time(horizon.unix_ms());
                    out.line(format!("every moment since {since} is readable"));
                } else {
                    out.line("every moment is readable");
                }
            }
            Snapshot::Delete { name } => {
                client.delete_snapshot(name).await?;
                out.if_json(&json!({"deleted": name}));
            }
        }
        Ok(Exit::Ok)
    }
}
