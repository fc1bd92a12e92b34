//! Temporary keys. None is stored: its id is that of a user's key, its *origin*, a letter for its holder, and its expiry. Its secret is an HMAC of this id
//! under the secret of the origin, which nobody sees. So each gateway knows it, and it ends when the origin is deleted.
//!
//! The id of a person's key goes on with the [`Rules`] that have admitted it. Such a key can also be *lasting*: it has no expiry, and
//! works as long as the person keeps signing in.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use minfs_proto::limits::is_membership_key;

use super::membership::VERSION_DIGITS;
use crate::NewKey;

/// How the id of an origin begins: the one of a user's sessions, and that of one lasting key.
const PREFIX: &str = "SSO";
const OF_LASTING: &str = "SSK";

/// The characters of the tag of a rule.
pub const TAG_LENGTH: usize = 8;

/// The length of the id of an origin, and the digits of the expiry.
const ORIGIN: usize = 21;
const EXPIRY: usize = 10;

/// Who has the secret of a temporary key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Holder {
    /// A client of S3.
    Program,
    /// Only the console, which signs a cookie with it.
    Console,
}

/// What the id of a temporary key says.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub struct TemporaryId<'i> {
    /// The id of its origin.
    pub origin: &'i str,
    /// See [`Holder`].
    pub holder: Holder,
    /// By the clock of this machine.
    pub has_expired: bool,
    /// Whether it has no expiry.
    pub is_lasting: bool,
    /// The end of the id, with its [`Rules`]. Empty: the key has all rights of its user.
    rules: &'i str,
}

/// The rules of single sign-on that have admitted a session.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Rules {
    /// The first version of the person's [`Membership`](super::Membership) that is known to have them.
    pub version: u32,
    /// One for each rule.
    pub tags: Vec<String>,
}

impl TemporaryId<'_> {
    /// `None`: the key has all rights of its user.
    pub fn rules(&self) -> Option<Rules> {
        let (version, tags) = self.rules.split_at_checked(VERSION_DIGITS)?;
        let tags = tags
            .as_bytes()
            .chunks(TAG_LENGTH)
            .map(|tag| String::from_utf8_lossy(tag).into_owned());
        Some(Rules {
            version: version.parse().unwrap_or(0),
            tags: tags.collect(),
        })
    }

    /// The id of the lasting key with the same origin and rules. `None`: it has no rules.
    pub fn lasting(&self) -> Option<String> {
        (!self.rules.is_empty()).then(|| format!("{}K{:0EXPIRY$}{}", self.origin, 0, self.rules))
    }
}

/// A key that expires. It is derived from a key of its user, and not stored.
#[derive(Debug, Clone)]
pub struct TemporaryKey {
    /// Its id and its secret.
    pub key: NewKey,
    /// The first time at which it does not work.
    pub expires: SystemTime,
}

/// Whether this is the id of a key that exists only for temporary ones.
pub fn is_origin(id: &str) -> bool {
    id.len() == ORIGIN && id.starts_with(PREFIX)
}

/// Whether single sign-on has reserved this id for a key of its own.
pub fn is_of_sign_on(id: &str) -> bool {
    id.len() == ORIGIN && id.starts_with(OF_LASTING) || is_origin(id) || is_membership_key(id)
}

impl TemporaryKey {
    /// Draws a lasting key with the rules of `session`. Returns the origin that must be stored for it, and the key itself. `None`: the
    /// session has no rules.
    pub fn new_lasting(session: TemporaryId<'_>) -> Option<(NewKey, NewKey)> {
        let mut origin = Self::new_origin();
        origin.id.replace_range(..PREFIX.len(), OF_LASTING);
        let id = TemporaryId {
            origin: &origin.id,
            ..session
        }
        .lasting()?;
        let secret = Self::secret(&id, &origin.secret);
        Some((origin, NewKey { id, secret }))
    }

    /// Draws a key for which [`is_origin`] holds.
    pub fn new_origin() -> NewKey {
        let NewKey { id, secret } = NewKey::draw();
        NewKey {
            id: format!("{PREFIX}{}", &id[id.len() + PREFIX.len() - ORIGIN..]),
            secret,
        }
    }

    /// One that works from now on for `lifetime`.
    pub fn new(origin: &NewKey, holder: Holder, lifetime: Duration) -> Self {
        Self::with_rules(origin, holder, lifetime, None)
    }

    /// One that works from now on for `lifetime`, with the grants of `rules` alone.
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

    /// `None`: it is the id of no temporary key.
    pub fn parse(id: &str) -> Option<TemporaryId<'_>> {
        let (origin, rest) = id
            .split_at_checked(ORIGIN)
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
