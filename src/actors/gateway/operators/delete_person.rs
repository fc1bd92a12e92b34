//! Handles the deletion of a name that may belong to a person of single sign-on.
//!
//! Invariant: the deletion succeeds only if it has reached a user or a person whom the cluster knows. So a misspelt name
//! never looks like a dismissal.

use minfs_client::keys::Membership;
use minfs_daemon::observability::record::AuditEvent;
use minfs_proto::admin::ChangeUserResponse;
use minfs_proto::limits::check_user_name;
use minfs_proto::raft::{PersonRecord, RevokePeople};
use minfs_state::domain::access::revocation::{self, Called};
use minfs_state::domain::command::{Refusal, RefusalKind, UpkeepOp, UserOp};
use minfs_state::domain::formats::WITH_FORMER_NAMES;
use minfs_state::domain::state::RuleSet;
use minfs_state::domain::tables::ReadTables;
use minfs_state::storage::StorageError;
use minfs_state::storage::tables::StateView;

use super::memberships;
use crate::gateway::backend::Backend;
use crate::gateway::call::Call;
use crate::gateway::status::Failure;

/// What is left to do after the deletion of the user.
struct Rest {
    command: RevokePeople,
    called: Called,
    /// Whether release 0.6.0 has seen a person with the subject of `command`.
    is_former_member: bool,
    is_possible: bool,
}

/// Applies the deletion `op`, and revokes the people whom its name means. `typed` is that name before it was made valid.
pub(super) async fn delete(
    backend: &Backend,
    call: &Call,
    op: UserOp,
    typed: String,
) -> Result<ChangeUserResponse, Failure> {
    let name = op.user.clone();
    // This also checks the caller's rights: only an administrator learns that there is no such user.
    let missing = match backend.propose(call, op).await {
        Ok(_) => None,
        Err(Failure::Refused(it)) if it.kind == RefusalKind::NotFound && check_user_name(&name).is_ok() => {
            Some(it)
        }
        Err(failure) => return Err(failure),
    };
    backend.neighbours.raft_node.await_confirmed(call, true).await?;
    let command = RevokePeople {
        name: name.clone(),
        is_unknown: missing.is_some(),
        ..RevokePeople::default()
    };
    let secrets = backend.settings.security.secrets.clone();
    let find = move |view: &StateView<'_>| {
        let command = with_subject(view, command.clone(), &typed)?;
        let called = revocation::called(view, &command)?;
        let is_unseen = command.is_unknown && called.meant.iter().all(|person| person.is_unseen);
        Ok(Rest {
            is_former_member: match secrets.as_deref().filter(|_| is_unseen) {
                Some(secrets) => memberships::is_in_shared_user(view, secrets, &command.id)?,
                None => false,
            },
            is_possible: view.counters()?.format >= WITH_FORMER_NAMES,
            command,
            called,
        })
    };
    let rest = backend.scanner.scan(call, find).await?;
    let response = ChangeUserResponse {
        revoked: names(&rest.called.meant),
        spared: names(&rest.called.spared),
    };
    let may_be_unseen = missing.is_some() && !rest.command.id.is_empty();
    if rest.called.meant.is_empty() && !may_be_unseen {
        return missing.map_or(Ok(response), |refusal| Err(refusal.into()));
    }
    if !rest.is_possible {
        return Err(Refusal::not_found(format!(
            "a person called {name} may still have access: upgrade all MetaServers (see `minfs node list`), and repeat this command"
        ))
        .into());
    }
    revoke(backend, call, rest.command, &response.revoked).await?;
    if missing.is_some() && response.revoked.is_empty() && !rest.is_former_member {
        let provider = name.split('.').next().unwrap_or_default();
        return Err(Refusal::not_found(format!(
            "there is no user {name}, and nobody has signed in under that name. No token that was issued for it up to now admits anybody. If she has signed in under another name, take it from `minfs user list` or `minfs user show SHARED_USER`, or delete {provider}.SUBJECT, with her id at the provider (the claim sub, or oid at Entra ID)"
        ))
        .into());
    }
    Ok(response)
}

fn names(people: &[PersonRecord]) -> Vec<String> {
    let seen = people.iter().filter(|person| !person.is_unseen);
    seen.map(|person| person.name.clone()).collect()
}

/// Reads `typed` as `PROVIDER.SUBJECT`, and adds the identity of that person to `command`.
fn with_subject(
    view: &StateView<'_>,
    mut command: RevokePeople,
    typed: &str,
) -> Result<RevokePeople, StorageError> {
    let typed = if typed.is_empty() { &command.name } else { typed };
    let subject = typed
        .split_once('.')
        .map_or("", |(_, subject)| subject)
        .to_owned();
    // A provider that has left the file may be put back.
    for set in [RuleSet::Current, RuleSet::First] {
        let rules = view.sign_on_rules(set)?.unwrap_or_default();
        if let Some(provider) = rules.of_user(&command.name) {
            command.id = Membership::person_id(&format!("{} {subject}", provider.issuer));
            command.issuer.clone_from(&provider.issuer);
            break;
        }
    }
    Ok(command)
}

async fn revoke(
    backend: &Backend,
    call: &Call,
    command: RevokePeople,
    names: &[String],
) -> Result<(), Failure> {
    let event = AuditEvent {
        operation: "revoke_people".to_owned(),
        path: command.name.clone(),
        to: Some(names.join(",")),
    };
    // The request's id already belongs to the deletion of the user.
    let own_call = Call::within(call.deadline);
    let op = UpkeepOp::RevokePeople(command).into();
    backend.recaller.propose(&own_call, &op).await?;
    backend
        .settings
        .security
        .record
        .write(&call.author(), &event, "done");
    Ok(())
}
