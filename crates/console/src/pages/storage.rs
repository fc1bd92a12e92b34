//! The pages that show and change quotas and snapshots.

use std::collections::BTreeMap;

use askama::Template;
use futures::StreamExt;
use minfs_client::proto::path::CleanPath;
use minfs_client::tree::is_folder;
use minfs_client::{Client, Moment, Node, Quota};
use minfs_daemon::settings::{times, values};

use crate::failure::{Failure, Result};
use crate::place::PageLocation;
use crate::response::{Response, redirect};
use crate::text::{Icon, Time, number, shown, size};
use crate::visit::Visit;

/// The limits of the search for quotas: (number of folders, entries in each folder). The servers keep no list of
/// quotas, so the console searches the tree breadth-first.
const SEARCHED: (usize, u32) = (200, 1000);

struct Limited {
    place: PageLocation,
    path: String,
    /// For bytes and for files: the usage, the limit, and the usage in percent of the limit.
    uses: [(String, String, u64); 2],
    /// The two limits, formatted as input for the form.
    typed: [String; 2],
}

impl Limited {
    fn new(place: PageLocation, node: &Node) -> Self {
        let quota = node.quota.unwrap_or_default();
        let of = |used: u64, limit: Option<u64>, show: fn(u64) -> String| {
            let percent = limit.map_or(0, |limit| used.saturating_mul(100) / limit.max(1));
            (show(used), limit.map(show).unwrap_or_default(), percent.min(100))
        };
        Limited {
            path: shown(place.path.as_str()).into_owned(),
            place,
            uses: [
                of(node.size + node.version_bytes, quota.bytes, size),
                of(node.files + node.version_files, quota.files, number),
            ],
            typed: [
                quota.bytes.map(values::exact_bytes).unwrap_or_default(),
                quota.files.map(|files| files.to_string()).unwrap_or_default(),
            ],
        }
    }
}

#[derive(Template)]
#[template(path = "quotas.html")]
struct Quotas<'a> {
    token: &'a str,
    folders: Vec<Limited>,
    /// The folder whose quota the form edits.
    chosen: Option<Limited>,
    is_complete: bool,
}

pub(crate) async fn quotas(visit: &Visit) -> Result<Response> {
    let client = visit.client();
    let (mut found, is_complete) = search(client).await?;
    let mut chosen = None;
    if visit.params().has("path") {
        let place = visit.params().present_place()?;
        let node = client.stat(place.path.as_str()).await?;
        chosen = Some(Limited::new(place.clone(), &node));
        found.insert(place.path.as_str().to_owned(), (place, node));
    }
    let found = found
        .into_values()
        .filter(|(_, node)| node.quota.is_some_and(|quota| quota != Quota::default()));
    let page = Quotas {
        token: visit.token(),
        folders: found.map(|(place, node)| Limited::new(place, &node)).collect(),
        chosen,
        is_complete,
    };
    visit.page("users", "Quotas", &page)
}

/// Searches for folders with a quota. Returns them by path, and whether the search has covered the whole tree.
async fn search(client: &Client) -> Result<(BTreeMap<String, (PageLocation, Node)>, bool)> {
    let path = CleanPath::root();
    let at = Moment::PRESENT;
    let mut level = vec![(PageLocation { path, at }, client.stat("/").await?)];
    let mut found = BTreeMap::new();
    let mut left = SEARCHED.0;
    let mut is_complete = true;
    while !level.is_empty() {
        // Skip folders without subfolders. A folder's link count is two, plus one for each subfolder.
        let parents = level
            .iter()
            .filter(|(_, node)| node.links != Some(2))
            .map(|(place, _)| place.clone());
        let mut parents: Vec<_> = parents.collect();
        is_complete &= parents.len() <= left;
        parents.truncate(left);
        left -= parents.len();
        let with_quota = level
            .drain(..)
            .filter(|(_, node)| node.quota != Some(Quota::default()));
        found.extend(with_quota.map(|(place, node)| (place.path.as_str().to_owned(), (place, node))));
        let mut lists = futures::stream::iter(parents)
            .map(|parent| folders_in(client, parent))
            .buffered(8);
        while let Some(listed) = lists.next().await {
            let (folders, is_whole) = listed?;
            level.extend(folders);
            is_complete &= is_whole;
        }
    }
    Ok((found, is_complete))
}

async fn folders_in(client: &Client, parent: PageLocation) -> Result<(Vec<(PageLocation, Node)>, bool)> {
    let mut pages = client.pages(parent.path.as_str(), "")?.after("", SEARCHED.1);
    let mut folders = Vec::new();
    let mut names = 0;
    while let Some(nodes) = pages.next().await? {
        names += nodes.len();
        let nodes = nodes.into_iter().filter(is_folder);
        folders.extend(nodes.map(|node| {
            (
                parent.child(&node.name),
                Node {
                    extended: Default::default(),
                    ..node
                },
            )
        }));
    }
    Ok((folders, names < SEARCHED.1 as usize))
}

pub(crate) async fn set_quota(visit: &Visit) -> Result<Response> {
    let params = visit.params();
    let path = params.typed_path("folder")?;
    let at = Moment::PRESENT;
    let typed = |name| Some(params.get(name).trim()).filter(|typed| !typed.is_empty());
    let count = |typed: &str| {
        typed
            .parse()
            .map_err(|_| format!("'{typed}' is not a number of items: write only digits"))
    };
    let quota = Quota {
        bytes: typed("bytes")
            .map(values::parse_bytes)
            .transpose()
            .map_err(Failure::invalid)?,
        files: typed("files").map(count).transpose().map_err(Failure::invalid)?,
    };
    visit.client().set_quota(path.as_str(), quota).await?;
    Ok(redirect(&PageLocation { path, at }.url("quotas")))
}

#[derive(Template)]
#[template(path = "snapshots.html")]
struct Snapshots<'a> {
    token: &'a str,
    /// For each snapshot: its name, the root folder at its moment, and whether it keeps disk space from being freed.
    snapshots: Vec<(String, PageLocation, bool)>,
    horizon: Option<Time>,
}

pub(crate) async fn snapshots(visit: &Visit) -> Result<Response> {
    let mut past = visit.client().snapshots().await?;
    past.snapshots
        .sort_by_key(|snapshot| std::cmp::Reverse(snapshot.at));
    let snapshots = past.snapshots.into_iter().map(|snapshot| {
        let path = CleanPath::root();
        let at = Moment::of_change(snapshot.at);
        let holds_space = past.holding_space.contains(&snapshot.name);
        (snapshot.name, PageLocation { path, at }, holds_space)
    });
    let page = Snapshots {
        token: visit.token(),
        snapshots: snapshots.collect(),
        horizon: (past.horizon > 0).then(|| Time::of_change(past.horizon)),
    };
    visit.page("users", "Snapshots", &page)
}

pub(crate) async fn change_snapshot(visit: &Visit) -> Result<Response> {
    let client = visit.client();
    let name = visit.params().typed("name", "the name")?;
    if visit.params().has("delete") {
        client.delete_snapshot(name).await?;
    } else if times::is_never_a_name(name) {
        return Err(Failure::invalid(format!(
            "'{name}' is a time, and cannot be a name"
        )));
    } else {
        client.create_snapshot(name).await?;
    }
    Ok(redirect("snapshots"))
}
