//! Reads the *memberships* in which release 0.6.0 has recorded the rules that admit a person. They are the secrets of
//! hidden keys, which the state machine cannot decrypt.
//!
//! A membership only ever narrows what today's rules give. It is needed for the keys and the tokens of that time.

use minfs_client::keys::{Membership, Rules};
use minfs_proto::admin::{SignOnProvider, SignOnRules, VerifiedToken};
use minfs_proto::limits::is_membership_key;
use minfs_proto::sign_on::{person_of, tag_of_person};
use minfs_security::Secrets;
use minfs_state::domain::access::people::former_session;
use minfs_state::domain::command::Refusal;
use minfs_state::domain::state::{Index, RuleSet, User};
use minfs_state::domain::tables::ReadTables;
use minfs_state::storage::StorageError;
use minfs_state::storage::tables::StateView;

use crate::gateway::access::guard::owner_of;
use crate::gateway::scanner::ScanError;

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

/// Looks for `PROVIDER.SUBJECT` among the people of shared users who have shown no token since the upgrade. A membership
/// has only a hash of each subject. Returns a token without claims, with which the person can be recorded.
pub(super) fn find_unrecorded(
    view: &StateView<'_>,
    secrets: &Secrets,
    name: &str,
) -> Result<Option<VerifiedToken>, ScanError> {
    let rules = view.sign_on_rules(RuleSet::Current)?.unwrap_or_default();
    let (Some(provider), Some((_, subject))) = (rules.of_user(name), name.split_once('.')) else {
        return Ok(None);
    };
    let id = Membership::person_id(&format!("{} {subject}", provider.issuer));
    let mut shared_user = None;
    for rule in &provider.rules {
        let membership = view
            .user(&rule.user)?
            .and_then(|user| read(secrets, &user))
            .unwrap_or_default();
        for tag in membership.people.keys() {
            if !view.indexed(Index::PersonTag, &format!("{tag}/"), 1)?.is_empty() {
                continue;
            }
            if *tag == tag_of_person(&id) {
                return Ok(Some(VerifiedToken {
                    issuer: provider.issuer.clone(),
                    identities: vec![id],
                    name: name.to_owned(),
                    ..VerifiedToken::default()
                }));
            }
            shared_user = Some(&rule.user);
        }
    }
    let Some(user) = shared_user else {
        return Ok(None);
    };
    Err(Refusal::not_found(format!(
        "there is no user {name}. Some people who act as {user} have not signed in since the upgrade from 0.6.0, which stored no names. Delete such a person as {}.SUBJECT, with her id at the provider (the claim sub, or oid at Entra ID)", provider.name
    )).into())
}
