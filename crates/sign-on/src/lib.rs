//! Single sign-on: turns a token of an OpenID Connect provider into a temporary key. The S3 gateway and the console share it.
//!
//! - `file`: the providers and their rules, as the operator writes them
//! - `provider`: what is asked of a provider. `verify`: checks a token
//! - `rules`: which rules admit a token. `names`: who its person is. `contact`: what it changes in her membership
//! - `accounts`: makes the user, and its key
//! - `browser`: the authorization code flow of the console
//!
//! Invariants: nobody gets in without a rule. No message has the text of a token. A session needs no provider.

mod accounts;
mod browser;
mod contact;
mod file;
mod names;
mod provider;
mod rules;
#[cfg(test)]
mod tests;
mod verify;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use minfs_client::Client;
pub use minfs_client::keys::is_person;
use minfs_client::keys::{Holder, Rules, TemporaryKey, now_seconds};
use minfs_client::proto::metadata::GATEWAY_ITSELF;
use minfs_daemon::record::{Author, Deed, Recorder};
use serde_json::{Map, Value};

pub use self::browser::{Attempt, VIEW};
use self::contact::{Proof, tag_of};
use self::provider::Provider;
use self::rules::Rule;

type Claims = Map<String, Value>;
type Result<T, E = Refusal> = std::result::Result<T, E>;

/// Why somebody does not get in.
#[derive(Debug, Clone, thiserror::Error)]
pub enum Refusal {
    /// The token proves nothing.
    #[error("the token is not valid: {0}")]
    Invalid(String),
    /// It did once.
    #[error("the token has expired")]
    Expired,
    /// It is valid, but gives no user.
    #[error("{0}")]
    Denied(String),
    /// The provider does not answer as it should.
    #[error("the identity provider cannot be used: {0}")]
    Provider(String),
    /// The cluster does not make the user or its key.
    #[error(transparent)]
    Cluster(#[from] minfs_client::Error),
}

/// Somebody who has got in.
#[derive(Debug)]
pub struct SignedIn {
    /// The user in the cluster.
    pub user: String,
    /// The claims `iss` and `sub`.
    pub issuer: String,
    /// See `issuer`.
    pub subject: String,
    /// It has the rights of the rules that have admitted it.
    pub key: TemporaryKey,
}

/// The server at which somebody signs in.
#[derive(Clone, Copy)]
pub struct Door<'a> {
    /// That of a gateway.
    pub client: &'a Client,
    /// The audit log.
    pub record: &'a Recorder,
    /// Where the request comes from.
    pub address: IpAddr,
}

/// The providers of a gateway or a console.
pub struct SignOn {
    /// With a slash at its end.
    console_url: Option<String>,
    providers: Vec<Arc<Provider>>,
}

impl std::fmt::Debug for SignOn {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list()
            .entries(self.providers.iter().map(|it| &it.name))
            .finish()
    }
}

fn text<'c>(claims: &'c Claims, name: &str) -> &'c str {
    claims.get(name).and_then(Value::as_str).unwrap_or_default()
}

impl SignOn {
    /// Reads and checks the operator's file. It asks no provider.
    ///
    /// # Errors
    /// The message names the file and the setting.
    pub fn read(file: &Path) -> Result<Self, String> {
        file::read(file)
    }

    /// The secrets and the files of CAs that cannot be read now. Nobody can sign on with these providers meanwhile.
    pub fn problems(&self) -> Vec<String> {
        let problem = |provider: &Arc<Provider>| {
            let mut secrets = [&provider.client_secret, &provider.token].into_iter().flatten();
            let why = secrets
                .find_map(|it| it.read().err())
                .or(provider.http.client().err())?;
            Some(format!("the provider {} cannot be asked: {why}", provider.name))
        };
        self.providers.iter().filter_map(problem).collect()
    }

    /// `AssumeRoleWithWebIdentity`. `role` chooses among the users that the rules give the token.
    pub fn assume<'a>(
        &'a self,
        door: Door<'a>,
        token: &'a str,
        role: Option<&'a str>,
        lifetime: Duration,
    ) -> BoxFuture<'a, Result<SignedIn>> {
        Box::pin(async move {
            let assumed = async {
                let issuer = verify::claimed_issuer(token)?;
                let provider = self.providers.iter().find(|it| it.issuers().contains(&&*issuer));
                let provider = provider.ok_or_else(|| {
                    Refusal::Invalid(format!(
                        "its issuer {:?} is none of the providers",
                        format!("{issuer:.200}")
                    ))
                })?;
                let token = provider.verify(token, &provider.audiences).await?;
                let proof = Proof {
                    token,
                    with_userinfo: None,
                };
                self.admit(door, provider, &proof, role, (Holder::Program, lifetime))
                    .await
            };
            noted(door, "AssumeRoleWithWebIdentity", assumed.await)
        })
    }

    async fn admit(
        &self,
        door: Door<'_>,
        provider: &Provider,
        proof: &Proof,
        role: Option<&str>,
        (holder, lifetime): (Holder, Duration),
    ) -> Result<SignedIn> {
        let client = door.client.acting_for(GATEWAY_ITSELF).linearizable();
        let is_role = |name: &&str| self.providers.iter().any(|it| it.has_role(name));
        let claims = proof.claims();
        let rule = provider.admitting(claims, role.filter(is_role));
        // Whoever has left a group loses its rights, also if this sign-in is refused.
        let person = meet(
            &client,
            provider,
            proof,
            rule.as_ref().is_ok_and(|rule| rule.user.is_none()),
        )
        .await?;
        let chosen = rule.as_ref().ok().and_then(|rule| rule.user.as_deref());
        let as_shared = meet_shared(&client, provider, proof, chosen).await?;
        let (user, rules) = match (&rule?.user, person) {
            (Some(user), _) => (user.clone(), as_shared),
            (None, Some((user, rules))) => (user, Some(rules)),
            (None, None) => return Err(outdated()),
        };
        if rules.as_ref().is_some_and(|rules| rules.tags.is_empty()) {
            // A user that does not exist has no rules either.
            accounts::existing(&client, &user).await?;
            return Err(outdated());
        }
        let origin = accounts::origin_of(&client, &user).await?;
        Ok(SignedIn {
            user,
            issuer: provider.issuer.clone(),
            subject: text(claims, "sub").to_owned(),
            key: TemporaryKey::with_rules(&origin, holder, lifetime, rules.as_ref()),
        })
    }

    /// For [`ClusterKeys::with_lifetimes`](minfs_client::keys::ClusterKeys::with_lifetimes).
    pub fn lifetimes(&self) -> Vec<(String, Duration)> {
        let set = |it: &Arc<Provider>| Some((it.prefix(), it.keys_last?));
        self.providers.iter().filter_map(set).collect()
    }

    /// Whether people reach the console at this `host[:port]` with HTTPS, as the file says.
    pub fn is_https_at(&self, host: &str) -> bool {
        self.console_url
            .as_ref()
            .is_some_and(|url| url.starts_with(&format!("https://{host}/")))
    }
}

/// Records what a token says about its person. With `is_admitted`, she gets a user if she has none. Returns her user and the rules of
/// the new session.
async fn meet(
    client: &Client,
    provider: &Provider,
    proof: &Proof,
    is_admitted: bool,
) -> Result<Option<(String, Rules)>> {
    if provider.rules.iter().all(|rule| rule.grants.is_none()) {
        return Ok(None);
    }
    let (identity, asked) = (
        provider.identity(proof.claims()),
        provider.user_name(proof.claims()),
    );
    let known = accounts::users_of(client, &identity, asked.as_deref().ok()).await?;
    let contact = provider.contact(proof, None, now_seconds());
    let name = match (asked, &known[..]) {
        // Only a `name_claim` renames a person. A token without it does not.
        (asked, [only]) if asked.is_err() || provider.name_claim.is_none() => Some(only.clone()),
        (Ok(asked), _) => Some(asked),
        (Err(why), _) if is_admitted => return Err(why),
        (Err(_), _) => None,
    };
    for former in known.iter().filter(|known| Some(*known) != name.as_ref()) {
        let contact = if name.is_some() {
            &contact.for_former_name()
        } else {
            &contact
        };
        accounts::record(client, former, contact).await?;
    }
    let Some(name) = name.filter(|name| is_admitted || known.contains(name)) else {
        return Ok(None);
    };
    if !known.contains(&name) {
        accounts::add(client, &name, &identity).await?;
    }
    let rules = accounts::record(client, &name, &contact).await?;
    Ok(Some((name, rules)))
}

fn outdated() -> Refusal {
    let why = "a later token has shown that the rules do not admit its person any more: get a new one";
    Refusal::Denied(why.to_owned())
}

/// Records what a token says about the rules that let its person act as an existing user. Returns the rules of her new session as the
/// user `chosen`. `None`: that session is a workload's, and has all rights of the user until it expires.
async fn meet_shared(
    client: &Client,
    provider: &Provider,
    proof: &Proof,
    chosen: Option<&str>,
) -> Result<Option<Rules>> {
    // People need a client. And nobody loses a subject, so a rule about that alone matters only for keys that the console makes.
    let is_for_people = |rule: &&Rule| {
        let can_be_lost = rule.claims.keys().any(|name| name != "sub" && name != "iss");
        let is_chosen_in_console = proof.with_userinfo.is_some() && rule.user.as_deref() == chosen;
        provider.client_id.is_some() && (can_be_lost || is_chosen_in_console)
    };
    let rules = provider.rules.iter().filter(is_for_people);
    let person = tag_of(&provider.identity(proof.claims()).stable);
    let mut of_chosen = None;
    for user in BTreeSet::from_iter(rules.filter_map(|rule| rule.user.as_deref())) {
        let (contact, is_chosen) = (
            provider.contact(proof, Some(user), now_seconds()),
            Some(user) == chosen,
        );
        let rules = accounts::record_shared(client, user, &person, &contact, is_chosen).await?;
        of_chosen = of_chosen.or(is_chosen.then_some(rules));
    }
    Ok(of_chosen)
}

/// Writes the outcome of a sign-in to the log and to the audit log.
fn noted(door: Door<'_>, operation: &str, outcome: Result<SignedIn>) -> Result<SignedIn> {
    let address = door.address.to_canonical();
    match &outcome {
        Ok(SignedIn {
            user,
            issuer,
            subject,
            ..
        }) => {
            log::info!("{operation}: {subject:?} of {issuer} is {user}, from {address}");
            let deed = Deed {
                operation: operation.to_owned(),
                path: issuer.clone(),
                to: Some(subject.clone()),
            };
            door.record
                .write(&Author::of(Some(user), Some(address)), &deed, "done");
        }
        Err(why) => {
            log::warn!(
                "{operation} from {address} is refused: {}",
                why.to_string().escape_debug()
            );
            door.record
                .turned_away(&Author::of(None, Some(address)), operation, "", why);
        }
    }
    outcome
}
