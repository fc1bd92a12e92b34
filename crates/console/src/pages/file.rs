//! The pages for a file: its preview, its versions, and the diff between two versions.

use std::time::Duration;

use askama::Template;
use minfs_client::proto::v1::Change;
use minfs_client::tree::Pair;
use minfs_client::{Error, Kind, Node, Version};
use similar::{ChangeTag, TextDiff};

use super::content::Media;
use super::edit::has_history;
use super::folder::icon_of;
use super::notice::Notice;
use super::public::Lookup;
use crate::failure::{Failure, Result};
use crate::place::{PageLocation, encode};
use crate::response::Response;
use crate::text::{Icon, Time, decode, shown, size};
use crate::visit::Visit;

/// The maximum number of bytes in a text preview. `COMPARED` is the maximum file size for a diff.
const PREVIEW: usize = 256 << 10;
const COMPARED: usize = 1 << 20;

/// The maximum number of versions that the page lists, starting with the newest.
const VERSIONS: usize = 200;

/// The maximum number of lines shown in a diff. `CONTEXT` is the number of unchanged lines around each change.
const LINES: usize = 5000;
const CONTEXT: usize = 3;

struct Event {
    time: Time,
    what: &'static str,
    who: String,
    size: String,
    /// The path and moment at which this version can be read. `None` if the event did not create a version of a file.
    place: Option<PageLocation>,
    /// The URL of the diff between this version and the previous one.
    diff: Option<String>,
    is_shown: bool,
}

#[derive(Template)]
#[template(path = "file.html")]
struct File<'a> {
    place: &'a PageLocation,
    token: &'a str,
    notice: Option<Notice>,
    icon: Icon,
    item: String,
    existed: bool,
    is_stand_in: bool,
    size: String,
    modified: Time,
    /// The label that describes the file's public access. It is empty for a private file.
    public: String,
    /// The kind of preview: `text`, the name of a [`Media`] kind, or empty for no preview.
    preview: &'static str,
    text: String,
    is_cut: bool,
    problem: Option<Failure>,
    attributes: Vec<(String, String)>,
    events: Vec<Event>,
    has_older: bool,
    has_history: bool,
}

pub(crate) async fn file(visit: &Visit, asked: &PageLocation, pair: &Pair) -> Result<Response> {
    let node = pair.node();
    let existed = pair.then().is_some() || !asked.is_past();
    let place = &if existed { asked.clone() } else { asked.present() };
    let media = Media::of(&node.name);
    let text = async {
        match media {
            None if node.size > 0 => Ok(decode(&read(visit, place, PREVIEW).await?.0)),
            _ => Ok::<_, Failure>(None),
        }
    };
    let (text, versions) = tokio::join!(text, history(visit, place));
    let mut events = events(place, node, &versions?);
    let has_older = events.len() > VERSIONS;
    events.truncate(VERSIONS);
    // A read error does not fail the page, because the list of versions is needed most when the content is unreadable.
    let (text, problem) = match text {
        Ok(text) => (text, None),
        Err(problem) => (None, Some(problem)),
    };
    let page = File {
        place,
        token: visit.token(),
        notice: Notice::of(visit.params(), place),
        icon: icon_of(node),
        public: Lookup::at(visit, place).await?.tag(place, pair.node()),
        item: encode(&encode(&node.name)),
        existed,
        is_stand_in: place.at.stand_in(node).is_some(),
        size: size(node.size),
        modified: Time(node.mtime_ms),
        preview: match (media, &text) {
            (Some((media, _)), _) if node.size > 0 => media.word(),
            (_, Some(_)) => "text",
            _ => "",
        },
        text: text.unwrap_or_default(),
        is_cut: node.size > PREVIEW as u64,
        problem,
        attributes: attributes(node),
        events,
        has_older,
        has_history: has_history(visit.client()).await?,
    };
    visit.page("files", &place.title(), &page)
}

/// Reads up to `most` bytes from the start of a file. Also returns the file's entry.
async fn read(visit: &Visit, place: &PageLocation, most: usize) -> Result<(bytes::Bytes, Node)> {
    let files = visit.files.with_client(visit.client().at(place.at));
    let opened = files.open_paged(place.target()).await?;
    Ok((opened.read_at(0, most).await?, opened.node().clone()))
}

/// Returns the newest versions of the file's timeline, oldest first.
async fn history(visit: &Visit, place: &PageLocation) -> Result<Vec<Version>> {
    // Fetch one more version than the page lists, because describing a version requires the one before it.
    let versions = visit
        .client()
        .timeline_until(place.path.as_str().into(), |versions| {
            versions.iter().filter(|version| !version.is_interim).count() > VERSIONS
        });
    let mut versions = match versions.await {
        Err(Error::Denied(_)) => Vec::new(),
        versions => versions?,
    };
    versions.reverse();
    Ok(versions)
}

/// Builds the rows of a file's history, newest first. The servers record who ended each version, and that user is the
/// author of the next version.
fn events(place: &PageLocation, shown_node: &Node, versions: &[Version]) -> Vec<Event> {
    let mut events = Vec::new();
    let mut before = None::<(&Version, PageLocation)>;
    // The stamp at which a mount began to write the next version.
    let mut interim = None;
    for (number, version) in versions.iter().enumerate() {
        let Some(node) = &version.node else { continue };
        if version.is_interim {
            interim.get_or_insert(node.version);
            continue;
        }
        let began = interim.take().unwrap_or(node.version);
        let last = place.of_version(version);
        let has_moved = before
            .as_ref()
            .is_some_and(|(before, _)| leads_to(before, version));
        let ended = before
            .as_ref()
            .filter(|(before, _)| before.until <= version.since && (has_moved || !is_gone(before)));
        let is_file = node.kind() == Kind::File;
        let has_same_content = |before: &Version| {
            before
                .node
                .as_ref()
                .is_some_and(|it| (it.size, it.mtime_ms) == (node.size, node.mtime_ms))
        };
        let (what, who) = match ended.map(|(before, _)| (before, before.ended_by())) {
            None => ("Created", version.author.as_str()),
            Some((before, _)) if has_moved => ("Moved here", before.caller.as_str()),
            Some((before, Change::Modified)) if before.until == began => {
                ("Attributes changed", before.caller.as_str())
            }
            Some((before, _)) if before.until == began => ("Changed", before.caller.as_str()),
            // The versions in between are thinned out, so only the writer of the content is known.
            Some((before, Change::Modified)) if has_same_content(before) => ("Attributes changed", ""),
            Some(_) => ("Changed", version.author.as_str()),
        };
        events.push(Event {
            time: Time::of_change(node.version.max(version.since)),
            what,
            who: shown(who).into_owned(),
            size: if is_file { size(node.size) } else { String::new() },
            diff: before
                .as_ref()
                .filter(|(before, _)| {
                    is_file && !has_moved && before.node.as_ref().is_some_and(|it| it.kind() == Kind::File)
                })
                .map(|(_, from)| format!("{}&from={}", last.url("diff"), from.version())),
            place: (is_file && !version.is_expired).then(|| last.clone()),
            is_shown: node.version == shown_node.version && last.target() == place.target(),
        });
        let goes_on = versions
            .get(number + 1)
            .is_some_and(|next| leads_to(version, next));
        if version.until != 0 && !goes_on && (is_gone(version) || number + 1 == versions.len()) {
            events.push(Event {
                time: Time::of_change(version.until),
                what: if version.ended_by() == Change::Renamed {
                    "Moved away"
                } else {
                    "Deleted"
                },
                who: shown(&version.caller).into_owned(),
                size: String::new(),
                place: None,
                diff: None,
                is_shown: false,
            });
        }
        before = Some((version, last));
    }
    events.reverse();
    events
}

/// Returns whether a rename has turned `version` into `next`.
fn leads_to(version: &Version, next: &Version) -> bool {
    version.is_former && version.ended_by() == Change::Renamed && version.until == next.since
}

fn is_gone(version: &Version) -> bool {
    matches!(version.ended_by(), Change::Deleted | Change::Renamed)
}

fn attributes(node: &Node) -> Vec<(String, String)> {
    let mut all = vec![
        ("Bytes".to_owned(), crate::text::number(node.size)),
        ("Mode".to_owned(), format!("{:04o}", node.mode)),
        ("Owner".to_owned(), format!("{}:{}", node.uid, node.gid)),
    ];
    all.extend((!node.md5.is_empty()).then(|| ("MD5".to_owned(), shown(&node.md5).into_owned())));
    for (name, value) in &node.extended {
        let value = match str::from_utf8(value) {
            Ok(text) => shown(text).into_owned(),
            Err(_) => value.escape_ascii().to_string(),
        };
        all.push((shown(name).into_owned(), value));
    }
    all
}

struct Line {
    kind: &'static str,
    sign: &'static str,
    /// The line numbers in the old and in the new version. A number is empty if that version lacks the line.
    old: String,
    new: String,
    text: String,
}

#[derive(Template)]
#[template(path = "diff.html")]
struct Difference<'a> {
    place: &'a PageLocation,
    times: [Time; 2],
    hunks: Vec<Vec<Line>>,
    is_cut: bool,
}

/// Shows the diff from the file's version at the moment `from` to its version at the moment `at`. Both are query
/// parameters.
pub(crate) async fn diff(visit: &Visit) -> Result<Response> {
    let place = visit.params().version("at", visit.client()).await?;
    let from = visit.params().version("from", visit.client()).await?;
    let text = async |place: &PageLocation| {
        let (bytes, node) = read(visit, place, COMPARED).await?;
        let text = decode(&bytes).filter(|_| node.size <= COMPARED as u64);
        let status = http::StatusCode::UNPROCESSABLE_ENTITY;
        let refused = || {
            Failure::new(
                status,
                "only texts of up to 1 MiB are compared",
                "Download both versions.",
            )
        };
        Ok::<_, Failure>((text.ok_or_else(refused)?, Time::of_change(node.version)))
    };
    let (old, old_time) = text(&from).await?;
    let (new, new_time) = text(&place).await?;
    let compared = tokio::task::spawn_blocking(move || hunks(&old, &new)).await;
    let (hunks, is_cut) = compared.map_err(|error| Failure::invalid(error.to_string()))?;
    let page = Difference {
        place: &place,
        times: [old_time, new_time],
        hunks,
        is_cut,
    };
    visit.page("files", &format!("Changes of {}", place.title()), &page)
}

/// Computes the hunks of a line diff. Also returns whether the diff was cut off at `LINES`.
fn hunks(old: &str, new: &str) -> (Vec<Vec<Line>>, bool) {
    let diff = TextDiff::configure()
        .timeout(Duration::from_secs(1))
        .diff_lines(old, new);
    let number = |index: Option<usize>| index.map_or(String::new(), |index| (index + 1).to_string());
    let mut hunks = Vec::new();
    let mut left = LINES;
    for group in diff.grouped_ops(CONTEXT) {
        let changes = group.iter().flat_map(|op| diff.iter_changes(op));
        let lines = changes.take(left).map(|change| {
            let (kind, sign) = match change.tag() {
                ChangeTag::Equal => ("same", ""),
                ChangeTag::Delete => ("deleted", "−"),
                ChangeTag::Insert => ("added", "+"),
            };
            let old = number(change.old_index());
            let new = number(change.new_index());
            let text = change.value().trim_end_matches(['\n', '\r']).to_owned();
            Line {
                kind,
                sign,
                old,
                new,
                text,
            }
        });
        let lines: Vec<_> = lines.collect();
        left -= lines.len();
        hunks.push(lines);
        if left == 0 {
            break;
        }
    }
    (hunks, left == 0)
}
