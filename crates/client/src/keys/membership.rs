//! A person's *membership*, in which release 0.6.0 records the sign-on rules that her latest tokens matched. The
//! MetaServers read it for the keys of that release. The functions that write it remain only for compatibility.
//!
//! The record is the secret of a hidden access key of the user. Each version is a key with the next number in its id.
//!
//! A rule can also let people act as an existing user. The record of such a *shared* user contains a membership for
//! each of those people.

use std::collections::BTreeMap;
use std::time::{SystemTime, UNIX_EPOCH};

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use minfs_proto::admin::User;
use minfs_proto::admin::user_change::Change;
use minfs_proto::limits::{MAX_MEMBERSHIP_BYTES, MEMBERSHIP_KEY};
pub use minfs_proto::sign_on::PERSON_GROUPS;
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};

use crate::grants::Grants;
use crate::{Client, Error, NewKey, Result};

/// The number of digits with which key ids encode the version of a membership.
pub(super) const VERSION_DIGITS: usize = 8;

/// Returns whether single sign-on created this user.
pub fn is_person(user: &User) -> bool {
    user.groups.starts_with(&PERSON_GROUPS)
}

/// The single sign-on record of one person: the rules that match, and the last sign-in. The field names are stored as
/// JSON, so they must not change.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Membership {
    /// The version of the stored record. It is 0 if no record is stored, as for a person who last signed in under
    /// release 0.5.0.
    #[serde(skip)]
    pub version: u32,
    /// The person's identity at the provider. Inside the record of a shared user, this is instead the prefix that the
    /// person's own user name would have.
    pub identity: String,
    /// When the person last signed in with a token that matched a single sign-on rule, in Unix seconds.
    pub signed_in: u64,
    /// The latest result of each rule, by tag. A tag identifies a rule together with the kind of token that was tested
    /// against it.
    pub rules: BTreeMap<String, Verdict>,
    /// The people who act as this shared user, keyed by a tag derived from their identity. That tag is also the first
    /// tag in their temporary keys.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub people: BTreeMap<String, Membership>,
    /// A random value. The record is the secret of a hidden key, and could be guessed without it.
    #[serde(skip_serializing_if = "String::is_empty")]
    nonce: String,
}

/// The result of testing a person's newest token against one single sign-on rule.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Verdict {
    /// When the identity provider issued the token that was tested against the rule, in Unix seconds.
    pub at: u64,
    /// When a token last showed that the rule had stopped matching the person, in Unix seconds, or 0 if that never
    /// happened.
    #[serde(default)]
    pub lost: u64,
    /// The grants that the rule gives, or `None` if the rule does not match the person.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub grants: Option<Grants>,
}

/// The present time in Unix seconds.
pub fn now_seconds() -> u64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default()
        .as_secs()
}

/// Returns the id prefix of a user's hidden membership keys. It contains a hash of the user name, because key ids must
/// be unique in the cluster.
fn prefix_of(user: &User) -> String {
    let hash = digest(&SHA256, user.name.as_bytes());
    format!("{MEMBERSHIP_KEY}{}", minfs_security::hex(&hash.as_ref()[..10]))
}

/// Returns the version number of each membership record stored for `user`, with the id of the hidden access key that
/// contains the record.
fn versions_of(user: &User) -> impl Iterator<Item = (u32, &str)> {
    let prefix = prefix_of(user);
    let keys = user.keys.iter();
    keys.filter_map(move |key| Some((key.id.strip_prefix(&prefix)?.parse().ok()?, &*key.id)))
}

impl Membership {
    /// Decodes the secret of a hidden key.
    #[doc(hidden)]
    pub fn from_secret(secret: &str) -> Option<Membership> {
        serde_json::from_slice(&BASE64.decode(secret).ok()?).ok()
    }

    /// Returns the id of the person with this identity, which consists of an issuer and a subject.
    #[doc(hidden)]
    pub fn person_id(identity: &str) -> String {
        minfs_security::hex(&digest(&SHA256, identity.as_bytes()).as_ref()[..16])
    }

    /// Returns the user `name` and the newest version of its membership, or `None` if the user does not exist. `client`
    /// must be a gateway that acts under its own identity.
    ///
    /// # Errors
    /// Fails if the cluster is unavailable or denies the request.
    pub async fn read(client: &Client, name: &str) -> Result<Option<(User, Membership)>> {
        let mut missed = None;
        loop {
            let Some(user) = client.user(name).await? else {
                return Ok(None);
            };
            let Some((version, id)) = versions_of(&user).max() else {
                return Ok(Some((user, Membership::default())));
            };
            let secret = match client.key(id).await {
                // A newer version has probably just replaced this key, so read again. If the same version is missing
                // twice, the site has lost its `secrets.key`.
                Err(Error::NotFound(_)) if missed.replace(version) != Some(version) => continue,
                Err(Error::NotFound(_)) => String::new(),
                found => found?.secret,
            };
            let stored = Membership::from_secret(&secret);
            return Ok(Some((
                user,
                Membership {
                    version,
                    ..stored.unwrap_or_default()
                },
            )));
        }
    }

    /// Stores this membership as the next version, and deletes the older versions. If a concurrent sign-in has already
    /// stored that version, this membership is silently discarded, so the caller must read the record again.
    ///
    /// # Errors
    /// Fails if the cluster is unavailable or the user has too many keys.
    pub async fn write(mut self, client: &Client, user: &User) -> Result<()> {
        self.nonce = NewKey::draw().secret;
        let json = loop {
            let json =
                serde_json::to_vec(&self).map_err(|error| Error::InvalidArgument(error.to_string()))?;
            // If the record of a shared user is too large, drop the person with the oldest sign-in, who must then sign
            // in again.
            let oldest = self.people.iter().min_by_key(|(_, person)| person.signed_in);
            match oldest.map(|(tag, _)| tag.clone()) {
                Some(tag) if json.len() > MAX_MEMBERSHIP_BYTES / 4 * 3 => drop(self.people.remove(&tag)),
                Some(_) | None => break json,
            }
        };
        let key = NewKey {
            id: format!("{}{:0VERSION_DIGITS$}", prefix_of(user), self.version + 1),
            secret: BASE64.encode(json),
        };
        match client.import_key(&user.name, &key).await {
            Ok(()) | Err(Error::AlreadyExists(_)) => {}
            Err(error) => return Err(error),
        }
        for (_, id) in versions_of(user) {
            match client
                .change_user(&user.name, Change::DeleteKey(id.to_owned()))
                .await
            {
                Ok(()) | Err(Error::NotFound(_)) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Returns the grants that the person currently has from the rules with these `tags`.
    pub fn grants_of<'t>(&self, tags: impl IntoIterator<Item = &'t str>) -> Grants {
        let held = |tag| self.rules.get(tag)?.grants.as_ref();
        tags.into_iter().filter_map(held).collect()
    }

    /// Returns the grants that the person currently has from all rules together.
    pub fn all_grants(&self) -> Grants {
        self.grants_of(self.rules.keys().map(String::as_str))
    }
}
