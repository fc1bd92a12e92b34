//! Signing in and out.

use askama::Template;
use http::{StatusCode, header};
use minfs_client::keys::ScopedKey;

use crate::failure::{Failure, Result};
use crate::place::encode;
use crate::response::{self, Response, redirect};
use crate::signature::{self, SessionCookie, Signer};
use crate::text::Time;
use crate::visit::{Identity, Request, Visit};

/// How long a sign-in lasts, in seconds.
pub(super) const LIFETIME: i64 = 12 * 3600;

#[derive(Template)]
#[template(path = "login.html")]
struct Login<'a> {
    next: String,
    key: &'a str,
    problem: Option<&'a str>,
    /// The label and the sign-in URL of each single sign-on provider.
    providers: Vec<(&'a str, String)>,
}

/// Shows the sign-in form. If `returns` is set, the browser returns to the requested page after the sign-in.
pub(crate) fn form(request: &Request, returns: bool, problem: Option<&str>) -> Result<Response> {
    let next = if returns {
        format!("{}?{}", request.view, request.query)
    } else {
        request.params.get("next").to_owned()
    };
    let next = encode(&next);
    let key = request.params.get("key");
    let providers = request
        .console
        .settings
        .sign_on
        .iter()
        .flat_map(|it| it.links())
        .collect();
    let mut response = response::page(
        None,
        "",
        "Sign in",
        &Login {
            next,
            key,
            problem,
            providers,
        }
        .render()?,
    )?;
    // A direct request for the form gets status 200, because health checks use that page.
    if problem.is_some() || request.view != "login" {
        *response.status_mut() = StatusCode::UNAUTHORIZED;
    }
    Ok(response)
}

pub(crate) async fn by_key(request: &Request) -> Result<Response> {
    let id = request.params.get("key").trim();
    let secret = request.params.get("secret");
    request.take_turn().await?;
    // A secret that is pasted often has a space or a line break at its end.
    let is_right = |key: &ScopedKey| {
        [secret, secret.trim()]
            .iter()
            .any(|typed| signature::is_same(&key.secret, typed))
    };
    match request.judge(request.console.key(id).await?, is_right) {
        Some(key) => sign_in(request, id, &key, request.params.get("next")).await,
        None => form(
            request,
            false,
            Some("The access key or the secret is wrong. Check both, or ask an administrator for a key."),
        ),
    }
}

pub(crate) async fn by_link(request: &Request) -> Result<Response> {
    if !request.params.has("once") {
        return form(request, false, None);
    }
    if let Some(id) = request.console.use_link(request.params.get("once"))
        && let Some(key) = request.console.key(&id).await?
    {
        return sign_in(request, &id, &key, request.params.get("next")).await;
    }
    match request.authenticate().await? {
        Some(_) => Ok(redirect("files")),
        None => form(
            request,
            false,
            Some("This link was used already, or is older than an hour. Sign in with the key."),
        ),
    }
}

pub(super) async fn sign_in(request: &Request, id: &str, key: &ScopedKey, next: &str) -> Result<Response> {
    let visible = request
        .console
        .files_of(key)
        .client()
        .page_of_users("", 0)
        .await?;
    let session = SessionCookie {
        key: id.to_owned(),
        until_ms: Time::now().0 + LIFETIME * 1000,
        is_administrator: visible.sees_all,
        id: request.console.sign_outs.new_id().await?,
    };
    let mut response = redirect(own_view(next));
    set_cookie(
        request,
        &mut response,
        &request.cookie_name(),
        &session.cookie(&Signer::new(&key.secret)),
        LIFETIME,
    );
    Ok(response)
}

pub(crate) async fn sign_out(visit: &Visit) -> Response {
    let request = &visit.request;
    let Identity { viewer, session, .. } = &visit.identity;
    let mut response = match request.console.sign_outs.add(&viewer.user, session).await {
        Ok(()) => redirect("login"),
        Err(why) => {
            let what = format!("you are signed out here, but the cluster has not stored that: {why}");
            let advice =
                "If somebody may have a copy of your cookie, delete the key with which you signed in.";
            let failure = Failure::new(StatusCode::SERVICE_UNAVAILABLE, what, advice);
            response::failed(None, &failure, None)
        }
    };
    set_cookie(request, &mut response, &request.cookie_name(), "", 0);
    response
}

/// Sets a cookie. It has no `Path`, so it applies to the path that the browser sees, which a proxy may have changed.
/// `SameSite=Lax` lets a link from another site open a page without a new sign-in.
pub(super) fn set_cookie(request: &Request, response: &mut Response, name: &str, value: &str, seconds: i64) {
    let secure = if request.is_https() { "; Secure" } else { "" };
    let cookie = format!("{name}={value}; Max-Age={seconds}; HttpOnly; SameSite=Lax{secure}");
    if let Ok(cookie) = cookie.try_into() {
        response.headers_mut().append(header::SET_COOKIE, cookie);
    }
}

/// Returns `next` if it is a page of this console, and the start page otherwise. This prevents redirects to other
/// sites.
fn own_view(next: &str) -> &str {
    let view = next.split('?').next().unwrap_or_default();
    let is_view = !view.is_empty() && view.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'-');
    if is_view && next.bytes().all(|byte| byte.is_ascii_graphic()) {
        next.trim_end_matches('?')
    } else {
        "files"
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_sign_in_leads_to_no_other_site() {
        for next in [
            "//example.com",
            "https://example.com",
            "/\\example.com",
            "javascript:x",
            " files",
            "../x",
            "",
            "files?\n",
        ] {
            assert_eq!(super::own_view(next), "files", "{next}");
        }
        assert_eq!(super::own_view("restore?path=/a&at=1"), "restore?path=/a&at=1");
    }
}
