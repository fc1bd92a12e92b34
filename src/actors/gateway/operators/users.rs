//! Handles `ChangeUser`, `ListUsers`, `AddKey` and `GetKey`, which manage users and their access keys.
//!
//! Invariant: the secret of a key is written to the Raft log only in encrypted form, and is sent in clear only to a
//! gateway.

use minfs_proto::admin::{
    AddKeyRequest, AddKeyResponse, ChangeUserRequest, ChangeUserResponse, GetKeyRequest, GetKeyResponse,
    KeyInfo, ListUsersResponse, User,
};
use minfs_proto::limits::{MAX_MEMBERSHIP_BYTES, check_secret, is_membership_key};
use minfs_state::domain::command::{Refusal, Subject, UserChange, UserOp};
use minfs_state::domain::state;
use minfs_state::domain::tables::ReadTables;
use minfs_state::encoding::{grant_to_proto, user_op_from_proto};
use minfs_state::storage::tables::StateView;

use crate::gateway::backend::Backend;
use crate::gateway::call::Call;
use crate::gateway::guard::owner_of;
use crate::gateway::status::Failure;

/// Adds, changes or deletes a user.
pub(super) async fn change_user(
    backend: &Backend,
    call: &Call,
    request: ChangeUserRequest,
) -> Result<ChangeUserResponse, Failure> {
    let op = user_op_from_proto(request.change.unwrap_or_default())?;
    if let UserChange::AddKey { .. } = op.change {
        return Err(Refusal::invalid_argument("a key is added with AddKey").into());
    }
    backend.propose(call, op).await?;
    Ok(ChangeUserResponse {})
}

/// Gives a user a key.
pub(super) async fn add_key(
    backend: &Backend,
    call: &Call,
    request: AddKeyRequest,
) -> Result<AddKeyResponse, Failure> {
    let AddKeyRequest { user, id, secret } = request;
    // Single sign-on creates keys with ids of this form, and key ids are unique in the cluster. A user who took such an
    // id in advance could keep another person from signing in.
    if is_membership_key(&id) && call.requester.subject != Subject::Anyone {
        return Err(Refusal::invalid_argument("this id is reserved for single sign-on").into());
    }
    if !(is_membership_key(&id) && (128..=MAX_MEMBERSHIP_BYTES).contains(&secret.len())) {
        check_secret(&secret).map_err(Refusal::invalid_argument)?;
    }
    let sealed = backend.secrets()?.seal(&owner_of(&user, &id), &secret)?;
    let change = minfs_proto::admin::SealedKey { id, sealed };
    let change = minfs_proto::admin::user_change::Change::AddKey(change);
    let op: UserOp = user_op_from_proto(minfs_proto::admin::UserChange {
        user,
        change: Some(change),
    })?;
    backend.propose(call, op).await?;
    Ok(AddKeyResponse {})
}

/// Returns all users to an administrator. Any other user gets only their own entry.
pub(super) async fn list_users(backend: &Backend, call: &Call) -> Result<ListUsersResponse, Failure> {
    backend.neighbours.raft_node.await_read(call).await?;
    let reader = call.reader();
    let read = move |view: &StateView<'_>| {
        let access = reader.look(view)?.access;
        Ok(match &reader.subject {
            Subject::User(own) if access.check_path(state::Right::Administer, "/").is_err() => {
                Vec::from_iter(view.user(&own.user)?)
            }
            Subject::User(_) | Subject::Anyone => view.users()?,
            Subject::DataServer => Vec::new(),
        })
    };
    let users = backend.scanner.scan(call, read).await?;
    Ok(ListUsersResponse {
        users: users.into_iter().map(user_to_proto).collect(),
    })
}

fn user_to_proto(user: state::User) -> User {
    let grants = user
        .grants
        .iter()
        .map(|(path, right)| grant_to_proto(path, *right));
    let keys = user.keys.iter().map(|key| KeyInfo {
        id: key.id.clone(),
        since_ms: key.since_ms,
        label: key.label.clone(),
        used_ms: key.used_ms,
    });
    User {
        grants: grants.collect(),
        keys: keys.collect(),
        name: user.name,
        uid: user.uid,
        groups: user.groups,
    }
}

/// Returns the owner and the decrypted secret of an access key. Only gateways may call this.
pub(super) async fn get_key(
    backend: &Backend,
    call: &Call,
    request: GetKeyRequest,
) -> Result<GetKeyResponse, Failure> {
    backend.neighbours.raft_node.await_read(call).await?;
    let users = backend.scanner.scan(call, |view| Ok(view.users()?)).await?;
    let unknown = || Refusal::not_found(format!("there is no key {}", request.id));
    let user = holder_of(users, &request.id).ok_or_else(unknown)?;
    let (secret, key) = backend.secret_of(&user, &request.id)?.ok_or_else(unknown)?;
    if !is_membership_key(&key.id) {
        backend.neighbours.key_uses.note(&user, &key);
    }
    Ok(GetKeyResponse { user, secret })
}

/// Returns the user who owns the key `id`. Release 0.3.0 allowed two users to have the same key id. In that case the
/// older key wins.
fn holder_of(users: Vec<state::User>, id: &str) -> Option<String> {
    let holders = users.into_iter().filter_map(|user| {
        let key = user.keys.iter().find(|key| key.id == id)?;
        Some((key.since_ms, user.name))
    });
    holders.min().map(|(_, name)| name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn of_two_keys_with_one_id_the_older_one_counts() {
        let user = |name: &str, since_ms| state::User {
            name: name.to_owned(),
            uid: 0,
            groups: Vec::new(),
            grants: [].into(),
            keys: vec![state::Key {
                id: "id".to_owned(),
                since_ms,
                ..Default::default()
            }],
        };
        let users = vec![user("anna", 2), user("bob", 1), user("carl", 3)];
        assert_eq!(holder_of(users.clone(), "id").unwrap(), "bob");
        assert_eq!(holder_of(users, "other"), None);
    }
}
