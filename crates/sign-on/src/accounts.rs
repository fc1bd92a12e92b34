//! Creates the user of a person, stores which rules admit that person, and finds the key from which temporary keys are
//! derived.
//!
//! A user record has no field for the identity at the provider. So a hash of that identity is stored as the user's
//! group ids. They are set atomically when the user is created, and never change.
//!
//! Invariant: a person's sign-in never modifies or takes over the user of another identity, or a user that an operator
//! has added.

use minfs_client::keys::{Membership, PERSON_GROUPS, Rules, TemporaryKey, is_origin, is_person, now_seconds};
use minfs_client::proto::admin::user_change::Change;
use minfs_client::proto::admin::{NewUser, User};
use minfs_client::{Client, Error, NewKey};
use ring::digest::{SHA256, digest};

use crate::contact::Contact;
use crate::names::Identity;
use crate::{Refusal, Result};

/// The maximum number of attempts to store the result of a sign-in, while concurrent sign-ins update the same record.
const TRIES: usize = 32;

fn groups_of(identity: &str) -> Vec<u32> {
    let hash = digest(&SHA256, identity.as_bytes());
    let numbers = hash
        .as_ref()
        .as_chunks()
        .0
        .iter()
        .take(4)
        .copied()
        .map(u32::from_be_bytes);
    PERSON_GROUPS.into_iter().chain(numbers).collect()
}

async fn find(client: &Client, name: &str) -> Result<Option<User>> {
    Ok(client.users().await?.into_iter().find(|user| user.name == name))
}

/// Returns the user that a rule names. Fails if that user does not exist.
pub(crate) async fn existing(client: &Client, name: &str) -> Result<User> {
    let missing = || Refusal::Denied(format!("the user {name} of the matching rule does not exist"));
    find(client, name).await?.ok_or_else(missing)
}

/// Applies a change to a user. `NotFound` counts as success, because a concurrent sign-in may already have removed the
/// same grant or key.
async fn change(client: &Client, user: &str, change: Change) -> Result<()> {
    match client.change_user(user, change).await {
        Ok(()) | Err(Error::NotFound(_)) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Returns the names of the users that belong to `identity`. There are several if the person was renamed. `name` is the
/// user name that the current token yields.
pub(crate) async fn users_of(
    client: &Client,
    identity: &Identity,
    name: Option<&str>,
) -> Result<Vec<String>> {
    let groups = [&identity.stable, &identity.by_subject].map(|it| groups_of(it));
    let mut found = Vec::new();
    for user in client.users().await? {
        // Release 0.5.0 identified a person by `sub`, which can differ for each OAuth client. After another sign-in
        // through the original client, the membership record links that user to the stable identity.
        let is_linked = async || {
            let stored = Membership::read(client, &user.name).await?;
            Result::<_>::Ok(
                stored.is_some_and(|(user, it)| is_person(&user) && it.identity == identity.stable),
            )
        };
        if groups.contains(&user.groups) || Some(&*user.name) == name && is_linked().await? {
            found.push(user.name);
        }
    }
    Ok(found)
}

/// Creates the user for a person. Fails if the name already belongs to another identity.
pub(crate) async fn add(client: &Client, name: &str, identity: &Identity) -> Result<()> {
    let groups = groups_of(&identity.stable);
    match client
        .change_user(
            name,
            Change::Add(NewUser {
                uid: None,
                groups: groups.clone(),
            }),
        )
        .await
    {
        Ok(()) | Err(Error::AlreadyExists(_)) => {}
        Err(error) => return Err(error.into()),
    }
    let taken = || {
        Refusal::Denied(format!(
            "the user {name} is somebody else: an administrator must delete it first"
        ))
    };
    find(client, name)
        .await?
        .filter(|user| user.groups == groups)
        .map(drop)
        .ok_or_else(taken)
}

/// Stores the result of a sign-in for the user `name`, and gives that user the grants of all rules that admit the
/// person. Returns the rules of the new session.
pub(crate) async fn record(client: &Client, name: &str, contact: &Contact) -> Result<Rules> {
    for _ in 0..TRIES {
        let Some((user, stored)) = Membership::read(client, name).await? else {
            return Ok(Rules::default());
        };
        let mut new = stored.clone();
        let tags = contact.apply(&mut new, now_seconds());
        let grants = new.all_grants();
        let changes = Vec::from_iter(grants.revokes(&user).chain(grants.grants(&user)));
        // Keep the user's grants up to date, because keys from release 0.5.0 have all of them. Revoke first, because
        // revoking works even on a full disk.
        for one in &changes {
            change(client, name, one.clone()).await?;
        }
        match new == stored {
            // The stored record and the grants are already as they should be, so no concurrent sign-in has overwritten
            // them.
            true if changes.is_empty() => {
                return Ok(Rules {
                    version: stored.version,
                    tags,
                });
            }
            true => {}
            false => new.write(client, &user).await?,
        }
    }
    Err(Error::Unavailable(format!("too many sign-ins of {name} run at once")).into())
}

/// Stores the result of a sign-in in the record of the shared user `name`. `person` is a short hash of the person's
/// identity. Returns the rules of the new session. Nothing is stored about a person who has never been admitted.
pub(crate) async fn record_shared(
    client: &Client,
    name: &str,
    person: &str,
    contact: &Contact,
    is_admitted: bool,
) -> Result<Rules> {
    // Only one of several concurrent writers of a record succeeds. So the writers in this process queue on a mutex.
    static WRITERS: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
    let mut turn = None;
    for _ in 0..TRIES {
        let Some((user, mut record)) = Membership::read(client, name).await? else {
            return Ok(Rules::default());
        };
        let stored = record.people.remove(person);
        if stored.is_none() && !is_admitted {
            return Ok(Rules::default());
        }
        let mut new = stored.clone().unwrap_or_default();
        let mut tags = contact.apply(&mut new, now_seconds());
        if stored.as_ref() == Some(&new) {
            if !tags.is_empty() {
                tags.insert(0, person.to_owned());
            }
            let version = record.version;
            return Ok(Rules { version, tags });
        }
        if turn.is_none() {
            turn = Some(WRITERS.lock().await);
            continue;
        }
        record.people.insert(person.to_owned(), new);
        record.write(client, &user).await?;
    }
    Err(Error::Unavailable(format!("too many sign-ins as {name} run at once")).into())
}

/// Returns the stored key from which a user's temporary keys are derived. Creates that key if it is missing.
pub(crate) async fn origin_of(client: &Client, name: &str) -> Result<NewKey> {
    let user = existing(client, name).await?;
    if let Some(id) = user.keys.into_iter().map(|key| key.id).find(|id| is_origin(id)) {
        match client.key(&id).await {
            // Replace a key that cannot be read. This happens when a site was restored without its `secrets.key`.
            Err(Error::NotFound(_)) => change(client, &user.name, Change::DeleteKey(id)).await?,
            found => {
                return Ok(NewKey {
                    id,
                    secret: found?.secret,
                });
            }
        }
    }
    let new = TemporaryKey::new_origin();
    let imported = client.import_key(&user.name, &new).await;
    // Many Kubernetes pods may sign in at once, each importing a new base key, but a user can have only 16 keys. So
    // each sign-in uses the user's first base key, and deletes the one that it imported. This also works if its import
    // failed because of that limit.
    let keys = find(client, &user.name)
        .await?
        .map(|user| user.keys)
        .unwrap_or_default();
    match keys
        .into_iter()
        .map(|key| key.id)
        .find(|id| is_origin(id))
        .filter(|first| *first != new.id)
    {
        Some(id) => {
            change(client, &user.name, Change::DeleteKey(new.id)).await?;
            let secret = client.key(&id).await?.secret;
            Ok(NewKey { id, secret })
        }
        None => Ok(imported.map(|()| new)?),
    }
}
