//! New folder, rename, move, copy, delete and its undo. `path` is a folder, and the items are names in it.

use askama::Template;
use minfs_client::proto::v1::{Delete, Rename};
use minfs_client::{Client, Error, Kind, Moment, Operation, Replace};

use super::notice::{self, selection};
use crate::failure::{Failure, Result};
use crate::listing::is_folder;
use crate::params::one_name;
use crate::place::Place;
use crate::response::Response;
use crate::text::{count, shown};
use crate::tree::{Added, make_like, present_moment};
use crate::visit::Visit;

#[derive(Template)]
#[template(path = "edit.html")]
struct Edit<'a> {
    place: &'a Place,
    token: &'a str,
    action: String,
    title: &'a str,
    button: &'a str,
    /// The first values of the fields that the form has.
    name: Option<&'a str>,
    folder: Option<&'a str>,
}

pub(crate) fn form(visit: &Visit) -> Result<Response> {
    let (view, place) = (visit.request.view.as_str(), visit.params().present_place()?);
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
        action: place.url(view) + &selection(&items),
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
    let (place, name) = (visit.params().present_place()?, typed_name(visit)?);
    visit
        .client()
        .create(place.child(&name).path.as_str(), Kind::Directory)
        .await?;
    Ok(notice::after(&place, "made", &[name], None))
}

fn renaming(from: &Place, to: &Place) -> Operation {
    Operation::Rename(Rename {
        from: Some(from.path.as_str().into()),
        to: Some(to.path.as_str().into()),
        replace: Replace::No.into(),
    })
}

pub(crate) async fn rename(visit: &Visit) -> Result<Response> {
    let (place, items, name) = (
        visit.params().present_place()?,
        visit.params().items()?,
        typed_name(visit)?,
    );
    visit
        .client()
        .change(renaming(&place.child(only(&items)?), &place.child(&name)))
        .await?;
    Ok(notice::after(&place, "renamed", &[name], None))
}

/// The folder that was typed. It must exist.
async fn destination(visit: &Visit) -> Result<Place> {
    let (path, at) = (visit.params().typed_path("folder")?, Moment::PRESENT);
    match visit.client().stat(path.as_str()).await {
        Ok(node) if is_folder(&node) => Ok(Place { path, at }),
        Ok(_) | Err(Error::NotFound(_)) => Err(Failure::invalid(format!("there is no folder {path}"))),
        Err(error) => Err(error.into()),
    }
}

pub(crate) async fn move_to(visit: &Visit) -> Result<Response> {
    let (place, items, to) = (
        visit.params().present_place()?,
        visit.params().items()?,
        destination(visit).await?,
    );
    let renames = items
        .iter()
        .map(|item| renaming(&place.child(item), &to.child(item)));
    visit.client().change_all(renames.collect()).await?;
    Ok(notice::after(&to, "moved", &items, None))
}

async fn check_free(client: &Client, place: &Place) -> Result<()> {
    match place.find(client).await? {
        Some(_) => Err(Error::AlreadyExists(format!("already exists: {}", place.path)).into()),
        None => Ok(()),
    }
}

pub(crate) async fn copy(visit: &Visit) -> Result<Response> {
    let (client, items) = (visit.client(), visit.params().items()?);
    let (place, to) = (visit.params().present_place()?, destination(visit).await?);
    let names = match items.len() == 1 && visit.params().has("name") {
        true => vec![typed_name(visit)?],
        false => items.clone(),
    };
    for name in &names {
        check_free(client, &to.child(name)).await?;
    }
    for (item, name) in items.iter().zip(&names) {
        // At one moment, a folder can be copied into itself, too.
        let from = place.child(item);
        let from = from.at(present_moment(client, &from).await?);
        make_like(client, from, to.child(name), Added::Keep).await?;
    }
    Ok(notice::after(&to, "copied", &names, None))
}

pub(crate) async fn delete(visit: &Visit) -> Result<Response> {
    let (client, place, items) = (
        visit.client(),
        visit.params().present_place()?,
        visit.params().items()?,
    );
    let before = present_moment(client, &place.child(&items[0])).await?;
    let deletes = items.iter().map(|item| {
        let target = Some(place.child(item).path.as_str().into());
        Operation::Delete(Delete {
            target,
            recursive: true,
        })
    });
    client.change_all(deletes.collect()).await?;
    Ok(notice::after(&place, "deleted", &items, Some(before)))
}

/// `at` is the moment before the delete.
pub(crate) async fn undelete(visit: &Visit) -> Result<Response> {
    let (client, items) = (visit.client(), visit.params().items()?);
    let place = visit.params().place(client).await?;
    for item in &items {
        check_free(client, &place.present().child(item)).await?;
    }
    for item in &items {
        let from = place.child(item);
        // An administrator gets a tree back in one step, with its quotas. Others copy it from the past.
        let at = match client.restore(from.path.as_str(), None).await {
            Ok(restored) if restored.complete => continue,
            Ok(restored) => Moment::of_change(restored.at),
            Err(Error::Denied(_)) => from.at,
            Err(error) => return Err(error.into()),
        };
        make_like(client, from.at(at), from.present(), Added::Keep).await?;
    }
    Ok(notice::after(&place, "undeleted", &items, None))
}
