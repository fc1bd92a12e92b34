//! `minfs apply`: changes users and buckets so that they match a YAML setup file.
//!
//! The module `file` reads the setup file. `plan` and `users` compare it with the cluster and list the necessary steps.
//! This file executes the steps; begin with `Apply::run`. The command executes no step if any entry of the file is
//! refused. A server that starts with `--apply` calls `Setup::apply` instead, which executes as many steps as it can.
//!
//! Invariants: the whole plan is checked before its first step runs. No step deletes a file or a directory. A bucket
//! gets all its settings in one atomic change. So running the command again completes an interrupted run.

mod file;
mod plan;
mod users;

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use minfs_client::proto::admin::user_change::Change;
use minfs_client::proto::v1::{Create, Require};
use minfs_client::{Client, Error, Kind, NewKey, Operation, Reason};
use minfs_s3::{KNOWN_FOR, Webhooks};
use serde_json::json;
use tokio::time::{Instant, sleep_until};

pub(crate) use self::file::Setup;
use crate::shared::arguments::paths::clean;
use crate::shared::failure::{Exit, Failure};
use crate::shared::terminal::output::{Output, parent_of, printable};

/// The maximum number of times that a server tries to apply the setup file when it conflicts with other servers that
/// apply the same file.
const TRIES: usize = 20;

/// Make users, keys and buckets match a YAML file
///
/// The command first checks the whole file, and then makes and prints each change. Running it a second time changes
/// nothing. It never deletes files, directories or buckets. docs/guides/apply.md describes the format of the file.
#[derive(Debug, Args)]
pub(crate) struct Apply {
    /// The file that describes the users and buckets, in YAML or JSON
    file: PathBuf,
    /// Only show what would be changed
    #[arg(short = 'n', long)]
    dry_run: bool,
    /// Also remove the users that the file does not list, and any unlisted grants, keys and settings of the listed
    /// users and buckets
    #[arg(long)]
    prune: bool,
    /// The directory in the cluster whose subdirectories are the buckets
    #[arg(long, value_name = "PATH", default_value = "/")]
    pub(crate) root: String,
}

/// One change to a user, a bucket or a directory.
struct ApplyStep {
    subject: String,
    what: String,
    /// Whether the step removes something that the setup file does not list. Such a step runs only with `--prune`.
    prunes: bool,
    /// Whether the step may take access away. A server that starts with `--apply` executes such a step even if the rest
    /// of that user's or bucket's entry in the setup file cannot be applied.
    closes: bool,
    action: Action,
}

enum Action {
    User(String, Change),
    Key {
        user: String,
        key: NewKey,
        replaces: bool,
    },
    /// Creates or changes a directory. `version` is the directory's version when the plan was made, or `None` if the
    /// directory did not exist.
    Directory {
        path: String,
        version: Option<u64>,
        operations: Vec<Operation>,
    },
}

/// The result of comparing the setup file with the cluster. `steps` are to be executed; `kept` are the additional steps
/// that `--prune` would execute.
#[derive(Default)]
struct ApplyPlan {
    steps: Vec<ApplyStep>,
    kept: Vec<ApplyStep>,
    refused: Pending,
    /// Whether the setup file's policy for an existing bucket, or its `s3_actions` for an existing user, cannot be
    /// applied, so that the old ones would stay in force.
    leaves_open: bool,
}

impl Apply {
    pub(crate) async fn run(&self, client: &Client, out: &mut Output) -> Result<Exit, Failure> {
        let setup = Setup::read(&self.file, &self.root, self.prune).map_err(Failure::Usage)?;
        let gateways = if setup.has_notifications() {
            client.gateways().await?
        } else {
            Vec::new()
        };
        let webhooks = Vec::from_iter(gateways.iter().flat_map(|it| it.webhooks.clone()));
        let ApplyPlan {
            steps, kept, refused, ..
        } = setup
            .plan(client, (!gateways.is_empty()).then_some(&webhooks[..]))
            .await?;
        match refused.into_iter().next() {
            Some((_, Failure::Usage(why))) => {
                return Err(Failure::Usage(format!("{why}; nothing was changed")));
            }
            Some((_, failure)) => return Err(failure),
            None => {}
        }
        let mut warnings = self.limits_without_bucket(client, &setup).await?;
        if setup.has_notifications() && gateways.is_empty() {
            warnings
                .push("no S3 gateway runs, so the targets of the notifications are not checked".to_owned());
        }
        let is_json = out.json();
        let mut known_at = [Instant::now(); 2];
        for steps in steps.chunk_by(is_same_directory) {
            if !self.dry_run {
                carry_out(client, &setup, steps, &mut known_at).await?;
            }
            for step in steps.iter().filter(|_| !is_json) {
                out.line(printable(&format!("{}: {}", step.subject, step.what)));
            }
        }
        let list = |steps: &[ApplyStep]| {
            Vec::from_iter(
                steps
                    .iter()
                    .map(|it| json!({"subject": it.subject, "change": it.what})),
            )
        };
        let summary = match (steps.len(), self.dry_run) {
            (0, _) => "nothing to change".to_owned(),
            (count, true) => format!("changes to make: {count}"),
            (count, false) => format!("changes made: {count}"),
        };
        out.result(
            &json!({"dry_run": self.dry_run, "changes": list(&steps), "not_pruned": list(&kept), "warnings": warnings}),
            summary,
        );
        for step in kept.iter().filter(|_| !is_json) {
            out.remark(printable(&format!(
                "only with --prune: {}: {}",
                step.subject, step.what
            )));
        }
        for warning in &warnings {
            out.remark(printable(warning));
        }
        Ok(Exit::Ok)
    }

    /// Returns a warning for each bucket in `s3_actions` that neither exists nor is planned. If the name is misspelt,
    /// the user keeps all her rights in the bucket that was meant.
    async fn limits_without_bucket(&self, client: &Client, setup: &Setup) -> Result<Vec<String>, Failure> {
        let mut warnings = Vec::new();
        for user in &setup.users {
            for bucket in user.s3_actions.keys() {
                let path = clean(&format!("{}/{bucket}", self.root))?;
                let is_planned = setup
                    .directories
                    .keys()
                    .any(|it| Path::new(it).starts_with(&path));
                if !is_planned && client.find(&path).await?.is_none() {
                    let user = &user.name;
                    warnings.push(format!(
                        "user {user}: the s3_actions name the bucket {bucket}, which does not exist"
                    ));
                }
            }
        }
        Ok(warnings)
    }
}

/// The entries of a setup file that a server could not apply, such as `user anna`, each with the reason.
pub(crate) type Pending = Vec<(String, Failure)>;

impl Setup {
    /// Returns the name of the user to whom the setup file assigns the access key `id`.
    pub(crate) fn holder_of(&self, id: &str) -> Option<&str> {
        let mut users = self.users.iter();
        Some(&users.find(|user| user.keys.iter().any(|key| key.id == id))?.name)
    }

    /// Applies as much of the file as possible on behalf of a server, and logs each change. Returns the entries that
    /// could not be applied.
    ///
    /// If `only` is given, only those entries are retried. The other entries were applied earlier, and an operator or a
    /// newer file may have changed them since.
    ///
    /// # Errors
    /// Fails if the MetaServers do not answer, or if a right or a policy that the file removes would stay in force.
    pub(crate) async fn apply(
        &self,
        client: &Client,
        webhooks: &Webhooks,
        only: Option<&Pending>,
    ) -> Result<Pending, Failure> {
        let mut tries = 1;
        loop {
            match self.apply_once(client, webhooks, only, tries < TRIES).await {
                Err(Failure::Client(error)) if tries < TRIES && is_race(&error) => tries += 1,
                applied => return applied,
            }
            // Back off, so that the server that won the race can finish undisturbed.
            tokio::time::sleep(Duration::from_millis(100 * tries as u64)).await;
        }
    }

    async fn apply_once(
        &self,
        client: &Client,
        webhooks: &Webhooks,
        only: Option<&Pending>,
        gives_way: bool,
    ) -> Result<Pending, Failure> {
        let ApplyPlan {
            mut steps,
            mut refused,
            leaves_open,
            ..
        } = self.plan(client, Some(&webhooks.described())).await?;
        if leaves_open {
            let all = Vec::from_iter(refused.iter().map(|(_, why)| why.to_string()));
            return Err(Failure::Usage(format!(
                "{}. A bucket would keep its old policy, or a user her old s3_actions",
                all.join("; ")
            )));
        }
        let is_due = |subject: &String| only.is_none_or(|only| only.iter().any(|(due, _)| due == subject));
        steps.retain(|step| is_due(&step.subject));
        refused.retain(|(subject, _)| is_due(subject));
        let file = self.file.display();
        // New users whose `s3_actions` were refused. They get no grant and no key.
        let mut unlimited = Vec::new();
        let mut known_at = [Instant::now(); 2];
        for steps in steps.chunk_by(is_same_directory) {
            let subject = &steps[0].subject;
            if unlimited.contains(&subject) {
                continue;
            }
            match carry_out(client, self, steps, &mut known_at).await {
                Ok(()) => {}
                Err(error)
                    if is_away(&error)
                        || gives_way && is_race(&error)
                        || steps.iter().any(|it| it.closes) =>
                {
                    return Err(error.into());
                }
                Err(error) => {
                    if matches!(steps[0].action, Action::User(_, Change::LimitS3(_))) {
                        unlimited.push(subject);
                    }
                    refused.push((
                        subject.clone(),
                        Failure::Usage(format!("{file}: {subject}: {error}")),
                    ));
                    continue;
                }
            }
            for step in steps {
                log::info!("{}", printable(&format!("{file}: {subject}: {}", step.what)));
            }
        }
        Ok(refused)
    }
}

/// Returns whether `error` means that another client has changed the cluster since the plan was made.
fn is_race(error: &Error) -> bool {
    matches!(
        error.reason(),
        Some(Reason::AlreadyExists | Reason::NotFound | Reason::ConditionFailed)
    )
}

/// Returns whether `error` means that the cluster does not answer, so that further requests would time out as well.
fn is_away(error: &Error) -> bool {
    matches!(error, Error::Unavailable(_) | Error::OutcomeUnknown(_))
}

fn is_same_directory(one: &ApplyStep, other: &ApplyStep) -> bool {
    matches!(one.action, Action::Directory { .. }) && one.subject == other.subject
}

/// Combines the steps of one directory into the operations of one atomic change. That change fails if another client
/// has modified the directory since the plan was made.
async fn operations_of(client: &Client, steps: &[ApplyStep]) -> Result<Vec<Operation>, Error> {
    let mut all = Vec::new();
    for (index, step) in steps.iter().enumerate() {
        let Action::Directory {
            path,
            version,
            operations,
        } = &step.action
        else {
            continue;
        };
        match version {
            _ if index > 0 => (),
            Some(version) => all.push(Operation::Require(Require {
                target: Some(path.as_str().into()),
                version: *version,
            })),
            None => {
                let mut above = parent_of(path);
                while client.find(above).await?.is_none() {
                    let create = Create {
                        target: Some(above.into()),
                        kind: Kind::Directory.into(),
                        ..Create::default()
                    };
                    all.insert(0, Operation::Create(create));
                    above = parent_of(above);
                }
            }
        }
        all.extend_from_slice(operations);
    }
    Ok(all)
}

/// Executes `steps`, which is either a single step for a user or all steps for one directory. `known_at` has the times at
/// which all gateways know the `s3_actions` and the policies of earlier steps. A step that may give a right waits for them.
async fn carry_out(
    client: &Client,
    setup: &Setup,
    steps: &[ApplyStep],
    known_at: &mut [Instant; 2],
) -> Result<(), Error> {
    let client = &client.linearizable();
    let [limits, policies] = known_at;
    let closes = steps.iter().any(|step| step.closes);
    match &steps[0].action {
        Action::User(name, change @ Change::LimitS3(_)) if closes => {
            client.change_user(name, change.clone()).await?;
            *limits = Instant::now() + KNOWN_FOR;
        }
        Action::User(name, Change::Add(new)) => {
            let replaced = users::replaced_policies(setup);
            client.add_user_despite(name, new.clone(), replaced).await?;
        }
        Action::User(name, change) => {
            if !closes && matches!(change, Change::Grant(_)) || steps[0].what == users::WIDEN {
                sleep_until(*limits.max(policies)).await;
            }
            client.change_user(name, change.clone()).await?;
        }
        Action::Key { user, key, replaces } => {
            if *replaces {
                let old = Change::DeleteKey(key.id.clone());
                client.change_user(user, old).await?;
            } else {
                sleep_until(*limits.max(policies)).await;
            }
            client.import_key(user, key).await?;
        }
        Action::Directory { .. } => {
            sleep_until(*limits).await;
            client.change_all(operations_of(client, steps).await?).await?;
            if closes {
                *policies = Instant::now() + KNOWN_FOR;
            }
        }
    }
    Ok(())
}
