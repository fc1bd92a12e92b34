//! The pages that show and change quotas and snapshots.

use std::collections::BTreeMap;

use askama::Template;
use minfs_client::proto::path::CleanPath;
use minfs_client::tree::is_folder;
use minfs_client::{Client, Moment, Node, Quota};
use minfs_daemon::settings::{times, values};

use crate::failure::{Failure, Result};
use crate::place::PageLocation;
use crate::response::{Response, redirect};
use crate::text::{Icon, Time, number, shown, size};
use crate::visit::Visit;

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
}

pub(crate) async fn quotas(visit: &Visit) -> Result<Response> {
    let client = visit.client();
    let mut found = search(client).await?;
    let mut chosen = None;
    if visit.params().has("path") {
        let place = visit.params().present_place()?;
        let node = client.stat(place.path.as_str()).await?;
        chosen = Some(Limited::new(place.clone(), &node));
        found.insert(place.path.as_str().to_owned(), (place, node));
    }
    let found = found.into_values().filter(|(_, node)| has_quota(node));
    let page = Quotas {
        token: visit.token(),
        folders: found.map(|(place, node)| Limited::new(place, &node)).collect(),
        chosen,
    };
    visit.page("users", "Quotas", &page)
}

fn has_quota(node: &Node) -> bool {
    node.quota.is_some_and(|quota| quota != Quota::default())
}

/// Returns all folders with a quota, by path. Each folder counts the quotas below it, so only the way to them is listed.
async fn search(client: &Client) -> Result<BTreeMap<String, (PageLocation, Node)>> {
    let path = CleanPath::root();
    let at = Moment::PRESENT;
    let mut waiting = vec![(PageLocation::new(path, at), client.stat("/").await?)];
    let mut found = BTreeMap::new();
    while let Some((place, node)) = waiting.pop() {
        // A folder that the user may only pass through does not show its count.
        let mut left = node
            .quotas
            .unwrap_or(u64::MAX)
            .saturating_sub(has_quota(&node).into());
        let mut pages = client.pages(place.path.as_str(), "")?;
        while left > 0
            && let Some(page) = pages.next().await?
        {
            for child in page
                .into_iter()
                .filter(|it| is_folder(it) && it.quotas != Some(0))
            {
                left = left.saturating_sub(child.quotas.unwrap_or(0));
                waiting.push((place.child(&child.name), child));
            }
        }
        if has_quota(&node) {
            found.insert(place.path.as_str().to_owned(), (place, node));
        }
    }
    Ok(found)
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
    Ok(redirect(&PageLocation::new(path, at).url("quotas")))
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
        (snapshot.name, PageLocation::new(path, at), holds_space)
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
