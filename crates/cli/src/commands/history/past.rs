//! `minfs log` shows the history of a path, and `minfs snapshot` manages snapshots.

use std::cmp::Reverse;
use std::collections::HashMap;

use clap::{Args, Subcommand};
use minfs_client::proto::v1::Change;
use minfs_client::tree::{Burst, Changes, is_folder, user_of};
use minfs_client::{Client, Kind, Moment, Version};
use minfs_daemon::settings::times::is_never_a_name;
use serde_json::{Value, json};

use crate::shared::arguments::moment::At;
use crate::shared::arguments::paths::clean;
use crate::shared::failure::{Exit, Failure};
use crate::shared::listing::ListingRow;
use crate::shared::terminal::output::{Output, Style, print_error, printable, time};

/// Show the history of a path: when it changed, how, and who did it
///
/// For a file, the command lists its versions, also those from before it or a folder above it was renamed. For a
/// directory, it also lists the bursts of changes below it, each with the moment just before the burst.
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
    /// The former path, and whether the content has expired.
    remark: String,
}

/// Returns the stamp at which `version` was written. For a stand-in, that is later than the end of its predecessor.
fn written_at(version: &Version) -> u64 {
    let stamp = version.node.as_ref().map_or(0, |node| node.version);
    stamp.max(version.since)
}

/// Returns whether `after` was written in several steps by the user who replaced `before`. A program in a mount first
/// truncates a file and then writes it, which is one save.
fn is_saved_in_steps(before: &Version, after: &Version) -> bool {
    before.ended_by() == Change::Replaced
        && written_at(after) > after.since
        && user_of(&before.caller) == user_of(&after.author)
}

/// Converts the versions of a path into events, newest first. The end of each version is an event. A version that does
/// not directly follow another one also gets a "new" event.
fn events(versions: &[Version]) -> Vec<Event> {
    let mut events = Vec::new();
    let begun: HashMap<_, _> = versions.iter().map(|version| (version.since, version)).collect();
    let ended: HashMap<_, _> = versions.iter().map(|version| (version.until, version)).collect();
    for version in versions {
        let event = |at, what, caller: &str, shown: &Version| {
            let node = shown.node.clone().unwrap_or_default();
            let mut remarks = Vec::new();
            remarks.extend(version.is_former.then(|| match version.path.as_str() {
                "" => "under a former path that is not known; `restore --at --to` copies it".to_owned(),
                path => format!("under a former path: {path}"),
            }));
            remarks.extend(shown.is_expired.then(|| "the content has expired".to_owned()));
            Event {
                at: Moment::of_change(at),
                what,
                caller: caller.to_owned(),
                size: node.size,
                kind: node.kind(),
                remark: remarks.join("; "),
            }
        };
        let written = written_at(version);
        match ended.get(&version.since) {
            None => events.push(event(written, "new", &version.author, version)),
            Some(before) if written > version.since && !is_saved_in_steps(before, version) => {
                events.push(event(written, "replaced", &version.author, version));
            }
            Some(_) => {}
        }
        if version.until != 0 {
            let after = begun.get(&version.until).copied();
            let at = after
                .filter(|after| is_saved_in_steps(version, after))
                .map_or(version.until, written_at);
            let what = change_name(version.ended_by());
            events.push(event(at, what, &version.caller, after.unwrap_or(version)));
        }
    }
    events.sort_by_key(|event| Reverse(event.at.number()));
    events
}

fn version_document(version: &Version, path: &str, style: Style) -> Option<Value> {
    let node = version.node.clone()?;
    let since = Moment::of_change(node.version.max(version.since));
    let mut document = json!(ListingRow::new(path.to_owned(), node, Moment::PRESENT));
    document["since"] = json!(time(since.unix_ms()));
    document["author"] = json!(version.author);
    if version.until != 0 {
        document["until"] = json!(time(Moment::of_change(version.until).unix_ms()));
        document["at"] = json!(style.moment(Moment::of_change(version.at)));
        document["ended_by"] = json!(change_name(version.ended_by()));
        document["caller"] = json!(version.caller);
    }
    if version.is_former {
        document["former_path"] = json!(Some(&version.path).filter(|path| !path.is_empty()));
    }
    if version.is_expired {
        document["expired"] = json!(true);
    }
    Some(document)
}

fn burst_document(burst: &Burst, style: Style) -> Value {
    json!({
        "before": style.moment(burst.first.before()), "until": style.moment(burst.last), "user": burst.user,
        "written": burst.written, "deleted": burst.deleted, "others": burst.others,
    })
}

/// Describes what a burst did, such as "3 written, 1 deleted".
pub(super) fn counts(burst: &Burst) -> String {
    if burst.written + burst.deleted == 0 {
        return format!("{} folders or attributes", burst.others);
    }
    format!("{} written, {} deleted", burst.written, burst.deleted)
}

impl Log {
    pub(crate) async fn run(&self, client: &Client, out: &mut Output) -> Result<Exit, Failure> {
        let path = clean(&self.path)?;
        let versions = client.history(&path).await?;
        let style = out.style();
        let own = versions
            .iter()
            .rfind(|version| !version.is_former)
            .or(versions.last());
        let mut bursts = None;
        if own.and_then(|last| last.node.as_ref()).is_some_and(is_folder) {
            let changes = Changes::read(client, &path, None).await?;
            for path in &changes.hidden {
                print_error(&printable(&format!(
                    "the changes in {path} are missing: you may not list that folder where it is now"
                )));
            }
            bursts = Some(changes.bursts());
        }
        if out.json() {
            let versions = versions
                .iter()
                .filter_map(|version| version_document(version, &self.path, style));
            let mut document = json!({"path": self.path, "versions": Vec::from_iter(versions)});
            if let Some(bursts) = bursts {
                document["bursts"] = bursts.iter().map(|burst| burst_document(burst, style)).collect();
            }
            out.document(&document);
            return Ok(Exit::Ok);
        }
        if let Some(bursts) = bursts.filter(|bursts| !bursts.is_empty()) {
            let rows = bursts.iter().map(|burst| {
                let lasted = (burst.last.unix_ms() - burst.first.unix_ms()).max(0) / 1000;
                let before = style.moment(burst.first.before());
                [
                    before,
                    printable(&burst.user),
                    counts(burst),
                    format!("in the next {} s", lasted + 1),
                ]
            });
            out.table(&Vec::from_iter(rows));
            out.line("\nthe directory itself:");
        }
        let events = events(&versions);
        let rows = events.iter().enumerate().map(|(index, event)| {
            let size = match event.kind {
                Kind::Directory => "directory".to_owned(),
                Kind::Symlink => "symlink".to_owned(),
                Kind::File => format!("{} bytes", event.size),
            };
            // A plain time means the end of its millisecond, which would include a later event in it.
            let is_shared = events[..index]
                .last()
                .is_some_and(|later| later.at.unix_ms() == event.at.unix_ms());
            let at = if is_shared {
                style.moment(event.at)
            } else {
                style.time(event.at.unix_ms())
            };
            let mut who = event.caller.clone();
            if !event.remark.is_empty() {
                who = format!("{who} ({})", event.remark);
            }
            [at, event.what.to_owned(), size, printable(who.trim_start())]
        });
        out.table(&Vec::from_iter(rows));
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

#[cfg(test)]
mod tests {
    use minfs_client::Node;

    use super::*;

    fn version(author: &str, [since, written, until]: [u64; 3], caller: &str) -> Version {
        let node = Node {
            version: written,
            ..Node::default()
        };
        Version {
            node: Some(node),
            author: author.to_owned(),
            since,
            until,
            ended_by: Change::Replaced.into(),
            caller: caller.to_owned(),
            ..Version::default()
        }
    }

    #[test]
    fn a_save_in_several_steps_is_one_event() {
        let events = events(&[
            version("anna", [10, 11, 20], "anna@127.0.0.1"),
            version("anna", [20, 21, 30], "bert@127.0.0.1"),
            // The save of bert was thinned out.
            version("anna", [30, 40, 0], ""),
        ]);
        let found = events.iter().map(|it| (it.at.number(), it.caller.as_str()));
        assert_eq!(
            Vec::from_iter(found),
            [
                (40, "anna"),
                (30, "bert@127.0.0.1"),
                (21, "anna@127.0.0.1"),
                (11, "anna")
            ]
        );
    }
}
