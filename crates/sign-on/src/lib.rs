//! Single sign-on: exchanges a token from an OpenID Connect provider for a temporary access key.
//!
//! The S3 gateway calls [`SignOn::assume`] for programs. The console calls [`SignOn::begin`] and [`SignOn::finish`] for
//! people. Both ways lead to `SignOn::admit` in this file, so begin reading there.
//!
//! - `file` reads the operator's file of providers and rules.
//! - `provider` fetches a provider's endpoints and signing keys, and `verify` checks a token against those keys.
//! - `rules` and `claims` convert the rules and a token's claims for the MetaServers, which decide about all rights.
//! - `names` derives a person's identity and user name from a token.
//! - `strangers` remembers the refusals that the cluster does not store.
//! - `browser` implements the authorization code flow for the console.
//!
//! Invariants: nobody can sign in unless a rule admits them. No message contains the text of a token. An existing
//! session keeps working without contacting the provider.

mod browser;
mod claims;
mod file;
mod names;
mod provider;
mod rules;
mod strangers;
#[cfg(test)]
mod tests;
mod verify;

use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
pub use minfs_client::keys::is_person;
use minfs_client::keys::{Holder, Rules, TemporaryKey, now_seconds};
use minfs_client::proto::admin::{SetSignOnRulesRequest, SignInRequest, SignOnRules};
use minfs_client::proto::transport::metadata::GATEWAY_ITSELF;
use minfs_client::{Client, Error, NewKey};
use minfs_daemon::observability::record::{AuditEvent, Author, Recorder};
use serde_json::{Map, Value};
use tokio::sync::OnceCell;

pub use self::browser::{Attempt, VIEW};
use self::claims::Proof;
pub use self::names::valid_user_name;
use self::provider::Provider;

/// For how long a link that a person has made in the console can outlive her session.
pub const LINKS_LAST: Duration = Duration::from_hours(30 * 24);

/// How long a gateway waits for the cluster to take its rules, before it reports a problem and tries again later.
const STORED_WITHIN: Duration = Duration::from_secs(3);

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
    Cluster(#[from] Error),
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

/// The identity providers and rules that an S3 gateway or a console uses for single sign-on.
pub struct SignOn {
    /// The public URL of the console, with a trailing slash.
    console_url: Option<String>,
    providers: Vec<Arc<Provider>>,
    /// Is set when the cluster has taken these rules.
    stored: OnceCell<()>,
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
        let read = file::read(file)?;
        if !read.request(false).rules.unwrap_or_default().fit_into_a_request() {
            return Err(format!("{}: the rules take more than 1 MiB", file.display()));
        }
        Ok(read)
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

    /// Makes these rules those of the cluster. After that has succeeded once, only checks that they still are. Returns
    /// a message for the operator if they are not in force.
    pub async fn enforce(&self, client: &Client) -> Option<String> {
        let client = client.acting_for(GATEWAY_ITSELF).with_timeout(STORED_WITHIN);
        if !self.stored.initialized() {
            let why = self.store(&client).await.err()?;
            return Some(format!("the rules of --sign-on are not in force yet: {why}"));
        }
        let differ = client.set_sign_on_rules(self.request(true)).await.ok()?;
        differ.then(|| "the rules of --sign-on are not in force, because the cluster has got other rules since this start: start all gateways and consoles with the same file".to_owned())
    }

    /// Deletes the cluster's rules, if it has any. Then no key of single sign-on works. Returns whether it had rules.
    ///
    /// # Errors
    /// Fails if the cluster is unavailable.
    pub async fn turn_off(client: &Client) -> Result<bool, Error> {
        let client = client.acting_for(GATEWAY_ITSELF).with_timeout(STORED_WITHIN);
        let set = |only_compares| {
            client.set_sign_on_rules(SetSignOnRulesRequest {
                rules: None,
                only_compares,
            })
        };
        Ok(set(true).await? && set(false).await?)
    }

    fn request(&self, only_compares: bool) -> SetSignOnRulesRequest {
        let providers = self.providers.iter().map(|it| it.for_cluster()).collect();
        SetSignOnRulesRequest {
            rules: Some(SignOnRules { providers }),
            only_compares,
        }
    }

    async fn store(&self, client: &Client) -> Result<(), Error> {
        let store = async || client.set_sign_on_rules(self.request(false)).await.map(drop);
        self.stored.get_or_try_init(store).await.copied()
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
        let client = frontend.client.acting_for(GATEWAY_ITSELF);
        self.store(&client).await?;
        let token = provider.verified(proof);
        let stranger = (token.person().to_owned(), token.audience.clone());
        let at = token.order(now_seconds());
        let in_use = match holder {
            Holder::Program => lifetime,
            Holder::Console => lifetime + LINKS_LAST,
        };
        let request = SignInRequest {
            token: Some(token),
            role: role.unwrap_or_default().to_owned(),
            lifetime_s: in_use.as_secs(),
            refused: provider.refusals.latest(&stranger),
        };
        let answer = client.sign_in(request).await.map_err(|error| match error {
            Error::Denied(why) => Refusal::Denied(why),
            other => other.into(),
        })?;
        let claims = proof.claims();
        if answer.is_unrecorded_loss {
            provider.refusals.remember(stranger, at);
        }
        if answer.lacks_name {
            provider.user_name(claims)?;
        }
        let Some(session) = Rules::parse(&answer.session) else {
            return Err(provider.no_rule(claims, &answer.role, &answer.unmet_claims));
        };
        let origin = NewKey {
            id: answer.origin_id,
            secret: answer.origin_secret,
        };
        Ok(SignedIn {
            user: answer.user,
            issuer: provider.issuer.clone(),
            subject: text(claims, "sub").to_owned(),
            key: TemporaryKey::with_rules(&origin, holder, lifetime, Some(&session)),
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
