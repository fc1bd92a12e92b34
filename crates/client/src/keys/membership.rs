//! A person's *membership*, in which release 0.6.0 records the sign-on rules that her latest tokens matched. The
//! MetaServers read it for the keys of that release. Nothing writes it.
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
pub use minfs_proto::sign_on::PERSON_GROUPS;
use ring::digest::{SHA256, digest};
use serde::Deserialize;

use crate::grants::Grants;

/// The number of digits with which key ids encode the version of a membership.
pub(super) const VERSION_DIGITS: usize = 8;

/// Returns whether single sign-on created this user.
pub fn is_person(user: &User) -> bool {
    user.groups.starts_with(&PERSON_GROUPS)
}

/// The single sign-on record of one person: the rules that match, and the last sign-in. The field names are stored as
/// JSON, so they must not change.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct Membership {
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
    pub people: BTreeMap<String, Membership>,
}

/// The result of testing a person's newest token against one single sign-on rule.
#[derive(Debug, Clone, PartialEq, Deserialize)]
pub struct Verdict {
    /// When the identity provider issued the token that was tested against the rule, in Unix seconds.
    pub at: u64,
    /// When a token last showed that the rule had stopped matching the person, in Unix seconds, or 0 if that never
    /// happened.
    #[serde(default)]
    pub lost: u64,
    /// The grants that the rule gives, or `None` if the rule does not match the person.
    pub grants: Option<Grants>,
}

/// The present time in Unix seconds.
pub fn now_seconds() -> u64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default()
        .as_secs()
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

    /// Returns the grants that the person currently has from all rules together.
    pub fn all_grants(&self) -> Grants {
        self.rules
            .values()
            .filter_map(|verdict| verdict.grants.as_ref())
            .collect()
    }
}
