//! Makes the user of a person, sets its grants, and finds the key from which temporary keys are derived.
//!
//! A user has no field for its origin. So the groups of a person carry a hash of its identity: they are set in the same step as
//! its name, and never change.
//!
//! Invariant: a sign-in never changes, and never becomes, a person with another identity or a user that an operator has added.

use minfs_client::grants::Grants;
use minfs_client::keys::{TemporaryKey, is_origin};
use minfs_client::proto::admin::user_change::Change;
use minfs_client::proto::admin::{NewUser, User};
use minfs_client::{Client, Error, NewKey};
use ring::digest::{SHA256, digest};

use crate::rules::{Account, Person};
use crate::{Refusal, Result};

/// The first groups of a person: `nogroup` for its files, and a mark. This is part of what is stored.
const GROUPS: [u32; 2] = [65_534, u32::from_be_bytes(*b"oidc")];

/// Whether a sign-in has made this user.
pub fn is_person(user: &User) -> bool {
    user.groups.starts_with(&GROUPS)
}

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
    GROUPS.into_iter().chain(numbers).collect()
}

async fn find(client: &Client, name: &str) -> Result<Option<User>> {
    Ok(client.users().await?.into_iter().find(|user| user.name == name))
}

/// What is to go may be gone already: another sign-in was faster.
async fn change(client: &Client, user: &str, change: Change) -> Result<()> {
    match client.change_user(user, change).await {
        Ok(()) | Err(Error::NotFound(_)) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

async fn set_grants(client: &Client, user: &User, grants: &Grants) -> Result<()> {
    for one in grants.revokes(user).chain(grants.grants(user)) {
        change(client, &user.name, one).await?;
    }
    Ok(())
}

/// Sets the grants of the users of an identity. One that has an earlier name of it loses all.
pub(crate) async fn update(client: &Client, identity: &str, person: Option<Person>) -> Result<()> {
    let (groups, none) = (groups_of(identity), Grants::default());
    for user in client.users().await?.iter().filter(|user| user.groups == groups) {
        let grants = person
            .as_ref()
            .filter(|it| it.name == user.name)
            .map(|it| &it.grants);
        set_grants(client, user, grants.unwrap_or(&none)).await?;
    }
    Ok(())
}

async fn user_of(client: &Client, person: &Person) -> Result<User> {
    let (name, groups) = (&person.name, groups_of(&person.identity));
    let mut found = find(client, name).await?;
    if found.is_none() {
        let new = NewUser {
            uid: None,
            groups: groups.clone(),
        };
        match client.change_user(name, Change::Add(new)).await {
            Ok(()) | Err(Error::AlreadyExists(_)) => found = find(client, name).await?,
            Err(error) => return Err(error.into()),
        }
    }
    let taken = || {
        Refusal::Denied(format!(
            "the user {name} is somebody else: an administrator must delete it first"
        ))
    };
    let user = found.filter(|user| user.groups == groups).ok_or_else(taken)?;
    set_grants(client, &user, &person.grants).await?;
    Ok(user)
}

/// The name of the account's user, and the origin of its temporary keys.
pub(crate) async fn key_of(client: &Client, account: &Account) -> Result<(String, NewKey)> {
    let user = match account {
        Account::Person(person) => user_of(client, person).await?,
        Account::Existing(name) => {
            let missing = || Refusal::Denied(format!("the user {name} of the matching rule does not exist"));
            find(client, name).await?.ok_or_else(missing)?
        }
    };
    if let Some(id) = user.keys.into_iter().map(|key| key.id).find(|id| is_origin(id)) {
        match client.key(&id).await {
            // A site that was restored without its `secrets.key` has keys that nobody can read.
            Err(Error::NotFound(_)) => change(client, &user.name, Change::DeleteKey(id)).await?,
            found => {
                return Ok((
                    user.name,
                    NewKey {
                        id,
                        secret: found?.secret,
                    },
                ));
            }
        }
    }
    let new = TemporaryKey::new_origin();
    let imported = client.import_key(&user.name, &new).await;
    // Many pods may sign in at once, and a user has only 16 keys. All take the first one, also those whose own found no room.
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
            Ok((user.name, NewKey { id, secret }))
        }
        None => Ok(imported.map(|()| (user.name, new))?),
    }
}
