//! Who sends a request.
//!
//! Invariant: a request has one identity. Its key is looked up once, and the user is the one whose secret verified the signature.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use s3s::auth::{Credentials, S3Auth, SecretKey};
use s3s::{S3Error, S3Result, s3_error};

use crate::store::error::StoreError;
use minfs_client::keys::Keys;

/// The sender of one request. Clones share what is known.
#[derive(Clone)]
pub(crate) struct Caller(Arc<Known>);

struct Known {
    keys: Arc<dyn Keys>,
    /// The owner of the access key that the request names.
    user: OnceLock<String>,
    is_proven: AtomicBool,
    body_failure: Mutex<Option<S3Error>>,
}

fn not_signed() -> S3Error {
    s3_error!(AccessDenied, "the request is not signed")
}

impl Caller {
    pub(crate) fn new(keys: Arc<dyn Keys>) -> Self {
        Self(Arc::new(Known {
            keys,
            user: OnceLock::new(),
            is_proven: AtomicBool::new(false),
            body_failure: Mutex::default(),
        }))
    }

    /// The user who has signed the request. s3s gives `credentials` only for a signature that it has verified.
    pub(crate) fn verified(&self, credentials: Option<&Credentials>) -> S3Result<String> {
        credentials.ok_or_else(not_signed)?;
        self.0.is_proven.store(true, Ordering::Relaxed);
        self.claimed().map(str::to_owned)
    }

    /// The user whose key the request names.
    pub(crate) fn claimed(&self) -> S3Result<&str> {
        self.0.user.get().map(String::as_str).ok_or_else(not_signed)
    }

    /// Whether the signature was that of [`Self::claimed`].
    pub(crate) fn is_proven(&self) -> bool {
        self.0.is_proven.load(Ordering::Relaxed)
    }

    /// Notes why the body is refused, and returns an error for its stream. s3s keeps only the text of such an error.
    pub(crate) fn refuse_body(&self, failure: S3Error) -> std::io::Error {
        *self.0.body_failure.lock().unwrap_or_else(PoisonError::into_inner) = Some(failure);
        std::io::Error::other("the body is refused")
    }

    /// What [`Self::refuse_body`] has noted.
    pub(crate) fn body_failure(&self) -> Option<S3Error> {
        self.0
            .body_failure
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .take()
    }
}

#[async_trait::async_trait]
impl S3Auth for Caller {
    async fn get_secret_key(&self, access_key: &str) -> S3Result<SecretKey> {
        let Some(key) = self.0.keys.find(access_key).await.map_err(StoreError::from)? else {
            return Err(s3_error!(InvalidAccessKeyId, "the access key does not exist"));
        };
        let twice = |_| s3_error!(AccessDenied, "the request has more than one signature");
        self.0.user.set(key.user).map_err(twice)?;
        Ok(key.secret.into())
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use futures::future::BoxFuture;

    use super::*;
    use minfs_client::keys::Key;

    /// A key id that belongs to another user at each lookup.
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
        let (first, second) = (Caller::new(keys.clone()), Caller::new(keys));
        let credentials = Credentials {
            access_key: "id".to_owned(),
            secret_key: first.get_secret_key("id").await.unwrap(),
        };
        second.get_secret_key("id").await.unwrap();
        assert_eq!(first.verified(Some(&credentials)).unwrap(), "anna");
        assert!(second.verified(None).is_err() && !second.is_proven());
    }
}
