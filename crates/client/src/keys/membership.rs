//! What the identity provider has last said about a person: which rules of single sign-on admit her, and when she signed in.
//!
//! Each gateway must know that, and it must go when the user is deleted. So it is stored as the secret of a hidden key of the user.
//! A key cannot be changed. A new version is therefore a new key with the next number in its id, and of two sign-ins that write at
//! the same time, only one can add that key.
//!
//! A rule can also let people act as an existing user. The record of such a *shared* user has a membership for each of them.

use std::collections::BTreeMap;
use std::time::{SystemTime, UNIX_EPOCH};

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use minfs_proto::admin::User;
use minfs_proto::admin::user_change::Change;
use minfs_proto::limits::{MAX_MEMBERSHIP_BYTES, MEMBERSHIP_KEY};
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};

use crate::grants::Grants;
use crate::{Client, Error, NewKey, Result};

/// The first groups of a person: `nogroup` for its files, and a mark. This is part of what is stored.
pub const PERSON_GROUPS: [u32; 2] = [65_534, u32::from_be_bytes(*b"oidc")];

/// The digits of a version, in the ids of keys.
pub(super) const VERSION_DIGITS: usize = 8;

/// Whether a sign-in has made this user.
pub fn is_person(user: &User) -> bool {
    user.groups.starts_with(&PERSON_GROUPS)
}

/// The rules of one person. The names of the fields are part of what is stored.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Membership {
    /// 0: none is stored, as for a person of the release 0.5.0.
    #[serde(skip)]
    pub version: u32,
    /// Who the person is at the provider. Inside the record of a shared user, it is the beginning that her own user's name would have.
    pub identity: String,
    /// When a rule has admitted her last, in Unix seconds.
    pub signed_in: u64,
    /// By their tags. A tag stands for a rule together with the kind of token that was tested against it.
    pub rules: BTreeMap<String, Verdict>,
    /// The people who act as this user, by a tag of their identity. It is the first tag of their sessions.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub people: BTreeMap<String, Membership>,
    /// Random. Otherwise somebody could guess the secret of the hidden key.
    #[serde(skip_serializing_if = "String::is_empty")]
    nonce: String,
}

/// What the newest token has said about one rule.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Verdict {
    /// When that token was issued, in Unix seconds.
    pub at: u64,
    /// When a token has last taken the rule away from her, in Unix seconds. 0: never.
    #[serde(default)]
    pub lost: u64,
    /// The grants of the rule. `None`: it does not admit her.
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

/// The ids of keys are unique in the cluster, so they have a hash of the user's name.
fn prefix_of(user: &User) -> String {
    let hash = digest(&SHA256, user.name.as_bytes());
    format!("{MEMBERSHIP_KEY}{}", minfs_security::hex(&hash.as_ref()[..10]))
}

/// The stored versions, each with the id of its key.
fn versions_of(user: &User) -> impl Iterator<Item = (u32, &str)> {
    let prefix = prefix_of(user);
    let keys = user.keys.iter();
    keys.filter_map(move |key| Some((key.id.strip_prefix(&prefix)?.parse().ok()?, &*key.id)))
}

impl Membership {
    /// The user of this name, with the newest version. `client` must be a gateway that acts for itself.
    ///
    /// # Errors
    /// The cluster does not answer.
    pub async fn read(client: &Client, name: &str) -> Result<Option<(User, Membership)>> {
        let mut missed = None;
        loop {
            let Some(user) = client.users().await?.into_iter().find(|user| user.name == name) else {
                return Ok(None);
            };
            let Some((version, id)) = versions_of(&user).max() else {
                return Ok(Some((user, Membership::default())));
            };
            let secret = match client.key(id).await {
                // A newer version has replaced it. If the same one is missed again, the site has lost its `secrets.key`.
                Err(Error::NotFound(_)) if missed.replace(version) != Some(version) => continue,
                Err(Error::NotFound(_)) => String::new(),
                found => found?.secret,
            };
            let stored = BASE64
                .decode(secret)
                .ok()
                .and_then(|json| serde_json::from_slice(&json).ok());
            return Ok(Some((
                user,
                Membership {
                    version,
                    ..stored.unwrap_or_default()
                },
            )));
        }
    }

    /// Stores it as the version after the one that was read with `user`. If another sign-in was faster, nothing happens. So the
    /// caller reads it again.
    ///
    /// # Errors
    /// The cluster does not answer, or the user has too many keys.
    pub async fn write(mut self, client: &Client, user: &User) -> Result<()> {
        self.nonce = NewKey::draw().secret;
        let json = loop {
            let json =
                serde_json::to_vec(&self).map_err(|error| Error::InvalidArgument(error.to_string()))?;
            // If a shared user has too many people, the one who has been away longest must sign in again.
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

    /// What the rules with these tags give her now.
    pub fn grants_of<'t>(&self, tags: impl IntoIterator<Item = &'t str>) -> Grants {
        let held = |tag| self.rules.get(tag)?.grants.as_ref();
        tags.into_iter().filter_map(held).collect()
    }

    /// What all rules together give her.
    pub fn all_grants(&self) -> Grants {
        self.grants_of(self.rules.keys().map(String::as_str))
    }
}
