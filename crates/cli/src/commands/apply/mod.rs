//! `apply`: makes users and buckets match a file. `file` reads it, and `users` compares its users.
//!
//! `plan` finds the steps. The command makes none if any entry is refused. A server that starts makes all that it can.
//!
//! Invariants: the whole plan is checked before its first step. No step deletes a file or a directory. A bucket gets all its
//! settings in one change. So an interrupted run is finished by the next one.

mod file;
mod plan;
mod users;

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use minfs_client::proto::admin::user_change::Change;
use minfs_client::proto::v1::{Create, Require};
use minfs_client::{Client, Error, Kind, NewKey, Operation, Reason};
use minfs_s3::Webhooks;
use serde_json::json;

pub(crate) use self::file::Setup;
use crate::shared::failure::{Exit, Failure};
use crate::shared::output::{Output, parent_of, printable};

/// How often a server plans again because others apply the same file at the same time.
const TRIES: usize = 20;

/// Make users, keys and buckets match a YAML file
///
/// It checks the whole file, prints each change, and makes it. A second run changes nothing. It never deletes files, directories
/// or buckets. docs/guides/apply.md describes the file.
#[derive(Debug, Args)]
pub(crate) struct Apply {
    /// The file, as YAML or JSON
    file: PathBuf,
    /// Show the changes, and make none
    #[arg(short = 'n', long)]
    dry_run: bool,
    /// Also remove what the file does not name: users, and the grants, keys and settings of its users and buckets
    #[arg(long)]
    prune: bool,
    /// The directory whose directories are the buckets
    #[arg(long, value_name = "PATH", default_value = "/")]
    pub(crate) root: String,
}

struct Step {
    subject: String,
    what: String,
    /// It removes something that the file does not name.
    prunes: bool,
    /// It may take a right away. A server makes it also if the rest of its entry is refused.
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
    /// `version`: that of the directory when it was compared. `None`: it is missing.
    Directory {
        path: String,
        version: Option<u64>,
        operations: Vec<Operation>,
    },
}

/// What is to be done, and what `--prune` would do, too.
#[derive(Default)]
struct Plan {
    steps: Vec<Step>,
    kept: Vec<Step>,
    refused: Pending,
    /// A bucket exists, and its policy is among what is refused.
    leaves_open: bool,
}

impl Apply {
    pub(crate) async fn run(&self, client: &Client, out: &mut Output) -> Result<Exit, Failure> {
        let setup = Setup::read(&self.file, &self.root, self.prune).map_err(Failure::Usage)?;
        let Plan {
            steps, kept, refused, ..
        } = setup.plan(client, None).await?;
        match refused.into_iter().next() {
            Some((_, Failure::Usage(why))) => {
                return Err(Failure::Usage(format!("{why}; nothing was changed")));
            }
            Some((_, failure)) => return Err(failure),
            None => {}
        }
        let is_json = out.json();
        for steps in steps.chunk_by(is_same_directory) {
            if !self.dry_run {
                carry_out(client, steps).await?;
            }
            for step in steps.iter().filter(|_| !is_json) {
                out.line(printable(&format!("{}: {}", step.subject, step.what)));
            }
        }
        let list = |steps: &[Step]| {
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
            &json!({"dry_run": self.dry_run, "changes": list(&steps), "not_pruned": list(&kept)}),
            summary,
        );
        for step in kept.iter().filter(|_| !is_json) {
            out.remark(printable(&format!(
                "only with --prune: {}: {}",
                step.subject, step.what
            )));
        }
        Ok(Exit::Ok)
    }
}

/// The entries of a file that a server could not apply, such as `user anna`, each with the reason.
pub(crate) type Pending = Vec<(String, Failure)>;

impl Setup {
    /// The user to whom it gives a key with this id.
    pub(crate) fn holder_of(&self, id: &str) -> Option<&str> {
        let mut users = self.users.iter();
        Some(&users.find(|user| user.keys.iter().any(|key| key.id == id))?.name)
    }

    /// Applies what it can for a server, and logs each change. With `only`, it leaves the other entries alone: they were applied,
    /// and an operator or a later file may have changed them since.
    ///
    /// # Errors
    /// The MetaServers do not answer, or a right or a policy stays that the file takes away.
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
            // Whoever was faster goes on alone.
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
        let Plan {
            mut steps,
            mut refused,
            leaves_open,
            ..
        } = self.plan(client, Some(webhooks)).await?;
        if leaves_open {
            let all = Vec::from_iter(refused.iter().map(|(_, why)| why.to_string()));
            return Err(Failure::Usage(format!(
                "{}. A bucket would keep its old policy",
                all.join("; ")
            )));
        }
        let is_due = |subject: &String| only.is_none_or(|only| only.iter().any(|(due, _)| due == subject));
        steps.retain(|step| is_due(&step.subject));
        refused.retain(|(subject, _)| is_due(subject));
        let file = self.file.display();
        for steps in steps.chunk_by(is_same_directory) {
            let subject = &steps[0].subject;
            match carry_out(client, steps).await {
                Ok(()) => {}
                Err(error)
                    if is_away(&error)
                        || gives_way && is_race(&error)
                        || steps.iter().any(|it| it.closes) =>
                {
                    return Err(error.into());
                }
                Err(error) => {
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

/// Whether somebody else has changed the cluster since the plan.
fn is_race(error: &Error) -> bool {
    matches!(
        error.reason(),
        Some(Reason::AlreadyExists | Reason::NotFound | Reason::ConditionFailed)
    )
}

/// Whether each further request would wait in vain, too.
fn is_away(error: &Error) -> bool {
    matches!(error, Error::Unavailable(_) | Error::OutcomeUnknown(_))
}

fn is_same_directory(one: &Step, other: &Step) -> bool {
    matches!(one.action, Action::Directory { .. }) && one.subject == other.subject
}

/// The one change for the steps of a directory. It fails if somebody has changed the directory since the plan.
async fn operations_of(client: &Client, steps: &[Step]) -> Result<Vec<Operation>, Error> {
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

/// Makes one step, or the steps of one directory.
async fn carry_out(client: &Client, steps: &[Step]) -> Result<(), Error> {
    let client = &client.linearizable();
    match &steps[0].action {
        Action::User(name, change) => client.change_user(name, change.clone()).await,
        Action::Key { user, key, replaces } => {
            if *replaces {
                client
                    .change_user(user, Change::DeleteKey(key.id.clone()))
                    .await?;
            }
            client.import_key(user, key).await
        }
        Action::Directory { .. } => client
            .change_all(operations_of(client, steps).await?)
            .await
            .map(drop),
    }
}
