//! Users, their rights and their keys.

use std::fmt;

use minfs_proto::admin::user_change::Change;
use minfs_proto::admin::{
    AddKeyRequest, ChangeUserRequest, ChangeUserResponse, ConsoleSession, FindUsersRequest,
    FindUsersResponse, GetKeyRequest, GetKeyResponse, KeyLabel, NewUser, SetSignOnRulesRequest,
    SignInRequest, SignInResponse, SignOutRequest, SignOutResponse, User, UserChange,
};
use minfs_security::Token;
use tonic::Code;

use crate::client::Client;
use crate::{Error, Result, rpc};

/// A new key of a user. S3 clients call the two parts access key id and secret access key.
#[derive(Clone, PartialEq, Eq)]
pub struct NewKey {
    /// The access key id, which is not secret.
    pub id: String,
    /// The secret access key. Anyone who knows it can act as the user.
    pub secret: String,
}

impl fmt::Debug for NewKey {
    /// Prints only the id, to keep the secret out of logs.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "NewKey({})", self.id)
    }
}

impl NewKey {
    /// Generates a key with a random id and secret.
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
    /// Sets the label of the key `id` of `user`, which tells people where the key is used. An empty label removes it.
    ///
    /// # Errors
    /// Fails if the key does not exist, the label has more than 100 bytes, or the caller may not manage the user's keys.
    pub async fn label_key(&self, user: &str, id: &str, label: &str) -> Result<()> {
        let label = KeyLabel {
            id: id.to_owned(),
            label: label.to_owned(),
        };
        self.change_user(user, Change::LabelKey(label)).await
    }

    /// Labels a key that was just created, unless `label` is empty. If that fails, deletes the key again, because nobody
    /// would get its secret.
    #[doc(hidden)]
    pub async fn label_new_key(&self, user: &str, id: &str, label: &str) -> Result<()> {
        if label.is_empty() {
            return Ok(());
        }
        let labelled = self.label_key(user, id, label).await;
        if labelled.is_err() {
            self.change_user(user, Change::DeleteKey(id.to_owned())).await?;
        }
        labelled
    }

    /// Adds, changes or deletes a user.
    ///
    /// # Errors
    /// - [`Error::Denied`] if the caller lacks the right for this change.
    /// - [`Error::NotFound`] if the user to change does not exist.
    /// - [`Error::AlreadyExists`] if the user to add exists.
    /// - [`Error::FailedPrecondition`] if nobody could administer the cluster
    ///   afterwards.
    ///
    /// # Examples
    ///
    /// Add a user who may write below `/photos`, and create an access key for S3:
    ///
    /// ```no_run
    /// # async fn example(client: minfs_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// use minfs_client::proto::admin::user_change::Change;
    /// use minfs_client::proto::admin::{Grant, NewUser, Right};
    ///
    /// client.change_user("alice", Change::Add(NewUser::default())).await?;
    /// let grant = Grant { path: "/photos".to_owned(), right: Right::Write.into() };
    /// client.change_user("alice", Change::Grant(grant)).await?;
    /// let key = client.add_key("alice").await?;
    /// println!("the access key id is {}", key.id);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn change_user(&self, name: &str, change: Change) -> Result<()> {
        let request = ChangeUserRequest {
            change: Some(UserChange {
                user: name.to_owned(),
                change: Some(change),
            }),
            ..ChangeUserRequest::default()
        };
        rpc::change_user(self, request).await.map(drop)
    }

    /// Adds a user like [`Self::change_user`], although the policies of the buckets at the paths `replaced_policies` may name
    /// a deleted user with her name. The caller must replace those policies next.
    ///
    /// # Errors
    /// Fails as [`Self::change_user`] does.
    pub async fn add_user_despite(
        &self,
        name: &str,
        new: NewUser,
        replaced_policies: Vec<String>,
    ) -> Result<()> {
        let request = ChangeUserRequest {
            change: Some(UserChange {
                user: name.to_owned(),
                change: Some(Change::Add(new)),
            }),
            replaced_policies,
            ..ChangeUserRequest::default()
        };
        rpc::change_user(self, request).await.map(drop)
    }

    /// Deletes the user `name`, and tells which other people of single sign-on that name means. `typed_name` is
    /// `PROVIDER.PERSON` as the provider spells it, which need not be a valid name of a user.
    ///
    /// # Errors
    /// Fails as [`Self::change_user`] does.
    pub async fn delete_user(&self, name: &str, typed_name: &str) -> Result<ChangeUserResponse> {
        let request = ChangeUserRequest {
            change: Some(UserChange {
                user: name.to_owned(),
                change: Some(Change::Delete(true)),
            }),
            typed_name: typed_name.to_owned(),
            ..ChangeUserRequest::default()
        };
        rpc::change_user(self, request).await
    }

    /// Lists all users. A caller who is not an administrator of the cluster sees only its own user.
    ///
    /// # Errors
    /// Returns [`Error::Denied`] if the servers do not accept the caller's credentials.
    pub async fn users(&self) -> Result<Vec<User>> {
        let mut users = Vec::<User>::new();
        loop {
            let page = self
                .page_of_users(users.last().map_or("", |last| &last.name), u32::MAX)
                .await?;
            users.extend(page.users);
            if !page.has_more {
                return Ok(users);
            }
        }
    }

    /// Returns up to `limit` of the users whose names come after `after`. A page has at most 1,000 users.
    ///
    /// # Errors
    /// Fails as [`Self::users`] does.
    pub async fn page_of_users(&self, after: &str, limit: u32) -> Result<FindUsersResponse> {
        self.find_users(FindUsersRequest {
            after: after.to_owned(),
            limit,
            ..FindUsersRequest::default()
        })
        .await
    }

    /// Returns the user `name`, or `None` if there is none or the caller may not see it.
    ///
    /// # Errors
    /// Fails as [`Self::users`] does.
    pub async fn user(&self, name: &str) -> Result<Option<User>> {
        let request = FindUsersRequest {
            names: vec![name.to_owned()],
            ..FindUsersRequest::default()
        };
        Ok(self.find_users(request).await?.users.pop())
    }

    /// Finds users by name or uid, or explains the rights of one. The cost does not grow with the number of users.
    ///
    /// # Errors
    /// Fails as [`Self::users`] does, and if the user to explain does not exist.
    pub async fn find_users(&self, request: FindUsersRequest) -> Result<FindUsersResponse> {
        rpc::find_users(self, request).await
    }

    /// Replaces or compares the cluster's rules of single sign-on. Returns whether the cluster had other rules.
    #[doc(hidden)]
    pub async fn set_sign_on_rules(&self, request: SetSignOnRulesRequest) -> Result<bool> {
        Ok(rpc::set_sign_on_rules(self, request).await?.differed)
    }

    /// Has the cluster judge and record a token that this gateway has verified.
    #[doc(hidden)]
    pub async fn sign_in(&self, request: SignInRequest) -> Result<SignInResponse> {
        rpc::sign_in(self, request).await
    }

    /// Ends a session of the console.
    #[doc(hidden)]
    pub async fn sign_out(&self, session: ConsoleSession) -> Result<()> {
        let request = SignOutRequest {
            session: Some(session),
            only_asks: false,
        };
        rpc::sign_out(self, request).await.map(drop)
    }

    /// Asks whether a session of the console was signed out.
    #[doc(hidden)]
    pub async fn check_session(&self, session: ConsoleSession) -> Result<SignOutResponse> {
        let request = SignOutRequest {
            session: Some(session),
            only_asks: true,
        };
        match rpc::sign_out(self, request).await {
            // No sign-out can be stored while a MetaServer of the previous release is a member.
            Err(Error::Server {
                code: Code::Unimplemented,
                ..
            }) => Ok(SignOutResponse::default()),
            answer => answer,
        }
    }

    /// Creates a random access key for `user`, and returns it. Save the secret, because users cannot read it again
    /// later.
    ///
    /// # Errors
    /// Fails if `user` does not exist or has too many keys, or if the caller may not manage that user's keys.
    pub async fn add_key(&self, user: &str) -> Result<NewKey> {
        let key = NewKey::draw();
        self.import_key(user, &key).await.map(|()| key)
    }

    /// Gives a user a key that the caller has chosen.
    ///
    /// # Errors
    /// Fails if the key's id is already in use, if `user` does not exist or has too many keys, or if the caller may not
    /// manage that user's keys.
    pub async fn import_key(&self, user: &str, key: &NewKey) -> Result<()> {
        let request = AddKeyRequest {
            user: user.to_owned(),
            id: key.id.clone(),
            secret: key.secret.clone(),
        };
        rpc::add_key(self, request).await.map(drop)
    }

    /// Creates a new access key for `user`, and returns a token with all the user's rights, together with the key's id.
    /// Deleting the key revokes this token and all tokens derived from it.
    ///
    /// # Errors
    /// Fails if `user` does not exist or has too many keys, or if the caller may not manage that user's keys.
    pub async fn add_token(&self, user: &str) -> Result<(Token, String)> {
        let NewKey { id, secret } = self.add_key(user).await?;
        Ok((Token::new(user, &id, &secret), id))
    }

    /// Returns the user and the secret of an access key. Only gateways may call this; they need the secret to verify
    /// request signatures.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] for an unknown key, and
    /// [`Error::Denied`] if the caller is not a gateway.
    pub async fn key(&self, id: &str) -> Result<GetKeyResponse> {
        let request = GetKeyRequest { id: id.to_owned() };
        rpc::get_key(self, request).await
    }
}
