//! Compares a setup file with the cluster, and lists and checks the necessary steps without changing anything.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use minfs_client::proto::admin::Webhook;
use minfs_client::proto::admin::user_change::Change;
use minfs_client::proto::admin::{Right, User};
use minfs_client::proto::v1::{Create, Require, SetRetention, SetRules};
use minfs_client::{Client, Error, Kind, Node, Operation, Quota, Reason};
use minfs_s3::setup::Present;

use super::file::{Directory, Setup};
use super::{Action, ApplyPlan, ApplyStep, is_away, operations_of, users};
use crate::shared::failure::Failure;
use crate::shared::terminal::output::{human, name_of, parent_of};

impl Setup {
    /// Builds the error for an entry that cannot be applied. `field` is the entry's name in the file, which is used to
    /// find its line number.
    pub(super) fn refusal(&self, subject: &str, field: &str, why: &str) -> Failure {
        let why = self.document.with_line(field, why);
        Failure::Usage(format!("{}: {subject}: {why}", self.file.display()))
    }

    pub(super) async fn plan(
        &self,
        client: &Client,
        webhooks: Option<&[Webhook]>,
    ) -> Result<ApplyPlan, Failure> {
        let client = &client.linearizable();
        let prune = self.prune;
        let mut present = client.users().await?;
        let began = Instant::now();
        // A cluster that has just been formed has no users yet, so wait for the first one.
        while present.is_empty() && began.elapsed() < client.options().timeout {
            tokio::time::sleep(Duration::from_millis(100)).await;
            present = client.users().await?;
        }
        // The comparison needs the list of all users. The MetaServers return that list only to an administrator of /;
        // other callers see only themselves.
        let administers = |user: &User| {
            user.grants
                .iter()
                .any(|it| it.path == "/" && it.right() == Right::Administer)
        };
        if !present.iter().any(administers) {
            return Err(Error::Denied("to apply a file, a user must administer /".to_owned()).into());
        }
        let mut plan = ApplyPlan::default();
        users::plan(client, self, &present, &mut plan).await?;
        let goes = |step: &ApplyStep, name: &str| {
            prune && matches!(&step.action, Action::User(user, Change::Delete(_)) if user == name)
        };
        let staying = present
            .iter()
            .map(|it| &it.name)
            .filter(|name| !plan.steps.iter().any(|step| goes(step, name)));
        let names = Vec::from_iter(staying.chain(self.users.iter().map(|it| &it.name)).cloned());
        let now = client.last_change("/").await?.number();
        let mut room = Room::default();
        for (path, wanted) in &self.directories {
            let found = client.find(path).await?;
            let is_user = |name: &str| names.iter().any(|it| it == name);
            let missing = Node::default();
            let present = Present {
                path,
                node: found.as_ref().unwrap_or(&missing),
                is_user: &is_user,
                webhooks,
                now,
            };
            let subject = match wanted.bucket {
                Some(_) => format!("bucket {}", name_of(path)),
                None => format!("directory {path}"),
            };
            let refuse = |why: &str| self.refusal(&subject, &wanted.field, why);
            if found.as_ref().is_some_and(|node| node.kind() != Kind::Directory) {
                plan.refused
                    .push((subject.clone(), refuse("a file or a link has its name")));
                continue;
            }
            let (steps, mut refused) = of_directory(&subject, wanted, present, found.is_some(), prune);
            let (mut steps, kept): (Vec<_>, Vec<_>) =
                steps.into_iter().partition(|step| prune || !step.prunes);
            plan.kept.extend(kept);
            if refused.is_ok() && found.is_none() {
                refused = room.take(client, self, path).await?.map_err(|why| (why, false));
            }
            let refused = match refused {
                Ok(()) => match try_out(client, &steps).await {
                    Ok(()) => None,
                    Err(error) if is_away(&error) => return Err(error.into()),
                    Err(error) if error.is_user_mistake() && !matches!(error, Error::Denied(_)) => {
                        Some(refuse(&error.to_string()))
                    }
                    Err(error) => Some(error.into()),
                },
                Err((why, leaves_open)) => {
                    plan.leaves_open |= leaves_open;
                    Some(refuse(&why))
                }
            };
            if let Some(why) = refused {
                steps.retain(|step| step.closes);
                plan.refused.push((subject, why));
            }
            plan.steps.append(&mut steps);
        }
        let (steps, kept): (_, Vec<_>) = plan.steps.into_iter().partition(|step| prune || !step.prunes);
        plan.steps = steps;
        plan.kept.splice(..0, kept);
        sort(&mut plan.steps);
        Ok(plan)
    }
}

/// Tracks how many more entries the quota of each directory allows once the directories planned so far are created. In
/// `left`, `None` means no limit.
#[derive(Default)]
struct Room {
    left: BTreeMap<String, Option<u64>>,
    missing: BTreeSet<String>,
    planned: BTreeSet<String>,
}

impl Room {
    /// Reserves quota for the new directory `path` and its missing parents. The inner error names the quota that would
    /// be exceeded.
    async fn take(
        &mut self,
        client: &Client,
        setup: &Setup,
        path: &str,
    ) -> Result<Result<(), String>, Error> {
        let mut new = vec![path.to_owned()];
        let mut at = path;
        let mut taken = Vec::new();
        while at != "/" {
            at = parent_of(at);
            if !self.left.contains_key(at) {
                let found = client.find(at).await?;
                self.missing.extend(found.is_none().then(|| at.to_owned()));
                let node = found.unwrap_or_default();
                let old = node.quota.unwrap_or_default();
                let wanted = setup.directories.get(at);
                let quota = wanted.map_or(old, |it| {
                    it.quota(if setup.prune { Quota::default() } else { old })
                });
                let left = quota
                    .files
                    .map(|most| most.saturating_sub(node.files + node.version_files));
                self.left.insert(at.to_owned(), left);
            }
            taken.push((at, new.len() as u64));
            new.extend(
                self.missing
                    .get(at)
                    .filter(|at| !self.planned.contains(*at))
                    .cloned(),
            );
        }
        if let Some((full, _)) = taken
            .iter()
            .find(|(at, count)| self.left[*at].is_some_and(|left| left < *count))
        {
            return Ok(Err(format!(
                "the quota of {full} has no room for it: raise its quota_files, or delete files"
            )));
        }
        for (at, count) in taken {
            self.left
                .entry(at.to_owned())
                .and_modify(|left| *left = left.map(|left| left - count));
        }
        self.planned.extend(new);
        Ok(Ok(()))
    }
}

/// Returns the steps for one directory, and an error if some steps could not be planned. The error's flag is true if an
/// existing bucket would keep a policy that the file replaces.
fn of_directory(
    subject: &str,
    wanted: &Directory,
    present: Present<'_>,
    exists: bool,
    prune: bool,
) -> (Vec<ApplyStep>, Result<(), (String, bool)>) {
    let Present { path, node, .. } = present;
    let target = Some(path.into());
    let mut steps = Vec::new();
    let step = |what: String, prunes, operations| ApplyStep {
        subject: subject.to_owned(),
        what,
        prunes,
        closes: false,
        action: Action::Directory {
            path: path.to_owned(),
            version: exists.then_some(node.version),
            operations,
        },
    };
    let mut add = |what, prunes, operations| steps.push(step(what, prunes, operations));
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
        let bytes = to.bytes.map_or("any size".to_owned(), human);
        let files = to.files.map_or("any number of".to_owned(), |it| it.to_string());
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
    steps.extend(retention_step(wanted, present).map(|(what, prunes, set)| step(what, prunes, vec![set])));
    // These settings and the policy are stored together, so the step for the policy builds on this one.
    let quirks = wanted.like_minio.as_ref().map(|it| present.like_minio(it));
    let (access, changed) = match quirks.transpose() {
        Ok(step) => step.flatten().unzip(),
        Err(why) => return (steps, Err((why, false))),
    };
    steps.extend(access.map(|it| ApplyStep {
        closes: exists,
        ..step(it.what, it.prunes, it.operations)
    }));
    let present = Present {
        node: changed.as_ref().unwrap_or(node),
        ..present
    };
    let history = wanted
        .history_as_versions
        .map(|it| present.history_as_versions(it));
    let (history, changed) = match history.transpose() {
        Ok(step) => step.flatten().unzip(),
        Err(why) => return (steps, Err((why, false))),
    };
    steps.extend(history.map(|it| step(it.what, it.prunes, it.operations)));
    let present = Present {
        node: changed.as_ref().unwrap_or(present.node),
        ..present
    };
    let Some(bucket) = &wanted.bucket else {
        return (steps, Ok(()));
    };
    let settings = bucket.steps(present).map(|all| {
        steps.extend(all.into_iter().map(|it| step(it.what, it.prunes, it.operations)));
    });
    if let Some(why) = &wanted.unreadable_policy {
        return (steps, Err((why.clone(), exists)));
    }
    let policy = present.policy(bucket.policy.as_ref()).map(|policy| {
        steps.extend(policy.map(|it| ApplyStep {
            closes: exists,
            ..step(it.what, it.prunes, it.operations)
        }));
    });
    let leaves_open = exists && (prune || bucket.policy.is_some());
    let refused = policy.map_err(|why| (format!("policy: {why}"), leaves_open));
    let settings = wanted.unreadable_rules.clone().map_or(settings, Err);
    (steps, refused.and(settings.map_err(|why| (why, false))))
}

/// Returns the change of a directory's retention, with its description, and whether it is only made with `--prune`.
fn retention_step(wanted: &Directory, present: Present<'_>) -> Option<(String, bool, Operation)> {
    let keep = wanted.keep.unwrap_or_default();
    if keep.ms == present.node.keep_ms {
        return None;
    }
    let set = Operation::SetRetention(SetRetention {
        target: Some(present.path.into()),
        keep_ms: keep.ms,
    });
    Some((format!("set the retention to {keep}"), wanted.keep.is_none(), set))
}

/// Checks that the servers would accept the steps of a directory, without changing anything. The steps are sent as one
/// atomic change that ends with a failing condition, so the servers roll all of them back.
async fn try_out(client: &Client, steps: &[ApplyStep]) -> Result<(), Error> {
    let Some(Action::Directory { path, .. }) = steps.first().map(|step| &step.action) else {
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
        tried => tried.map(drop),
    }
}

/// Sorts the steps into a safe order: those that take rights away, then the buckets, then those that give rights. Unless a
/// policy changes, a user gets new grants before losing old ones, so that moving a grant does not interrupt her access.
fn sort(steps: &mut [ApplyStep]) {
    let is_grant = |step: &&ApplyStep| matches!(step.action, Action::User(_, Change::Grant(_)));
    let granted = Vec::from_iter(steps.iter().filter(is_grant).map(|step| step.subject.clone()));
    let changes_policy = steps
        .iter()
        .any(|it| it.closes && matches!(it.action, Action::Directory { .. }));
    steps.sort_by_key(|step| match &step.action {
        Action::User(_, Change::Add(_) | Change::Delete(_) | Change::DeleteKey(_)) => 0,
        Action::User(_, Change::Revoke(_)) if !granted.contains(&step.subject) => 0,
        Action::User(..) if step.closes && changes_policy => 0,
        Action::User(..) if step.what == users::WIDEN => 4,
        Action::Key { replaces: true, .. } | Action::User(_, Change::LimitS3(_)) => 1,
        Action::Directory { .. } => 2,
        Action::User(..) => 3,
        Action::Key { .. } => 4,
    });
}
