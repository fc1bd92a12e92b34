//! `user`: who may do what. `token`: what a user gives to a job or a guest.
//!
//! Invariant: a secret goes to stdout or to a new file of its owner, never into a JSON document or a message.

use std::fs::OpenOptions;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use clap::{Args, Subcommand, ValueEnum};
use minfs_client::proto::admin::user_change::Change;
use minfs_client::proto::admin::{self, Grant, NewUser, User};
use minfs_client::proto::path::CleanPath;
use minfs_client::{Client, NewKey, Token, TokenLimit, grants};
use serde_json::json;

use crate::shared::failure::{Exit, Failure, local_failure};
use crate::shared::options::duration;
use crate::shared::output::{Output, printable, time};

/// Manage users with their rights, S3 keys and tokens
#[derive(Debug, Subcommand)]
pub(crate) enum UserCommand {
    /// Add a user, without any right
    ///
    /// Its name is the one in its certificate: see `minfs security issue`. Without a certificate it needs a key or a token.
    Add {
        /// The number of its user, for the files that it creates [default: the next free one]
        #[arg(long)]
        uid: Option<u32>,
        /// The numbers of its groups, separated by commas; the first one is that of its files
        #[arg(long, value_delimiter = ',')]
        groups: Vec<u32>,
        /// Its name
        name: String,
    },
    /// Delete a user, with its rights, keys and tokens
    Delete {
        /// Its name
        name: String,
    },
    /// Give a user a right at a path and at everything below it
    ///
    /// A right that it has at exactly this path is replaced.
    Grant {
        /// Its name
        name: String,
        /// What it may do
        right: Right,
        /// Absolute path; it need not exist
        path: String,
    },
    /// Take away the right that was given at a path
    Revoke {
        /// Its name
        name: String,
        /// Absolute path, as it was given
        path: String,
    },
    /// Make a key for a user: the access key id and the secret access key of S3
    Key {
        #[command(flatten)]
        to: SecretFile,
        /// Delete this key instead, and all tokens that were made with it
        #[arg(long, value_name = "ID", conflicts_with = "to")]
        delete: Option<String>,
        /// The user's name
        name: String,
    },
    /// Make a token: whoever has it in MINFS_TOKEN or MINFS_TOKEN_FILE is the user
    ///
    /// `minfs token narrow` makes one with fewer rights from it. `minfs user list` shows the key behind it, and
    /// `minfs user key --delete` ends it.
    Token {
        #[command(flatten)]
        to: SecretFile,
        /// The user's name
        name: String,
    },
    /// Show the users with their rights and keys
    List,
}

/// Derive a token with fewer rights, for a job or a guest
#[derive(Debug, Subcommand)]
pub(crate) enum TokenCommand {
    /// Make a token with fewer rights from the one in MINFS_TOKEN or MINFS_TOKEN_FILE
    ///
    /// For a job or a guest. No server is asked. The new token ends with the old one at the latest.
    Narrow {
        #[command(flatten)]
        to: SecretFile,
        /// Only this path and what is below it
        #[arg(long, value_name = "PATH")]
        below: Option<String>,
        /// Only reads
        #[arg(long)]
        read_only: bool,
        /// Only for so long, such as 30m or 12h
        #[arg(long = "for", value_name = "TIME", value_parser = duration)]
        lasts: Option<Duration>,
    },
}

/// Where a secret goes.
#[derive(Debug, Args)]
pub(crate) struct SecretFile {
    /// Write the secret to this new file, which only you can read, and not to stdout
    #[arg(long, value_name = "FILE")]
    to: Option<PathBuf>,
}

impl SecretFile {
    /// Refuses what would put the secret into a JSON document, before there is a secret.
    fn check(&self, out: &Output) -> Result<(), Failure> {
        match out.json() && self.to.is_none() {
            true => Err(Failure::Usage(
                "with --json the secret needs a file: --to FILE".to_owned(),
            )),
            false => Ok(()),
        }
    }

    /// Opens the file before the secret exists, so that none is lost.
    fn open(&self, out: &Output) -> Result<Option<std::fs::File>, Failure> {
        self.check(out)?;
        let open = |path: &PathBuf| {
            let file = OpenOptions::new()
                .write(true)
                .create_new(true)
                .mode(0o600)
                .open(path);
            file.map_err(|error| local_failure(path, error))
        };
        self.to.as_ref().map(open).transpose()
    }

    fn write(&self, file: Option<std::fs::File>, out: &mut Output, secret: &str) -> Result<(), Failure> {
        match (file, &self.to) {
            (Some(mut file), Some(path)) => {
                writeln!(file, "{secret}").map_err(|error| local_failure(path, error))
            }
            _ => {
                out.line(secret);
                Ok(())
            }
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Right {
    /// See and read, also the history
    Read,
    /// Read and change
    Write,
    /// Also restore, delete forever, set quotas and give rights; at / everything
    Administer,
}

/// Runs `user`.
pub(crate) async fn run(client: &Client, out: &mut Output, command: UserCommand) -> Result<Exit, Failure> {
    let (name, change) = match command {
        UserCommand::List => return list(client, out).await,
        UserCommand::Token { to, name } => return token(client, out, &to, &name).await,
        UserCommand::Key {
            to,
            delete: None,
            name,
        } => return key(client, out, &to, &name).await,
        UserCommand::Key {
            delete: Some(id),
            name,
            ..
        } => (name, Change::DeleteKey(id)),
        UserCommand::Add { uid, groups, name } => (name, Change::Add(NewUser { uid, groups })),
        UserCommand::Delete { name } => (name, Change::Delete(true)),
        UserCommand::Revoke { name, path } => (name, Change::Revoke(path)),
        UserCommand::Grant { name, right, path } => {
            let right = match right {
                Right::Read => admin::Right::Read,
                Right::Write => admin::Right::Write,
                Right::Administer => admin::Right::Administer,
            };
            let right = right.into();
            (name, Change::Grant(Grant { path, right }))
        }
    };
    client.change_user(&name, change).await?;
    out.if_json(&json!({"user": name}));
    Ok(Exit::Ok)
}

async fn key(client: &Client, out: &mut Output, to: &SecretFile, name: &str) -> Result<Exit, Failure> {
    let file = to.open(out)?;
    let NewKey { id, secret } = client.add_key(name).await?;
    out.result(&json!({"user": name, "key": id}), &id);
    to.write(file, out, &secret)?;
    Ok(Exit::Ok)
}

async fn token(client: &Client, out: &mut Output, to: &SecretFile, name: &str) -> Result<Exit, Failure> {
    let file = to.open(out)?;
    let (token, id) = client.add_token(name).await?;
    to.write(file, out, &token.to_string())?;
    out.if_json(&json!({"user": name, "key": id}));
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
            .map(|grant| format!("{} {}", grants::word(grant.right()), grant.path));
        let keys = user.keys.iter().map(|key| key.id.clone());
        let (grants, keys) = (
            grants.collect::<Vec<_>>().join(", "),
            keys.collect::<Vec<_>>().join(", "),
        );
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

fn document(user: &User) -> serde_json::Value {
    let grants = user.grants.iter();
    let grants = grants.map(|grant| json!({"path": grant.path, "right": grants::word(grant.right())}));
    let keys = user.keys.iter();
    let keys = keys.map(|key| json!({"id": key.id, "since": time(key.since_ms)}));
    json!({
        "name": user.name,
        "uid": user.uid,
        "groups": user.groups,
        "grants": grants.collect::<Vec<_>>(),
        "keys": keys.collect::<Vec<_>>(),
    })
}

/// Runs `token narrow`.
pub(crate) fn narrow(token: Option<Token>, out: &mut Output, command: TokenCommand) -> Result<Exit, Failure> {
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
    let file = to.open(out)?;
    to.write(file, out, &token.to_string())?;
    out.if_json(&json!({"user": token.user(), "key": token.key()}));
    Ok(Exit::Ok)
}
