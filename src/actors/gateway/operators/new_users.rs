//! Checks the name of a new user on the leader, before the command enters the log.
//!
//! Policies and ACLs refer to users by name, and they outlast a deleted user. A new user with that name would inherit
//! their rights.
//!
//! Invariant: objects are searched only if the cluster knows a deleted user with the name.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use minfs_proto::errors::refusals;
use minfs_state::domain::command::Refusal;
use minfs_state::domain::objects::acls::{Search, settings_for};
use minfs_state::domain::state::{Index, Right};
use minfs_state::domain::tables::ReadTables;
use minfs_state::storage::tables::StateView;

use crate::gateway::backend::Backend;
use crate::gateway::call::Call;
use crate::gateway::status::Failure;

/// The maximum number of policies and ACLs that a refusal names.
const NAMED: usize = 10;

/// For how long a repeated request continues a search.
const KEPT: Duration = Duration::from_mins(10);

/// The search for which the last request had too little time: the user's name, its progress, and when it has stopped.
pub(in crate::gateway) type PausedSearch = Mutex<Option<(String, Search, Instant)>>;

/// Checks that no policy and no ACL gives a right to `name`, unless that user exists. The policies of the buckets whose
/// paths are in `replaced` do not count, because the caller is about to replace them.
pub(super) async fn check_name(
    backend: &Backend,
    call: &Call,
    name: &str,
    replaced: Vec<String>,
) -> Result<(), Failure> {
    backend.confirm_leadership(call).await?;
    let reader = call.reader(&backend.clock);
    let user = name.to_owned();
    let read = move |view: &StateView<'_>| {
        // In these cases the command itself is refused, or is a repetition.
        let may_add = reader
            .look(view)?
            .access
            .check_path(Right::Administer, "/")
            .is_ok();
        if !may_add || view.user(&user)?.is_some() {
            return Ok((Some(Vec::new()), false));
        }
        let retired = view.indexed(Index::RetiredUid, "", usize::MAX)?;
        let was_deleted = retired.iter().any(|(_, deleted)| *deleted == user);
        Ok((settings_for(view, &user, &replaced)?, was_deleted))
    };
    let (places, was_deleted) = backend.scanner.scan(call, read).await?;
    let mut places = places.ok_or(Failure::NotReady(
        "the upgrade has not found all bucket policies yet",
    ))?;
    if was_deleted {
        add_objects(backend, call, name, &mut places).await?;
    }
    if places.is_empty() {
        return Ok(());
    }
    if places.len() > NAMED {
        places.truncate(NAMED);
        places.push("and more".to_owned());
    }
    Err(Refusal::from(refusals::inherits_rights(name, places.join(", "))).into())
}

/// Adds the objects and versions whose ACLs have a grant for `name` to `places`, until those are more than [`NAMED`].
async fn add_objects(
    backend: &Backend,
    call: &Call,
    name: &str,
    places: &mut Vec<String>,
) -> Result<(), Failure> {
    let paused = || {
        backend
            .paused_search
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    };
    let earlier = paused().take_if(|(user, ..)| user == name);
    let earlier = earlier.filter(|(.., since)| since.elapsed() < KEPT);
    let mut search = earlier.map(|(_, search, _)| search).unwrap_or_default();
    let until = call.deadline.halfway();
    while places.len() <= NAMED
        && let Some(found) = backend.scanner.state.read(|view| search.step(view))?
    {
        for acl in found.iter().filter(|acl| acl.grants.names(name)) {
            let older = if acl.is_older { "an older version of " } else { "" };
            places.push(format!("the ACL of {older}{}", acl.path));
        }
        if Instant::now() >= until {
            if !places.is_empty() {
                break;
            }
            *paused() = Some((name.to_owned(), search, Instant::now()));
            return Err(Failure::NotReady(
                "the search for ACLs that name the deleted user goes on when you repeat the request",
            ));
        }
        tokio::task::yield_now().await;
    }
    Ok(())
}
