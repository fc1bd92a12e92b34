//! `encryption` and `encrypt`: encryption at rest.

use std::collections::BTreeSet;
use std::path::PathBuf;

use clap::{Args, ValueEnum};
use minfs_client::view::{self, Health, encryption_in_words};
use minfs_client::{Client, Error};
use minfs_daemon::at_rest;
use serde_json::json;

use crate::shared::failure::{Exit, Failure};
use crate::shared::terminal::output::{Output, printable};

/// Show how each server encrypts its data, or require encryption at rest for the whole cluster
///
/// When encryption is required, an unencrypted server cannot join the cluster and receives no data, and S3 accepts
/// requests for server-side encryption (SSE-S3). Without an argument, the command shows the status. Its exit code is
/// then 1 if a server's key is lost or unknown, or if a server is unencrypted although encryption is required.
#[derive(Debug, Args)]
pub(crate) struct Encryption {
    #[arg(value_name = "RULE")]
    rule: Option<Rule>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Rule {
    /// Require all servers to encrypt their data
    #[value(alias = "required", alias = "on")]
    Require,
    /// Allow unencrypted servers. Data that is already encrypted stays encrypted
    #[value(alias = "off")]
    Optional,
}

fn in_words(is_required: bool) -> &'static str {
    if is_required {
        "Encryption at rest is required."
    } else {
        "Encryption at rest is optional, so S3 refuses SSE-S3."
    }
}

impl Encryption {
    pub(crate) async fn run(&self, client: &Client, out: &mut Output) -> Result<Exit, Failure> {
        let Some(is_required) = self.rule.map(|rule| rule == Rule::Require) else {
            return show(client, out).await;
        };
        client.require_encryption(is_required).await?;
        // S3 gateways cache this setting, so wait until their cached value has expired.
        tokio::time::sleep(minfs_s3::KNOWN_FOR).await;
        out.result(&json!({"required": is_required}), in_words(is_required));
        Ok(Exit::Ok)
    }
}

async fn show(client: &Client, out: &mut Output) -> Result<Exit, Failure> {
    let view = view::cluster(client).await;
    if let Health::Unavailable(error) = view.health {
        return Err(error.into());
    }
    if view.data_servers.is_none() {
        // `view::cluster` could not list the DataServers. Repeat that request to return its error, such as a missing
        // right.
        client.upkeep().await?;
    }
    let unknown = || Error::Unavailable("the leader does not answer".to_owned());
    let (is_required, data_servers) = view
        .encryption_required
        .zip(view.data_servers)
        .ok_or_else(unknown)?;
    // The encryption of a DataServer is always known, because its last report is in the replicated state. The
    // encryption of a MetaServer is known only if it answers.
    let of_meta = view.meta_servers.into_iter();
    let of_meta = of_meta.map(|it| (it.name.unwrap_or(it.grpc), it.reachable, it.encryption));
    let servers =
        Vec::from_iter(of_meta.chain(data_servers.into_iter().map(|it| (it.id, true, it.encryption))));
    let keys = servers.iter().filter_map(|(.., it)| Some(&*it.as_ref()?.key_id));
    let keys = BTreeSet::from_iter(keys.filter(|id| !id.is_empty()));
    let mut rows = vec![["SERVER", "ENCRYPTION", "PROBLEM"].map(str::to_owned)];
    let mut is_well = true;
    let mut documents = Vec::new();
    for (name, is_known, encryption) in &servers {
        let problem = match encryption {
            _ if !is_known => "it does not answer",
            None if is_required => "it breaks the rule",
            None => "",
            Some(encryption) => &encryption.problem,
        };
        is_well &= problem.is_empty();
        let words = if *is_known {
            encryption_in_words(encryption.as_ref())
        } else {
            "unknown".to_owned()
        };
        let (kind, key_id) = words
            .split_once(':')
            .map_or((&*words, None), |(kind, id)| (kind, Some(id)));
        documents.push(json!({"name": name, "kind": kind, "key_id": key_id, "problem": Some(problem).filter(|it| !it.is_empty())}));
        rows.push([name, &words, problem].map(printable));
    }
    if out.json() {
        out.document(&json!({"required": is_required, "keys": keys, "servers": documents}));
    } else {
        out.table(&rows);
        out.line(format!("\n{}", in_words(is_required)));
        match Vec::from_iter(keys).as_slice() {
            [] => {}
            _ if !is_well => out.line("Keep all keys until no server has a problem."),
            [only] => out.line(format!("Only the key {} is in use.", printable(only))),
            several => out.line(format!("{} keys are in use: keep them all.", several.len())),
        }
    }
    Ok(if is_well { Exit::Ok } else { Exit::Differences })
}

/// Copy the data directory of a stopped server into a new, encrypted directory
///
/// The command verifies the copy and then disables OLD, so that the server can start only from NEW. It deletes nothing:
/// the unencrypted data stays on the old disk until you wipe that disk. If the command is interrupted, run it again.
/// You can also use it to move an already encrypted directory to another disk, and it works even if the old disk is
/// full or read-only.
#[derive(Debug, Args)]
pub(crate) struct Encrypt {
    /// The data directory of `minfs server`, `metaserver` or `dataserver`
    old: PathBuf,
    /// An empty directory on ext4 or F2FS with the feature `encrypt`; it is created if it is missing
    new: PathBuf,
    /// The file with the key: 32 random bytes, raw or as a line of hex or Base64
    #[arg(long, value_name = "FILE", env = at_rest::KEY_VARIABLE, hide_env_values = true, required = true)]
    encryption_key_file: Vec<PathBuf>,
}

impl Encrypt {
    pub(crate) async fn run(self, out: &mut Output) -> Result<Exit, Failure> {
        minfs_daemon::disk::private::set_umask();
        let old = self.old.clone();
        let new = self.new.clone();
        // Convert on another thread, so that this thread can still react to a signal.
        let converted =
            tokio::task::spawn_blocking(move || at_rest::convert(&old, &new, &self.encryption_key_file))
                .await;
        let converted = converted.unwrap_or_else(|died| Err(std::io::Error::other(died).into()));
        let converted = converted.map_err(|error| match error {
            at_rest::Error::Key(why) => Error::FailedPrecondition(why).into(),
            at_rest::Error::Disk(source) => Failure::Local {
                path: self.old.clone(),
                source,
            },
        })?;
        for warning in converted.warnings {
            out.remark(printable(&format!("warning: {warning}")));
        }
        let old = self.old.to_string_lossy();
        let new = self.new.to_string_lossy();
        let state = if converted.is_old_disabled {
            "is disabled, and still has them"
        } else {
            "could not be disabled, because its disk takes no write. Never start it again"
        };
        let line =
            format!("{new} has the data now: start the server there, with the key. {old} {state}: wipe it.");
        let document = json!({"old": old, "new": new, "old_disabled": converted.is_old_disabled});
        out.result(&document, printable(&line));
        Ok(Exit::Ok)
    }
}
