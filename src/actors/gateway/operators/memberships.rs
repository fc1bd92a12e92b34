//! Reads the *memberships* in which release 0.6.0 has recorded the rules that admit a person. They are the secrets of
//! hidden keys, which the state machine cannot decrypt.
//!
//! A membership only ever narrows what today's rules give. It is needed for the keys and the tokens of that time.

use minfs_client::keys::{Membership, Rules};
use minfs_proto::admin::{SignOnProvider, SignOnRules, VerifiedToken};
use minfs_proto::limits::{MEMBERSHIP_KEY, is_membership_key};
use minfs_proto::sign_on::{person_of, tag_of_person};
use minfs_security::Secrets;
use minfs_state::domain::access::people::former_session;
use minfs_state::domain::state::{Index, User};
use minfs_state::domain::tables::ReadTables;
use minfs_state::storage::StorageError;
use minfs_state::storage::tables::StateView;

use crate::gateway::access::guard::owner_of;

/// Returns the newest membership of `user`.
pub(super) fn read(secrets: &Secrets, user: &User) -> Option<Membership> {
    let key = user
        .keys
        .iter()
        .filter(|key| is_membership_key(&key.id))
        .max_by_key(|key| &key.id)?;
    Membership::from_secret(&secrets.unseal(&owner_of(&user.name, &key.id), &key.sealed).ok()?)
}

/// Returns when the person of `user` last signed in under an earlier release, in Unix seconds.
pub(super) fn signed_in(secrets: &Secrets, user: &User) -> u64 {
    // Release 0.5.0 did not record sign-ins, but creating a key required one.
    let made = user
        .keys
        .iter()
        .filter(|key| !is_membership_key(&key.id))
        .map(|key| key.since_ms.unsigned_abs() / 1000);
    let recorded = read(secrets, user).map(|it| it.signed_in).filter(|at| *at > 0);
    recorded.or(made.max()).unwrap_or(0)
}

/// What is known about a session of release 0.6.0.
pub(super) struct FormerSession {
    /// The membership of the session's person, with only the rules that the session still has.
    pub membership: Membership,
    /// The tag of the person if her user is shared, and empty otherwise.
    pub person: String,
}

impl FormerSession {
    /// Looks up the session of a key whose id ends with `suffix`.
    pub fn of(secrets: &Secrets, user: &User, suffix: &str) -> FormerSession {
        let tags = Rules::parse(suffix).unwrap_or_default().tags;
        let mut membership = read(secrets, user).unwrap_or_default();
        let shared = tags.first().and_then(|tag| membership.people.remove_entry(tag));
        let (person, mut membership) = shared.unwrap_or((String::new(), membership));
        membership
            .rules
            .retain(|tag, verdict| tags.contains(tag) && verdict.grants.is_some());
        FormerSession { membership, person }
    }

    /// Returns all sessions of a person together, if she has not signed in since the upgrade.
    pub fn of_person(secrets: &Secrets, user: &User) -> Option<FormerSession> {
        if person_of(&user.groups).is_none() || user.grants.is_empty() {
            return None;
        }
        let mut membership = read(secrets, user)?;
        membership.rules.retain(|_, verdict| verdict.grants.is_some());
        Some(FormerSession {
            membership,
            person: String::new(),
        })
    }

    /// The name under which the state machine judges this session.
    pub fn name(&self, rules: &SignOnRules) -> String {
        let identity = &self.membership.identity;
        let issuer = match identity.split_once(' ') {
            Some((issuer, _)) => issuer,
            None => rules.of_user(identity).map_or("", |provider| &provider.issuer),
        };
        former_session(
            issuer,
            &self.person,
            &Vec::from_iter(self.membership.rules.keys().map(String::as_str)),
        )
    }
}

/// Completes `token` from the memberships of its person. Returns whether she has a user or a membership.
///
/// The token loses the values for which a newer token has lost a rule. It gains the identity under which release 0.5.0
/// has created her user, which at Entra ID differs for each client.
pub(super) fn amend(
    view: &StateView<'_>,
    secrets: &Secrets,
    provider: &SignOnProvider,
    token: &mut VerifiedToken,
    now: u64,
) -> Result<bool, StorageError> {
    if let Some(user) = view.user(&token.name)?
        && read(secrets, &user).is_some_and(|it| Membership::person_id(&it.identity) == token.person())
    {
        token
            .identities
            .extend(person_of(&user.groups).filter(|id| !token.identities.contains(id)));
    }
    let mut names = std::collections::BTreeSet::new();
    for id in &token.identities {
        names.extend(
            view.indexed(Index::UserOfPerson, &format!("{id}/"), usize::MAX)?
                .into_iter()
                .map(|(_, name)| name),
        );
    }
    let mut is_known = !names.is_empty();
    names.extend(provider.rules.iter().map(|rule| rule.user.clone()));
    let at = token.order(now);
    for name in names {
        let Some(mut stored) = view.user(&name)?.and_then(|user| read(secrets, &user)) else {
            continue;
        };
        let shared = stored.people.remove(&tag_of_person(token.person()));
        is_known |= shared.is_some();
        let verdicts = shared.unwrap_or(stored).rules;
        let is_lost = |(tag, source): (&String, &String)| {
            verdicts.get(tag).is_some_and(|it| {
                it.grants.is_none()
                    && (it.lost > at || *source == token.audience && it.lost > 0 && it.at >= at)
            })
        };
        for rule in provider
            .rules
            .iter()
            .filter(|rule| !token.is_fresh && rule.former_tags.iter().any(is_lost))
        {
            token
                .claims
                .get_or_insert_default()
                .retain(|name, value| !rule.asks_for(name, value));
        }
    }
    Ok(is_known)
}

/// Returns whether the person `id` has acted as a shared user under release 0.6.0, which stored only a tag of her id.
pub(super) fn is_in_shared_user(
    view: &StateView<'_>,
    secrets: &Secrets,
    id: &str,
) -> Result<bool, StorageError> {
    let tag = tag_of_person(id);
    for (_, name) in view.indexed(Index::Key, MEMBERSHIP_KEY, usize::MAX)? {
        let shared = view.user(&name)?.filter(|user| person_of(&user.groups).is_none());
        let membership = shared.and_then(|user| read(secrets, &user));
        if membership.is_some_and(|it| it.people.contains_key(&tag)) {
            return Ok(true);
        }
    }
    Ok(false)
}
