//! Creates folders, and renames, moves, copies, deletes and undeletes files. In each request, the parameter `path` is a
//! folder, and the items are names in that folder.

use askama::Template;
use minfs_client::proto::v1::{Change, Delete, Rename};
use minfs_client::tree::{Mode, Plan, is_folder};
use minfs_client::{Client, Error, Kind, Moment, Operation, Replace};
use minfs_s3::exposure::has_other_access;

use super::notice;
use super::restore::foresee;
use crate::failure::{Failure, Result};
use crate::params::one_name;
use crate::place::{PageLocation, encode};
use crate::response::Response;
use crate::text::{count, shown};
use crate::visit::Visit;

#[derive(Template)]
#[template(path = "edit.html")]
struct Edit<'a> {
    place: &'a PageLocation,
    token: &'a str,
    action: String,
    /// The selected names, percent-encoded.
    items: Vec<String>,
    title: &'a str,
    button: &'a str,
    /// The initial values of the form fields `name` and `folder`. `None` omits the field.
    name: Option<&'a str>,
    folder: Option<&'a str>,
}

pub(crate) fn form(visit: &Visit) -> Result<Response> {
    let view = visit.request.view.as_str();
    let place = visit.params().present_place()?;
    let items = if view == "new-folder" {
        Vec::new()
    } else {
        visit.params().items()?
    };
    let (one, what) = match &items[..] {
        [item] => (Some(item.as_str()), format!("“{}”", shown(item))),
        _ => (None, count(items.len() as u64, "item")),
    };
    let here = Some(place.path.as_str());
    let (title, button, name, folder) = match view {
        "rename" => (format!("Rename {what}"), "Rename", Some(only(&items)?), None),
        "move" => (format!("Move {what}"), "Move", None, here),
        "copy" => (format!("Copy {what}"), "Copy", one, here),
        _ => ("New folder".to_owned(), "Make folder", Some(""), None),
    };
    let page = Edit {
        action: place.url(view),
        items: items.iter().map(|item| encode(item)).collect(),
        place: &place,
        token: visit.token(),
        title: &title,
        button,
        name,
        folder,
    };
    visit.page("files", &title, &page)
}

fn only(items: &[String]) -> Result<&str> {
    match items {
        [item] => Ok(item),
        _ => Err(Failure::invalid("only one item can be renamed at a time")),
    }
}

fn typed_name(visit: &Visit) -> Result<String> {
    one_name(visit.params().typed("name", "the name")?)
}

pub(crate) async fn new_folder(visit: &Visit) -> Result<Response> {
    let place = visit.params().present_place()?;
    let name = typed_name(visit)?;
    visit
        .client()
        .create(place.child(&name).path.as_str(), Kind::Directory)
        .await?;
    Ok(notice::after(&place, "made", &[name], None))
}

fn renaming(from: &PageLocation, to: &PageLocation) -> Operation {
    Operation::Rename(Rename {
        from: Some(from.path.as_str().into()),
        to: Some(to.path.as_str().into()),
        replace: Replace::No.into(),
    })
}

pub(crate) async fn rename(visit: &Visit) -> Result<Response> {
    let place = visit.params().present_place()?;
    let items = visit.params().items()?;
    let name = typed_name(visit)?;
    visit
        .client()
        .change(renaming(&place.child(only(&items)?), &place.child(&name)))
        .await?;
    Ok(notice::after(&place, "renamed", &[name], None))
}

/// Returns the destination folder that the user has typed. Fails if it does not exist.
async fn destination(visit: &Visit) -> Result<PageLocation> {
    let path = visit.params().typed_path("folder")?;
    let at = Moment::PRESENT;
    match visit.client().stat(path.as_str()).await {
        Ok(node) if is_folder(&node) => Ok(PageLocation::new(path, at)),
        Ok(_) | Err(Error::NotFound(_)) => Err(Failure::invalid(format!("there is no folder {path}"))),
        Err(error) => Err(error.into()),
    }
}

pub(crate) async fn move_to(visit: &Visit) -> Result<Response> {
    let place = visit.params().present_place()?;
    let items = visit.params().items()?;
    let to = destination(visit).await?;
    let renames = items
        .iter()
        .map(|item| renaming(&place.child(item), &to.child(item)));
    visit.client().change_all(renames.collect()).await?;
    Ok(notice::after(&to, "moved", &items, None))
}

async fn check_free(client: &Client, place: &PageLocation) -> Result<()> {
    match place.find(client).await? {
        Some(_) => Err(Error::AlreadyExists(format!("already exists: {}", place.path)).into()),
        None => Ok(()),
    }
}

pub(crate) async fn copy(visit: &Visit) -> Result<Response> {
    let client = visit.client();
    let items = visit.params().items()?;
    let place = visit.params().present_place()?;
    let to = destination(visit).await?;
    let names = if items.len() == 1 && visit.params().has("name") {
        vec![typed_name(visit)?]
    } else {
        items.clone()
    };
    for name in &names {
        check_free(client, &to.child(name)).await?;
    }
    for (item, name) in items.iter().zip(&names) {
        let from = place.child(item).path;
        let to = to.child(name).path;
        let mode = Mode::Copy {
            replaces: false,
            merges: false,
        };
        Plan::new(client, from.as_str(), to.as_str(), mode)
            .apply(|_| ())
            .await?
            .into_result()?;
    }
    Ok(notice::after(&to, "copied", &names, None))
}

pub(crate) async fn delete(visit: &Visit) -> Result<Response> {
    let client = visit.client();
    let place = visit.params().present_place()?;
    let items = visit.params().items()?;
    let first = place.child(&items[0]).path;
    let earlier = client.present_moment(first.as_str()).await?.number();
    let deletes = items.iter().map(|item| {
        let target = Some(place.child(item).path.as_str().into());
        Operation::Delete(Delete {
            target,
            recursive: true,
        })
    });
    client.change_all(deletes.collect()).await?;
    let mut before = None;
    if has_history(client).await? {
        // Find the exact stamp of the delete for the undo. Only the moment just before it is sure to contain everything
        // that was removed.
        let versions = client.timeline_until(first.as_str().into(), move |versions| {
            versions
                .iter()
                .any(|version| (1..=earlier).contains(&version.until))
        });
        let mut versions = versions.await.unwrap_or_default().into_iter();
        let deleted =
            versions.rfind(|version| version.until > earlier && version.ended_by() == Change::Deleted);
        before = deleted.map(|version| Moment::of_change(version.until).before());
    }
    // Offer the undo for a bucket only if it would work. A user with write access may delete an empty bucket, but may
    // not restore its policy.
    if let Some(at) = before.filter(|_| place.path.as_str() == visit.request.console.settings.s3_root) {
        for item in &items {
            let mut plan = place.child(item).at(at).restore(client, Mode::Undelete);
            plan.includes = &|_| false;
            let is_possible = plan
                .preview(|_| ())
                .await
                .is_ok_and(|summary| summary.failed.is_empty());
            before = before.filter(|_| is_possible);
        }
    }
    Ok(notice::after(&place, "deleted", &items, before))
}

/// Returns whether the cluster keeps a history, without which no change can be undone.
pub(super) async fn has_history(client: &Client) -> Result<bool> {
    Ok(client.snapshots().await?.keep_ms != Some(0))
}

/// Undoes a delete. The parameter `at` is the moment just before the delete. The items were deleted at consecutive
/// stamps, so each is restored from the moment before its own stamp.
pub(crate) async fn undelete(visit: &Visit) -> Result<Response> {
    let client = visit.client();
    let items = visit.params().items()?;
    let place = visit.params().past_place(client).await?;
    let root = &visit.request.console.settings.s3_root;
    let may_expose = has_other_access(client, root, place.path.as_str(), place.at).await;
    for item in &items {
        check_free(client, &place.present().child(item)).await?;
        if may_expose
            && !foresee(visit, &place.child(item), Mode::Undelete, |_| ())
                .await?
                .1
                .named
                .is_empty()
        {
            let what = format!(
                "the bucket's access settings have changed, and “{}” would be public",
                shown(item)
            );
            return Err(Failure::new(
                http::StatusCode::CONFLICT,
                what,
                "Drag the slider back, and restore it there.",
            ));
        }
    }
    for (item, at) in items.iter().zip(place.at.number()..) {
        let own = place.child(item).at(Moment::of_change(at));
        // If the URL lists only some of the deleted items, the stamps may not line up. Then fall back to `at`.
        let from = if own.find(client).await?.is_some() {
            own
        } else {
            place.child(item)
        };
        from.restore(client, Mode::Undelete)
            .apply(|_| ())
            .await?
            .into_result()?;
    }
    Ok(notice::after(&place, "undeleted", &items, None))
}
