//! The pages for users, their rights and their access keys. The MetaServers decide who may make each change.

use askama::Template;
use minfs_client::keys::{TemporaryKey, is_person};
use minfs_client::proto::admin::user_change::Change;
use minfs_client::proto::admin::{Grant, KeyInfo, NewUser, Right, User};
use minfs_client::proto::limits::is_membership_key;
use minfs_client::proto::transport::metadata::GATEWAY_ITSELF;
use minfs_client::{NewKey, invitation};

use crate::failure::{Failure, Result};
use crate::place::encode;
use crate::response::{Response, redirect};
use crate::text::{Icon, Time, shown};
use crate::visit::Visit;

/// The number of users on a page.
const PAGE: u32 = 200;

struct Account {
    name: String,
    uid: u32,
    /// The URL of the user's page, which is also the target of the forms on that page.
    url: String,
    /// For each grant: the right, the path, and the query parameter for that path.
    grants: Vec<(String, String, String)>,
    keys: Vec<KeyInfo>,
    /// Whether the rights come from the rules of single sign-on.
    is_person: bool,
}

impl Account {
    fn new(user: User, view: &str) -> Self {
        let grant = |grant: &Grant| {
            let right = grant.right().as_str_name().to_lowercase();
            (
                right,
                shown(&grant.path).into_owned(),
                format!("&path={}", encode(&grant.path)),
            )
        };
        let backup = user
            .may_back_up
            .then(|| ("backup".to_owned(), "/".to_owned(), "&path=/".to_owned()));
        Account {
            is_person: is_person(&user),
            url: format!("{view}?user={}", encode(&user.name)),
            grants: user.grants.iter().map(grant).chain(backup).collect(),
            keys: user
                .keys
                .into_iter()
                .filter(|key| !is_membership_key(&key.id))
                .collect(),
            name: user.name,
            uid: user.uid,
        }
    }
}

#[derive(Template)]
#[template(path = "users.html")]
struct Users<'a> {
    token: &'a str,
    accounts: Vec<Account>,
    /// The URL of the next page.
    next: Option<String>,
}

#[derive(Template)]
#[template(path = "user.html")]
struct OneUser<'a> {
    token: &'a str,
    account: Account,
    /// Whether this page shows the signed-in user's own keys.
    is_own: bool,
    key_in_use: &'a str,
    /// Whether the session comes from single sign-on, and so has only the rights of the sign-on rules that matched its
    /// token.
    is_limited: bool,
    /// Whether invitations are possible, because other machines can connect to this site.
    can_invite: bool,
}

#[derive(Template)]
#[template(path = "secret.html")]
struct Secret<'a> {
    account: &'a str,
    key: NewKey,
    back: &'a str,
}

#[derive(Template)]
#[template(path = "invitation.html")]
struct Invited<'a> {
    account: &'a str,
    key: &'a str,
    text: &'a str,
    back: &'a str,
}

pub(crate) async fn users(visit: &Visit) -> Result<Response> {
    if visit.params().has("user") {
        return user(visit, visit.params().get("user")).await;
    }
    let page = visit
        .client()
        .page_of_users(visit.params().get("after"), PAGE)
        .await?;
    let next = page
        .users
        .last()
        .filter(|_| page.has_more)
        .map(|last| format!("users?after={}", encode(&last.name)));
    let accounts = page
        .users
        .into_iter()
        .map(|user| Account::new(user, "users"))
        .collect();
    let token = visit.token();
    visit.page(
        "users",
        "Users",
        &Users {
            token,
            accounts,
            next,
        },
    )
}

pub(crate) async fn keys(visit: &Visit) -> Result<Response> {
    user(visit, &visit.identity.viewer.user).await
}

async fn user(visit: &Visit, name: &str) -> Result<Response> {
    let view = visit.request.view.as_str();
    let Some(user) = visit.client().user(name.trim()).await? else {
        let advice = "Only administrators see other users. The key of an open cluster belongs to no user.";
        return Err(Failure::new(
            http::StatusCode::NOT_FOUND,
            format!("there is no user {name}"),
            advice,
        ));
    };
    let page = OneUser {
        token: visit.token(),
        account: Account::new(user, view),
        is_own: view == "keys",
        key_in_use: TemporaryKey::parse(&visit.identity.session.key)
            .map_or(&visit.identity.session.key, |id| id.origin),
        is_limited: TemporaryKey::parse(&visit.identity.session.key).is_some_and(|id| id.rules().is_some()),
        can_invite: visit.request.console.has_entrance(),
    };
    visit.page(view, if page.is_own { "Your keys" } else { name }, &page)
}

pub(crate) async fn change(visit: &Visit) -> Result<Response> {
    let client = visit.client();
    let params = visit.params();
    let view = &visit.request.view;
    let account = params.typed("user", "the name of the user")?;
    let mut back = format!("{view}?user={}", encode(account));
    // A single sign-on session has only some of its user's rights, so the MetaServers only let it add keys. The
    // console labels and deletes them for it, with the gateway's rights.
    let session = TemporaryKey::parse(&visit.identity.session.key)
        .filter(|id| id.rules().is_some() && account == visit.identity.viewer.user);
    let as_gateway = visit.request.console.client().acting_for(GATEWAY_ITSELF);
    // A single sign-on session from release 0.5.0 does not record which sign-on rules admitted it. So refuse to create
    // a key: that key would also get the rights of all the user's later sign-ins.
    if matches!(params.get("change"), "add-key" | "invite")
        && account == visit.identity.viewer.user
        && TemporaryKey::parse(&visit.identity.session.key).is_some_and(|id| id.rules().is_none())
    {
        return Err(Failure::invalid(
            "this session is from before an upgrade: sign in again to make a key",
        ));
    }
    let label = params.get("label").trim();
    let change = match params.get("change") {
        "add" => Change::Add(NewUser::default()),
        "delete" => {
            back.clone_from(view);
            Change::Delete(true)
        }
        "grant" => {
            let right = Right::from_str_name(&params.get("right").to_uppercase());
            Change::Grant(Grant {
                path: params.typed_path("folder")?.as_str().to_owned(),
                right: right
                    .ok_or_else(|| Failure::invalid("a right is read, write or administer"))?
                    .into(),
            })
        }
        "revoke" => Change::Revoke(params.path()?.as_str().to_owned()),
        "delete-key" if session.is_some() && !is_membership_key(params.get("key")) => {
            as_gateway
                .change_user(account, Change::DeleteKey(params.get("key").to_owned()))
                .await?;
            return Ok(redirect(&back));
        }
        "label-key" => {
            let manager = if session.is_some() { &as_gateway } else { client };
            manager.label_key(account, params.get("key"), label).await?;
            return Ok(redirect(&back));
        }
        "delete-key" => Change::DeleteKey(params.get("key").to_owned()),
        "add-key" => {
            let key = match session.and_then(TemporaryKey::new_lasting) {
                Some((origin, key)) => {
                    client.import_key(account, &origin).await?;
                    as_gateway.label_new_key(account, &origin.id, label).await?;
                    key
                }
                None => {
                    let key = client.add_key(account).await?;
                    client.label_new_key(account, &key.id, label).await?;
                    key
                }
            };
            let back = &back;
            return visit.page(view, "New key", &Secret { account, key, back });
        }
        // The token in an invitation belongs to no session, and never expires.
        "invite" if session.is_some() => {
            return Err(Failure::invalid(
                "an invitation would outlive your account at the provider: add a user for the mount, and invite that",
            ));
        }
        "invite" => return invite(visit, account, label, &back).await,
        other => return Err(Failure::invalid(format!("'{other}' is no change of a user"))),
    };
    client.change_user(account, change).await?;
    Ok(redirect(&back))
}

async fn invite(visit: &Visit, account: &str, label: &str, back: &str) -> Result<Response> {
    let console = &visit.request.console;
    // Only the console's own client may ask the MetaServers for their addresses. The key is still created with the
    // signed-in user's rights.
    let mut entrance = console.client().entrance().await?;
    if entrance.endpoint.is_empty() {
        entrance.endpoint = console.settings.s3_endpoint.clone().unwrap_or_default();
    }
    let (made, key) = visit.client().invite(account, entrance).await?;
    visit.client().label_new_key(account, &key, label).await?;
    let key = &key;
    let text = &invitation::text(&made);
    visit.page(
        &visit.request.view,
        "Invitation",
        &Invited {
            account,
            key,
            text,
            back,
        },
    )
}
