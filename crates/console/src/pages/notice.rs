//! The notice that a page shows after a change, with a way to undo that change.

use minfs_client::Moment;

use crate::params::Params;
use crate::place::{PageLocation, encode};
use crate::response::{Response, redirect};
use crate::text::{count, shown};

/// The maximum length of a redirect URL in bytes, because proxies refuse very long URLs.
const MAX_URL: usize = 3000;

/// The message about a completed change. The URL carries only a keyword for the message, so a crafted link cannot make
/// the console display an arbitrary sentence.
pub(crate) struct Notice {
    pub text: String,
    /// The URL of a form that undoes the change immediately.
    pub undo: Option<String>,
    /// The URL of the preview of a restore that undoes the change.
    pub review: Option<String>,
}

/// Returns the query parameters that select `items`.
fn selection(items: &[String]) -> String {
    items
        .iter()
        .map(|item| format!("&item={}", encode(&encode(item))))
        .collect()
}

/// Redirects to `place`, with a notice about what was `done` to `items`. `before` is the moment just before the change,
/// which enables the undo.
pub(crate) fn after(place: &PageLocation, done: &str, items: &[String], before: Option<Moment>) -> Response {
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
    pub(crate) fn of(params: &Params, place: &PageLocation) -> Option<Notice> {
        let items = params.items().unwrap_or_default();
        let what = match &items[..] {
            [item] => format!("“{}”", shown(item)),
            _ => count(params.number("count").ok()?, "item"),
        };
        let before = params
            .number("before")
            .ok()
            .map(|stamp| place.at(Moment::of_change(stamp)));
        let mut undo = None;
        let mut review = None;
        let text = match params.get("done") {
            "deleted" => {
                if items.is_empty() {
                    review = before.map(|before| before.url("restore") + "&keep=1");
                } else {
                    undo = before.map(|before| before.url("undelete") + &selection(&items));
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
