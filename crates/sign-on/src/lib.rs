//! Single sign-on: exchanges a token from an OpenID Connect provider for a temporary access key.
//!
//! The S3 gateway calls [`SignOn::assume`] for programs. The console calls [`SignOn::begin`] and [`SignOn::finish`] for
//! people. Both ways lead to `SignOn::admit` in this file, so begin reading there.
//!
//! - `file` reads the operator's file of providers and rules.
//! - `provider` fetches a provider's endpoints and signing keys, and `verify` checks a token against those keys.
//! - `rules` matches the claims of a token against the rules.
//! - `names` derives a person's identity and user name from a token.
//! - `contact` works out how a sign-in changes the stored record of the rules that admit a person.
//! - `accounts` creates the user and the key in the cluster.
//! - `browser` implements the authorization code flow for the console.
//!
//! Invariants: nobody can sign in unless a rule admits them. No message contains the text of a token. An existing
//! session keeps working without contacting the provider.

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
use minfs_daemon::record::{AuditEvent, Author, Recorder};
use serde_json::{Map, Value};

pub use self::browser::{Attempt, VIEW};
use self::contact::{Proof, tag_of};
use self::provider::Provider;
use self::rules::Rule;

type Claims = Map<String, Value>;
type Result<T, E = Refusal> = std::result::Result<T, E>;

/// The reason why a sign-in has failed.
#[derive(Debug, Clone, thiserror::Error)]
pub enum Refusal {
    /// The token is malformed, or cannot be verified.
    #[error("the token is not valid: {0}")]
    Invalid(String),
    /// The token has expired.
    #[error("the token has expired")]
    Expired,
    /// The sign-in is not permitted, for example because no rule admits the token.
    #[error("{0}")]
    Denied(String),
    /// The identity provider is unreachable, or its answer is invalid.
    #[error("the identity provider cannot be used: {0}")]
    Provider(String),
    /// The cluster has failed to read or create the user or the key.
    #[error(transparent)]
    Cluster(#[from] minfs_client::Error),
}

/// The result of a successful sign-in.
#[derive(Debug)]
pub struct SignedIn {
    /// The name of the user in the cluster.
    pub user: String,
    /// The issuer of the token (the claim `iss`).
    pub issuer: String,
    /// The subject of the token (the claim `sub`).
    pub subject: String,
    /// The temporary access key, which has the rights of the rules that have admitted the token.
    pub key: TemporaryKey,
}

/// The context of a sign-in, which the S3 gateway or the console supplies.
#[derive(Clone, Copy)]
pub struct SignInServer<'a> {
    /// A cluster client with the rights of a gateway.
    pub client: &'a Client,
    /// The audit log.
    pub record: &'a Recorder,
    /// The IP address from which the request comes.
    pub address: IpAddr,
}

/// An alias of [`SignInServer`], for programs that were written against release 0.5.0 or earlier.
#[doc(hidden)]
pub type Door<'a> = SignInServer<'a>;

/// The identity providers and rules that an S3 gateway or a console uses for single sign-on.
pub struct SignOn {
    /// The public URL of the console, with a trailing slash.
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
    /// Reads and validates the operator's single sign-on file. No provider is contacted.
    ///
    /// # Errors
    /// Fails if the file is unreadable or invalid. The message names the file and the setting.
    pub fn read(file: &Path) -> Result<Self, String> {
        file::read(file)
    }

    /// Returns a message for each provider whose secret or CA file cannot be read at the moment. Until that is fixed,
    /// nobody can sign in through that provider.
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

    /// Exchanges `token` for a temporary key, as `AssumeRoleWithWebIdentity` does. If the rules admit the token as
    /// several users, `role` selects one of them.
    pub fn assume<'a>(
        &'a self,
        frontend: SignInServer<'a>,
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
                self.admit(frontend, provider, &proof, role, Holder::Program, lifetime)
                    .await
            };
            noted(frontend, "AssumeRoleWithWebIdentity", assumed.await)
        })
    }

    async fn admit(
        &self,
        frontend: SignInServer<'_>,
        provider: &Provider,
        proof: &Proof,
        role: Option<&str>,
        holder: Holder,
        lifetime: Duration,
    ) -> Result<SignedIn> {
        let client = frontend.client.acting_for(GATEWAY_ITSELF).linearizable();
        let is_role = |name: &&str| self.providers.iter().any(|it| it.has_role(name));
        let claims = proof.claims();
        let rule = provider.admitting(claims, role.filter(is_role));
        // Record the token's claims even if this sign-in is refused, so that a person who has left a group loses that
        // group's rights.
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
            // The list of rules is also empty if the user does not exist. Report that case with its own error.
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

    /// Returns the user name prefix and the `keys_last` setting of each provider that has one, for
    /// [`ClusterKeys::with_lifetimes`](minfs_client::keys::ClusterKeys::with_lifetimes).
    pub fn lifetimes(&self) -> Vec<(String, Duration)> {
        let set = |it: &Arc<Provider>| Some((it.prefix(), it.keys_last?));
        self.providers.iter().filter_map(set).collect()
    }

    /// Returns whether the configured `console_url` uses HTTPS at this `host[:port]`.
    pub fn is_https_at(&self, host: &str) -> bool {
        self.console_url
            .as_ref()
            .is_some_and(|url| url.starts_with(&format!("https://{host}/")))
    }
}

/// Updates a person's own user from the claims of a token. If `is_admitted` is set and the person has no user yet,
/// creates one. Returns the user's name and the rules of the new session.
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
        // Keep the existing user name, unless `name_claim` is configured and this token contains that claim.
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

/// Updates the record of which shared users a person may act as. A shared user is an existing user that a rule names.
///
/// Returns the rules of the new session as the user `chosen`. Returns `None` if the session belongs to a workload
/// instead of a person. Such a session has all rights of the user until it expires.
async fn meet_shared(
    client: &Client,
    provider: &Provider,
    proof: &Proof,
    chosen: Option<&str>,
) -> Result<Option<Rules>> {
    // Only a provider with a `client_id` signs in people. A person's `sub` and `iss` never change, so a person cannot
    // lose a rule that tests only those claims. Such a rule is recorded only for a sign-in to the console, where the
    // person can create keys.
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
fn noted(frontend: SignInServer<'_>, operation: &str, outcome: Result<SignedIn>) -> Result<SignedIn> {
    let address = frontend.address.to_canonical();
    match &outcome {
        Ok(SignedIn {
            user,
            issuer,
            subject,
            ..
        }) => {
            log::info!("{operation}: {subject:?} of {issuer} is {user}, from {address}");
            let event = AuditEvent {
                operation: operation.to_owned(),
                path: issuer.clone(),
                to: Some(subject.clone()),
            };
            frontend
                .record
                .write(&Author::of(Some(user), Some(address)), &event, "done");
        }
        Err(why) => {
            log::warn!(
                "{operation} from {address} is refused: {}",
                why.to_string().escape_debug()
            );
            frontend
                .record
                .turned_away(&Author::of(None, Some(address)), operation, "", why);
        }
    }
    outcome
}
