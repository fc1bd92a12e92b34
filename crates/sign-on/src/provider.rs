//! What is asked of a provider: its endpoints and its keys (OpenID Connect Discovery 1.0).
//!
//! Invariants: only the configured issuer is asked, and what it names. No token makes a request more than once a minute. While
//! the provider is away, its last keys count.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use jsonwebtoken::jwk::{Jwk, PublicKeyUse};
use minfs_daemon::outbound;
use minfs_daemon::yaml::Secret;
use reqwest::{RequestBuilder, Url};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::sync::OwnedMutexGuard;
use tokio::time::timeout;

use crate::contact::Refusals;
use crate::rules::Rule;
use crate::{Refusal, Result};

/// After this time the keys are fetched again, so that one that was withdrawn stops working.
const FRESH: Duration = Duration::from_secs(300);

/// The least time between two fetches for an unknown key, and after one that has failed.
const FOR_UNKNOWN_KEY: Duration = Duration::from_secs(60);
const AFTER_FAILURE: Duration = Duration::from_secs(3);

/// How long a request waits for fresh keys if the old ones can verify it. The fetch goes on without it.
const WAIT_FOR_FRESH: Duration = Duration::from_millis(500);

const GOOGLE: &str = "https://accounts.google.com";

/// Zitadel has the roles of a project in claims that begin so, and sends them for this scope.
const ZITADEL_ROLES: (&str, &str) = (
    "urn:zitadel:iam:org:project:",
    "urn:zitadel:iam:org:projects:roles",
);

/// The most bytes of an answer.
const MAX_ANSWER: usize = 1 << 20;

pub(crate) struct Provider {
    pub(crate) name: String,
    pub(crate) label: String,
    /// Exactly as its tokens have it.
    pub(crate) issuer: String,
    pub(crate) url: Url,
    pub(crate) audiences: Vec<String>,
    pub(crate) client_id: Option<String>,
    pub(crate) client_secret: Option<Secret>,
    /// `None`: those that the rules need.
    pub(crate) scopes: Option<Vec<String>>,
    /// `None`: the subject.
    pub(crate) name_claim: Option<String>,
    /// How long the keys that a person has made work after her last sign-in. `None`: it is not set.
    pub(crate) keys_last: Option<Duration>,
    pub(crate) asks_userinfo: bool,
    /// Kubernetes shows its keys only to who has one.
    pub(crate) token: Option<Secret>,
    pub(crate) rules: Vec<Rule>,
    pub(crate) refusals: Refusals,
    pub(crate) http: outbound::Http,
    pub(crate) known: Mutex<Option<(Instant, Arc<Known>)>>,
    /// It is held during a fetch.
    pub(crate) fetches: Arc<tokio::sync::Mutex<Fetches>>,
}

#[derive(Default)]
pub(crate) struct Fetches {
    for_unknown_key: Option<Instant>,
    failed: Option<(Instant, Refusal)>,
}

/// What a provider says about itself.
#[derive(Deserialize)]
pub(crate) struct Known {
    issuer: String,
    jwks_uri: String,
    pub(crate) authorization_endpoint: Option<String>,
    pub(crate) token_endpoint: Option<String>,
    pub(crate) userinfo_endpoint: Option<String>,
    pub(crate) token_endpoint_auth_methods_supported: Option<Vec<String>>,
    scopes_supported: Option<Vec<String>>,
    #[serde(skip)]
    keys: Vec<Jwk>,
}

impl Known {
    /// The keys that may have signed a token with this `kid`.
    pub(crate) fn keys<'k>(&'k self, id: Option<&'k str>) -> impl Iterator<Item = &'k Jwk> {
        self.keys
            .iter()
            .filter(move |key| id.is_none() || key.common.key_id.as_deref() == id)
    }
}

/// Whether nobody on the network can change what `url` answers.
pub(crate) fn is_safe(url: &Url, issuer: &Url) -> bool {
    let is_local = |url: &Url| {
        let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
        host == "localhost"
            || host
                .parse()
                .is_ok_and(|address: std::net::IpAddr| address.is_loopback())
    };
    url.scheme() == "https" || is_local(url) && is_local(issuer)
}

/// The provider's own words, in one line, for the end of a message.
pub(crate) fn reason(said: &str) -> String {
    match Vec::from_iter(said.split_whitespace()).join(" ") {
        words if words.is_empty() => words,
        words => format!(" ({words:.300})"),
    }
}

impl Provider {
    pub(crate) fn failed(&self, why: impl std::fmt::Display) -> Refusal {
        Refusal::Provider(format!("{}: {why}", self.name))
    }

    /// The values that the claim `iss` can have. Google writes its own with and without the scheme.
    pub(crate) fn issuers(&self) -> Vec<&str> {
        let short = self
            .issuer
            .strip_prefix("https://")
            .filter(|_| self.issuer == GOOGLE);
        [&*self.issuer].into_iter().chain(short).collect()
    }

    /// The parameter `scope` of a sign-in.
    pub(crate) fn scope(&self, known: &Known) -> String {
        let is_needed = |prefix| {
            self.rules
                .iter()
                .flat_map(|rule| rule.claims.keys())
                .any(|it| it.starts_with(prefix))
        };
        // Keycloak lists the scopes of all clients, and refuses those that this one does not have.
        let has_groups = known.scopes_supported.iter().flatten().any(|it| it == "groups")
            && !self.issuer.contains("/realms/");
        let mut scopes = vec!["openid"];
        match &self.scopes {
            Some(named) => scopes.extend(named.iter().map(String::as_str).filter(|it| *it != "openid")),
            None => {
                scopes.extend(["profile", "email"]);
                scopes.extend((has_groups && is_needed("groups")).then_some("groups"));
                scopes.extend(is_needed(ZITADEL_ROLES.0).then_some(ZITADEL_ROLES.1));
            }
        }
        scopes.join(" ")
    }

    /// One of the URLs that it has named.
    pub(crate) fn endpoint(&self, what: &str, url: Option<&String>) -> Result<Url> {
        let url = url
            .and_then(|url| outbound::url(url).ok())
            .filter(|url| is_safe(url, &self.url));
        url.ok_or_else(|| self.failed(format!("it names no {what} with HTTPS")))
    }

    /// The JSON that it answers. `what` names the request in messages. These do not show the `secrets` that it has sent.
    pub(crate) async fn ask<T: DeserializeOwned>(
        &self,
        what: &str,
        request: RequestBuilder,
        secrets: &[&str],
    ) -> Result<T> {
        let failed = |why: String| self.failed(format!("{what}: {why}"));
        let sent = request
            .header("accept", "application/json, application/jwk-set+json")
            .send()
            .await;
        let (mut answer, mut body) = (sent.map_err(outbound::cause).map_err(failed)?, Vec::new());
        loop {
            let piece = match answer.chunk().await {
                Ok(Some(piece)) => piece,
                Ok(None) => break,
                // Some providers end an answer by closing TLS without close_notify. An object that is cut off does not parse.
                Err(_) if serde_json::from_slice::<Value>(&body).is_ok_and(|it| it.is_object()) => break,
                Err(error) => return Err(failed(outbound::cause(error))),
            };
            body.extend_from_slice(&piece);
            if body.len() > MAX_ANSWER {
                return Err(failed("the answer is too long".to_owned()));
            }
        }
        let document: Value = serde_json::from_slice(&body).unwrap_or_default();
        // `userinfo` has its reason in a header (RFC 6750), and Microsoft Graph in an object.
        let challenge = answer
            .headers()
            .get("www-authenticate")
            .and_then(|it| it.to_str().ok());
        let said = (document["error_description"].as_str())
            .or(document["error"]["message"].as_str())
            .or(challenge);
        let hide = |text: String, secret: &&str| text.replace(secret, "…");
        let said = said.map(|text| {
            secrets
                .iter()
                .filter(|it| !it.is_empty())
                .fold(text.to_owned(), hide)
        });
        let (status, reason) = (answer.status(), reason(said.as_deref().unwrap_or_default()));
        match document["error"].as_str() {
            Some("invalid_grant") => Err(Refusal::Invalid(format!(
                "its code was used already, or is too old{reason}"
            ))),
            Some(code) => Err(failed(format!("it answers {status}, {code:.64}{reason}"))),
            None if !status.is_success() => Err(failed(format!("it answers {status}{reason}"))),
            // The error of serde could quote a token.
            None => serde_json::from_value(document)
                .map_err(|_| failed("the answer is not the JSON of OpenID Connect".to_owned())),
        }
    }

    async fn fetch(&self) -> Result<Known> {
        #[derive(Deserialize)]
        struct Keys {
            keys: Vec<Value>,
        }
        let token = self
            .token
            .as_ref()
            .map(Secret::read)
            .transpose()
            .map_err(|why| self.failed(why))?;
        let http = self.http.client().map_err(|why| self.failed(why))?;
        let get = |url: &str| token.iter().fold(http.get(url), RequestBuilder::bearer_auth);
        let secrets = Vec::from_iter(token.as_deref());
        let discovery = format!(
            "{}/.well-known/openid-configuration",
            self.issuer.trim_end_matches('/')
        );
        let mut known: Known = self.ask("discovery", get(&discovery), &secrets).await?;
        if known.issuer != self.issuer {
            return Err(self.failed(format!(
                "it calls itself {:.200}, and not {}",
                known.issuer, self.issuer
            )));
        }
        let url = self.endpoint("jwks_uri", Some(&known.jwks_uri))?;
        let Keys { keys } = self.ask("its keys", get(url.as_str()), &secrets).await?;
        // A key of an unknown kind must not hide the others.
        let keys = keys
            .into_iter()
            .filter_map(|key| serde_json::from_value::<Jwk>(key).ok());
        known.keys = keys
            .filter(|key| matches!(key.common.public_key_use, None | Some(PublicKeyUse::Signature)))
            .collect();
        Ok(known)
    }

    fn last(&self) -> Option<(Instant, Arc<Known>)> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Its endpoints and keys. They are fetched if they are old, or lack the key `id`.
    pub(crate) async fn known(self: &Arc<Self>, id: Option<&str>) -> Result<Arc<Known>> {
        self.known_besides(id, None).await
    }

    /// The same, but those in `tried` count as lacking the key.
    pub(crate) async fn known_besides(
        self: &Arc<Self>,
        id: Option<&str>,
        tried: Option<Arc<Known>>,
    ) -> Result<Arc<Known>> {
        let usable = || {
            self.last().filter(|(_, known)| {
                known.keys(id).next().is_some() && tried.as_ref().is_none_or(|it| !Arc::ptr_eq(it, known))
            })
        };
        let fetches = match (usable(), self.fetches.clone().try_lock_owned()) {
            (Some((since, known)), _) if since.elapsed() < FRESH => return Ok(known),
            (Some((_, known)), Err(_)) => return Ok(known),
            (_, Ok(fetches)) => fetches,
            (None, Err(_)) => self.fetches.clone().lock_owned().await,
        };
        let (last, has_key) = (self.last(), usable().is_some());
        let is_fresh = last.as_ref().is_some_and(|(since, _)| since.elapsed() < FRESH);
        let was_searched = fetches
            .for_unknown_key
            .is_some_and(|at| at.elapsed() < FOR_UNKNOWN_KEY);
        let pause = if has_key { FOR_UNKNOWN_KEY } else { AFTER_FAILURE };
        let failure = match (
            last.clone(),
            fetches.failed.clone().filter(|(at, _)| at.elapsed() < pause),
        ) {
            (Some((_, known)), _) if is_fresh && (has_key || was_searched) => return Ok(known),
            (_, Some((_, why))) => why,
            (_, None) => {
                let limit = match (has_key, &fetches.failed) {
                    (true, Some(_)) => Duration::ZERO,
                    (true, None) => WAIT_FOR_FRESH,
                    (false, _) => Duration::MAX,
                };
                match timeout(limit, tokio::spawn(self.clone().refresh(fetches, is_fresh))).await {
                    Ok(Ok(Ok(known))) => return Ok(known),
                    Ok(Ok(Err(why))) => why,
                    Ok(Err(_)) | Err(_) => self.failed("it does not answer"),
                }
            }
        };
        last.filter(|_| has_key).map(|(_, known)| known).ok_or(failure)
    }

    /// Fetches its endpoints and keys, and remembers the outcome.
    async fn refresh(
        self: Arc<Self>,
        mut fetches: OwnedMutexGuard<Fetches>,
        is_for_unknown_key: bool,
    ) -> Result<Arc<Known>> {
        let fetched = self.fetch().await.map(Arc::new);
        match &fetched {
            Ok(known) => {
                *self.known.lock().unwrap_or_else(PoisonError::into_inner) =
                    Some((Instant::now(), known.clone()));
                (fetches.for_unknown_key, fetches.failed) = (is_for_unknown_key.then(Instant::now), None);
            }
            Err(why) => {
                log::warn!("{}", why.to_string().escape_debug());
                fetches.failed = Some((Instant::now(), why.clone()));
            }
        }
        fetched
    }
}
