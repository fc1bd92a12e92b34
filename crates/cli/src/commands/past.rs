//! `log`, `restore`, `snapshot`: what happened to a path, and how it comes back.

use clap::{Args, Subcommand};
use minfs_client::proto::v1::Change;
use minfs_client::{Client, Error, Kind, Moment, Version};
use minfs_daemon::times::is_never_a_name;
use serde_json::json;

use crate::commands::copy::copy_tree;
use crate::shared::batch::Problem;
use crate::shared::failure::{Exit, Failure};
use crate::shared::listing::Entry;
use crate::shared::moment::At;
use crate::shared::output::{Output, print_error, printable, time};
use crate::shared::paths::target;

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

/// A line of the log.
struct Event {
    at: Moment,
    what: &'static str,
    caller: String,
    /// What was there from then on; for the end of something, what was there until then.
    size: u64,
    kind: Kind,
}

/// What happened, the newest first. Each version begins with a change that ended the one before, or with something new.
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
            events.push(event(node.version, "new", "", node.size, node.kind()));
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
        let versions = client.history(&self.path).await?;
        if out.json() {
            let versions = versions.into_iter().filter_map(|version| {
                let (until, ended_by) = (version.until, version.ended_by());
                let node = version.node?;
                let since = Moment::of_change(node.version);
                let mut document = json!(Entry::new(self.path.clone(), node, Moment::PRESENT));
                document["since"] = json!(time(since.unix_ms()));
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

/// Restore what was deleted, or an earlier version (point-in-time restore)
///
/// Without --at, what was deleted last under this name comes back in one step, with everything below it. If a file is
/// there, its previous version comes back. With --at, the file or directory is copied as it was then; no data is moved.
/// Restoring changes no past: you can undo it in the same way.
#[derive(Debug, Args)]
pub(crate) struct Restore {
    #[command(flatten)]
    at: At,
    /// Restore it under this path [default: PATH]
    #[arg(long, value_name = "PATH")]
    pub(crate) to: Option<String>,
    /// Absolute path that it had
    pub(crate) path: String,
}

impl Restore {
    pub(crate) async fn run(&self, client: &Client, out: &mut Output) -> Result<Exit, Failure> {
        let (from, to) = (&self.path, self.to.as_ref().unwrap_or(&self.path));
        let (then, copy) = match self.at.is_given() {
            false => {
                let place = self.to.as_ref().map(|to| target(to)).transpose()?;
                let restored = client.restore(from, place).await?;
                (client.at(Moment::of_change(restored.at)), !restored.complete)
            }
            true => {
                let then = self.at.client(client).await?;
                let node = then.stat_link(from).await?;
                let copied = then.copy(from, to, from == to).await;
                copied.map_err(|error| explain(error, to))?;
                (then, node.kind() == Kind::Directory)
            }
        };
        let mut exit = Exit::Ok;
        let mut failed = Vec::new();
        if copy {
            let done = copy_tree(&then, client, from, to, false).await?;
            for (path, failure) in done.failed {
                if exit == Exit::Ok {
                    exit = failure.exit();
                }
                failed.push(Problem::new(path.clone(), &failure));
                if !out.json() {
                    print_error(&printable(&format!("{path}: {failure}")));
                }
            }
        }
        let at = out.style().time(then.moment().unix_ms());
        let document = json!({"restored": to, "at": at, "failed": failed});
        out.done(&document, printable(&format!("{to}: as it was at {at}")));
        Ok(exit)
    }
}

/// Something is at the place of a directory that should come back.
fn explain(error: Error, to: &str) -> Error {
    match error {
        Error::AlreadyExists(_) => Error::AlreadyExists(format!(
            "already exists: {to}; choose another place with --to, or rename what is there"
        )),
        error => error,
    }
}

/// Create, list and delete snapshots: named points in time that stay readable
#[derive(Debug, Subcommand)]
pub(crate) enum Snapshot {
    /// Name the present moment, or an earlier one; it stays readable until the snapshot is deleted
    Create {
        #[command(flatten)]
        at: At,
        /// The new name
        name: String,
    },
    /// List the snapshots, and since when every moment is readable
    List,
    /// Delete a snapshot; what only it kept is deleted later
    Delete {
        /// Its name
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
