//! `minfs user` manages users, their rights and their credentials. `minfs token` derives restricted tokens, for example
//! for a job or a guest.
//!
//! Invariant: a secret is written only to stdout or to a new file that only its owner can read, and never into a JSON
//! document or a message.

use std::fs::OpenOptions;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use clap::{Args, Subcommand, ValueEnum};
use minfs_client::keys::TemporaryKey;
use minfs_client::proto::admin::user_change::Change;
use minfs_client::proto::admin::{self, Entrance, Grant, NewUser, User};
use minfs_client::proto::limits::is_membership_key;
use minfs_client::proto::path::CleanPath;
use minfs_client::proto::transport::address::HostPort;
use minfs_client::{Client, Error, NewKey, Token, TokenLimit, grants, invitation};
use minfs_daemon::settings::addresses::{META_SERVER, parse_servers};
use serde_json::json;

use super::user_rights::{Show, explain_missing, stored_name};
use crate::shared::arguments::options::duration;
use crate::shared::endpoint::Endpoint;
use crate::shared::failure::{Exit, Failure, local_failure};
use crate::shared::terminal::output::{Output, printable, time};

/// Manage users with their rights, S3 keys and tokens
#[derive(Debug, Subcommand)]
pub(crate) enum UserCommand {
    /// Add a user, initially without any rights
    ///
    /// To connect, the user needs a key, a token, or a certificate that is issued for the same name (see
    /// `minfs security issue`).
    Add {
        /// The numeric user id that owns the files which this user creates [default: a number that no user has had]
        #[arg(long)]
        uid: Option<u32>,
        /// The user's numeric group ids, separated by commas. New files of the user belong to the first group
        #[arg(long, value_delimiter = ',')]
        groups: Vec<u32>,
        /// The user's name
        name: String,
    },
    /// Delete a user, with its rights, keys and tokens
    ///
    /// For a person of single sign-on, this also ends what she does as a shared user. No token that her provider has
    /// issued up to now admits her again, even if she has never signed in.
    Delete {
        /// The user's name. For a person, also a former name, or PROVIDER.SUBJECT with her id at the provider
        name: String,
    },
    /// Give a user a right to a path and everything below it
    ///
    /// If the user already has a right at exactly this path, the new right replaces it.
    Grant {
        /// The user's name
        name: String,
        /// The right to grant
        right: Right,
        /// Absolute path; it need not exist
        path: String,
    },
    /// Remove the right that a user was granted at a path
    Revoke {
        /// The user's name
        name: String,
        /// The absolute path at which the right was granted
        path: String,
    },
    /// Create an S3 key for a user, and print its access key id and secret access key
    Key {
        #[command(flatten)]
        to: NewSecret,
        /// Do not create a key. Instead, delete the key with this id, which also invalidates all tokens that were
        /// derived from it
        #[arg(long, value_name = "ID", conflicts_with_all = ["to", "label"])]
        delete: Option<String>,
        /// The user's name
        name: String,
    },
    /// Create a token with which a program or person can connect as the user
    ///
    /// To use the token, put it in MINFS_TOKEN, or in the file that MINFS_TOKEN_FILE names. `minfs token narrow`
    /// derives a token with fewer rights from it. Each token is based on a key, which `minfs user list` shows. To
    /// revoke the token, delete that key with `minfs user key --delete`.
    Token {
        #[command(flatten)]
        to: NewSecret,
        /// The user's name
        name: String,
    },
    /// Create an invitation: a piece of text with which a person can connect from another machine
    ///
    /// The invitation contains the addresses of this site, its CA certificate, and a new token for the user, so keep it
    /// secret. The person passes it to `minfs connect`. To revoke the access, use `minfs user key --delete`. The site
    /// must use TLS: it must be a `minfs server --network` or a secured cluster.
    Invite {
        #[command(flatten)]
        to: NewSecret,
        /// The addresses at which the other machine reaches the site, as host:port,…. Use this if the site is behind
        /// port forwarding [default: the site's own addresses]
        #[arg(long, value_name = "ADDRESSES")]
        address: Option<String>,
        /// The URL at which the invited person reaches S3 [default: the S3 address of `minfs server`]
        #[arg(long, value_name = "URL")]
        endpoint: Option<String>,
        /// The user's name
        name: String,
    },
    Show(Show),
    /// Show the keys of a user, each with its label and its last use
    Keys {
        /// The user's name
        name: String,
    },
    /// Change the label of a key
    Label {
        /// The user's name
        name: String,
        /// The id of the key, which `minfs user keys` shows
        id: String,
        /// Where the key is used, such as "old laptop"
        label: String,
    },
    /// Show the users with their rights and keys
    List,
}

/// Derive a token with fewer rights, for a job or a guest
#[derive(Debug, Subcommand)]
pub(crate) enum TokenCommand {
    /// Derive a token with fewer rights from the token in MINFS_TOKEN or MINFS_TOKEN_FILE
    ///
    /// Use this to give a job or a guest limited access. The new token is computed locally, without a server. It stops
    /// working at the latest when the original token does.
    Narrow {
        #[command(flatten)]
        to: SecretFile,
        /// Restrict the token to this path and everything below it
        #[arg(long, value_name = "PATH")]
        below: Option<String>,
        /// Restrict the token to reading
        #[arg(long)]
        read_only: bool,
        /// Make the token expire after this time, such as 30m or 12h
        #[arg(long = "for", value_name = "TIME", value_parser = duration)]
        lasts: Option<Duration>,
    },
}

/// The options of the commands that create a key.
#[derive(Debug, Args)]
pub(crate) struct NewSecret {
    #[command(flatten)]
    file: SecretFile,
    /// Note where the new key is used, such as "laptop". `minfs user keys` and the console show this label
    #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
    label: String,
}

/// The option `--to`, which writes a new secret to a file.
#[derive(Debug, Args)]
pub(crate) struct SecretFile {
    /// Write the secret to this new file, which only you can read, and not to stdout
    #[arg(long, value_name = "FILE")]
    to: Option<PathBuf>,
}

impl SecretFile {
    /// Calls `make` to create a secret, and writes the secret to the `--to` file or to stdout. The file is created
    /// before the secret, so that an unusable path cannot cause a secret to be lost.
    async fn fill<T>(
        &self,
        out: &mut Output,
        make: impl AsyncFnOnce(&mut Output) -> Result<(String, T), Failure>,
    ) -> Result<T, Failure> {
        let Some(path) = &self.to else {
            if out.json() {
                return Err(Failure::Usage(
                    "with --json the secret needs a file: --to FILE".to_owned(),
                ));
            }
            let (secret, rest) = make(out).await?;
            out.line(secret);
            return Ok(rest);
        };
        let file = OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(path);
        let mut file = file.map_err(|error| local_failure(path, error))?;
        // Remove the empty file on failure, or the next attempt would fail because the file exists.
        let (secret, rest) = make(out)
            .await
            .inspect_err(|_| drop(std::fs::remove_file(path)))?;
        writeln!(file, "{secret}").map_err(|error| local_failure(path, error))?;
        Ok(rest)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Right {
    /// List and read files, including their history
    Read,
    /// Read, create, change, delete and restore files
    Write,
    /// Everything that write allows, plus delete permanently, set quotas and grant rights. At /, this right
    /// allows every operation
    Administer,
    /// Copy the whole site with `minfs backup follow`, and change nothing. Only at /
    Backup,
}

/// Runs a subcommand of `minfs user`.
pub(crate) async fn run(client: &Client, out: &mut Output, command: UserCommand) -> Result<Exit, Failure> {
    let holder = match &command {
        UserCommand::Keys { name }
        | UserCommand::Key { name, .. }
        | UserCommand::Label { name, .. }
        | UserCommand::Token { name, .. }
        | UserCommand::Invite { name, .. } => Some(stored_name(name.clone())),
        UserCommand::Add { .. }
        | UserCommand::Delete { .. }
        | UserCommand::Grant { .. }
        | UserCommand::Revoke { .. }
        | UserCommand::Show(_)
        | UserCommand::List => None,
    };
    match (dispatch(client, out, command).await, holder) {
        (Err(Failure::Client(Error::NotFound(why))), Some(name)) => {
            Err(Error::NotFound(explain_missing(client, &name).await.unwrap_or(why)).into())
        }
        (outcome, _) => outcome,
    }
}

async fn dispatch(client: &Client, out: &mut Output, command: UserCommand) -> Result<Exit, Failure> {
    let (name, change) = match command {
        UserCommand::Keys { name } => return keys(client, out, &stored_name(name)).await,
        UserCommand::Label { name, id, label } => {
            let id = stored_id(id);
            (name, Change::LabelKey(admin::KeyLabel { id, label }))
        }
        UserCommand::Show(show) => return show.run(client, out).await,
        UserCommand::List => return list(client, out).await,
        UserCommand::Invite {
            to,
            address,
            endpoint,
            name,
        } => {
            return invite(
                client,
                out,
                &to,
                &stored_name(name),
                entrance(client, address, endpoint).await?,
            )
            .await;
        }
        UserCommand::Token { to, name } => return token(client, out, &to, &stored_name(name)).await,
        UserCommand::Key {
            to,
            delete: None,
            name,
        } => return key(client, out, &to, &stored_name(name)).await,
        UserCommand::Key {
            delete: Some(id),
            name,
            ..
        } => (name, Change::DeleteKey(stored_id(id))),
        UserCommand::Add { uid, groups, name } => (name, Change::Add(NewUser { uid, groups })),
        UserCommand::Delete { name } => return delete(client, out, name).await,
        UserCommand::Revoke { name, path } => (name, Change::Revoke(path)),
        UserCommand::Grant {
            name,
            right: Right::Backup,
            path,
        } if path == "/" => (name, Change::GrantBackup(true)),
        UserCommand::Grant { name, right, path } => {
            let right = match right {
                Right::Read => admin::Right::Read,
                Right::Write => admin::Right::Write,
                Right::Administer => admin::Right::Administer,
                Right::Backup => {
                    return Err(Failure::Usage(
                        "a backup covers the whole site: grant that right at /".to_owned(),
                    ));
                }
            };
            let right = right.into();
            (name, Change::Grant(Grant { path, right }))
        }
    };
    // A new user gets exactly the name that was typed, or an error.
    let is_new = matches!(change, Change::Add(_));
    let name = if is_new { name } else { stored_name(name) };
    client.change_user(&name, change).await?;
    out.if_json(&json!({"user": name}));
    Ok(Exit::Ok)
}

async fn delete(client: &Client, out: &mut Output, typed: String) -> Result<Exit, Failure> {
    let name = stored_name(typed.clone());
    let people = client.delete_user(&name, &typed).await?;
    out.if_json(&json!({"user": name, "also_deleted": people.revoked, "not_deleted": people.spared}));
    for other in people.revoked.iter().filter(|other| **other != name) {
        out.note(format!("ended the access of {other}"));
    }
    for other in &people.spared {
        out.remark(format!(
            "{other} was called {name} earlier, and keeps her access. To end it: minfs user delete {other}"
        ));
    }
    Ok(Exit::Ok)
}

/// Returns the id under which a key is stored. A person who makes a key in the console gets a longer id.
fn stored_id(id: String) -> String {
    let lasting = TemporaryKey::parse(&id).filter(|key| key.is_lasting);
    lasting.map(|key| key.origin.to_owned()).unwrap_or(id)
}

async fn key(client: &Client, out: &mut Output, to: &NewSecret, name: &str) -> Result<Exit, Failure> {
    let make = async |out: &mut Output| {
        let NewKey { id, secret } = client.add_key(name).await?;
        client.label_new_key(name, &id, &to.label).await?;
        out.result(&json!({"user": name, "key": id}), &id);
        Ok((secret, Exit::Ok))
    };
    to.file.fill(out, make).await
}

async fn token(client: &Client, out: &mut Output, to: &NewSecret, name: &str) -> Result<Exit, Failure> {
    let make = async |_: &mut Output| {
        let (token, id) = client.add_token(name).await?;
        client.label_new_key(name, &id, &to.label).await?;
        Ok((token.to_string(), id))
    };
    let id = to.file.fill(out, make).await?;
    out.if_json(&json!({"user": name, "key": id}));
    Ok(Exit::Ok)
}

/// Parses a `list` of addresses that replace the server addresses in an invitation. An address without a port gets the
/// port of the first server in `entrance`.
pub(crate) fn servers_in_place_of(entrance: &Entrance, list: &str) -> Result<Vec<String>, Failure> {
    let usual = entrance.servers.first().and_then(|it| HostPort::split(it));
    parse_servers(list, usual.map_or(META_SERVER, |usual| usual.port)).map_err(Failure::Usage)
}

/// Returns the connection details for an invitation: those that the site reports, overridden by `--address` and
/// `--endpoint`.
async fn entrance(
    client: &Client,
    address: Option<String>,
    endpoint: Option<String>,
) -> Result<Entrance, Failure> {
    let mut entrance = client.entrance().await?;
    if let Some(list) = address {
        entrance.servers = servers_in_place_of(&entrance, &list)?;
    }
    // --endpoint always overrides the site's S3 URL. MINFS_ENDPOINT is used only if the site reports no URL.
    if (endpoint.is_some() || entrance.endpoint.is_empty())
        && let Some(url) = Endpoint::public_url(endpoint)?
    {
        (entrance.endpoint, entrance.endpoint_has_ca) = (url, false);
    }
    Ok(entrance)
}

async fn invite(
    client: &Client,
    out: &mut Output,
    to: &NewSecret,
    name: &str,
    entrance: Entrance,
) -> Result<Exit, Failure> {
    let servers = entrance.servers.clone();
    let make = async |_: &mut Output| {
        let (made, key) = client.invite(name, entrance).await?;
        client.label_new_key(name, &key, &to.label).await?;
        Ok((invitation::text(&made), key))
    };
    let id = to.file.fill(out, make).await?;
    out.if_json(&json!({"user": name, "key": id, "servers": servers}));
    out.note(printable(&format!(
        "on the other machine, run `minfs connect` with this invitation. To end the access: minfs user key {name} --delete {id}"
    )));
    Ok(Exit::Ok)
}

async fn list(client: &Client, out: &mut Output) -> Result<Exit, Failure> {
    let users = client.users().await?;
    if out.json() {
        let users: Vec<_> = users.iter().map(document).collect();
        out.document(&json!({"users": users}));
        return Ok(Exit::Ok);
    }
    let mut rows = vec![["USER", "UID", "RIGHTS", "KEYS"].map(str::to_owned)];
    for user in users {
        let grants = user
            .grants
            .iter()
            .map(|grant| format!("{} {}", grants::word(grant.right()), grant.path))
            .chain(user.may_back_up.then(|| "backup /".to_owned()));
        let keys = user.keys.iter().map(|key| key.id.clone());
        let grants = grants.collect::<Vec<_>>().join(", ");
        let keys = keys.collect::<Vec<_>>().join(", ");
        let or_none = |text: String| {
            if text.is_empty() {
                "-".to_owned()
            } else {
                printable(&text)
            }
        };
        rows.push([user.name, user.uid.to_string(), or_none(grants), or_none(keys)]);
    }
    out.table(&rows);
    Ok(Exit::Ok)
}

async fn keys(client: &Client, out: &mut Output, name: &str) -> Result<Exit, Failure> {
    let found = client.user(name).await?;
    let mut user =
        found.ok_or_else(|| Error::NotFound(format!("there is no user {name}, or you may not see it")))?;
    user.keys.retain(|key| !is_membership_key(&key.id));
    if out.json() {
        out.document(&document(&user));
        return Ok(Exit::Ok);
    }
    let mut rows = vec![["KEY", "CREATED", "LAST USED", "LABEL"].map(str::to_owned)];
    for key in user.keys {
        let used = if key.used_ms == 0 {
            "-".to_owned()
        } else {
            out.style().time(key.used_ms)
        };
        rows.push([
            printable(&key.id),
            out.style().time(key.since_ms),
            used,
            printable(&key.label),
        ]);
    }
    out.table(&rows);
    Ok(Exit::Ok)
}

fn document(user: &User) -> serde_json::Value {
    let grants = user.grants.iter();
    let grants = grants.map(|grant| json!({"path": grant.path, "right": grants::word(grant.right())}));
    let grants = grants.chain(user.may_back_up.then(|| json!({"path": "/", "right": "backup"})));
    let keys = user.keys.iter();
    let keys = keys.map(|key| {
        let used = (key.used_ms != 0).then(|| time(key.used_ms));
        json!({"id": key.id, "since": time(key.since_ms), "label": key.label, "last_used": used})
    });
    json!({
        "name": user.name,
        "uid": user.uid,
        "groups": user.groups,
        "grants": grants.collect::<Vec<_>>(),
        "keys": keys.collect::<Vec<_>>(),
    })
}

/// Runs `token narrow`.
pub(crate) async fn narrow(
    token: Option<Token>,
    out: &mut Output,
    command: TokenCommand,
) -> Result<Exit, Failure> {
    let TokenCommand::Narrow {
        to,
        below,
        read_only,
        lasts,
    } = command;
    let missing = || Failure::Usage("there is no token in MINFS_TOKEN or MINFS_TOKEN_FILE".to_owned());
    let mut token = token.ok_or_else(missing)?;
    if let Some(path) = below {
        let path = CleanPath::parse(&path).map_err(|error| Failure::Usage(error.0))?;
        token = token.narrow(TokenLimit::Below(path.to_string()));
    }
    if read_only {
        token = token.narrow(TokenLimit::ReadOnly);
    }
    if let Some(lasts) = lasts {
        let end = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default() + lasts;
        let end = i64::try_from(end.as_millis()).unwrap_or(i64::MAX);
        token = token.narrow(TokenLimit::Until(end));
    }
    to.fill(out, async |_| Ok((token.to_string(), ()))).await?;
    out.if_json(&json!({"user": token.user(), "key": token.key()}));
    Ok(Exit::Ok)
}
