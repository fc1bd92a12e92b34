//! Handles `FindUsers` and `ListUsers`, which show users with the rights that they have at this moment.

use std::collections::BTreeSet;

use minfs_proto::admin::{
    ExplainedRight, FindUsersRequest, FindUsersResponse, KeyInfo, ListUsersResponse, User,
};
use minfs_proto::ids::InodeId;
use minfs_proto::limits::MAX_FOUND_USERS;
use minfs_security::Secrets;
use minfs_state::domain::access::indexes;
use minfs_state::domain::access::people::{self, Standing};
use minfs_state::domain::access::rights::{is_below, is_follower, real_path, s3_actions};
use minfs_state::domain::command::Refusal;
use minfs_state::domain::state::{self, Index, Right, RuleSet};
use minfs_state::domain::tables::ReadTables;
use minfs_state::encoding::grant_to_proto;
use minfs_state::storage::tables::StateView;
use prost::Message;

use super::memberships::FormerSession;
use super::new_users;
use crate::gateway::backend::Backend;
use crate::gateway::call::Call;
use crate::gateway::scanner::ScanError;
use crate::gateway::status::Failure;

/// A page ends when its users take this many bytes.
const PAGE_BYTES: usize = 1 << 20;

/// Returns all users to an administrator. Any other user gets only their own entry.
pub(super) async fn list_users(backend: &Backend, call: &Call) -> Result<ListUsersResponse, Failure> {
    let mut users = Vec::<User>::new();
    loop {
        let request = FindUsersRequest {
            after: users.last().map(|user| user.name.clone()).unwrap_or_default(),
            limit: u32::MAX,
            ..FindUsersRequest::default()
        };
        let page = find_users(backend, call, request).await?;
        users.extend(page.users);
        if !page.has_more {
            return Ok(ListUsersResponse { users });
        }
    }
}

pub(super) async fn find_users(
    backend: &Backend,
    call: &Call,
    request: FindUsersRequest,
) -> Result<FindUsersResponse, Failure> {
    if request.names.len() + request.uids.len() > MAX_FOUND_USERS {
        return Err(
            Refusal::invalid_argument(format!("a request can name at most {MAX_FOUND_USERS} users")).into(),
        );
    }
    if !request.new_name.is_empty() {
        new_users::check_name(
            backend,
            call,
            &request.new_name,
            request.replaced_policies.clone(),
        )
        .await?;
    }
    backend.neighbours.raft_node.await_read(call).await?;
    let reader = call.reader(&backend.clock);
    let secrets = backend.settings.security.secrets.clone();
    let read = move |view: &StateView<'_>| {
        let access = reader.look(view)?.access;
        let mut found = if access.check_path(Right::Administer, "/").is_ok() {
            among_all(view, &request)?
        } else {
            let own = access.user().map(|user| user_to_proto(view, user.clone()));
            request.among(Vec::from_iter(own.transpose()?))
        };
        if request.directory != 0 {
            let path = real_path(view, InodeId(request.directory), "")?;
            let administers = |path: &String| access.check_path(Right::Administer, path).is_ok();
            found.administers_directory = path.as_ref().is_some_and(administers);
            found.directory_path = path
                .filter(|path| access.visibility(path).is_some())
                .unwrap_or_default();
        }
        if !request.explain.is_empty() {
            let may_see = found.sees_all || access.is_by(&request.explain);
            if !may_see || !explain(view, secrets.as_deref(), &request.explain, &mut found)? {
                return Err(Refusal::not_found(format!(
                    "there is no user {}, or you may not see it",
                    request.explain
                ))
                .into());
            }
        }
        Ok(found)
    };
    backend.scanner.scan(call, read).await
}

fn among_all(view: &StateView<'_>, request: &FindUsersRequest) -> Result<FindUsersResponse, ScanError> {
    let shown = |mut user: state::User| -> Result<User, ScanError> {
        if request.only_names {
            return Ok(User {
                name: user.name,
                uid: user.uid,
                groups: user.groups,
                ..User::default()
            });
        }
        user.grants = people::grants_of(view, &user)?;
        user_to_proto(view, user)
    };
    let mut found = FindUsersResponse {
        sees_all: true,
        ..FindUsersResponse::default()
    };
    let by_name = request.names.iter().map(|name| view.user(name));
    for user in by_name.chain(request.uids.iter().map(|uid| indexes::with_uid(view, *uid))) {
        found.users.extend(user?.map(shown).transpose()?);
    }
    found.users.sort_by(|a, b| a.name.cmp(&b.name));
    found.users.dedup();
    let mut bytes = 0;
    while request.page_size() > 0
        && !found.has_more
        && let Some(user) = view.user_after(found.users.last().map_or(&request.after, |last| &last.name))?
    {
        found.has_more = found.users.len() >= request.page_size() || bytes >= PAGE_BYTES;
        if !found.has_more {
            let user = shown(user)?;
            bytes += user.encoded_len();
            found.users.push(user);
        }
    }
    if !request.below.is_empty() {
        let mut paths = indexes::granted_paths(view, &request.below)?;
        let rules = view.sign_on_rules(RuleSet::Current)?.unwrap_or_default();
        let rules = rules.providers.iter().flat_map(|provider| &provider.rules);
        paths.extend(
            rules
                .flat_map(|rule| &rule.grants)
                .map(|grant| grant.path.clone()),
        );
        found.granted_paths = paths
            .into_iter()
            .filter(|path| is_below(path, &request.below))
            .collect();
    }
    Ok(found)
}

/// Adds the rights of the user or the person `name` to `found`. Returns whether there is one with that name.
fn explain(
    view: &StateView<'_>,
    secrets: Option<&Secrets>,
    name: &str,
    found: &mut FindUsersResponse,
) -> Result<bool, ScanError> {
    let Some(user) = view.user(name)? else {
        let mut people = people::named(view, name)?;
        people.retain(|person| !person.recent.is_empty());
        for person in &people {
            found
                .rights
                .extend(by_rules(view, &people::of_person(view, person.clone())?)?);
        }
        return Ok(!people.is_empty());
    };
    let own = |(path, right): (&String, &Right)| ExplainedRight {
        grant: Some(grant_to_proto(path, *right)),
        ..ExplainedRight::default()
    };
    let former = secrets.and_then(|secrets| FormerSession::of_person(secrets, &user));
    let standing = match former.zip(view.sign_on_rules(RuleSet::Current)?) {
        Some((former, rules)) => Some(people::of_session(view, &user, &former.name(&rules))?),
        None => people::of_user(view, &user)?,
    };
    found.rights = match standing {
        Some(standing) => by_rules(view, &standing)?,
        None => user.grants.iter().map(own).collect(),
    };
    if found.sees_all {
        let mut names = BTreeSet::new();
        for (_, id) in view.indexed(Index::ActsAs, &format!("{name}/"), usize::MAX)? {
            let standing = people::of_person(view, view.person(&id)?.unwrap_or_default())?;
            if standing.rules().any(|(_, rule)| rule.user == name) {
                names.insert(standing.person.name);
            }
        }
        found.people = names.into_iter().collect();
    }
    Ok(true)
}

fn by_rules(view: &StateView<'_>, standing: &Standing) -> Result<Vec<ExplainedRight>, ScanError> {
    let mut rights = Vec::new();
    for (position, rule) in standing.rules() {
        let shared = view.user(&rule.user)?.map(|user| user.grants).unwrap_or_default();
        let grants = standing
            .grants_of_rule(rule)
            .chain(shared.iter().map(|(path, right)| (path, *right)));
        rights.extend(grants.map(|(path, right)| ExplainedRight {
            grant: Some(grant_to_proto(path, right)),
            provider: standing.provider().map(|it| it.name.clone()).unwrap_or_default(),
            rule: position as u32 + 1,
            conditions: format!("{:.500}", rule.conditions_text()),
            as_user: rule.user.clone(),
        }));
    }
    Ok(rights)
}

fn user_to_proto(view: &StateView<'_>, user: state::User) -> Result<User, ScanError> {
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
    Ok(User {
        may_back_up: is_follower(view, &user.name)?,
        s3_actions: s3_actions(view, &user.name)?,
        grants: grants.collect(),
        keys: keys.collect(),
        name: user.name,
        uid: user.uid,
        groups: user.groups,
    })
}
