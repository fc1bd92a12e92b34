//! Temporary keys. None is stored: its id is that of a user's key, its *origin*, a letter for its holder, and its expiry. Its secret is an HMAC of this id
//! under the secret of the origin, which nobody sees. So each gateway knows it, and it ends when the origin is deleted.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crate::NewKey;

const PREFIX: &str = "SSO";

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

impl TemporaryKey {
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
        let seconds = (SystemTime::now() + lifetime)
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default()
            .as_secs();
        let letter = if holder == Holder::Console { 'C' } else { 'P' };
        let id = format!("{}{letter}{seconds:0EXPIRY$}", origin.id);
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
            .filter(|(origin, _)| is_origin(origin))?;
        let (holder, expiry) = match rest
            .split_at_checked(1)
            .filter(|(_, expiry)| expiry.len() == EXPIRY)?
        {
            ("C", expiry) => (Holder::Console, expiry),
            ("P", expiry) => (Holder::Program, expiry),
            _ => return None,
        };
        let has_expired = UNIX_EPOCH + Duration::from_secs(expiry.parse().ok()?) <= SystemTime::now();
        Some(TemporaryId {
            origin,
            holder,
            has_expired,
        })
    }

    pub(super) fn secret(id: &str, of_origin: &str) -> String {
        let key = ring::hmac::Key::new(ring::hmac::HMAC_SHA256, of_origin.as_bytes());
        minfs_security::hex(&ring::hmac::sign(&key, format!("temporary key {id}").as_bytes()).as_ref()[..20])
    }
}
