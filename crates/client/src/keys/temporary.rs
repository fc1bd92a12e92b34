//! Temporary access keys, which are derived from a stored key and never stored themselves.
//!
//! The id of a temporary key consists of the id of a stored key of the user (the *origin*), a letter for its
//! [`Holder`], and its expiry time. Its secret is an HMAC of this id, keyed with the origin's secret, which users never
//! see. Every gateway can therefore compute the secret, and deleting the origin revokes the temporary key.
//!
//! For a person who signed in through single sign-on, the id ends with the name of her session. Such a
//! key can also be *lasting*: it has no expiry time, and works as long as the person keeps signing in.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use minfs_proto::limits::is_membership_key;
use minfs_proto::sign_on::{LASTING_PREFIX, ORIGIN_LENGTH, ORIGIN_PREFIX, is_lasting_origin};
pub use minfs_proto::sign_on::{TAG_LENGTH, is_origin};

use super::membership::VERSION_DIGITS;
use crate::NewKey;

/// The number of digits in the expiry time.
const EXPIRY: usize = 10;

/// Who has the secret of a temporary key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Holder {
    /// An S3 client program holds the secret.
    Program,
    /// Only the console holds the secret, and signs a session cookie with it.
    Console,
}

/// The fields that are encoded in the id of a temporary key.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub struct TemporaryId<'i> {
    /// The id of the stored key from which this key is derived.
    pub origin: &'i str,
    /// Who holds the key's secret.
    pub holder: Holder,
    /// Whether the key has expired according to this machine's clock.
    pub has_expired: bool,
    /// Whether this is a lasting key, which has no expiry time.
    pub is_lasting: bool,
    /// The suffix of the id that encodes the [`Rules`]. It is empty if the key has all rights of its user.
    pub(super) rules: &'i str,
}

/// The end of a key's id, which names its session. In a key of release 0.6.0, it lists the rules that matched when the
/// person signed in. In a later key, both fields together are the id of a recorded sign-in.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Rules {
    /// The oldest version of the person's [`Membership`](super::Membership) that is known to contain these rules.
    pub version: u32,
    /// The tag that identifies each rule.
    pub tags: Vec<String>,
}

impl Rules {
    /// Splits the name of a session. Returns `None` if it is too short.
    pub fn parse(session: &str) -> Option<Rules> {
        let (version, tags) = session.split_at_checked(VERSION_DIGITS)?;
        let tags = tags
            .as_bytes()
            .chunks(TAG_LENGTH)
            .map(|tag| String::from_utf8_lossy(tag).into_owned());
        Some(Rules {
            version: version.parse().unwrap_or(0),
            tags: tags.collect(),
        })
    }
}

impl TemporaryId<'_> {
    /// Returns the rules that restrict this key, or `None` if the key has all rights of its user.
    pub fn rules(&self) -> Option<Rules> {
        Rules::parse(self.rules)
    }

    /// Returns the id of the non-expiring key with the same origin and rules, or `None` if this key has no rules.
    pub fn lasting(&self) -> Option<String> {
        (!self.rules.is_empty()).then(|| format!("{}K{:0EXPIRY$}{}", self.origin, 0, self.rules))
    }
}

/// A key that expires. It is derived from a key of its user, and not stored.
#[derive(Debug, Clone)]
pub struct TemporaryKey {
    /// The key's id and secret.
    pub key: NewKey,
    /// The time at which the key stops working.
    pub expires: SystemTime,
}

/// Whether single sign-on has reserved this id for a key of its own.
pub fn is_of_sign_on(id: &str) -> bool {
    is_lasting_origin(id) || is_origin(id) || is_membership_key(id)
}

impl TemporaryKey {
    /// Generates a non-expiring key with the rules of `session`. Returns the new origin key, which the caller must
    /// store, and the derived key. Returns `None` if `session` has no rules.
    pub fn new_lasting(session: TemporaryId<'_>) -> Option<(NewKey, NewKey)> {
        let mut origin = Self::new_origin();
        origin.id.replace_range(..ORIGIN_PREFIX.len(), LASTING_PREFIX);
        let id = TemporaryId {
            origin: &origin.id,
            ..session
        }
        .lasting()?;
        let secret = Self::secret(&id, &origin.secret);
        Some((origin, NewKey { id, secret }))
    }

    /// Generates a random origin key, from which temporary keys can be derived. See [`is_origin`].
    pub fn new_origin() -> NewKey {
        let NewKey { id, secret } = NewKey::draw();
        NewKey {
            id: format!(
                "{ORIGIN_PREFIX}{}",
                &id[id.len() + ORIGIN_PREFIX.len() - ORIGIN_LENGTH..]
            ),
            secret,
        }
    }

    /// Derives a key from `origin` that expires after `lifetime`, and has all rights of its user.
    pub fn new(origin: &NewKey, holder: Holder, lifetime: Duration) -> Self {
        Self::with_rules(origin, holder, lifetime, None)
    }

    /// Derives a key from `origin` that expires after `lifetime`. If `rules` is given, the key has only the grants of
    /// those rules.
    pub fn with_rules(origin: &NewKey, holder: Holder, lifetime: Duration, rules: Option<&Rules>) -> Self {
        let seconds = (SystemTime::now() + lifetime)
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default()
            .as_secs();
        let letter = if holder == Holder::Console { 'C' } else { 'P' };
        let rules =
            rules.map(|Rules { version, tags }| format!("{version:0VERSION_DIGITS$}{}", tags.concat()));
        let id = format!(
            "{}{letter}{seconds:0EXPIRY$}{}",
            origin.id,
            rules.unwrap_or_default()
        );
        TemporaryKey {
            key: NewKey {
                secret: Self::secret(&id, &origin.secret),
                id,
            },
            expires: UNIX_EPOCH + Duration::from_secs(seconds),
        }
    }

    /// Decodes the id of a temporary key. Returns `None` if `id` is not such an id.
    pub fn parse(id: &str) -> Option<TemporaryId<'_>> {
        let (origin, rest) = id
            .split_at_checked(ORIGIN_LENGTH)
            .filter(|(origin, _)| is_of_sign_on(origin))?;
        let ((letter, expiry), rules) = rest
            .split_at_checked(1 + EXPIRY)
            .and_then(|(it, rules)| Some((it.split_at_checked(1)?, rules)))?;
        let has_rules =
            rules.len() > VERSION_DIGITS && (rules.len() - VERSION_DIGITS).is_multiple_of(TAG_LENGTH);
        let (holder, is_lasting) = match letter {
            _ if !has_rules && !rules.is_empty() => return None,
            "C" => (Holder::Console, false),
            "P" => (Holder::Program, false),
            "K" if has_rules => (Holder::Console, true),
            _ => return None,
        };
        let has_expired = UNIX_EPOCH + Duration::from_secs(expiry.parse().ok()?) <= SystemTime::now();
        Some(TemporaryId {
            origin,
            holder,
            has_expired: has_expired && !is_lasting,
            is_lasting,
            rules,
        })
    }

    pub(super) fn secret(id: &str, of_origin: &str) -> String {
        let key = ring::hmac::Key::new(ring::hmac::HMAC_SHA256, of_origin.as_bytes());
        minfs_security::hex(&ring::hmac::sign(&key, format!("temporary key {id}").as_bytes()).as_ref()[..20])
    }
}
