//! Makes the user of a person, records what the provider has said about her, and finds the key from which temporary keys are derived.
//!
//! A user has no field for its origin. So the groups of a person carry a hash of its identity: they are set in the same step as
//! its name, and never change.
//!
//! Invariant: a sign-in never changes, and never becomes, a person with another identity or a user that an operator has added.

use minfs_client::keys::{Membership, PERSON_GROUPS, Rules, TemporaryKey, is_origin, is_person, now_seconds};
use minfs_client::proto::admin::user_change::Change;
use minfs_client::proto::admin::{NewUser, User};
use minfs_client::{Client, Error, NewKey};
use ring::digest::{SHA256, digest};

use crate::contact::Contact;
use crate::names::Identity;
use crate::{Refusal, Result};

/// How often a sign-in tries to store its verdicts while others of the same person store theirs.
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

/// The user that a rule names.
pub(crate) async fn existing(client: &Client, name: &str) -> Result<User> {
    let missing = || Refusal::Denied(format!("the user {name} of the matching rule does not exist"));
    find(client, name).await?.ok_or_else(missing)
}

/// What is to go may be gone already: another sign-in was faster.
async fn change(client: &Client, user: &str, change: Change) -> Result<()> {
    match client.change_user(user, change).await {
        Ok(()) | Err(Error::NotFound(_)) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// The names of the users that an identity has. There are several if the person was renamed. `name` is the one that her token gives.
pub(crate) async fn users_of(
    client: &Client,
    identity: &Identity,
    name: Option<&str>,
) -> Result<Vec<String>> {
    let groups = [&identity.stable, &identity.by_subject].map(|it| groups_of(it));
    let mut found = Vec::new();
    for user in client.users().await? {
        // The release 0.5.0 knew her by the subject of another client. Her membership has both since she has used that client.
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

/// Adds the user of a person.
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

/// Records a contact for the user `name`, and gives that user the grants of all rules that admit her. Returns the rules of the new
/// session.
pub(crate) async fn record(client: &Client, name: &str, contact: &Contact) -> Result<Rules> {
    for _ in 0..TRIES {
        let Some((user, stored)) = Membership::read(client, name).await? else {
            return Ok(Rules::default());
        };
        let mut new = stored.clone();
        let tags = contact.apply(&mut new, now_seconds());
        let grants = new.all_grants();
        let changes = Vec::from_iter(grants.revokes(&user).chain(grants.grants(&user)));
        // The keys of the release 0.5.0 have all grants of the user. Revoking comes first, because it works on a full disk.
        for one in &changes {
            change(client, name, one.clone()).await?;
        }
        match new == stored {
            // Nobody else has changed anything meanwhile.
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

/// Records a contact of the person with the tag `person` for the shared user `name`. Returns the rules of the new session. Nothing is
/// stored about somebody who has never been admitted.
pub(crate) async fn record_shared(
    client: &Client,
    name: &str,
    person: &str,
    contact: &Contact,
    is_admitted: bool,
) -> Result<Rules> {
    // Of many writers of one record, only one succeeds. So those of this process take turns.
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

/// The origin of the temporary keys of a user.
pub(crate) async fn origin_of(client: &Client, name: &str) -> Result<NewKey> {
    let user = existing(client, name).await?;
    if let Some(id) = user.keys.into_iter().map(|key| key.id).find(|id| is_origin(id)) {
        match client.key(&id).await {
            // A site that was restored without its `secrets.key` has keys that nobody can read.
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
            Ok(NewKey { id, secret })
        }
        None => Ok(imported.map(|()| new)?),
    }
}
