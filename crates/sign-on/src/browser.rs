//! The authorization code flow, with PKCE (RFC 7636), `state` and `nonce` (OpenID Connect Core 1.0, section 3.1).
//!
//! All three are derived from one secret, which the browser keeps in a cookie. So any console can finish what another has begun.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use futures::future::BoxFuture;
use minfs_client::keys::Holder;
use minfs_daemon::yaml::Secret;
use ring::digest::{SHA256, digest};
use serde::Deserialize;

use crate::contact::Proof;
use crate::provider::{Provider, reason};
use crate::{Claims, Door, Refusal, Result, SignOn, SignedIn, noted, text};

/// The page of the console at which a sign-in begins and ends.
pub const VIEW: &str = "sign-on";

/// A sign-in under way.
pub struct Attempt {
    provider: String,
    secret: String,
}

impl Attempt {
    /// What [`Self::cookie`] has written.
    pub fn from_cookie(cookie: &str) -> Option<Self> {
        let (provider, secret) = cookie.split_once('.')?;
        Some(Attempt {
            provider: provider.to_owned(),
            secret: secret.to_owned(),
        })
    }

    /// It is a secret of the browser.
    pub fn cookie(&self) -> String {
        format!("{}.{}", self.provider, self.secret)
    }

    /// The parameter `state` with which the browser comes back.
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
    /// The label of each provider for people, and the URL at which its sign-in begins.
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

    /// Fails if a provider has a client, and the file does not say where the console is.
    ///
    /// # Errors
    /// The message names the setting.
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

    /// A provider, its client, and the redirect URI.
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

    /// Begins a sign-in. Returns where the browser goes.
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

    /// Ends a sign-in. `parameter` gives those with which the browser has come back, or an empty text.
    pub fn finish<'a>(
        &'a self,
        door: Door<'a>,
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
            // RFC 9207: the answer of one provider must not go to another.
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
            self.admit(door, provider, &proof, None, (Holder::Console, lifetime))
                .await
        };
        Box::pin(async move { noted(door, VIEW, finished.await) })
    }

    /// The claims for a code. The provider gives them only once.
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
        // Some providers have the groups only there.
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
            // `email_verified` is about the address beside it.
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
