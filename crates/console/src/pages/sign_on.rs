//! Single sign-on: redirects the browser to an identity provider, and completes the sign-in when the browser returns.

use std::time::Duration;

use http::StatusCode;
use minfs_sign_on::{Attempt, Refusal, SignInServer, SignOn};

use super::login::{self, LIFETIME, set_cookie};
use crate::failure::{Failure, Result};
use crate::place::encode;
use crate::response::{Response, redirect};
use crate::text::shown;
use crate::visit::Request;

/// How long a user may take to sign in at the provider, in seconds.
const ATTEMPT_LIFETIME: i64 = 1800;

/// The maximum length of the return URL that is stored in the cookie. Browsers limit a cookie to 4 KiB.
const MAX_NEXT: usize = 2000;

/// Returns the cookie name for one sign-in attempt. Each attempt has its own cookie, so that several tabs can sign in
/// at once.
fn cookie_name(state: &str) -> String {
    let plain = state.chars().filter(char::is_ascii_alphanumeric);
    format!("minfs_sign_on_{}", String::from_iter(plain.take(12)))
}

pub(crate) async fn step(request: &Request) -> Result<Response> {
    let Some(sign_on) = &request.console.settings.sign_on else {
        return Ok(redirect("login"));
    };
    request.take_turn().await?;
    if request.params.has("state") {
        return finish(request, sign_on).await;
    }
    let (attempt, url) = match sign_on.begin(request.params.get("provider")).await {
        Ok(begun) => begun,
        Err(why) => return refused(request, why),
    };
    let next = Some(encode(request.params.get("next"))).filter(|next| next.len() <= MAX_NEXT);
    let mut response = redirect(&url);
    let cookie = format!("{}:{}", attempt.cookie(), next.unwrap_or_default());
    set_cookie(
        request,
        &mut response,
        &cookie_name(&attempt.state()),
        &cookie,
        ATTEMPT_LIFETIME,
    );
    Ok(response)
}

async fn finish(request: &Request, sign_on: &SignOn) -> Result<Response> {
    let console = &request.console;
    let name = cookie_name(request.params.get("state"));
    let (attempt, next) = request
        .cookie(&name)
        .and_then(|it| it.split_once(':'))
        .unwrap_or_default();
    let frontend = SignInServer {
        client: console.client(),
        record: &console.settings.record,
        address: request.address(),
    };
    let parameter = |name: &str| request.params.get(name).to_owned();
    let lifetime = Duration::from_secs(LIFETIME.unsigned_abs());
    let mut response = match sign_on
        .finish(frontend, Attempt::from_cookie(attempt), &parameter, lifetime)
        .await
    {
        Ok(signed_in) => {
            let id = signed_in.key.key.id;
            let key = console
                .key(&id)
                .await?
                .ok_or_else(|| Failure::invalid("your user was deleted"))?;
            let next = percent_encoding::percent_decode_str(next).decode_utf8_lossy();
            login::sign_in(request, &id, &key, &next).await?
        }
        Err(why) => {
            // Do not count an outage of the provider or the cluster as a failed sign-in. Failed sign-ins throttle their
            // IP address, which would slow down other users behind the same proxy.
            if !matches!(why, Refusal::Provider(_) | Refusal::Cluster(_)) {
                console.guesses.add(request.address());
            }
            refused(request, why)?
        }
    };
    set_cookie(request, &mut response, &name, "", 0);
    Ok(response)
}

fn refused(request: &Request, why: Refusal) -> Result<Response> {
    let (status, advice) = match why {
        Refusal::Cluster(error) => return Err(error.into()),
        Refusal::Provider(_) => (StatusCode::BAD_GATEWAY, "Try again later, or sign in with a key."),
        Refusal::Invalid(_) | Refusal::Expired | Refusal::Denied(_) => {
            (StatusCode::FORBIDDEN, "Try again, or ask an administrator.")
        }
    };
    let problem = format!("You are not signed in: {}. {advice}", shown(&why.to_string()));
    let mut response = login::form(request, false, Some(&problem))?;
    *response.status_mut() = status;
    Ok(response)
}
