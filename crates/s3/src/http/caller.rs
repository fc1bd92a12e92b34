//! Identifies the user who sends a request.
//!
//! Invariant: a request has exactly one identity. The access key is looked up only once, so the request always runs as
//! the user whose secret verified the signature.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use http::{HeaderMap, StatusCode};
use minfs_client::keys::{Keys, ScopedKey, TemporaryKey};
use minfs_client::proto::transport::metadata::ANONYMOUS;
use s3s::auth::{Credentials, S3Auth, SecretKey};
use s3s::{S3Error, S3Result, s3_error};

use crate::handlers::access::facts::Peer;
use crate::handlers::errors::custom_error;
use crate::store::error::StoreError;
use crate::store::session::Scope;

/// The session token of every temporary key, because SDKs require one. The key alone authenticates the user.
pub(crate) const SESSION_TOKEN: &str = "minfs";

/// The sender of one request. All clones share the same state.
#[derive(Clone)]
pub(crate) struct Caller(Arc<CallerState>);

struct CallerState {
    keys: Arc<dyn Keys>,
    peer: Peer,
    /// The access key that the request names, and its id.
    key: OnceLock<(String, ScopedKey)>,
    is_proven: AtomicBool,
    body_failure: Mutex<Option<S3Error>>,
}

impl Caller {
    pub(crate) fn new(keys: Arc<dyn Keys>, peer: Peer) -> Self {
        Self(Arc::new(CallerState {
            keys,
            peer,
            key: OnceLock::new(),
            is_proven: AtomicBool::new(false),
            body_failure: Mutex::default(),
        }))
    }

    pub(crate) fn peer(&self) -> Peer {
        self.0.peer
    }

    /// Returns the user who has signed the request, or [`ANONYMOUS`] for an unsigned request. There are
    /// `credentials` only after the signature has been verified.
    pub(crate) fn verified(&self, credentials: Option<&Credentials>) -> S3Result<String> {
        match (credentials, self.claimed()) {
            (Some(_), Some(user)) => {
                self.0.is_proven.store(true, Ordering::Relaxed);
                // Refuse a key without any rights here. Otherwise a bucket policy that names the user would still give
                // it access.
                if self.scope().is_some_and(|grants| grants.is_empty()) {
                    Err(s3_error!(
                        AccessDenied,
                        "the rules of single sign-on that gave this key do not admit its person any more"
                    ))
                } else {
                    Ok(user.to_owned())
                }
            }
            (None, None) => Ok(ANONYMOUS.to_owned()),
            _ => Err(s3_error!(AccessDenied, "the signature is not verified")),
        }
    }

    /// Refuses a session token that was not issued with the request's access key. The sender may believe that the token
    /// narrows the key's rights, so it must not be ignored.
    pub(crate) fn check_token(&self, headers: &HeaderMap) -> S3Result<()> {
        let Some((id, _)) = self.0.key.get() else {
            return Ok(());
        };
        let is_temporary = TemporaryKey::parse(id).is_some_and(|id| !id.is_lasting);
        // SDKs send an empty header for an empty argument.
        let mut tokens = headers.get_all("x-amz-security-token").iter();
        if tokens.all(|token| token.is_empty() || is_temporary && token == SESSION_TOKEN) {
            return Ok(());
        }
        let why = if is_temporary {
            "the session token does not belong to this temporary key"
        } else {
            "this access key is not temporary, so it has no session token: unset AWS_SESSION_TOKEN"
        };
        Err(custom_error("InvalidTokenId", StatusCode::FORBIDDEN, why))
    }

    /// Returns the user whose access key the request names. The signature may not have been verified yet.
    pub(crate) fn claimed(&self) -> Option<&str> {
        self.0.key.get().map(|(_, key)| key.user.as_str())
    }

    /// Returns the rights to which the access key is restricted, or `None` if the key has all rights of its user.
    pub(crate) fn scope(&self) -> Scope {
        self.0.key.get().and_then(|(_, key)| key.scope.clone())
    }

    /// Returns whether the signature has proved that the request comes from the user in [`Self::claimed`].
    pub(crate) fn is_proven(&self) -> bool {
        self.0.is_proven.load(Ordering::Relaxed)
    }

    /// Saves the reason for refusing the body, and returns a generic error for the body's stream. The reason must be
    /// saved here, because s3s keeps only the text of a stream error.
    pub(crate) fn refuse_body(&self, failure: S3Error) -> std::io::Error {
        *self.0.body_failure.lock().unwrap_or_else(PoisonError::into_inner) = Some(failure);
        std::io::Error::other("the body is refused")
    }

    /// Takes the error that [`Self::refuse_body`] has saved, if any.
    pub(crate) fn body_failure(&self) -> Option<S3Error> {
        self.0
            .body_failure
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .take()
    }

    /// Returns the secret of the access key that the request names.
    pub(crate) async fn secret_key(&self, access_key: &str) -> S3Result<SecretKey> {
        if self.0.key.get().is_none()
            && let Some(key) = self
                .0
                .keys
                .find_scoped(access_key)
                .await
                .map_err(StoreError::from)?
        {
            self.0.key.get_or_init(|| (access_key.to_owned(), key));
        }
        match self.0.key.get() {
            Some((id, key)) if id == access_key => Ok(key.secret.clone().into()),
            Some(_) => Err(s3_error!(AccessDenied, "the request has more than one signature")),
            None if TemporaryKey::parse(access_key).is_some_and(|id| id.has_expired) => {
                Err(s3_error!(ExpiredToken, "the temporary key has expired"))
            }
            None if TemporaryKey::parse(access_key).is_some_and(|id| id.is_lasting) => Err(s3_error!(
                InvalidAccessKeyId,
                "the access key was deleted, or its person must sign in to the console again"
            )),
            None => Err(s3_error!(InvalidAccessKeyId, "the access key does not exist")),
        }
    }
}

#[async_trait::async_trait]
impl S3Auth for Caller {
    async fn get_secret_key(&self, access_key: &str) -> S3Result<SecretKey> {
        self.secret_key(access_key).await
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use futures::future::BoxFuture;
    use minfs_client::keys::Key;

    use super::*;

    /// A key store in which the same key id belongs to a different user at each lookup.
    struct Changing(Mutex<Vec<&'static str>>);

    impl Keys for Changing {
        fn find<'k>(&'k self, _: &'k str) -> BoxFuture<'k, minfs_client::Result<Option<Key>>> {
            let key = self.0.lock().unwrap().pop().map(|user| Key {
                secret: format!("secret of {user}"),
                user: user.to_owned(),
            });
            async { Ok(key) }.boxed()
        }
    }

    #[tokio::test]
    async fn the_user_is_the_owner_of_the_secret_that_verified_the_request() {
        let keys = Arc::new(Changing(Mutex::new(vec!["bob", "anna"])));
        let first = Caller::new(keys.clone(), Peer::default());
        let second = Caller::new(keys, Peer::default());
        let credentials = Credentials {
            access_key: "id".to_owned(),
            secret_key: first.secret_key("id").await.unwrap(),
        };
        second.secret_key("id").await.unwrap();
        assert_eq!(first.verified(Some(&credentials)).unwrap(), "anna");
        assert!(second.verified(None).is_err() && !second.is_proven());
    }
}
