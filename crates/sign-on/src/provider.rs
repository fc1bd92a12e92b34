//! Fetches and caches the endpoints and the signing keys of a provider (OpenID Connect Discovery 1.0).
//!
//! Invariants: requests go only to the configured issuer, and to the URLs in its discovery document. Tokens with
//! unknown keys cause at most one successful fetch a minute. While the provider is unreachable, its last known keys
//! stay valid.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use jsonwebtoken::jwk::{Jwk, PublicKeyUse};
use minfs_daemon::outbound;
use minfs_daemon::settings::yaml::Secret;
use reqwest::{RequestBuilder, Url};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::sync::OwnedMutexGuard;
use tokio::time::timeout;

use crate::rules::Rule;
use crate::strangers::Refusals;
use crate::{Refusal, Result};

/// How long the provider's signing keys are cached. They are then fetched again, so that a key that the provider has
/// withdrawn stops being accepted.
const FRESH: Duration = Duration::from_mins(5);

/// The minimum time between two fetches caused by an unknown key id. `AFTER_FAILURE` is the minimum time after a failed
/// fetch.
const FOR_UNKNOWN_KEY: Duration = Duration::from_mins(1);
const AFTER_FAILURE: Duration = Duration::from_secs(3);

/// How long a sign-in waits for fresh keys if the cached keys can verify its token. The fetch then continues in the
/// background.
const WAIT_FOR_FRESH: Duration = Duration::from_millis(500);

const GOOGLE: &str = "https://accounts.google.com";

/// The prefix of the claims in which Zitadel reports project roles, and the scope that requests those claims.
const ZITADEL_ROLES: (&str, &str) = (
    "urn:zitadel:iam:org:project:",
    "urn:zitadel:iam:org:projects:roles",
);

/// The maximum size of a provider's response in bytes.
const MAX_ANSWER: usize = 1 << 20;

pub(crate) struct Provider {
    pub(crate) name: String,
    pub(crate) label: String,
    /// The issuer, exactly as it appears in the claim `iss` of the provider's tokens.
    pub(crate) issuer: String,
    pub(crate) url: Url,
    pub(crate) audiences: Vec<String>,
    pub(crate) client_id: Option<String>,
    pub(crate) client_secret: Option<Secret>,
    /// The scopes to request. If `None`, they are derived from the claims that the rules need.
    pub(crate) scopes: Option<Vec<String>>,
    /// The claim from which user names are derived. If `None`, the subject is used.
    pub(crate) name_claim: Option<String>,
    /// How long the keys that a person has created keep working after that person's last sign-in. `None` if the file
    /// does not set it.
    pub(crate) keys_last: Option<Duration>,
    pub(crate) asks_userinfo: bool,
    /// A bearer token for fetching the discovery document and the signing keys. Kubernetes requires one.
    pub(crate) token: Option<Secret>,
    pub(crate) rules: Vec<Rule>,
    pub(crate) refusals: Refusals,
    pub(crate) http: outbound::Http,
    pub(crate) known: Mutex<Option<(Instant, Arc<ProviderMetadata>)>>,
    /// The outcome of recent fetches. This mutex is held during a fetch, so only one fetch runs at a time.
    pub(crate) fetches: Arc<tokio::sync::Mutex<Fetches>>,
}

#[derive(Default)]
pub(crate) struct Fetches {
    for_unknown_key: Option<Instant>,
    failed: Option<(Instant, Refusal)>,
}

/// A provider's discovery document, together with its signing keys.
#[derive(Deserialize)]
pub(crate) struct ProviderMetadata {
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

impl ProviderMetadata {
    /// The keys that may have signed a token with this `kid`.
    pub(crate) fn keys<'k>(&'k self, id: Option<&'k str>) -> impl Iterator<Item = &'k Jwk> {
        self.keys
            .iter()
            .filter(move |key| id.is_none() || key.common.key_id.as_deref() == id)
    }
}

/// Returns whether responses from `url` are safe from tampering on the network: either it uses HTTPS, or both it and
/// the issuer are on this machine.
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

/// Formats a provider's error description as one line in parentheses, to append to a message.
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

    /// Returns the accepted values of the claim `iss`. Google writes its issuer both with and without `https://`.
    pub(crate) fn issuers(&self) -> Vec<&str> {
        let short = self
            .issuer
            .strip_prefix("https://")
            .filter(|_| self.issuer == GOOGLE);
        [&*self.issuer].into_iter().chain(short).collect()
    }

    /// Returns the OAuth `scope` parameter to send to the provider when a sign-in begins.
    pub(crate) fn scope(&self, known: &ProviderMetadata) -> String {
        let is_needed = |prefix| {
            self.rules
                .iter()
                .flat_map(|rule| rule.claims.keys())
                .any(|it| it.starts_with(prefix))
        };
        // Do not request `groups` from Keycloak (`/realms/`). It advertises the scopes of all its clients, but refuses
        // a scope that this client does not have.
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

    /// Parses an endpoint URL from the discovery document. Fails if the URL is missing or not secure.
    pub(crate) fn endpoint(&self, what: &str, url: Option<&String>) -> Result<Url> {
        let url = url
            .and_then(|url| outbound::url(url).ok())
            .filter(|url| is_safe(url, &self.url));
        url.ok_or_else(|| self.failed(format!("it names no {what} with HTTPS")))
    }

    /// Sends a request to the provider, and parses the JSON response. `what` names the request in error messages, from
    /// which the `secrets` are removed.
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
        let mut answer = sent.map_err(outbound::cause).map_err(failed)?;
        let mut body = Vec::new();
        loop {
            let piece = match answer.chunk().await {
                Ok(Some(piece)) => piece,
                Ok(None) => break,
                // Some providers end a response by closing TLS without `close_notify`. Accept the body if it is a
                // complete JSON object, since a truncated one would not parse.
                Err(_) if serde_json::from_slice::<Value>(&body).is_ok_and(|it| it.is_object()) => break,
                Err(error) => return Err(failed(outbound::cause(error))),
            };
            body.extend_from_slice(&piece);
            if body.len() > MAX_ANSWER {
                return Err(failed("the answer is too long".to_owned()));
            }
        }
        let document: Value = serde_json::from_slice(&body).unwrap_or_default();
        // `userinfo` reports the reason for an error in a header (RFC 6750), and Microsoft Graph reports it in a nested
        // object.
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
        let status = answer.status();
        let reason = reason(said.as_deref().unwrap_or_default());
        match document["error"].as_str() {
            Some("invalid_grant") => Err(Refusal::Invalid(format!(
                "its code was used already, or is too old{reason}"
            ))),
            Some(code) => Err(failed(format!("it answers {status}, {code:.64}{reason}"))),
            None if !status.is_success() => Err(failed(format!("it answers {status}{reason}"))),
            // Discard serde's error message, because it could quote a token.
            None => serde_json::from_value(document)
                .map_err(|_| failed("the answer is not the JSON of OpenID Connect".to_owned())),
        }
    }

    async fn fetch(&self) -> Result<ProviderMetadata> {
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
        let mut known: ProviderMetadata = self.ask("discovery", get(&discovery), &secrets).await?;
        if known.issuer != self.issuer {
            return Err(self.failed(format!(
                "it calls itself {:.200}, and not {}",
                known.issuer, self.issuer
            )));
        }
        let url = self.endpoint("jwks_uri", Some(&known.jwks_uri))?;
        let Keys { keys } = self.ask("its keys", get(url.as_str()), &secrets).await?;
        // Parse each key separately, so that a key of an unknown type does not make the other keys unusable.
        let keys = keys
            .into_iter()
            .filter_map(|key| serde_json::from_value::<Jwk>(key).ok());
        known.keys = keys
            .filter(|key| matches!(key.common.public_key_use, None | Some(PublicKeyUse::Signature)))
            .collect();
        Ok(known)
    }

    fn last(&self) -> Option<(Instant, Arc<ProviderMetadata>)> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns the provider's endpoints and signing keys. They are fetched again if the cached copy is old, or lacks
    /// the key `id`.
    pub(crate) async fn known(self: &Arc<Self>, id: Option<&str>) -> Result<Arc<ProviderMetadata>> {
        self.known_besides(id, None).await
    }

    /// Returns the provider's endpoints and keys like `known`, but treats the cached copy `tried` as lacking the key,
    /// because its keys have already failed.
    pub(crate) async fn known_besides(
        self: &Arc<Self>,
        id: Option<&str>,
        tried: Option<Arc<ProviderMetadata>>,
    ) -> Result<Arc<ProviderMetadata>> {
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
        let last = self.last();
        let has_key = usable().is_some();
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

    /// Fetches the provider's endpoints and keys, and caches the result or the failure.
    async fn refresh(
        self: Arc<Self>,
        mut fetches: OwnedMutexGuard<Fetches>,
        is_for_unknown_key: bool,
    ) -> Result<Arc<ProviderMetadata>> {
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
