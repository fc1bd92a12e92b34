//! Looks up the secret and the user of an access key. The S3 gateway and the console use this module to authenticate
//! the users on whose behalf they act.
//!
//! Begin with the trait [`Keys`], and with [`ClusterKeys`], which asks the MetaServers. The submodules `temporary` and
//! `membership` implement temporary keys and the sign-on records of release 0.6.0.

mod membership;
mod temporary;

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use futures::FutureExt;
use futures::future::BoxFuture;
use minfs_input::{home, text_file};
use minfs_proto::admin::{CheckKeyRequest, CheckKeyResponse};

pub use self::membership::{Membership, PERSON_GROUPS, Verdict, is_person, now_seconds};
pub use self::temporary::{Holder, Rules, TAG_LENGTH, TemporaryId, TemporaryKey, is_of_sign_on, is_origin};
use crate::grants::Grants;
use crate::{Client, Error, rpc};

/// An access key.
#[derive(Clone, PartialEq, Eq)]
pub struct Key {
    /// The secret with which requests are signed.
    pub secret: String,
    /// The user that the key belongs to. The MetaServers check this user's rights, and the history records this user as
    /// the author of changes.
    pub user: String,
}

impl std::fmt::Debug for Key {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Key")
            .field("user", &self.user)
            .finish_non_exhaustive()
    }
}

/// An access key, and which of its user's rights it has.
#[derive(Debug, Clone)]
pub struct ScopedKey {
    /// The key's secret and user.
    pub key: Key,
    /// The grants that restrict the key, to be passed to [`Client::within`]. With `None`, the key has all rights of its
    /// user.
    pub scope: Option<Arc<Grants>>,
}

impl From<Key> for ScopedKey {
    fn from(key: Key) -> Self {
        ScopedKey { key, scope: None }
    }
}

impl std::ops::Deref for ScopedKey {
    type Target = Key;

    fn deref(&self) -> &Key {
        &self.key
    }
}

/// A source of access keys. Every request looks up its key, so an implementation should cache expensive lookups.
pub trait Keys: Send + Sync {
    /// Looks up a key that has all rights of its user. Returns `None` if the key is unknown or restricted.
    fn find<'k>(&'k self, access_key: &'k str) -> BoxFuture<'k, crate::Result<Option<Key>>>;

    /// Looks up any key, including a single sign-on key that has only some of its user's rights.
    fn find_scoped<'k>(&'k self, access_key: &'k str) -> BoxFuture<'k, crate::Result<Option<ScopedKey>>> {
        self.find(access_key)
            .map(|found| Ok(found?.map(ScopedKey::from)))
            .boxed()
    }
}

/// A single access key.
#[derive(Debug, Clone)]
pub struct OneKey {
    access_key: String,
    key: Key,
}

/// The environment variables with an access key and its secret.
pub const VARIABLES: [&str; 2] = ["MINFS_ACCESS_KEY", "MINFS_SECRET_KEY"];

/// The environment variables that MinIO uses for an access key and its secret.
pub const MINIO_VARIABLES: [&str; 2] = ["MINIO_ROOT_USER", "MINIO_ROOT_PASSWORD"];

/// The credentials that the owner of an access key holds: the key's id and its secret.
#[derive(Clone, PartialEq, Eq)]
pub struct AccessKey {
    /// The access key id.
    pub id: String,
    /// The secret with which requests are signed.
    pub secret: String,
}

impl std::fmt::Debug for AccessKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("AccessKey")
            .field("id", &self.id)
            .finish_non_exhaustive()
    }
}

impl AccessKey {
    /// Reads a key from the environment variables named `id` and `secret`, or returns `None` if neither is set. Each
    /// value may instead be in a file whose path is in the same variable name with the suffix `_FILE`.
    ///
    /// # Errors
    /// Fails if only one of the two variables is set, or if a file is empty or unreadable.
    pub fn from_variables([id, secret]: [&str; 2]) -> Result<Option<Self>, String> {
        match (variable(id)?, variable(secret)?) {
            (Some(id), Some(secret)) => Ok(Some(Self { id, secret })),
            (None, None) => Ok(None),
            (Some(_), None) | (None, Some(_)) => Err(format!("set both {id} and {secret}, or none of them")),
        }
    }

    /// Checks that S3 clients can sign requests with this key. `source` names where the id comes from.
    ///
    /// # Errors
    /// Fails if the id has a slash, which ends the id in a signature, or a character that no HTTP header can carry.
    pub fn check_id(&self, source: &str) -> Result<(), String> {
        let is_unusable = |c: &char| *c == '/' || !c.is_ascii() || c.is_ascii_control();
        match self.id.chars().find(is_unusable) {
            Some(c) => Err(format!(
                "the id of the key contains {c:?}, with which no S3 request can be signed: choose another id ({source})"
            )),
            None => Ok(()),
        }
    }

    /// Parses the first key in an AWS credentials file, or a text that consists of only the id and the secret.
    ///
    /// # Errors
    /// Fails if the id or the secret is missing. The message names the missing setting.
    pub fn from_text(text: &str) -> Result<Self, String> {
        let value = |name: &str| {
            let mut settings = text.lines().filter_map(|line| line.split_once('='));
            let found = settings.find(|(key, _)| key.trim().eq_ignore_ascii_case(name));
            found
                .map(|(_, value)| value.trim())
                .ok_or_else(|| format!("{name} is missing"))
        };
        let (id, secret) = match text.split_whitespace().collect::<Vec<_>>()[..] {
            [id, secret] if !id.contains(['=', '[']) => (id, secret),
            _ => (value("aws_access_key_id")?, value("aws_secret_access_key")?),
        };
        Ok(Self {
            id: id.to_owned(),
            secret: secret.to_owned(),
        })
    }
}

fn variable(name: &str) -> Result<Option<String>, String> {
    let read = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
    match (read(name), read(&format!("{name}_FILE"))) {
        (None, Some(file)) => match text_file::read(&home::expand(&file)) {
            Ok(text) if text.trim().is_empty() => Err(format!("{file} is empty ({name}_FILE)")),
            Ok(text) => Ok(Some(text.trim().to_owned())),
            Err(error) => Err(format!("{file}: {error} ({name}_FILE)")),
        },
        (value, _) => Ok(value),
    }
}

impl OneKey {
    /// Creates a key whose requests run as `user`.
    pub fn new(access_key: &str, secret: &str, user: &str) -> Self {
        Self {
            access_key: access_key.to_owned(),
            key: Key {
                secret: secret.to_owned(),
                user: user.to_owned(),
            },
        }
    }

    /// Reads the key from the environment variables [`VARIABLES`], and uses the key's id as the user name. Returns
    /// `None` if either variable is missing or empty.
    pub fn from_environment() -> Option<Self> {
        let AccessKey { id, secret } = AccessKey::from_variables(VARIABLES).ok()??;
        Some(Self::new(&id, &secret, &id))
    }
}

impl Keys for OneKey {
    fn find<'k>(&'k self, access_key: &'k str) -> BoxFuture<'k, crate::Result<Option<Key>>> {
        let found = (access_key == self.access_key).then(|| self.key.clone());
        async { Ok(found) }.boxed()
    }
}

/// Looks up the keys of the cluster's users (created by `minfs user key`), their temporary keys, and any locally
/// configured keys. The MetaServers reveal secrets only to gateways that have a certificate or run in the same process.
pub struct ClusterKeys {
    client: Client,
    own: Vec<OneKey>,
    known: Mutex<HashMap<String, (Instant, ScopedKey)>>,
    /// How long keys stay valid after a sign-in, by prefix of the user name. Set by [`Self::with_lifetimes`].
    lifetimes: Vec<(String, Duration)>,
}

/// The default time for which a person's long-lived keys and links stay valid after that person's last single sign-on.
pub const KEYS_LAST: Duration = Duration::from_hours(30 * 24);

/// How long a key is cached, and so how long it may still work after its deletion. The user's rights are still checked
/// on every request.
const KNOWN_FOR: Duration = Duration::from_secs(1);

/// The maximum number of cached keys.
const MAX_KNOWN: usize = 10_000;

impl ClusterKeys {
    /// Creates a lookup that knows the key `first` locally, and asks the MetaServers of `client` for all other keys.
    pub fn new(client: &Client, first: Option<OneKey>) -> Self {
        Self {
            // The MetaServers reveal keys only to a client that acts on behalf of users.
            client: client.acting_for("s3"),
            own: first.into_iter().collect(),
            known: Mutex::default(),
            lifetimes: Vec::new(),
        }
    }

    /// Adds locally configured keys, which the MetaServers do not know.
    pub fn and(mut self, keys: impl IntoIterator<Item = OneKey>) -> Self {
        self.own.extend(keys);
        self
    }

    /// Sets how long keys stay valid after their owner's last single sign-on. Each entry gives the lifetime for the
    /// user names with one prefix, and overrides the provider's setting `keys_last`.
    #[must_use]
    pub fn with_lifetimes(self, lifetimes: Vec<(String, Duration)>) -> Self {
        Self { lifetimes, ..self }
    }

    fn known(&self) -> MutexGuard<'_, HashMap<String, (Instant, ScopedKey)>> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn ask(&self, access_key: &str) -> crate::Result<Option<ScopedKey>> {
        let id = TemporaryKey::parse(access_key);
        if id.is_some_and(|id| id.has_expired) {
            return Ok(None);
        }
        let cached = self.known().get(access_key).cloned();
        if let Some((_, key)) = cached.filter(|(since, _)| since.elapsed() < KNOWN_FOR) {
            return Ok(Some(key));
        }
        let found = match self
            .check(
                id.map_or(access_key, |id| id.origin),
                id.map_or("", |id| id.rules),
            )
            .await
        {
            Ok(found) if !self.has_ended(id, &found) => found,
            // A cluster without authentication denies all key lookups.
            Ok(_) | Err(Error::NotFound(_) | Error::Denied(_)) => return Ok(None),
            Err(failure) => return Err(failure),
        };
        let secret = match id {
            Some(_) => TemporaryKey::secret(access_key, &found.secret),
            None => found.secret,
        };
        let key = ScopedKey {
            key: Key {
                secret,
                user: found.user,
            },
            scope: found.scope.map(|scope| Arc::new(Grants::of_scope(scope))),
        };
        // A key without rights is not cached, so that it works as soon as its person has signed in again.
        if key.scope.as_ref().is_none_or(|scope| !scope.is_empty()) {
            let mut known = self.known();
            if known.len() >= MAX_KNOWN {
                known.clear();
            }
            known.insert(access_key.to_owned(), (Instant::now(), key.clone()));
        }
        Ok(Some(key))
    }

    async fn check(&self, id: &str, session: &str) -> crate::Result<CheckKeyResponse> {
        let request = CheckKeyRequest {
            id: id.to_owned(),
            session: session.to_owned(),
        };
        let client = if session.is_empty() {
            &self.client
        } else {
            &self.client.linearizable()
        };
        rpc::check_key(client, request).await
    }

    /// Returns whether a person's key counts as unknown. A short-lived key of her own user never does, so that the S3
    /// gateway can explain why a request is denied.
    fn has_ended(&self, id: Option<TemporaryId<'_>>, found: &CheckKeyResponse) -> bool {
        let is_lasting = id.is_none_or(|id| id.is_lasting);
        let has_session = id.is_some_and(|id| !id.rules.is_empty());
        let has_no_rights = found.scope.as_ref().is_some_and(|scope| scope.grants.is_empty());
        let overridden = self
            .lifetimes
            .iter()
            .find(|(prefix, _)| prefix.strip_suffix('.') == Some(&found.provider));
        let set = overridden
            .map(|(_, lifetime)| lifetime.as_secs())
            .or(Some(found.keys_last_s).filter(|seconds| *seconds > 0));
        // A key without a session, such as one of release 0.5.0, expires only if the operator has set a lifetime.
        let lifetime = set.or(has_session.then_some(KEYS_LAST.as_secs()));
        let is_over =
            lifetime.is_some_and(|lifetime| now_seconds() > found.signed_in.saturating_add(lifetime));
        has_session && has_no_rights && (is_lasting || found.is_shared) || is_lasting && is_over
    }
}

impl Keys for ClusterKeys {
    fn find<'k>(&'k self, access_key: &'k str) -> BoxFuture<'k, crate::Result<Option<Key>>> {
        // Hide restricted keys: a caller of `find` sees no scope, and would give such a key all rights of its user.
        let whole = |found: ScopedKey| found.scope.is_none().then_some(found.key);
        self.find_scoped(access_key)
            .map(move |found| Ok(found?.and_then(whole)))
            .boxed()
    }

    fn find_scoped<'k>(&'k self, access_key: &'k str) -> BoxFuture<'k, crate::Result<Option<ScopedKey>>> {
        match self.own.iter().find(|own| own.access_key == access_key) {
            Some(own) => own.find_scoped(access_key),
            None => self.ask(access_key).boxed(),
        }
    }
}
