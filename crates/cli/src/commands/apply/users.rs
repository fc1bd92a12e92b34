//! Plans the changes that make the cluster's users match a setup file.
//!
//! Invariant: the plan never locks out the user who applies the file, so that user can always execute it to the end.

use std::time::Duration;

use minfs_client::keys::is_of_sign_on;
use minfs_client::proto::admin::user_change::Change;
use minfs_client::proto::admin::{FindUsersRequest, Grant, NewUser, Right, S3Actions, User};
use minfs_client::proto::limits::{MAX_GRANTS, MAX_KEYS, check_s3_actions};
use minfs_client::{Client, Error, NewKey, Options, Reason, Source, Token, grants};
use minfs_s3::setup::ActionList;

use super::file::{self, Setup};
use super::{Action, ApplyPlan, ApplyStep};
use crate::shared::failure::Failure;
use crate::shared::frontend::ADMINISTRATOR;

pub(super) const WIDEN: &str = "widen the s3_actions";

fn step(user: &str, change: Change, prunes: bool) -> ApplyStep {
    let what = match &change {
        Change::Add(_) => "add".to_owned(),
        Change::Delete(_) => "delete".to_owned(),
        Change::Grant(grant) => format!("grant {} {}", grants::word(grant.right()), grant.path),
        Change::Revoke(path) => format!("revoke {path}"),
        Change::DeleteKey(id) => format!("delete the key {id}"),
        Change::GrantBackup(_) => "grant backup /".to_owned(),
        Change::LimitS3(_) => "narrow the s3_actions".to_owned(),
        Change::LabelKey(key) => format!("label the key {}", key.id),
        Change::AddKey(key) => format!("add the key {}", key.id),
    };
    ApplyStep {
        subject: format!("user {user}"),
        what,
        prunes,
        closes: prunes,
        action: Action::User(user.to_owned(), change),
    }
}

/// A secret with fewer bytes gets a warning.
const STRONG_SECRET: usize = 32;

/// How long the MetaServers may take to decrypt the stored secret of an access key.
const DECRYPTS_WITHIN: Duration = Duration::from_secs(5);

/// Returns whether the cluster stores the same secret for this access key as `key` has. Only a gateway may read a
/// stored secret; other callers test it by connecting with a token derived from `key`.
///
/// Sets `is_lost` if no MetaServer can decrypt the stored secret. Then their `secrets.key` was replaced, and all keys
/// must be stored again.
async fn has_secret(client: &Client, user: &str, key: &NewKey, is_lost: &mut bool) -> Result<bool, Error> {
    if *is_lost {
        return Ok(false);
    }
    let compared = compare(&client.with_timeout(DECRYPTS_WITHIN), user, key).await;
    *is_lost = matches!(compared, Err(Error::Unavailable(_))) && client.page_of_users("", 0).await.is_ok();
    compared.or_else(|error| is_lost.then_some(false).ok_or(error))
}

async fn compare(client: &Client, user: &str, key: &NewKey) -> Result<bool, Error> {
    if client.options().token.is_none() && is_gateway(client) {
        return match client.key(&key.id).await {
            // The servers answer "not found" for a key that they cannot decrypt.
            Err(Error::NotFound(_)) => Ok(false),
            stored => Ok(stored?.secret == key.secret),
        };
    }
    let options = Options {
        token: Some(Token::new(user, &key.id, &key.secret)),
        timeout: client.timeout(),
        ..client.options().clone()
    };
    match Client::connect(Source::Servers(client.addresses()), options)
        .await?
        .page_of_users("", 0)
        .await
    {
        Err(Error::Denied(_)) => Ok(false),
        answer => answer.map(|_| true),
    }
}

fn is_gateway(client: &Client) -> bool {
    client
        .options()
        .tls
        .identity()
        .is_some_and(|it| it.role == minfs_security::Role::Gateway)
}

/// Returns whether the setup file must not delete or demote the user `name`. That holds for the user who applies the
/// file, and for the built-in administrator, as whom the servers act.
pub(super) fn is_protected(client: &Client, name: &str) -> bool {
    let Options { token, tls, .. } = client.options();
    let own = token
        .as_ref()
        .map(|token| token.user().to_owned())
        .or(tls.identity().map(|it| it.name));
    name == ADMINISTRATOR || own.as_deref() == Some(name)
}

/// Adds the steps for all users to `plan`. If a user's entry in the setup file fails a check, at most those of its
/// steps that take access away are added.
pub(super) async fn plan(
    client: &Client,
    setup: &Setup,
    present: &[User],
    plan: &mut ApplyPlan,
) -> Result<(), Failure> {
    let is_named = |user: &User| setup.users.iter().any(|it| it.name == user.name);
    let is_other = |user: &&User| {
        !is_named(user) && !minfs_sign_on::is_person(user) && !is_protected(client, &user.name)
    };
    let in_use = client.options().token.as_ref().map(Token::key);
    let mut is_lost = false;
    let mut stores_keys = None;
    for wanted in &setup.users {
        let found = present.iter().find(|user| user.name == wanted.name);
        let mut own = of_user(client, wanted, found, &mut is_lost).await?;
        let mut checked = check(client, wanted, found, &mut own, setup.prune);
        let limits = of_actions(wanted, found);
        plan.leaves_open |= limits.is_err() && found.is_some();
        checked = checked.and(limits.map(|steps| own.extend(steps)));
        if found.is_none() {
            checked = checked.and(check_inheritance(client, setup, &wanted.name).await?);
        }
        // A single sign-on user gets the next free uid, which the author of the file cannot foresee. Refuse a
        // collision, because both users would own the same files.
        let has_its_uid = |it: &&User| wanted.uid == Some(it.uid) && minfs_sign_on::is_person(it);
        if let Some(User { name, uid, .. }) = present.iter().find(has_its_uid).filter(|_| found.is_none()) {
            checked = checked.and(Err(format!("{name} has the uid {uid}, too: choose another one")));
        }
        for NewKey { id, .. } in &wanted.keys {
            let mut in_file = setup.users.iter().filter(|it| it.name != wanted.name);
            let twin = in_file.find(|it| it.keys.iter().any(|key| key.id == *id));
            let mut others = present.iter().filter(|it| it.name != wanted.name);
            let holder = others.find(|it| it.keys.iter().any(|key| key.id == *id));
            let can_lose_it = |holder: &User| in_use != Some(id) && (is_named(holder) || is_other(&holder));
            checked = checked.and(match (twin, holder) {
                (Some(twin), _) => Err(format!("{} has the key {id}, too", twin.name)),
                // The key moves to this user, for example after a rename. Pruning removes it from its current owner
                // first.
                (None, Some(holder)) if can_lose_it(holder) && setup.prune => Ok(()),
                (None, Some(holder)) if can_lose_it(holder) => Err(format!(
                    "{} has the key {id}, too: --prune takes it from there",
                    holder.name
                )),
                (None, Some(holder)) => Err(format!("{} has the key {id}, too", holder.name)),
                (None, None) => Ok(()),
            });
        }
        if own.iter().any(|step| matches!(step.action, Action::Key { .. })) {
            if stores_keys.is_none() {
                stores_keys = Some(can_store_keys(client).await?);
            }
            checked = checked.and(stores_keys.clone().unwrap_or(Ok(())));
        }
        let subject = format!("user {}", wanted.name);
        let field = format!("users.{}", wanted.name);
        if checked.is_err() {
            own.retain(|step| step.closes && !is_protected(client, &wanted.name));
        }
        for why in wanted.unreadable.iter().map(|(_, why)| why).chain(&checked.err()) {
            plan.refused
                .push((subject.clone(), setup.refusal(&subject, &field, why)));
        }
        plan.steps.append(&mut own);
    }
    delete_keys(setup, present, in_use, plan);
    let others = present.iter().filter(is_other);
    plan.steps
        .extend(others.map(|user| step(&user.name, Change::Delete(true), true)));
    Ok(())
}

/// Returns the paths of the buckets whose policies the file replaces or prunes.
pub(super) fn replaced_policies(setup: &Setup) -> Vec<String> {
    let mut replaced = Vec::new();
    for (path, wanted) in &setup.directories {
        if let Some(bucket) = &wanted.bucket
            && (setup.prune || bucket.policy.is_some())
        {
            replaced.push(path.clone());
        }
    }
    replaced
}

/// Asks whether the MetaServers would refuse the new user `name`, because she would inherit rights from a deleted user. The
/// inner error says where such rights are.
async fn check_inheritance(client: &Client, setup: &Setup, name: &str) -> Result<Result<(), String>, Error> {
    let request = FindUsersRequest {
        new_name: name.to_owned(),
        replaced_policies: replaced_policies(setup),
        ..FindUsersRequest::default()
    };
    match client.find_users(request).await {
        Err(Error::FailedPrecondition(why)) => Ok(Err(why)),
        checked => checked.map(|_| Ok(())),
    }
}

/// Adds the steps for the file's `deleted_keys`, which need no `--prune`. `in_use` is the key that applies the file.
fn delete_keys(setup: &Setup, present: &[User], in_use: Option<&str>, plan: &mut ApplyPlan) {
    for user in present {
        for key in user
            .keys
            .iter()
            .filter(|key| setup.deleted_keys.contains(&key.id))
        {
            if in_use == Some(&key.id) {
                let subject = format!("user {}", user.name);
                let why = format!("the key {} applies this file, and cannot be deleted", key.id);
                plan.refused
                    .push((subject.clone(), setup.refusal(&subject, "deleted_keys", &why)));
                continue;
            }
            let change = Change::DeleteKey(key.id.clone());
            plan.steps.retain(|it| !matches!(&it.action, Action::User(name, planned) if *name == user.name && *planned == change));
            plan.steps.push(ApplyStep {
                prunes: false,
                ..step(&user.name, change, true)
            });
        }
    }
}

/// Checks whether the servers can store the secrets of access keys. The inner error explains why they cannot.
async fn can_store_keys(client: &Client) -> Result<Result<(), String>, Error> {
    // Import a key for the nonexistent user "-". The servers check that they can store secrets before they look up the
    // user, so "not found" means that they can.
    let probe = NewKey {
        id: "probe".to_owned(),
        secret: "-".repeat(32),
    };
    match client.import_key("-", &probe).await {
        Ok(()) | Err(Error::NotFound(_)) => Ok(Ok(())),
        Err(error) if error.reason() == Some(Reason::NoSpace) => Ok(Err(format!("keys: {error}"))),
        Err(error) if error.is_user_mistake() => Ok(Err(format!(
            "keys: they need a secured cluster or `minfs server` ({error})"
        ))),
        Err(error) => Err(error),
    }
}

async fn of_user(
    client: &Client,
    wanted: &file::User,
    found: Option<&User>,
    is_lost: &mut bool,
) -> Result<Vec<ApplyStep>, Error> {
    let name = wanted.name.as_str();
    let nobody = User::default();
    let new = NewUser {
        uid: wanted.uid,
        groups: wanted.groups.clone().unwrap_or_default(),
    };
    let mut steps = Vec::from_iter(found.is_none().then(|| step(name, Change::Add(new), false)));
    let user = found.unwrap_or(&nobody);
    steps.extend(wanted.grants.grants(user).map(|change| {
        let is_higher = |old: &Grant| matches!(&change, Change::Grant(new) if old.path == new.path && old.right() > new.right());
        ApplyStep {
            closes: user.grants.iter().any(is_higher),
            ..step(name, change, false)
        }
    }));
    for key in &wanted.keys {
        let exists = user.keys.iter().any(|it| it.id == key.id);
        if !exists || !has_secret(client, name, key, is_lost).await? {
            steps.push(ApplyStep {
                subject: format!("user {name}"),
                what: format!(
                    "{} the key {}{}",
                    if exists { "change the secret of" } else { "add" },
                    key.id,
                    if key.secret.len() < STRONG_SECRET {
                        " (warning: its secret is short, and so is weak)"
                    } else {
                        ""
                    }
                ),
                prunes: false,
                closes: exists,
                action: Action::Key {
                    user: name.to_owned(),
                    key: key.clone(),
                    replaces: exists,
                },
            });
        }
    }
    steps.extend(wanted.grants.revokes(user).map(|change| ApplyStep {
        prunes: !wanted.prunes_grants,
        ..step(name, change, true)
    }));
    steps.extend(of_backup(wanted, user, is_protected(client, name)));
    let named = wanted
        .keys
        .iter()
        .map(|key| &key.id)
        .chain(wanted.unreadable.iter().map(|(id, _)| id));
    let others = user
        .keys
        .iter()
        .filter(|it| !is_of_sign_on(&it.id) && named.clone().all(|id| *id != it.id));
    steps.extend(others.map(|key| step(name, Change::DeleteKey(key.id.clone()), true)));
    Ok(steps)
}

/// Returns the steps that change the user's `s3_actions`. A limit that the file omits stays. Actions are taken away before
/// the grants change, and added afterwards, so that she never has a right that both the old and the new state lack.
fn of_actions(wanted: &file::User, found: Option<&User>) -> Result<Vec<ApplyStep>, String> {
    let old = found.map(|user| user.s3_actions.clone()).unwrap_or_default();
    let mut common = old.clone();
    let mut new = old.clone();
    for (bucket, ActionList(list)) in &wanted.s3_actions {
        let Some(list) = list else {
            new.remove(bucket);
            continue;
        };
        let had = |name: &&str| {
            old.get(bucket)
                .is_none_or(|old| old.split(' ').any(|it| it == *name))
        };
        common.insert(
            bucket.clone(),
            Vec::from_iter(list.split(' ').filter(had)).join(" "),
        );
        new.insert(bucket.clone(), list.clone());
    }
    check_s3_actions(&common)?;
    let limit = |by_bucket| step(&wanted.name, Change::LimitS3(S3Actions { by_bucket }), false);
    let widens = (new != common).then(|| ApplyStep {
        what: WIDEN.to_owned(),
        ..limit(new)
    });
    let narrows = (common != old).then(|| ApplyStep {
        closes: found.is_some(),
        ..limit(common)
    });
    Ok(narrows.into_iter().chain(widens).collect())
}

/// Returns the steps for the right `backup`, which follow the user's other grants and revokes. Revoking `/` takes away
/// both that right and the grant at `/`, so the one that should stay is given again.
fn of_backup(wanted: &file::User, user: &User, is_protected: bool) -> Vec<ApplyStep> {
    let wanted_root = wanted.grants.to_vec().into_iter().find(|grant| grant.path == "/");
    let has_root = user.grants.iter().any(|grant| grant.path == "/");
    let loses_root = has_root && wanted_root.is_none() && !is_protected;
    let mut steps = Vec::new();
    if wanted.may_back_up && (!user.may_back_up || loses_root) {
        steps.push(ApplyStep {
            prunes: user.may_back_up && !wanted.prunes_grants,
            ..step(&wanted.name, Change::GrantBackup(true), user.may_back_up)
        });
    }
    if !wanted.may_back_up && user.may_back_up && !loses_root && !is_protected {
        steps.push(step(&wanted.name, Change::Revoke("/".to_owned()), true));
        steps.extend(wanted_root.map(|grant| ApplyStep {
            closes: user.grants.contains(&grant),
            ..step(&wanted.name, Change::Grant(grant), true)
        }));
    }
    steps
}

/// Checks the planned changes to an existing user in advance, so that the MetaServers do not refuse one halfway
/// through. Also drops the steps that would lock out the built-in administrator or the user who applies the setup file.
fn check(
    client: &Client,
    wanted: &file::User,
    found: Option<&User>,
    steps: &mut Vec<ApplyStep>,
    prune: bool,
) -> Result<(), String> {
    let Some(user) = found else { return Ok(()) };
    if wanted.uid.is_some_and(|uid| uid != user.uid)
        || wanted
            .groups
            .as_ref()
            .is_some_and(|groups| *groups != user.groups)
    {
        return Err(format!(
            "it has the uid {} and the groups {:?}, and these cannot change",
            user.uid, user.groups
        ));
    }
    let is_protected = is_protected(client, &user.name);
    let in_use = client.options().token.as_ref().map(Token::key);
    steps.retain(|step| match &step.action {
        Action::User(_, Change::Revoke(path)) => !(is_protected && path == "/"),
        Action::User(_, Change::DeleteKey(id)) => in_use != Some(id),
        _ => true,
    });
    let mut grants = user.grants.len();
    let mut keys = user.keys.len();
    for step in steps.iter() {
        match &step.action {
            Action::User(_, Change::DeleteKey(_)) if prune => keys -= 1,
            Action::User(_, Change::Grant(Grant { path, right })) => {
                if is_protected && path == "/" && *right != i32::from(Right::Administer) {
                    return Err("it must go on administering /".to_owned());
                }
                grants += usize::from(user.grants.iter().all(|it| it.path != *path));
            }
            Action::Key { key, .. } if in_use == Some(&key.id) => {
                return Err(format!("the key {} applies this file, and cannot change", key.id));
            }
            Action::Key { replaces, .. } => keys += usize::from(!replaces),
            Action::User(..) | Action::Directory { .. } => (),
        }
    }
    let advice = if prune {
        "prune first, and add then"
    } else {
        "--prune removes those that the file does not name"
    };
    if grants <= MAX_GRANTS && keys <= MAX_KEYS {
        Ok(())
    } else {
        Err(format!(
            "it can have {MAX_GRANTS} grants and {MAX_KEYS} keys: {advice}"
        ))
    }
}
