//! Looks up the secret and the user of an access key. The S3 gateway and the console use this module to authenticate
//! the users on whose behalf they act.
//!
//! Begin with the trait [`Keys`], and with [`ClusterKeys`], which asks the MetaServers. The submodules `temporary` and
//! `membership` implement temporary keys and the records of single sign-on.

mod membership;
mod temporary;

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use futures::FutureExt;
use futures::future::BoxFuture;
use minfs_input::{home, text_file};
use minfs_proto::admin::GetKeyResponse;
use minfs_proto::limits::is_membership_key;
use minfs_proto::metadata::GATEWAY_ITSELF;

pub use self::membership::{Membership, PERSON_GROUPS, Verdict, is_person, now_seconds};
pub use self::temporary::{Holder, Rules, TAG_LENGTH, TemporaryId, TemporaryKey, is_of_sign_on, is_origin};
use crate::grants::Grants;
use crate::{Client, Error};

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
    known: Mutex<HashMap<String, (Instant, Key)>>,
    /// The cached single sign-on records, by user name.
    people: Mutex<HashMap<String, KnownPerson>>,
    /// How long keys stay valid after a sign-in, by prefix of the user name. Set by [`Self::with_lifetimes`].
    lifetimes: Vec<(String, Duration)>,
}

/// When a user's single sign-on record was read, and the record. The record is `None` for a user that does not use
/// single sign-on.
type KnownPerson = (Instant, Option<Arc<Membership>>);

/// The default time for which a person's long-lived keys and links stay valid after that person's last single sign-on.
pub const KEYS_LAST: Duration = Duration::from_secs(30 * 24 * 3600);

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
            people: Mutex::default(),
            lifetimes: Vec::new(),
        }
    }

    /// Adds locally configured keys, which the MetaServers do not know.
    pub fn and(mut self, keys: impl IntoIterator<Item = OneKey>) -> Self {
        self.own.extend(keys);
        self
    }

    /// Sets how long keys stay valid after their owner's last single sign-on. Each entry gives the lifetime for the
    /// user names with one prefix. The lifetime also applies to keys created by release 0.5.0, which otherwise never
    /// expire.
    #[must_use]
    pub fn with_lifetimes(self, lifetimes: Vec<(String, Duration)>) -> Self {
        Self { lifetimes, ..self }
    }

    fn known(&self) -> MutexGuard<'_, HashMap<String, (Instant, Key)>> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn ask(&self, access_key: &str) -> crate::Result<Option<ScopedKey>> {
        let id = TemporaryKey::parse(access_key);
        if id.is_some_and(|id| id.has_expired) {
            return Ok(None);
        }
        let Some(mut key) = self.stored(id.map_or(access_key, |id| id.origin)).await? else {
            return Ok(None);
        };
        if id.is_some() {
            key.secret = TemporaryKey::secret(access_key, &key.secret);
        }
        let rules = id.and_then(|id| id.rules());
        let is_lasting = id.is_none_or(|id| id.is_lasting);
        let set_for = |name: &str| {
            let mut all = self.lifetimes.iter();
            Some(all.find(|(prefix, _)| name.starts_with(prefix))?.1)
        };
        let is_over = |person: &Membership, lifetime: Duration| {
            is_lasting && now_seconds() > person.signed_in.saturating_add(lifetime.as_secs())
        };
        let Some(rules) = rules else {
            // This key has all rights of its user. If the user comes from single sign-on, the key expires only if the
            // operator has set a lifetime.
            let has_ended = match set_for(&key.user).filter(|_| is_lasting) {
                Some(lifetime) => (self.person(&key.user, 0).await?).is_some_and(|it| is_over(&it, lifetime)),
                None => false,
            };
            return Ok((!has_ended).then(|| key.into()));
        };
        let Some(record) = self.person(&key.user, rules.version).await? else {
            return Ok(None);
        };
        let shared = rules.tags.first().and_then(|tag| record.people.get(tag));
        let (person, name) = shared.map_or((&*record, &key.user), |it| (it, &it.identity));
        let scope = person.grants_of(rules.tags.iter().map(String::as_str));
        // If a person has lost all grants, still return a short-lived key, so that the S3 gateway can explain why the
        // request is denied. This does not apply if several people share the user.
        let has_ended = scope.is_empty() && (is_lasting || !record.people.is_empty())
            || is_over(person, set_for(name).unwrap_or(KEYS_LAST));
        let scope = Some(Arc::new(scope));
        Ok((!has_ended).then_some(ScopedKey { key, scope }))
    }

    /// Returns a user's single sign-on record, bypassing the cache if the cached record is older than `version`.
    /// Returns `None` if single sign-on did not create the user and nobody signs in as that user.
    async fn person(&self, name: &str, version: u32) -> crate::Result<Option<Arc<Membership>>> {
        let people = || self.people.lock().unwrap_or_else(PoisonError::into_inner);
        let known = people()
            .get(name)
            .filter(|(since, _)| since.elapsed() < KNOWN_FOR)
            .cloned();
        if let Some((_, person)) = known.filter(|(_, it)| it.as_ref().map_or(0, |it| it.version) >= version) {
            return Ok(person);
        }
        let client = self.client.acting_for(GATEWAY_ITSELF).linearizable();
        let found = Membership::read(&client, name)
            .await?
            .filter(|(user, stored)| is_person(user) || !stored.people.is_empty());
        let person = found.map(|(user, mut membership)| {
            if !is_person(&user) {
                // Single sign-on did not create this user; people only sign in as it. The user's own keys therefore
                // never expire.
                membership.signed_in = u64::MAX;
            } else if membership.signed_in == 0 {
                // Release 0.5.0 did not record sign-ins. Use the creation time of the person's newest key, since
                // creating it required a sign-in.
                let made = user
                    .keys
                    .iter()
                    .filter(|key| !is_membership_key(&key.id))
                    .map(|key| key.since_ms);
                membership.signed_in = made.max().unwrap_or(0).unsigned_abs() / 1000;
            }
            Arc::new(membership)
        });
        let mut people = people();
        if people.len() >= MAX_KNOWN {
            people.clear();
        }
        people.insert(name.to_owned(), (Instant::now(), person.clone()));
        Ok(person)
    }

    async fn stored(&self, access_key: &str) -> crate::Result<Option<Key>> {
        let found = self.known().get(access_key).cloned();
        if let Some((_, key)) = found.filter(|(since, _)| since.elapsed() < KNOWN_FOR) {
            return Ok(Some(key));
        }
        let GetKeyResponse { user, secret } = match self.client.key(access_key).await {
            Ok(found) => found,
            // A cluster without authentication denies all key lookups.
            Err(Error::NotFound(_) | Error::Denied(_)) => return Ok(None),
            Err(failure) => return Err(failure),
        };
        let key = Key { secret, user };
        let mut known = self.known();
        if known.len() >= MAX_KNOWN {
            known.clear();
        }
        known.insert(access_key.to_owned(), (Instant::now(), key.clone()));
        Ok(Some(key))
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
