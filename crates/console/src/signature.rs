//! Signs session cookies, the anti-forgery tokens of forms, and share links. Each is signed with the secret of the
//! user's access key.
//!
//! So any console of the cluster can verify them without storing anything, and deleting the key invalidates all of
//! them.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use ring::hmac;

/// What a signature is for. The purpose is signed too, so a signature cannot be reused for another purpose.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Purpose {
    Cookie = 1,
    Form = 2,
    Share = 3,
}

/// Creates and verifies signatures with the secret of one access key.
pub(crate) struct Signer(hmac::Key);

impl Signer {
    pub(crate) fn new(secret: &str) -> Self {
        // Derive a key for the console only, because S3 requests and tokens are signed with the same secret.
        let own = hmac::sign(
            &hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes()),
            b"minfs console 1",
        );
        Signer(hmac::Key::new(hmac::HMAC_SHA256, own.as_ref()))
    }

    pub(crate) fn sign(&self, purpose: Purpose, text: &str) -> String {
        BASE64.encode(hmac::sign(&self.0, &[&[purpose as u8], text.as_bytes()].concat()))
    }

    /// Verifies a signature in constant time.
    pub(crate) fn verify(&self, purpose: Purpose, text: &str, signature: &str) -> bool {
        let signed = [&[purpose as u8], text.as_bytes()].concat();
        BASE64
            .decode(signature)
            .is_ok_and(|tag| hmac::verify(&self.0, &signed, &tag).is_ok())
    }
}

/// Compares two secrets in constant time.
pub(crate) fn is_same(secret: &str, guess: &str) -> bool {
    Signer::new(secret).verify(Purpose::Form, "", &Signer::new(guess).sign(Purpose::Form, ""))
}

/// Returns a random string that cannot be guessed.
pub(crate) fn random() -> String {
    BASE64.encode(rand::random::<[u8; 18]>())
}

/// The content of a session cookie.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SessionCookie {
    /// The id of the access key with which the user has signed in.
    pub key: String,
    /// The time at which the session expires, in Unix milliseconds.
    pub until_ms: i64,
    /// Whether pages show the links for administrators. This flag gives no rights: the MetaServers decide what is
    /// allowed.
    pub is_administrator: bool,
    /// The cluster's epoch and a [`random`] string, which tell this session from all others.
    pub id: String,
}

impl SessionCookie {
    pub(crate) fn cookie(&self, signer: &Signer) -> String {
        let text = format!(
            "{}.{}.{}.{}",
            BASE64.encode(&self.key),
            self.until_ms,
            self.is_administrator,
            self.id
        );
        format!("{text}.{}", signer.sign(Purpose::Cookie, &text))
    }

    /// Parses a cookie without verifying it. The caller must verify it with [`Self::is_signed`].
    pub(crate) fn claimed_by(cookie: &str) -> Option<SessionCookie> {
        let mut parts = cookie.split('.');
        Some(SessionCookie {
            key: String::from_utf8(BASE64.decode(parts.next()?).ok()?).ok()?,
            until_ms: parts.next()?.parse().ok()?,
            is_administrator: parts.next()?.parse().ok()?,
            id: parts.next()?.to_owned(),
        })
    }

    pub(crate) fn is_signed(cookie: &str, signer: &Signer) -> bool {
        let parts = cookie.rsplit_once('.');
        parts.is_some_and(|(text, signature)| signer.verify(Purpose::Cookie, text, signature))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cookie_holds_only_whole_and_with_its_secret() {
        let session = SessionCookie {
            key: "a.key; of=anna".to_owned(),
            until_ms: 1234,
            is_administrator: false,
            id: random(),
        };
        let signer = Signer::new("secret");
        let cookie = session.cookie(&signer);
        assert_eq!(SessionCookie::claimed_by(&cookie), Some(session));
        assert!(SessionCookie::is_signed(&cookie, &signer));
        assert!(!SessionCookie::is_signed(&cookie, &Signer::new("secret2")));
        for changed in [
            cookie.replace(".1234.", ".9234."),
            cookie.replace("false", "true"),
        ] {
            assert!(!SessionCookie::is_signed(&changed, &signer));
        }
        let as_link = signer.sign(Purpose::Share, "text");
        assert!(!SessionCookie::is_signed(&format!("text.{as_link}"), &signer));
    }
}
