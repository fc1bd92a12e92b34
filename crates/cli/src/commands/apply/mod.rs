//! `apply`: makes users and buckets match a file. `file` reads it, and `users` compares its users.
//!
//! Invariants: the whole plan is checked before its first step. No step deletes a file or a directory. A bucket gets all its
//! settings in one change. So an interrupted run is finished by the next one.

mod file;
mod users;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::Args;
use futures::future::BoxFuture;
use minfs_client::proto::admin::user_change::Change;
use minfs_client::proto::admin::{Right, User};
use minfs_client::proto::v1::{Create, Require, SetRules};
use minfs_client::{Client, Error, Kind, NewKey, Node, Operation, Quota, Reason};
use minfs_s3::Webhooks;
use minfs_s3::setup::Present;
use serde_json::json;

use self::file::Directory;
pub use self::file::Setup;
use crate::shared::failure::{Exit, Failure};
use crate::shared::output::{Output, human, parent_of, printable};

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
struct Plan {
    steps: Vec<Step>,
    kept: Vec<Step>,
}

impl Apply {
    pub(crate) async fn run(&self, client: &Client, out: &mut Output) -> Result<Exit, Failure> {
        let setup = Setup::read(&self.file, &self.root, self.prune).map_err(Failure::Usage)?;
        let Plan { steps, kept } = setup.plan(client, None).await?;
        let is_json = out.json();
        let mut show = |step: &Step| {
            if !is_json {
                out.line(printable(&format!("{}: {}", step.subject, step.what)));
            }
        };
        match self.dry_run {
            true => steps.iter().for_each(show),
            false => carry_out(client, &steps, &mut show).await?,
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

impl Setup {
    /// Applies it at the start of a server, and logs each change.
    pub fn apply<'a>(
        &'a self,
        client: &'a Client,
        webhooks: &'a Webhooks,
    ) -> BoxFuture<'a, Result<(), Failure>> {
        Box::pin(async move {
            let mut log = |step: &Step| {
                log::info!(
                    "{}",
                    printable(&format!(
                        "{}: {}: {}",
                        self.file.display(),
                        step.subject,
                        step.what
                    ))
                )
            };
            let mut tries = 1;
            loop {
                let applied = async {
                    carry_out(client, &self.plan(client, Some(webhooks)).await?.steps, &mut log).await
                };
                let is_race = |error: &Error| {
                    matches!(
                        error.reason(),
                        Some(Reason::AlreadyExists | Reason::NotFound | Reason::ConditionFailed)
                    )
                };
                match applied.await {
                    Err(Failure::Client(error)) if tries < TRIES && is_race(&error) => tries += 1,
                    applied => return applied,
                }
                // Whoever was faster goes on alone.
                tokio::time::sleep(Duration::from_millis(100 * tries as u64)).await;
            }
        })
    }

    fn refused(&self, subject: &str, why: &str) -> Failure {
        Failure::Usage(format!(
            "{}: {subject}: {why}; nothing was changed",
            self.file.display()
        ))
    }

    async fn plan(&self, client: &Client, webhooks: Option<&Webhooks>) -> Result<Plan, Failure> {
        let (client, prune) = (&client.linearizable(), self.prune);
        let (mut present, began) = (client.users().await?, Instant::now());
        // A new cluster has no users in its first moment.
        while present.is_empty() && began.elapsed() < client.options().timeout {
            tokio::time::sleep(Duration::from_millis(100)).await;
            present = client.users().await?;
        }
        // Whoever does not administer / gets only itself from the servers. Others must be seen to be compared.
        let administers = |user: &User| {
            user.grants
                .iter()
                .any(|it| it.path == "/" && it.right() == Right::Administer)
        };
        if !present.iter().any(administers) {
            return Err(Error::Denied("to apply a file, a user must administer /".to_owned()).into());
        }
        let mut steps = users::plan(client, self, &present, prune).await?;
        let goes = |step: &Step, name: &str| {
            prune && matches!(&step.action, Action::User(user, Change::Delete(_)) if user == name)
        };
        let staying = present
            .iter()
            .map(|it| &it.name)
            .filter(|name| !steps.iter().any(|step| goes(step, name)));
        let names = Vec::from_iter(staying.chain(self.users.iter().map(|it| &it.name)).cloned());
        let now = client.last_change("/").await?.number();
        for (path, wanted) in &self.directories {
            let found = client.find(path).await?;
            let (is_user, missing) = (|name: &str| names.iter().any(|it| it == name), Node::default());
            let present = Present {
                path,
                node: found.as_ref().unwrap_or(&missing),
                is_user: &is_user,
                webhooks,
                now,
            };
            steps.append(&mut self.of_directory(wanted, present, found.is_some())?);
        }
        let (mut steps, kept): (Vec<_>, Vec<_>) = steps.into_iter().partition(|step| prune || !step.prunes);
        sort(&mut steps);
        for steps in steps.chunk_by(is_same_directory) {
            self.try_out(client, steps).await?;
        }
        Ok(Plan { steps, kept })
    }

    fn of_directory(
        &self,
        wanted: &Directory,
        present: Present<'_>,
        exists: bool,
    ) -> Result<Vec<Step>, Failure> {
        let Present { path, node, .. } = present;
        let subject = match wanted.bucket {
            Some(_) => format!("bucket {}", crate::shared::output::name_of(path)),
            None => format!("directory {path}"),
        };
        if exists && node.kind() != Kind::Directory {
            return Err(self.refused(&subject, "a file or a link has its name"));
        }
        let (target, mut steps) = (Some(path.into()), Vec::new());
        let mut add = |what: String, prunes, operations| {
            let action = Action::Directory {
                path: path.to_owned(),
                version: exists.then_some(node.version),
                operations,
            };
            steps.push(Step {
                subject: subject.clone(),
                what,
                prunes,
                action,
            });
        };
        if !exists {
            let create = Create {
                target: target.clone(),
                kind: Kind::Directory.into(),
                ..Create::default()
            };
            add("create".to_owned(), false, vec![Operation::Create(create)]);
        }
        let old = node.quota.unwrap_or_default();
        for (from, to, prunes) in [
            (old, wanted.quota(old), false),
            (wanted.quota(old), wanted.quota(Quota::default()), true),
        ] {
            let (bytes, files) = (
                to.bytes.map_or("any size".to_owned(), human),
                to.files.map_or("any number of".to_owned(), |it| it.to_string()),
            );
            let set = Operation::SetRules(SetRules {
                target: target.clone(),
                quota: Some(to),
                keeps_versions: None,
            });
            if from != to {
                add(
                    format!("set the quota to {bytes}, {files} files"),
                    prunes,
                    vec![set],
                );
            }
        }
        let settings = wanted
            .bucket
            .as_ref()
            .map_or(Ok(Vec::new()), |bucket| bucket.steps(present));
        for step in settings.map_err(|why| self.refused(&subject, &why))? {
            add(step.what, step.prunes, step.operations);
        }
        Ok(steps)
    }

    /// Asks the servers whether they allow the steps of a directory. They take all back, because the last one is refused.
    async fn try_out(&self, client: &Client, steps: &[Step]) -> Result<(), Failure> {
        let Some(Step {
            subject,
            action: Action::Directory { path, .. },
            ..
        }) = steps.first()
        else {
            return Ok(());
        };
        let mut operations = operations_of(client, steps).await?;
        operations.push(Operation::Require(Require {
            target: Some(path.as_str().into()),
            version: 1,
        }));
        match client.change_all(operations).await {
            Err(error)
                if matches!(
                    error.reason(),
                    Some(Reason::ConditionFailed | Reason::AlreadyExists)
                ) =>
            {
                Ok(())
            }
            Err(error) if error.is_user_mistake() && !matches!(error, Error::Denied(_)) => {
                Err(self.refused(subject, &error.to_string()))
            }
            tried => Ok(tried.map(drop)?),
        }
    }
}

/// Old keys and users go first, so that they get no new right. Policies change before grants. A user who gets a grant loses its
/// other grants afterwards, so that a right which moves to another path is never missing.
fn sort(steps: &mut [Step]) {
    let is_grant = |step: &&Step| matches!(step.action, Action::User(_, Change::Grant(_)));
    let granted = Vec::from_iter(steps.iter().filter(is_grant).map(|step| step.subject.clone()));
    steps.sort_by_key(|step| match &step.action {
        Action::User(_, Change::Add(_) | Change::Delete(_) | Change::DeleteKey(_)) => 0,
        Action::User(_, Change::Revoke(_)) if !granted.contains(&step.subject) => 0,
        Action::Key { replaces: true, .. } => 1,
        Action::Directory { .. } => 2,
        Action::User(..) => 3,
        Action::Key { .. } => 4,
    });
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

async fn carry_out(
    client: &Client,
    steps: &[Step],
    done: &mut (dyn FnMut(&Step) + Send),
) -> Result<(), Failure> {
    let client = &client.linearizable();
    for steps in steps.chunk_by(is_same_directory) {
        match &steps[0].action {
            Action::User(name, change) => client.change_user(name, change.clone()).await?,
            Action::Key { user, key, replaces } => {
                if *replaces {
                    client
                        .change_user(user, Change::DeleteKey(key.id.clone()))
                        .await?;
                }
                client.import_key(user, key).await?;
            }
            Action::Directory { .. } => drop(client.change_all(operations_of(client, steps).await?).await?),
        }
        steps.iter().for_each(&mut *done);
    }
    Ok(())
}
