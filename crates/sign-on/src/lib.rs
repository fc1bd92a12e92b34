//! Single sign-on: turns a token of an OpenID Connect provider into a temporary key. The S3 gateway and the console share it.
//!
//! - `file`: the providers and their rules, as the operator writes them
//! - `provider`: what is asked of a provider. `verify`: checks a token
//! - `rules`: whose user a token gets. `accounts`: makes that user, and its key
//! - `browser`: the authorization code flow of the console
//!
//! Invariants: nobody gets in without a rule. No message has the text of a token. A session needs no provider.

mod accounts;
mod browser;
mod file;
mod provider;
mod rules;
mod verify;

use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use futures::future::BoxFuture;
use minfs_client::Client;
use minfs_client::keys::{Holder, TemporaryKey};
use minfs_client::proto::metadata::GATEWAY_ITSELF;
use minfs_daemon::record::{Author, Deed, Recorder};
use serde_json::{Map, Value};

pub use self::accounts::is_person;
pub use self::browser::{Attempt, VIEW};
use self::provider::Provider;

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
    /// It has the rights of the user.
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
    providers: Vec<Provider>,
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
        let problem = |provider: &Provider| {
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
                let provider = self.providers.iter().find(|it| it.issuer == issuer);
                let provider = provider
                    .ok_or_else(|| Refusal::Invalid("its issuer is none of the providers".to_owned()))?;
                let claims = provider.verify(token, &provider.audiences).await?;
                self.admit(door, provider, &claims, role, (Holder::Program, lifetime))
                    .await
            };
            noted(door, "AssumeRoleWithWebIdentity", assumed.await)
        })
    }

    async fn admit(
        &self,
        door: Door<'_>,
        provider: &Provider,
        claims: &Claims,
        role: Option<&str>,
        (holder, lifetime): (Holder, Duration),
    ) -> Result<SignedIn> {
        let client = door.client.acting_for(GATEWAY_ITSELF).linearizable();
        let is_role = |name: &&str| self.providers.iter().any(|it| it.has_role(name));
        let account = provider.account(claims, role.filter(is_role));
        // Whoever has left a group loses its grants, also in running sessions. But a token that says nothing of groups may only
        // lack what `userinfo` has.
        if holder == Holder::Console || provider.decides_grants(claims) {
            accounts::update(&client, &provider.identity(claims), provider.person(claims).ok()).await?;
        }
        let (user, key) = accounts::key_of(&client, &account?).await?;
        Ok(SignedIn {
            user,
            issuer: provider.issuer.clone(),
            subject: text(claims, "sub").to_owned(),
            key: TemporaryKey::new(&key, holder, lifetime),
        })
    }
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
