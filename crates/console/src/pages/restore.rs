//! Makes a file or a folder what it was, after a preview.

use std::time::Duration;

use askama::Template;
use tokio::time::timeout;

use super::folder::icon_of;
use super::notice;
use crate::failure::{Failure, Result};
use crate::listing::{Since, is_folder};
use crate::place::Place;
use crate::response::Response;
use crate::text::{Icon, count, shown};
use crate::tree::{Added, Walk, make_like, present_moment};
use crate::visit::Visit;

/// The changes that a preview lists, and how long it counts the others.
const LISTED: usize = 200;
const COUNTING: Duration = Duration::from_secs(10);

struct Line {
    since: Since,
    icon: Icon,
    path: String,
}

impl Line {
    fn action(&self) -> &'static str {
        match self.since {
            Since::Deleted => "bring back",
            Since::Added => "delete",
            Since::Changed | Since::Same => "revert",
        }
    }
}

#[derive(Template)]
#[template(path = "restore.html")]
struct Preview<'a> {
    place: &'a Place,
    token: &'a str,
    keeps: bool,
    lines: Vec<Line>,
    deleted: u64,
    changed: u64,
    added: u64,
    stand_ins: u64,
    unlisted: u64,
    is_complete: bool,
}

impl Preview<'_> {
    fn items(number: u64) -> String {
        count(number, "item")
    }
}

async fn past_place(visit: &Visit) -> Result<Place> {
    let place = visit.params().place(visit.client()).await?;
    match place.is_past() {
        true => Ok(place),
        false => Err(Failure::invalid("a restore needs a time in the past")),
    }
}

pub(crate) async fn preview(visit: &Visit) -> Result<Response> {
    let place = past_place(visit).await?;
    let mut walk = Walk::new(visit.client(), place.clone(), Some(place.present())).await?;
    let mut page = Preview {
        place: &place,
        token: visit.token(),
        keeps: visit.params().has("keep"),
        lines: Vec::new(),
        deleted: 0,
        changed: 0,
        added: 0,
        stand_ins: 0,
        unlisted: 0,
        is_complete: false,
    };
    let depth = place.path.names().count();
    let all = async {
        while let Some(step) = walk.next().await? {
            let (since, node) = (step.pair.since(), step.pair.node());
            page.stand_ins += u64::from(
                step.pair
                    .then()
                    .is_some_and(|then| place.at.stand_in(then).is_some()),
            );
            match since {
                Since::Same => continue,
                Since::Added => page.added += 1 + node.files,
                Since::Changed => page.changed += 1,
                Since::Deleted => page.deleted += 1,
            }
            // A file takes the place of a folder with all that is in it.
            if let (Since::Changed, Some(now)) = (since, step.pair.now().filter(|_| !is_folder(node))) {
                page.changed += now.files;
            }
            if page.lines.len() == LISTED {
                page.unlisted += 1;
                continue;
            }
            let path = match step.from.path.names().skip(depth).collect::<Vec<_>>().join("/") {
                below if below.is_empty() => place.title(),
                below => shown(&below).into_owned(),
            };
            let icon = icon_of(node);
            page.lines.push(Line { since, icon, path });
        }
        Ok::<_, minfs_client::Error>(())
    };
    page.is_complete = timeout(COUNTING, all).await.ok().transpose()?.is_some();
    visit.page("files", &format!("Restore {}", place.title()), &page)
}

pub(crate) async fn restore(visit: &Visit) -> Result<Response> {
    let (client, place) = (visit.client(), past_place(visit).await?);
    let added = if visit.params().has("keep") {
        Added::Keep
    } else {
        Added::Delete
    };
    let before = match place.present().find(client).await? {
        Some(_) => Some(present_moment(client, &place).await?),
        None => None,
    };
    let restored = make_like(client, place.clone(), place.present(), added).await;
    restored.map_err(|error| {
        let failure = Failure::from(error);
        let what = format!(
            "the restore has stopped, and may be done in part: {}",
            failure.what
        );
        Failure { what, ..failure }
    })?;
    Ok(notice::after(&place, "restored", &[], before))
}
