//! `minfs restore`: restores a deleted entry, or an earlier state of a path, from the history.

use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use clap::Args;
use minfs_client::tree::{Action, Mode, Plan, Step, Summary, is_folder, undo};
use minfs_client::{Client, Error, Kind, Moment};
use minfs_proto::v1::ListObjectsRequest;
use minfs_s3::exposure::{Exposure, has_other_access};
use serde_json::json;

use crate::shared::arguments::moment::At;
use crate::shared::arguments::paths::clean;
use crate::shared::failure::{Exit, Failure};
use crate::shared::remote::batch::Problem;
use crate::shared::remote::held_moment::HeldMoment;
use crate::shared::terminal::output::{Output, print_error, printable};

/// Restore deleted files or earlier versions (point-in-time restore)
///
/// Without --at, the command restores the file or directory tree that was most recently deleted at PATH. If
/// a file exists at PATH, it restores that file's previous content. With --at, the command restores PATH as it was at
/// that time, without copying any data. To restore over an existing directory, add --in-place. A restore does not erase
/// any history, so you can undo it with another restore.
#[derive(Debug, Args)]
pub(crate) struct Restore {
    #[command(flatten)]
    at: At,
    /// Restore to this path instead of the original one [default: PATH]
    #[arg(long, value_name = "PATH")]
    pub(crate) to: Option<String>,
    /// Restore into the existing directory: recreate deleted entries, and revert changed ones
    #[arg(long, requires = "at", conflicts_with = "to")]
    in_place: bool,
    /// With --in-place, also delete the entries that were added after the time of --at. They are deleted last, and only
    /// if everything else was restored
    #[arg(long, requires = "in_place")]
    delete: bool,
    /// With --in-place, overwrite a file even if its exact version has expired early from the history. A later version
    /// is restored in its place
    #[arg(long, requires = "in_place")]
    stand_ins: bool,
    /// Do not read a version before it replaces a file. This is faster, but a damaged version may replace a good file
    #[arg(long)]
    no_verify: bool,
    /// With --at, only show what would change, and what would become public through S3
    #[arg(short = 'n', long, requires = "at")]
    dry_run: bool,
    /// The directory that the S3 gateway was given as --root. It is used to warn about restored files that become
    /// public
    #[arg(long, value_name = "PATH", default_value = "/")]
    root: String,
    /// The original absolute path of the file or directory
    pub(crate) path: String,
}

async fn has_expired_early(client: &Client) -> bool {
    let Ok(history) = client.snapshots().await else {
        return false;
    };
    let horizon_ms = Moment::of_change(history.horizon).unix_ms().unsigned_abs();
    let kept = (UNIX_EPOCH + Duration::from_millis(horizon_ms))
        .elapsed()
        .unwrap_or_default();
    kept < Duration::from_millis(history.keep_ms.unwrap_or(0) / 2)
}

const EARLIER_TIME: &str = ". To bring back what this directory contained, add --at with a time before that was deleted, \
                            and either --in-place or a new path for --to. `minfs ls -l --deleted` shows such times";

/// Returns whether `path` is a directory that has no file at any depth.
async fn has_no_files(client: &Client, path: &str) -> bool {
    let node = client.stat_link(path).await;
    if !node.is_ok_and(|node| is_folder(&node) && node.size == 0) {
        return false;
    }
    let request = ListObjectsRequest {
        target: Some(path.into()),
        limit: 1000,
        ..ListObjectsRequest::default()
    };
    let listed = client.list_objects(request).await;
    listed.is_ok_and(|page| page.next.is_none() && page.found.iter().all(|it| it.key.ends_with('/')))
}

/// Adds the likely next step to the `error` of an undo at `path`.
async fn with_advice(client: &Client, path: &str, mut error: Error) -> Error {
    if let Error::AlreadyExists(why) = &mut error
        && client.stat_link(path).await.is_ok_and(|node| is_folder(&node))
    {
        why.push_str(EARLIER_TIME);
    }
    if let Error::NotFound(why) | Error::Denied(why) = &mut error {
        let found = client.find(path).await;
        let is_unknown = why.starts_with("nothing was deleted");
        if is_unknown && matches!(&found, Ok(Some(node)) if node.kind() == Kind::Directory) {
            *why = format!("the directory {path} itself was not deleted");
        }
        why.push_str(match found {
            Ok(Some(_)) if !is_unknown => "",
            Ok(Some(node)) if node.kind() == Kind::Directory => EARLIER_TIME,
            Ok(Some(node)) if node.kind() == Kind::Symlink => ". This is a symbolic link: restore the file that it points to",
            Ok(Some(_)) => ", and the history has no other content under this name. If the file was renamed, restore its former path with --at",
            _ if Path::new(path).exists() => ". This is a path on your machine: give the path in MinFS, as `minfs ls /` shows it",
            _ if why.starts_with("parent directory not found") => ". If that directory was deleted, restore it, or add a time, such as --at 10m",
            _ if is_unknown => ", or the history has not kept it",
            _ => "",
        });
        if is_unknown && has_expired_early(client).await {
            why.push_str(". The history is shorter than `history.keep`, because that setting was raised, or because the disks were nearly full (`history.min_free`)");
        }
    }
    error
}

impl Restore {
    pub(crate) async fn run(&self, client: &Client, out: &mut Output) -> Result<Exit, Failure> {
        let typed = self.to.as_ref().unwrap_or(&self.path);
        let from = clean(&self.path)?;
        let to = clean(typed)?;
        let root = clean(&self.root)?;
        let (then, is_done, has_same_content) = if self.at.is_given() {
            (self.at.client(client).await?, false, false)
        } else {
            let undone = match undo(client, &from, Some(&to), !self.no_verify).await {
                Ok(undone) => undone,
                Err(error) => return Err(with_advice(client, &from, error).await.into()),
            };
            (client.at(undone.at), undone.is_complete, undone.has_same_content)
        };
        let mut exposure = Exposure::default();
        let mut changes = Vec::new();
        let mut without_quota = Vec::new();
        let observe = |step: &Step| {
            // A missing parent directory is recreated without a quota, because the history does not record whether it
            // had one. Warn about that.
            if step.effect() == Action::Create && to.starts_with(&format!("{}/", step.to.path)) {
                without_quota.push(step.to.path.clone());
            }
            if from == to {
                exposure.add(&root, step);
            }
            let word = step.effect().word();
            match (self.dry_run && step.effect() != Action::Keep, out.json()) {
                (true, true) => changes.push(json!({"action": word, "path": step.to.path})),
                (true, false) => out.line(printable(&format!("{word} {}", step.to.path))),
                (false, _) => {}
            }
        };
        let mut summary = if is_done {
            Summary::default()
        } else {
            self.walk(&then, &from, &to, observe).await?
        };
        if is_done || from != to {
            let is_tree = then.stat_link(&from).await.is_ok_and(|node| is_folder(&node));
            exposure.add_present(client, &root, &to, is_tree).await;
        }
        if is_done && from == to && has_other_access(client, &root, &to, then.moment()).await {
            summary.with_other_access.push(to.clone());
        }
        let mut failures = Vec::from_iter(
            summary
                .failed
                .iter()
                .map(|(path, error)| (path, Failure::from(error.clone()))),
        );
        if summary.skipped > 0 {
            let why = format!(
                "{} not restored: a later version would replace a file (see --stand-ins), or what was added has the name (see --delete)",
                summary.skipped
            );
            failures.push((&to, Error::FailedPrecondition(why).into()));
        }
        let is_no_copy = is_done && from != to && client.stat_link(&to).await.is_ok_and(|it| is_folder(&it));
        let is_empty = !self.at.is_given() && has_no_files(client, &to).await;
        let at = out.style().time(then.moment().unix_ms());
        let public = exposure
            .named
            .iter()
            .map(|(path, it)| json!({"path": path, "read": it.read, "list": it.list, "write": it.write}));
        let Summary {
            created,
            replaced,
            deleted,
            ..
        } = summary;
        let mut document = json!({
            "restored": typed, "at": at, "dry_run": self.dry_run, "same_content": has_same_content,
            "failed": Vec::from_iter(failures.iter().map(|(path, failure)| Problem::new(path.to_string(), failure))),
            "brought_back": created, "reverted": replaced, "deleted": deleted, "skipped": summary.skipped,
            "public": Vec::from_iter(public), "more_public": exposure.others, "without_versions": summary.without_versions,
            "without_quota": without_quota, "was_emptied": is_empty, "is_no_copy": is_no_copy,
            "with_grants": exposure.grants, "with_other_access": summary.with_other_access,
        });
        if self.dry_run {
            document["changes"] = changes.into();
        }
        if !out.json() {
            let warn = |warning: String| print_error(&printable(&warning));
            for (path, public) in &exposure.named {
                warn(format!("{path} becomes {public}"));
            }
            if exposure.others > 0 {
                warn(format!("{} more become public", exposure.others));
            }
            for path in &without_quota {
                warn(format!("{path} was missing, too, and comes back without a quota"));
            }
            for path in &summary.without_versions {
                warn(format!(
                    "{path} comes back without its S3 versions, and without object lock"
                ));
            }
            if exposure.grants > 0 {
                warn(format!(
                    "{} get back an ACL or a policy, which may give access to users",
                    exposure.grants
                ));
            }
            for path in &summary.with_other_access {
                warn(format!(
                    "{path} has other access settings than at its deletion: ACLs of its objects and versions may make them public"
                ));
            }
            for (path, failure) in &failures {
                warn(format!("{path}: {failure}"));
            }
            if is_no_copy {
                warn(format!(
                    "{to} is no copy, but {from} itself: `rm --forever` there also erases from its snapshots"
                ));
            }
            if is_empty {
                warn(format!(
                    "{from} had no files at that time{EARLIER_TIME}. The history does not keep S3 versions that were deleted by their ids"
                ));
            }
            if has_same_content {
                warn(format!(
                    "{typed}: the content is unchanged, because the history has no other content of this file"
                ));
            }
        }
        let counts = format!("{created} to bring back, {replaced} to revert, {deleted} to delete");
        match (self.dry_run, failures.is_empty()) {
            (true, _) => out.result(
                &document,
                printable(&format!("{typed}: {counts}; nothing was changed")),
            ),
            (false, true) if has_same_content => out.done(
                &document,
                printable(&format!("{typed}: only its attributes are as they were at {at}")),
            ),
            (false, true) => out.done(&document, printable(&format!("{typed}: as it was at {at}"))),
            (false, false) => out.done(
                &document,
                printable(&format!("{typed}: only in part as it was at {at}")),
            ),
        }
        Ok(failures.first().map_or(Exit::Ok, |(_, failure)| failure.exit()))
    }

    async fn walk(
        &self,
        then: &Client,
        from: &str,
        to: &str,
        observe: impl FnMut(&Step),
    ) -> Result<Summary, Error> {
        let is_tree = is_folder(&then.stat_link(from).await?);
        if self.at.is_given()
            && !self.in_place
            && let Some(there) = then.at(Moment::PRESENT).find(to).await?
            && (from != to || is_tree || is_folder(&there))
        {
            return Err(Error::AlreadyExists(format!(
                "already exists: {to}; choose another place with --to, rename what is there, or restore over the original with --in-place"
            )));
        }
        let mode = if from == to {
            Mode::Restore {
                deletes: self.delete,
                stand_ins: self.stand_ins || !self.in_place,
            }
        } else {
            Mode::Copy {
                replaces: false,
                merges: false,
            }
        };
        let mut plan = Plan::new(then, from, to, mode);
        if !self.no_verify {
            plan.verify_for = Duration::MAX;
        }
        let summary = match (self.dry_run, is_tree) {
            (true, _) => plan.preview(observe).await?,
            (false, false) => plan.apply(observe).await?,
            (false, true) => {
                let (held, _) = HeldMoment::of(then, from).await?;
                let summary = plan.apply(observe).await;
                held.release().await;
                summary?
            }
        };
        // If nothing at all was restored, and `--in-place` was not given, return a failure as an error instead of as a
        // partial result.
        if summary.created + summary.replaced == 0 && !self.in_place {
            summary.into_result()
        } else {
            Ok(summary)
        }
    }
}
