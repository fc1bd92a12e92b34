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

use crate::rules::Rule;
use crate::{Refusal, Result};

/// After this time the keys are fetched again, so that one that was withdrawn stops working.
const FRESH: Duration = Duration::from_secs(300);

/// The least time between two fetches for an unknown key, and after one that has failed.
const FOR_UNKNOWN_KEY: Duration = Duration::from_secs(60);
const AFTER_FAILURE: Duration = Duration::from_secs(3);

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
    pub(crate) scope: String,
    pub(crate) name_claim: String,
    pub(crate) asks_userinfo: bool,
    /// Kubernetes shows its keys only to who has one.
    pub(crate) token: Option<Secret>,
    pub(crate) rules: Vec<Rule>,
    pub(crate) http: outbound::Http,
    pub(crate) known: Mutex<Option<(Instant, Arc<Known>)>>,
    /// It is held during a fetch.
    pub(crate) fetches: tokio::sync::Mutex<Fetches>,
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

impl Provider {
    pub(crate) fn failed(&self, why: impl std::fmt::Display) -> Refusal {
        Refusal::Provider(format!("{}: {why}", self.name))
    }

    /// One of the URLs that it has named.
    pub(crate) fn endpoint(&self, what: &str, url: Option<&String>) -> Result<Url> {
        let url = url
            .and_then(|url| outbound::url(url).ok())
            .filter(|url| is_safe(url, &self.url));
        url.ok_or_else(|| self.failed(format!("it names no {what} with HTTPS")))
    }

    /// The JSON that it answers. `what` names the request in messages.
    pub(crate) async fn ask<T: DeserializeOwned>(&self, what: &str, request: RequestBuilder) -> Result<T> {
        let failed = |why: String| self.failed(format!("{what}: {why}"));
        let sent = request
            .header("accept", "application/json, application/jwk-set+json")
            .send()
            .await;
        let (mut answer, mut body) = (sent.map_err(outbound::cause).map_err(failed)?, Vec::new());
        while let Some(piece) = answer.chunk().await.map_err(outbound::cause).map_err(failed)? {
            body.extend_from_slice(&piece);
            if body.len() > MAX_ANSWER {
                return Err(failed("the answer is too long".to_owned()));
            }
        }
        let document: Value = serde_json::from_slice(&body).unwrap_or_default();
        match document["error"].as_str() {
            Some("invalid_grant") => Err(Refusal::Invalid(
                "its code was used already, or is too old".to_owned(),
            )),
            Some(code) => Err(failed(format!("it answers {}, {code:.64}", answer.status()))),
            None if !answer.status().is_success() => Err(failed(format!("it answers {}", answer.status()))),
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
        let discovery = format!(
            "{}/.well-known/openid-configuration",
            self.issuer.trim_end_matches('/')
        );
        let mut known: Known = self.ask("discovery", get(&discovery)).await?;
        if known.issuer != self.issuer {
            return Err(self.failed(format!(
                "it calls itself {:.200}, and not {}",
                known.issuer, self.issuer
            )));
        }
        let url = self.endpoint("jwks_uri", Some(&known.jwks_uri))?;
        let Keys { keys } = self.ask("its keys", get(url.as_str())).await?;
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
    pub(crate) async fn known(&self, id: Option<&str>) -> Result<Arc<Known>> {
        let usable = || self.last().filter(|(_, known)| known.keys(id).next().is_some());
        let mut fetches = match (usable(), self.fetches.try_lock()) {
            (Some((since, known)), _) if since.elapsed() < FRESH => return Ok(known),
            (Some((_, known)), Err(_)) => return Ok(known),
            (_, Ok(fetches)) => fetches,
            (None, Err(_)) => self.fetches.lock().await,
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
            (_, None) => match self.fetch().await.map(Arc::new) {
                Ok(known) => {
                    *self.known.lock().unwrap_or_else(PoisonError::into_inner) =
                        Some((Instant::now(), known.clone()));
                    (fetches.for_unknown_key, fetches.failed) = (is_fresh.then(Instant::now), None);
                    return Ok(known);
                }
                Err(why) => {
                    log::warn!("{why}");
                    fetches.failed.insert((Instant::now(), why)).1.clone()
                }
            },
        };
        last.filter(|_| has_key).map(|(_, known)| known).ok_or(failure)
    }
}
