//! What a page says about the change that has led to it, and how that is undone.

use minfs_client::Moment;

use crate::params::Params;
use crate::place::{Place, encode};
use crate::response::{Response, redirect};
use crate::text::{count, shown};

/// Proxies refuse longer URLs.
const MAX_URL: usize = 3000;

/// A URL has only a word for it, so nobody can make the console say a sentence of theirs.
pub(crate) struct Notice {
    pub text: String,
    /// A form that undoes it at once.
    pub undo: Option<String>,
    /// A preview of the restore that undoes it.
    pub review: Option<String>,
}

/// The query that selects `items`.
pub(crate) fn selection(items: &[String]) -> String {
    items
        .iter()
        .map(|item| format!("&item={}", encode(&encode(item))))
        .collect()
}

/// Goes to `place`, and says what was `done` to `items`. `before`: the moment before that.
pub(crate) fn after(place: &Place, done: &str, items: &[String], before: Option<Moment>) -> Response {
    let mut url = format!(
        "{}&done={done}&count={}",
        place.present().url("files"),
        items.len()
    );
    if let Some(before) = before {
        url += &format!("&before={}", before.number());
    }
    let selection = selection(items);
    if url.len() + selection.len() <= MAX_URL {
        url += &selection;
    }
    redirect(&url)
}

impl Notice {
    pub(crate) fn of(params: &Params, place: &Place) -> Option<Notice> {
        let items = params.items().unwrap_or_default();
        let what = match &items[..] {
            [item] => format!("“{}”", shown(item)),
            _ => count(params.number("count").ok()?, "item"),
        };
        let before = params
            .number("before")
            .ok()
            .map(|stamp| place.at(Moment::of_change(stamp)));
        let (mut undo, mut review) = (None, None);
        let text = match params.get("done") {
            "deleted" => {
                match items.is_empty() {
                    true => review = before.map(|before| before.url("restore") + "&keep=1"),
                    false => undo = before.map(|before| before.url("undelete") + &selection(&items)),
                }
                format!("Deleted {what}.")
            }
            done @ ("restored" | "partly-restored") => {
                review = before.map(|before| before.url("restore"));
                let rest = if done == "restored" {
                    ""
                } else {
                    ", except what the restore has skipped"
                };
                format!("Restored “{}”{rest}.", place.title())
            }
            "undeleted" => format!("Brought back {what}."),
            "made" => format!("Made the folder {what}."),
            "renamed" => format!("Renamed to {what}."),
            "moved" => format!("Moved {what} here."),
            "copied" => format!("Copied {what} here."),
            _ => return None,
        };
        Some(Notice { text, undo, review })
    }
}
