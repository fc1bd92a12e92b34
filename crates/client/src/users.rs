//! Users, their rights and their keys.

use std::fmt;

use minfs_proto::admin::user_change::Change;
use minfs_proto::admin::{
    AddKeyRequest, ChangeUserRequest, GetKeyRequest, GetKeyResponse, ListUsersRequest, User, UserChange,
};
use minfs_security::Token;

use super::Result;
use super::client::Client;
use super::rpc;

/// A new key of a user. S3 clients call the two parts access key id and secret access key.
#[derive(Clone, PartialEq, Eq)]
pub struct NewKey {
    /// Its public name.
    pub id: String,
    /// Whoever knows it is the user.
    pub secret: String,
}

impl fmt::Debug for NewKey {
    /// Without the secret.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "NewKey({})", self.id)
    }
}

impl NewKey {
    /// Draws a key.
    pub(crate) fn draw() -> Self {
        const LETTERS: &[u8; 32] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZ234567";
        let id = rand::random::<[u8; 18]>().map(|byte| char::from(LETTERS[usize::from(byte % 32)]));
        NewKey {
            id: format!("MF{}", id.iter().collect::<String>()),
            secret: minfs_security::hex(&rand::random::<[u8; 20]>()),
        }
    }
}

impl Client {
    /// Adds, changes or deletes a user.
    ///
    /// # Errors
    /// [`Error::Denied`](super::Error::Denied), [`Error::NotFound`](super::Error::NotFound),
    /// [`Error::AlreadyExists`](super::Error::AlreadyExists), and
    /// [`Error::FailedPrecondition`](super::Error::FailedPrecondition) if nobody could administer the cluster afterwards.
    pub async fn change_user(&self, name: &str, change: Change) -> Result<()> {
        let request = ChangeUserRequest {
            change: Some(UserChange {
                user: name.to_owned(),
                change: Some(change),
            }),
        };
        rpc::change_user(self, request).await.map(drop)
    }

    /// All users. Whoever does not administer the cluster gets only itself.
    ///
    /// # Errors
    /// [`Error::Denied`](super::Error::Denied).
    pub async fn users(&self) -> Result<Vec<User>> {
        rpc::list_users(self, ListUsersRequest {})
            .await
            .map(|answer| answer.users)
    }

    /// Gives a user a new key. Nobody can read its secret later.
    ///
    /// # Errors
    /// Those of [`Self::change_user`].
    pub async fn add_key(&self, user: &str) -> Result<NewKey> {
        let key = NewKey::draw();
        self.import_key(user, &key).await.map(|()| key)
    }

    /// Gives a user a key that the caller has chosen.
    ///
    /// # Errors
    /// Those of [`Self::change_user`].
    pub async fn import_key(&self, user: &str, key: &NewKey) -> Result<()> {
        let request = AddKeyRequest {
            user: user.to_owned(),
            id: key.id.clone(),
            secret: key.secret.clone(),
        };
        rpc::add_key(self, request).await.map(drop)
    }

    /// A token with all rights of `user`, and the id of the new key behind it: who deletes the key ends the token, and
    /// all that were made from it.
    ///
    /// # Errors
    /// Those of [`Self::change_user`].
    pub async fn add_token(&self, user: &str) -> Result<(Token, String)> {
        let NewKey { id, secret } = self.add_key(user).await?;
        Ok((Token::new(user, &id, &secret), id))
    }

    /// The user and the secret of a key. Only for gateways: they verify the signatures of their clients with it.
    ///
    /// # Errors
    /// [`Error::NotFound`](super::Error::NotFound), and [`Error::Denied`](super::Error::Denied) for everybody else.
    pub async fn key(&self, id: &str) -> Result<GetKeyResponse> {
        let request = GetKeyRequest { id: id.to_owned() };
        rpc::get_key(self, request).await
    }
}
