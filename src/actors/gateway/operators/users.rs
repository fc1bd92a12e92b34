//! Handles `ChangeUser`, `AddKey`, `GetKey` and `SignOut`, which manage users, their access keys and their sessions.
//!
//! Invariant: the secret of a key is written to the Raft log only in encrypted form, and is sent in clear only to a
//! gateway.

use minfs_proto::admin::{
    AddKeyRequest, AddKeyResponse, ChangeUserRequest, ChangeUserResponse, GetKeyRequest, GetKeyResponse,
    SignOutRequest, SignOutResponse,
};
use minfs_proto::limits::{check_secret, is_membership_key};
use minfs_state::domain::access::{indexes, people, sign_outs};
use minfs_state::domain::command::{Refusal, UpkeepOp, UserChange, UserOp};
use minfs_state::domain::tables::ReadTables;
use minfs_state::encoding::user_op_from_proto;
use minfs_state::storage::tables::StateView;

use super::{delete_person, new_users};
use crate::gateway::access::guard::owner_of;
use crate::gateway::backend::Backend;
use crate::gateway::call::Call;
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
    if matches!(
        op.change,
        UserChange::Grant { .. }
            | UserChange::GrantBackup
            | UserChange::LimitS3(_)
            | UserChange::Revoke { .. }
    ) {
        refuse_for_person(backend, call, &op.user).await?;
    }
    if op.change == UserChange::Delete && op.user.contains('.') {
        return delete_person::delete(backend, call, op, request.typed_name).await;
    }
    if let UserChange::Add { .. } = op.change {
        new_users::check_name(backend, call, &op.user, request.replaced_policies).await?;
    }
    backend.propose(call, op).await?;
    Ok(ChangeUserResponse::default())
}

/// Fails if `name` is a person of single sign-on, for whom a grant would have no effect.
async fn refuse_for_person(backend: &Backend, call: &Call, name: &str) -> Result<(), Failure> {
    backend.neighbours.raft_node.await_read(call).await?;
    let is_person = |view: &StateView<'_>| match view.user(name)? {
        Some(user) => Ok(minfs_proto::sign_on::person_of(&user.groups).is_some()),
        None => people::named(view, name).map(|people| people.iter().any(|person| !person.recent.is_empty())),
    };
    if backend.scanner.state.read(is_person)? {
        return Err(Refusal::invalid_argument(format!(
            "{name} uses single sign-on, and gets rights only from its rules: change the file of --sign-on, in which a rule can also name one person. `minfs user show {name}` lists the rules, and `minfs user delete {name}` ends the access"
        )).into());
    }
    Ok(())
}

/// Gives a user a key.
pub(super) async fn add_key(
    backend: &Backend,
    call: &Call,
    request: AddKeyRequest,
) -> Result<AddKeyResponse, Failure> {
    let AddKeyRequest { user, id, secret } = request;
    // The secret of a key with such an id would be read as a person's membership.
    if is_membership_key(&id) {
        return Err(Refusal::invalid_argument("this id is reserved for single sign-on").into());
    }
    check_secret(&secret).map_err(Refusal::invalid_argument)?;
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

/// Returns the owner and the decrypted secret of an access key. Only gateways may call this.
pub(super) async fn get_key(
    backend: &Backend,
    call: &Call,
    request: GetKeyRequest,
) -> Result<GetKeyResponse, Failure> {
    backend.neighbours.raft_node.await_read(call).await?;
    let id = request.id.clone();
    let holder = backend
        .scanner
        .scan(call, move |view| Ok(indexes::holder_of(view, &id)?))
        .await?;
    let unknown = || Refusal::not_found(format!("there is no key {}", request.id));
    let user = holder.ok_or_else(unknown)?.name;
    let (secret, key) = backend.secret_of(&user, &request.id)?.ok_or_else(unknown)?;
    if !is_membership_key(&key.id) {
        backend
            .neighbours
            .key_uses
            .note(&user, &key, backend.clock.unix_ms());
    }
    Ok(GetKeyResponse { user, secret })
}

/// Ends a session of the console, or says whether it has ended.
pub(super) async fn sign_out(
    backend: &Backend,
    call: &Call,
    request: SignOutRequest,
) -> Result<SignOutResponse, Failure> {
    let session = request.session.unwrap_or_default();
    if !request.only_asks {
        let is_id =
            (1..=64).contains(&session.id.len()) && session.id.bytes().all(|it| it.is_ascii_graphic());
        if !is_id {
            return Err(
                Refusal::invalid_argument("the id of a session has 1 to 64 printable characters").into(),
            );
        }
        backend.propose(call, UpkeepOp::SignOut(session.clone())).await?;
    }
    backend.neighbours.raft_node.await_confirmed(call, true).await?;
    let read = |view: &StateView<'_>| {
        Ok(SignOutResponse {
            has_ended: sign_outs::has_ended(view, &session, backend.clock.unix_ms())?,
            epoch: view.counters()?.epoch_from,
        })
    };
    Ok(backend.scanner.state.read(read)?)
}
