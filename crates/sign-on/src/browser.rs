//! The authorization code flow, with PKCE (RFC 7636), `state` and `nonce` (OpenID Connect Core 1.0, section 3.1).
//!
//! The PKCE verifier, `state` and `nonce` all derive from one secret, which the browser keeps in a cookie. So any
//! console can finish a sign-in that another console has begun.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use futures::future::BoxFuture;
use minfs_client::keys::Holder;
use minfs_daemon::settings::yaml::Secret;
use ring::digest::{SHA256, digest};
use serde::Deserialize;

use crate::claims::Proof;
use crate::provider::{Provider, reason};
use crate::{Claims, Refusal, Result, SignInServer, SignOn, SignedIn, noted, text};

/// The page of the console at which a sign-in begins and ends.
pub const VIEW: &str = "sign-on";

/// A sign-in that has begun, and waits for the browser to return from the provider.
pub struct Attempt {
    provider: String,
    secret: String,
}

impl Attempt {
    /// Parses a cookie value that [`Self::cookie`] has produced.
    pub fn from_cookie(cookie: &str) -> Option<Self> {
        let (provider, secret) = cookie.split_once('.')?;
        Some(Attempt {
            provider: provider.to_owned(),
            secret: secret.to_owned(),
        })
    }

    /// Returns the cookie value that stores this attempt. The value is a secret that only the user's browser may get.
    pub fn cookie(&self) -> String {
        format!("{}.{}", self.provider, self.secret)
    }

    /// Returns the OAuth `state` parameter of this attempt, which the provider sends back with the browser.
    pub fn state(&self) -> String {
        self.derived("state")
    }

    fn derived(&self, purpose: &str) -> String {
        BASE64.encode(digest(&SHA256, format!("{purpose} {}", self.cookie()).as_bytes()))
    }
}

#[derive(Deserialize)]
struct Tokens {
    id_token: String,
    access_token: Option<String>,
}

impl SignOn {
    /// Returns the label and the sign-in URL of each provider through which people can sign in to the console.
    pub fn links(&self) -> Vec<(&str, String)> {
        let link = |provider| {
            Some(format!(
                "{}?provider={provider}",
                self.for_people(provider).ok()?.2
            ))
        };
        self.providers
            .iter()
            .filter_map(|it| Some((it.label.as_str(), link(&it.name)?)))
            .collect()
    }

    /// Checks that `console_url` is set if any provider has a `client_id`.
    ///
    /// # Errors
    /// Fails if `console_url` is needed but missing. The message names the provider and the setting.
    pub fn check_console(&self) -> Result<(), String> {
        match self
            .providers
            .iter()
            .find(|it| it.client_id.is_some() && self.console_url.is_none())
        {
            Some(provider) => Err(format!(
                "the provider {} has a client_id, so the console needs console_url",
                provider.name
            )),
            None => Ok(()),
        }
    }

    /// Looks up a provider for a browser sign-in. Returns the provider, its client id, and the redirect URI.
    fn for_people(&self, name: &str) -> Result<(&Arc<Provider>, &String, String)> {
        let found = self.providers.iter().find(|it| it.name == name);
        let found = found.and_then(|it| {
            Some((
                it,
                it.client_id.as_ref()?,
                format!("{}{VIEW}", self.console_url.as_ref()?),
            ))
        });
        found.ok_or_else(|| Refusal::Denied("there is no such identity provider".to_owned()))
    }

    /// Begins a sign-in. Returns the attempt to store in a cookie, and the provider's URL to which the browser must be
    /// redirected.
    pub fn begin<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<(Attempt, String)>> {
        Box::pin(async move {
            let (provider, client_id, redirect_uri) = self.for_people(name)?;
            let known = provider.known(None).await?;
            let mut url =
                provider.endpoint("authorization_endpoint", known.authorization_endpoint.as_ref())?;
            let attempt = Attempt {
                provider: name.to_owned(),
                secret: BASE64.encode(rand::random::<[u8; 32]>()),
            };
            url.query_pairs_mut().extend_pairs([
                ("response_type", "code"),
                ("client_id", client_id),
                ("redirect_uri", &redirect_uri),
                ("scope", &provider.scope(&known)),
                ("state", &attempt.state()),
                ("nonce", &attempt.derived("nonce")),
                (
                    "code_challenge",
                    &BASE64.encode(digest(&SHA256, attempt.secret.as_bytes())),
                ),
                ("code_challenge_method", "S256"),
            ]);
            Ok((attempt, url.into()))
        })
    }

    /// Completes a sign-in when the browser returns. `parameter` looks up a query parameter of that request, and
    /// returns an empty string for a missing one.
    pub fn finish<'a>(
        &'a self,
        frontend: SignInServer<'a>,
        attempt: Option<Attempt>,
        parameter: &'a (dyn Fn(&str) -> String + Sync),
        lifetime: Duration,
    ) -> BoxFuture<'a, Result<SignedIn>> {
        let finished = async move {
            let foreign =
                || Refusal::Denied("this sign-in has ended, or has not begun in this browser".to_owned());
            let attempt = attempt
                .filter(|it| it.state() == parameter("state"))
                .ok_or_else(foreign)?;
            let (provider, ..) = self.for_people(&attempt.provider)?;
            // Check the issuer, so that a code from one provider is never sent to another provider (RFC 9207).
            if !["", provider.issuer.as_str()].contains(&parameter("iss").as_str()) {
                return Err(Refusal::Invalid("it has another issuer".to_owned()));
            }
            if !parameter("error").is_empty() {
                return Err(Refusal::Denied(format!(
                    "{} answers: {:.64}{}",
                    provider.label,
                    parameter("error"),
                    reason(&parameter("error_description"))
                )));
            }
            let proof = self.redeem(&attempt, &parameter("code")).await?;
            self.admit(frontend, provider, &proof, None, Holder::Console, lifetime)
                .await
        };
        Box::pin(async move { noted(frontend, VIEW, finished.await) })
    }

    /// Exchanges an authorization code for the user's verified claims. The provider accepts each code only once.
    async fn redeem(&self, attempt: &Attempt, code: &str) -> Result<Proof> {
        let (provider, client_id, redirect_uri) = self.for_people(&attempt.provider)?;
        let known = provider.known(None).await?;
        let http = provider.http.client().map_err(|why| provider.failed(why))?;
        let mut request = http.post(provider.endpoint("token_endpoint", known.token_endpoint.as_ref())?);
        let secret = provider
            .client_secret
            .as_ref()
            .map(Secret::read)
            .transpose()
            .map_err(|why| provider.failed(why))?;
        let mut form = vec![
            ("grant_type", "authorization_code"),
            ("code", code),
            ("redirect_uri", &redirect_uri),
            ("code_verifier", &attempt.secret),
        ];
        let methods = known.token_endpoint_auth_methods_supported.as_ref();
        let encoded = |text: &str| String::from_iter(form_urlencoded::byte_serialize(text.as_bytes()));
        match &secret {
            Some(secret) if methods.is_none_or(|all| all.iter().any(|it| it == "client_secret_basic")) => {
                request = request.basic_auth(encoded(client_id), Some(encoded(secret)));
            }
            Some(secret) => form.extend([("client_id", client_id.as_str()), ("client_secret", secret)]),
            None => form.push(("client_id", client_id)),
        }
        let body = form_urlencoded::Serializer::new(String::new())
            .extend_pairs(form)
            .finish();
        let request = request
            .header("content-type", "application/x-www-form-urlencoded")
            .body(body);
        let Tokens {
            id_token,
            access_token,
        } = provider
            .ask(
                "token_endpoint",
                request,
                &[code, &attempt.secret, secret.as_deref().unwrap_or_default()],
            )
            .await?;
        let mut claims = provider
            .verify(&id_token, std::slice::from_ref(client_id))
            .await?;
        if text(&claims, "nonce") != attempt.derived("nonce")
            || !["", client_id].contains(&text(&claims, "azp"))
        {
            return Err(Refusal::Invalid("it belongs to another sign-in".to_owned()));
        }
        let token = claims.clone();
        // Also query `userinfo`, because some providers report the groups only there.
        if let (Some(token), url @ Some(_)) = (
            access_token.filter(|_| provider.asks_userinfo),
            known.userinfo_endpoint.as_ref(),
        ) {
            let request = http
                .get(provider.endpoint("userinfo_endpoint", url)?)
                .bearer_auth(&token);
            let mut more: Claims = provider
                .ask(
                    "userinfo_endpoint (`userinfo: false` skips it)",
                    request,
                    &[&token],
                )
                .await?;
            if text(&more, "sub") != text(&claims, "sub") {
                return Err(provider.failed("userinfo_endpoint names somebody else"));
            }
            // The `email_verified` from `userinfo` refers to the address in `userinfo`. Drop it if the token has a
            // different address.
            if claims
                .get("email")
                .is_some_and(|address| Some(address) != more.get("email"))
            {
                more.remove("email_verified");
            }
            more.append(&mut claims);
            claims = more;
        }
        Ok(Proof {
            token,
            with_userinfo: Some(claims),
        })
    }
}
