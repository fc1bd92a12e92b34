//! Routes each request to its page, after checking the sign-in.
//!
//! Invariants: a GET never changes a file. It changes a user only when it completes that user's single sign-on. Every
//! other request, except the sign-in itself, requires a signed-in user and that session's anti-forgery token.

use std::time::Duration;

use http::{Method, StatusCode, header};
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use tokio::time::timeout;

use crate::failure::{Failure, Result};
use crate::pages::{
    assets, axis, backups, cluster, content, edit, file, folder, login, mounts, public, restore, servers,
    share, sign_on, storage, upload, users,
};
use crate::response::{self, Response, redirect};
use crate::visit::{Request, Visit};

/// The maximum size of a form in bytes, and the time limit for receiving it.
const FORM: (usize, Duration) = (1 << 20, Duration::from_secs(30));

/// Handles a request. An error is turned into an error page.
pub(crate) async fn answer(method: Method, request: Request, body: Incoming) -> Response {
    let is_scripted = request.headers.contains_key("x-minfs-token");
    let answered = of_anybody(method, request, body).await;
    let mut response = answered.unwrap_or_else(|failure| response::failed(None, &failure, None));
    // The page's script navigates to `Location` itself. With a real redirect, the target page would be rendered twice.
    if is_scripted && response.status() == StatusCode::SEE_OTHER {
        *response.status_mut() = StatusCode::NO_CONTENT;
    }
    response::secure(&mut response);
    response
}

async fn of_anybody(method: Method, mut request: Request, body: Incoming) -> Result<Response> {
    let method = if method == Method::HEAD {
        Method::GET
    } else {
        method
    };
    if method != Method::GET && request.is_foreign() {
        let advice = "Use the console's own page. A proxy must pass on the header Host or X-Forwarded-Host.";
        return Err(Failure::new(
            StatusCode::FORBIDDEN,
            "another site has sent this request",
            advice,
        ));
    }
    let mut body = Some(body);
    if let Some(form) = body.take_if(|_| method == Method::POST) {
        let form = timeout(FORM.1, Limited::new(form, FORM.0).collect()).await;
        let Ok(Ok(form)) = form else {
            return Err(Failure::invalid("the form is too large, or did not arrive"));
        };
        request.params.add(&form.to_bytes());
    }
    match (method.as_str(), request.view.as_str()) {
        ("GET", "") => return Ok(redirect("files")),
        ("GET", "login") => return login::by_link(&request).await,
        ("POST", "login") => return login::by_key(&request).await,
        ("GET", minfs_sign_on::VIEW) => return sign_on::step(&request).await,
        ("GET", "shared") => return share::download(&request).await,
        ("GET", name) if name.contains('.') => return assets::asset(&request).ok_or_else(no_such_page),
        _ => (),
    }
    let Some(identity) = request.authenticate().await? else {
        return login::form(&request, method == Method::GET, None);
    };
    let viewer = identity.viewer.clone();
    let place = request.params.present_place().ok();
    let folder = place
        .filter(|place| !place.path.is_root())
        .map(|place| place.parent());
    let visit = Visit {
        files: request.console.files_of(&identity.rights),
        request,
        identity,
    };
    let answered = match (method, body) {
        (Method::GET, _) => read(&visit).await,
        _ if !visit.identity.has_token => {
            let advice = "Reload the page and try again.";
            Err(Failure::new(
                StatusCode::FORBIDDEN,
                "the form does not belong to this sign-in",
                advice,
            ))
        }
        (Method::PUT, Some(body)) if visit.request.view == "upload" => upload::upload(&visit, body).await,
        (Method::POST, _) => to_its_end(visit).await,
        _ => Ok(wrong_method()),
    };
    Ok(answered.unwrap_or_else(|failure| response::failed(Some(&viewer), &failure, folder)))
}

async fn read(visit: &Visit) -> Result<Response> {
    match visit.request.view.as_str() {
        "files" => folder::files(visit).await,
        "go" => folder::go(visit).await,
        "inside" => folder::inside(visit).await,
        "axis" => axis::axis(visit).await,
        "diff" => file::diff(visit).await,
        "preview" => content::preview(visit).await,
        "download" => content::download(visit).await,
        "new-folder" | "rename" | "move" | "copy" => edit::form(visit),
        "restore" => restore::preview(visit).await,
        "share" => share::form(visit).await,
        "connect" => share::commands(visit),
        "cluster" => cluster::cluster(visit).await,
        "drain" | "maintenance" => servers::form(visit).await,
        "users" => users::users(visit).await,
        "keys" => users::keys(visit).await,
        "quotas" => storage::quotas(visit).await,
        "snapshots" => storage::snapshots(visit).await,
        "mounts" => mounts::mounts(visit).await,
        "backups" => backups::backups(visit).await,
        _ => Err(no_such_page()),
    }
}

/// Runs a change in its own task, so that it completes even if the browser disconnects. An interrupted restore would
/// leave a folder in a state that never existed.
async fn to_its_end(visit: Visit) -> Result<Response> {
    let permit = visit.request.console.changes.clone().try_acquire_owned();
    let permit = permit.map_err(|_| Failure::busy("too many changes are under way"))?;
    let task = tokio::spawn(async move {
        let _permit = permit;
        change(&visit).await
    });
    let died = |error: tokio::task::JoinError| {
        Failure::new(
            StatusCode::INTERNAL_SERVER_ERROR,
            error.to_string(),
            "Check what has changed, and report this fault.",
        )
    };
    task.await.map_err(died)?
}

async fn change(visit: &Visit) -> Result<Response> {
    match visit.request.view.as_str() {
        "logout" => Ok(login::sign_out(visit).await),
        "new-folder" => edit::new_folder(visit).await,
        // A selection is posted to its dialog, because it may be too long for a URL.
        "rename" | "move" | "copy" if visit.params().has("ask") => edit::form(visit),
        "rename" => edit::rename(visit).await,
        "move" => edit::move_to(visit).await,
        "copy" => edit::copy(visit).await,
        "delete" => edit::delete(visit).await,
        "undelete" => edit::undelete(visit).await,
        "prepare-upload" => upload::prepare(visit).await,
        "restore" => restore::restore(visit).await,
        "public" => public::switch(visit).await,
        "share" => share::link(visit).await,
        "drain" | "maintenance" => servers::change(visit).await,
        "users" | "keys" => users::change(visit).await,
        "quotas" => storage::set_quota(visit).await,
        "mounts" => mounts::end(visit).await,
        "snapshots" => storage::change_snapshot(visit).await,
        _ => Err(no_such_page()),
    }
}

fn no_such_page() -> Failure {
    let advice = "Check the address. Behind a proxy, the address of the console ends with a slash.";
    Failure::new(StatusCode::NOT_FOUND, "there is no such page", advice)
}

fn wrong_method() -> Response {
    let mut response = response::empty(StatusCode::METHOD_NOT_ALLOWED);
    response::set(&mut response, header::ALLOW, "GET, HEAD, POST");
    response
}
