//! The page that lists a folder, in the present or at an earlier moment.

use std::time::{Duration, Instant};

use askama::Template;
use minfs_client::proto::path::CleanPath;
use minfs_client::tree::{Mode, Next, Pair, Since, is_folder};
use minfs_client::{Kind, Node};

use super::content::Media;
use super::edit::has_history;
use super::file;
use super::notice::Notice;
use super::public::Lookup;
use super::search::{Order, Search, folder_sides, listing};
use crate::failure::Result;
use crate::place::{PageLocation, encode};
use crate::response::{self, Response, redirect};
use crate::text::{Icon, Time, count, folded, shown, size};
use crate::visit::Visit;

/// The maximum number of rows on a page.
const ROWS: usize = 200;

/// The time limits for collecting the rows of a page: (without a filter, with a filter). After that time, the page
/// shows a link to continue.
const SEARCH: (Duration, Duration) = (Duration::from_millis(80), Duration::from_secs(2));

/// The number of entries that are fetched in one request while a filter is active.
const FILTERED: u32 = 20_000;

/// The time limit for comparing a past subfolder with its present state.
const COMPARISON: Duration = Duration::from_secs(1);

struct Row {
    name: String,
    /// The percent-encoded name, which selects this row in a form. See [`crate::params::Params::items`].
    item: String,
    /// For a row from a subfolder, the path of that subfolder from the page's folder. Otherwise it is empty.
    within: String,
    place: PageLocation,
    icon: Icon,
    is_folder: bool,
    link_to: String,
    size: String,
    items: String,
    modified: Option<Time>,
    since: &'static str,
    /// Whether the row shows a later version, because the version at the selected moment was thinned out of the
    /// history.
    is_stand_in: bool,
    /// The label that describes the entry's public access. It is empty for a private entry.
    public: String,
}

/// Returns whether `name` contains `pattern`, in which `*` stands for any text.
fn contains_pattern(name: &str, pattern: &str) -> bool {
    pattern
        .split('*')
        .try_fold(name, |rest, part| Some(rest.split_once(part)?.1))
        .is_some()
}

impl Row {
    /// Builds the row for an entry of `folder`, which is the page's folder `top` or lies below it.
    fn found(top: &PageLocation, folder: &PageLocation, pair: &Pair, lookup: &Lookup<'_>) -> Row {
        let within = folder.path.as_str()[top.path.as_str().len()..].trim_start_matches('/');
        Row {
            within: shown(within).into_owned(),
            ..Row::new(folder, pair, lookup)
        }
    }

    fn new(folder: &PageLocation, pair: &Pair, lookup: &Lookup<'_>) -> Row {
        let node = pair.node();
        let place = match pair.then() {
            Some(_) => folder.child(&node.name),
            None => folder.present().child(&node.name),
        };
        // The servers send a folder's totals only for the present, and only to users who may read the folder.
        let has_totals = node.quota.is_some();
        Row {
            name: shown(&node.name).into_owned(),
            item: encode(&node.name),
            within: String::new(),
            icon: icon_of(node),
            is_folder: is_folder(node),
            link_to: shown(&node.link_to).into_owned(),
            size: if node.kind() == Kind::File || has_totals {
                size(node.size)
            } else {
                String::new()
            },
            items: if has_totals {
                count(node.files, "item")
            } else {
                String::new()
            },
            modified: (node.version != 0).then_some(Time(node.mtime_ms)),
            since: match pair.since() {
                _ if !folder.is_past() => "",
                Since::Same => "",
                Since::Added => "added",
                Since::Changed => "changed",
                Since::Deleted => "deleted",
            },
            is_stand_in: place.at.stand_in(node).is_some(),
            public: if folder.is_past() {
                String::new()
            } else {
                lookup.tag(&place, node)
            },
            place,
        }
    }
}

pub(crate) fn icon_of(node: &Node) -> Icon {
    Icon(match (node.kind(), Media::of(&node.name)) {
        (Kind::Directory, _) => "folder",
        (Kind::Symlink, _) => "link",
        (Kind::File, Some((media, _))) => media.word(),
        (Kind::File, None) => "file",
    })
}

#[derive(Template)]
#[template(path = "folder.html")]
struct Folder<'a> {
    place: &'a PageLocation,
    token: &'a str,
    notice: Option<Notice>,
    existed: bool,
    exists: bool,
    has_history: bool,
    summary: String,
    public: String,
    filter: &'a str,
    only_changes: bool,
    in_subfolders: bool,
    order: Order,
    /// What a search or a sorted list leaves out.
    left_out: String,
    rows: Vec<Row>,
    /// The URLs of the first page and of the next page.
    first: Option<String>,
    next: Option<String>,
}

/// Shows the folder or the file at the requested path. A symbolic link redirects to its target.
pub(crate) async fn files(visit: &Visit) -> Result<Response> {
    let client = visit.client();
    let place = visit.params().version("at", visit.client()).await?;
    let pair = if place.is_past() {
        let present = place.present();
        let (then, now) = tokio::try_join!(place.find(client), present.find(client))?;
        Pair::of(then, now)
    } else {
        None
    };
    let pair = match pair {
        Some(pair) => pair,
        None => Pair::Now(place.stat(client).await?),
    };
    match pair.node().kind() {
        Kind::Directory => folder(visit, &place, &pair).await,
        Kind::File => file::file(visit, &place, &pair).await,
        Kind::Symlink => {
            // Resolve the link once, so that a dangling link or a loop fails here instead of redirecting.
            client.at(place.at).stat(place.path.as_str()).await?;
            let to = &pair.node().link_to;
            let at = place.at;
            let path = if to.starts_with('/') {
                CleanPath::parse(to)?
            } else {
                CleanPath::parse(&format!("{}/{to}", place.parent().path.as_str()))?
            };
            Ok(redirect(&PageLocation::new(path, at).url("files")))
        }
    }
}

async fn folder(visit: &Visit, place: &PageLocation, pair: &Pair) -> Result<Response> {
    let params = visit.params();
    let filter = params.get("filter").trim();
    let after = params.get("after");
    let only_changes = place.is_past() && params.has("changes");
    let in_subfolders = params.has("subfolders");
    let order = Order::parse(params.get("sort"))?;
    let [existed, exists] = folder_sides(pair);
    let lookup = Lookup::at(visit, place).await?;
    let wanted = folded(filter);
    let matches = |pair: &Pair| {
        let is_unchanged = pair.since() == Since::Same && !is_folder(pair.node());
        contains_pattern(&folded(&pair.node().name), &wanted) && !(only_changes && is_unchanged)
    };
    let mut left_out = String::new();
    let (rows, next) = if in_subfolders || order != Order::Name {
        let search = Search {
            matches: &matches,
            order,
            in_subfolders,
            max_rows: ROWS,
        };
        let found = search.run(visit.client(), place, pair).await?;
        left_out = found.remark();
        let mut rows = Vec::new();
        // The rows may come from several buckets, each with its own public access.
        for same_folder in found.rows.chunk_by(|(one, _), (other, _)| one.path == other.path) {
            let lookup = Lookup::at(visit, &same_folder[0].0).await?;
            rows.extend(
                same_folder
                    .iter()
                    .map(|(folder, pair)| Row::found(place, folder, pair, &lookup)),
            );
        }
        (rows, None)
    } else {
        let is_filtered = !filter.is_empty() || only_changes;
        let (pairs, next) = page_by_name(visit, place, pair, is_filtered, matches).await?;
        (
            pairs.iter().map(|pair| Row::new(place, pair, &lookup)).collect(),
            next,
        )
    };
    let mut first = place.url("files");
    if !filter.is_empty() {
        first += &format!("&filter={}", encode(filter));
    }
    if only_changes {
        first += "&changes=1";
    }
    let page = Folder {
        place,
        token: visit.token(),
        notice: Notice::of(params, place),
        existed,
        exists,
        has_history: has_history(visit.client()).await?,
        summary: pair.now().map(summary).unwrap_or_default(),
        filter,
        only_changes,
        in_subfolders,
        order,
        left_out,
        public: lookup.tag(place, pair.node()),
        rows,
        next: next.map(|behind| format!("{first}&after={}", encode(&behind))),
        first: (!after.is_empty()).then_some(first),
    };
    visit.page("files", &place.title(), &page)
}

/// Returns the next page of matching entries, and the name after which the following page begins.
async fn page_by_name(
    visit: &Visit,
    place: &PageLocation,
    pair: &Pair,
    is_filtered: bool,
    matches: impl Fn(&Pair) -> bool,
) -> Result<(Vec<Pair>, Option<String>)> {
    let after = visit.params().get("after");
    let (time, batch) = if is_filtered {
        (SEARCH.1, FILTERED)
    } else {
        (SEARCH.0, ROWS as u32 + 1)
    };
    let mut listing = listing(visit.client(), place, folder_sides(pair), after, batch);
    let deadline = Instant::now() + time;
    let mut pairs = Vec::<Pair>::new();
    let next = loop {
        match listing.next(Some(deadline)).await? {
            Next::Pair(_) if pairs.len() == ROWS => break pairs.last().map(|last| last.node().name.clone()),
            Next::Pair(pair) => pairs.extend(Some(*pair).filter(&matches)),
            Next::Late(behind) => break Some(behind),
            Next::End => break None,
        }
    };
    // Sort only if the whole folder fits on one page. Pagination needs the order in which the MetaServers return the
    // entries.
    if after.is_empty() && next.is_none() {
        pairs.sort_by_cached_key(|pair| (!is_folder(pair.node()), shown(&pair.node().name).to_lowercase()));
    }
    Ok((pairs, next))
}

/// Formats the total size and the number of items of a folder, together with its quota.
fn summary(folder: &Node) -> String {
    let Some(quota) = folder.quota else {
        return String::new();
    };
    let of = |limit: Option<u64>, show: fn(u64) -> String| {
        limit.map_or(String::new(), |limit| format!(" of {}", show(limit)))
    };
    let bytes = of(quota.bytes, size);
    let files = of(quota.files, crate::text::number);
    format!(
        "{}{bytes} in {}{files}",
        size(folder.size),
        count(folder.files, "item")
    )
}

/// Redirects to the path that the user has typed.
pub(crate) async fn go(visit: &Visit) -> Result<Response> {
    let params = visit.params();
    let path = if params.has("to") {
        params.typed_path("to")?
    } else {
        CleanPath::root()
    };
    let at = params.moment("at", visit.client()).await?;
    Ok(redirect(&PageLocation::new(path, at).url("files")))
}

#[derive(Template)]
#[template(path = "inside.html")]
struct FolderSummary {
    size: String,
    items: String,
    changes: String,
    is_complete: bool,
}

/// Shows the size that a subfolder had at a past moment, and the number of changes in it since. The servers store
/// neither value, so this walks the subfolder.
pub(crate) async fn inside(visit: &Visit) -> Result<Response> {
    let place = visit.params().place(visit.client()).await?;
    let mut plan = place.restore(
        visit.client(),
        Mode::Restore {
            deletes: true,
            stand_ins: true,
        },
    );
    (plan.time_limit, plan.tries) = (Some(COMPARISON), false);
    let mut bytes = 0_u64;
    let mut items = 0;
    let mut changes = 0;
    let mut is_there = false;
    let summary = plan.preview(|step| {
        if step.to.path.len() <= place.path.as_str().len() {
            is_there = step.pair.now().is_some_and(is_folder);
            return;
        }
        if let Some(then) = step.pair.then() {
            (bytes, items) = (bytes.saturating_add(then.size), items + 1);
        }
        changes += u64::from(is_there && step.pair.since() != Since::Same);
    });
    let is_complete = !summary.await?.into_result()?.is_cut;
    let inside = FolderSummary {
        size: size(bytes),
        items: count(items, "item"),
        changes: if changes == 0 {
            String::new()
        } else {
            count(changes, "change")
        },
        is_complete,
    };
    Ok(response::whole(response::HTML, inside.render()?))
}
