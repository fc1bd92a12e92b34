//! The page that lists the mounts of the cluster, and can end their sessions.

use askama::Template;
use minfs_client::proto::admin::Mount;

use crate::failure::Result;
use crate::response::{Response, redirect};
use crate::text::{Icon, shown};
use crate::visit::Visit;

#[derive(Template)]
#[template(path = "mounts.html")]
struct Mounts<'a> {
    token: &'a str,
    mounts: Vec<Mount>,
}

pub(crate) async fn mounts(visit: &Visit) -> Result<Response> {
    let token = visit.token();
    let mut mounts = visit.client().mounts().await?;
    for mount in &mut mounts {
        mount.description = shown(&mount.description).to_string();
    }
    visit.page("users", "Mounts", &Mounts { token, mounts })
}

pub(crate) async fn end(visit: &Visit) -> Result<Response> {
    visit.client().end_mount(visit.params().number("id")?).await?;
    Ok(redirect("mounts"))
}
