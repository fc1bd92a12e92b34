//! `minfs restore`: makes a path equal to what it was at an earlier moment. `report` describes the result.

use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use clap::Args;
use minfs_client::tree::{self, Changes, Prepared, Summary, is_folder};
use minfs_client::{Client, Error, Kind, Moment};

use super::past::counts;
use super::report::{Report, Seen, command};
use crate::shared::arguments::moment::At;
use crate::shared::arguments::paths::clean;
use crate::shared::failure::{Exit, Failure};
use crate::shared::remote::held_moment::HeldMoment;
use crate::shared::terminal::output::{Output, printable};

/// The number of bursts that are offered for a directory that still exists, and for how long they are searched.
const OFFERED: usize = 5;
const SEARCH: Duration = Duration::from_secs(10);

/// Restore deleted files or earlier versions (point-in-time restore)
///
/// The command makes PATH what it was at an earlier moment, without copying any data. Without --at, it takes back the
/// last save of a file, or the deletion of a file or directory. To restore over an existing directory, choose a moment
/// with `minfs log`, and add --in-place, --missing or --by. The command prints the moment, and the command that reverses
/// the restore.
#[derive(Debug, Args)]
pub(crate) struct Restore {
    #[command(flatten)]
    at: At,
    /// Put a copy at this path, and leave the original path as it is [default: PATH]
    #[arg(long, value_name = "PATH")]
    pub(crate) to: Option<String>,
    /// Restore into the existing directory: recreate deleted entries, and revert changed ones
    #[arg(long)]
    in_place: bool,
    /// With --in-place, also delete the entries that were added after the time of --at. They are deleted last, and only
    /// if everything else was restored
    #[arg(long, requires = "in_place")]
    delete: bool,
    /// Bring back only what is missing, and change nothing that exists
    #[arg(long, conflicts_with = "delete")]
    missing: bool,
    /// Take back only what this user has done after the time of --at, and keep the changes of everybody else
    #[arg(long, value_name = "USER", requires = "at", conflicts_with_all = ["to", "missing"])]
    by: Option<String>,
    /// Accept a later version of a file if the version of that moment was thinned out of the history
    #[arg(long)]
    stand_ins: bool,
    /// Do not read a version before it replaces a file. This is faster, but a damaged version may replace a good file
    #[arg(long)]
    no_verify: bool,
    /// Only show what would change, and what would become public through S3
    #[arg(short = 'n', long)]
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

/// Explains why the history may have nothing to bring back at `path`.
async fn explain_nothing(client: &Client, path: &str, why: &mut String) {
    match client.find(path).await {
        Ok(Some(node)) if node.kind() == Kind::Symlink => {
            why.push_str(". This is a symbolic link: restore the file that it points to");
        }
        Ok(None) if Path::new(path).exists() => {
            why.push_str(
                ". This is a path on your machine: give the path in MinFS, as `minfs ls /` shows it",
            );
        }
        Ok(Some(_)) => why.push_str(". `minfs log` lists the versions that --at can bring back"),
        Ok(None) | Err(_) => why.push_str(", or the history has not kept it"),
    }
    if has_expired_early(client).await {
        why.push_str(". The history is shorter than `history.keep`, because that setting was raised, or because the disks were nearly full (`history.min_free`)");
    }
}

/// Returns the user who has changed `path` first after the moment `before`.
async fn first_user_after(client: &Client, path: &str, before: Option<Moment>) -> Option<String> {
    let changes = Changes::read(client, path, before).await.ok()?;
    Some(changes.events().into_iter().next()?.user)
}

/// Prints the latest bursts of changes below the existing directory at `path`, each with the command that takes it back.
async fn offer_bursts(client: &Client, out: &Output, path: &str) {
    let Ok(Ok(changes)) = tokio::time::timeout(SEARCH, Changes::read(client, path, None)).await else {
        return;
    };
    for burst in changes.bursts().iter().take(OFFERED) {
        let before = burst.first.before();
        if !matches!(client.at(before).find(path).await, Ok(Some(_))) {
            continue;
        }
        let at = out.style().moment(before);
        let command = command(&["restore", "--at", &at, "--by", &burst.user, path]);
        out.remark(printable(&format!(
            "{} by {}: {command}",
            counts(burst),
            burst.user
        )));
    }
}

impl Restore {
    pub(crate) async fn run(&self, client: &Client, out: &mut Output) -> Result<Exit, Failure> {
        let root = clean(&self.root)?;
        let path = clean(&self.path)?;
        let to = clean(self.to.as_ref().unwrap_or(&self.path))?;
        let prepared = self.prepare(client, out, &path, &to).await?;
        let mut before = None;
        if prepared.now.as_ref().is_some_and(is_folder) && !self.dry_run {
            before = Some(client.present_moment(&to).await?);
        } else if prepared.now.is_none() && self.by.is_some() {
            before = client.present_moment(&to).await.ok();
        }
        let mut seen = Seen::new(&root, &to, path != to, self.dry_run);
        let summary = self.walk(client, &prepared, &mut seen).await?;
        if path == to {
            seen.exposure.drop_ended_acls(client).await;
        } else {
            let is_tree = is_folder(&prepared.then);
            seen.exposure.add_present(client, &root, &to, is_tree).await;
        }
        if let Some(now) = prepared
            .now
            .as_ref()
            .filter(|_| before.is_none() && !self.dry_run)
        {
            let is_replaced =
                |it: &minfs_client::Version| it.node.as_ref().is_some_and(|it| it.version == now.version);
            let timeline = client.timeline(to.as_str().into(), 16).await.unwrap_or_default();
            before = timeline
                .into_iter()
                .find(is_replaced)
                .map(|it| Moment::of_change(it.at));
        }
        let mut restorer = None;
        if let Some(changed) = seen
            .changed
            .as_ref()
            .filter(|_| self.by.is_some() && !self.dry_run)
        {
            restorer = first_user_after(client, changed, before).await;
        }
        let report = Report {
            typed: self.to.as_ref().unwrap_or(&self.path),
            path: &path,
            prepared: &prepared,
            summary,
            seen,
            before,
            is_default: !self.at.is_given(),
            may_lack_files: prepared.is_open_ended && has_expired_early(client).await,
            only_missing: self.missing,
            by: self.by.as_deref(),
            restorer,
            accepts_stand_ins: self.stand_ins,
        };
        Ok(report.print(out))
    }

    async fn prepare(
        &self,
        client: &Client,
        out: &Output,
        path: &str,
        to: &str,
    ) -> Result<Prepared, Failure> {
        let mut restore = tree::Restore::new(path);
        restore.to = Some(to.to_owned());
        if self.at.is_given() {
            restore.at = Some(self.at.client(client).await?.moment());
        }
        restore.in_place = self.in_place;
        restore.deletes = self.delete;
        restore.only_missing = self.missing;
        restore.by.clone_from(&self.by);
        restore.stand_ins = self.stand_ins;
        restore.verifies = !self.no_verify;
        let mut prepared = restore.prepare(client).await;
        match &mut prepared {
            Err(Error::NotFound(why)) if !self.at.is_given() => explain_nothing(client, path, why).await,
            Err(Error::AlreadyExists(_)) if !self.at.is_given() && path == to && !out.json() => {
                offer_bursts(client, out, path).await;
            }
            Ok(_) | Err(_) => {}
        }
        Ok(prepared?)
    }

    async fn walk(&self, client: &Client, prepared: &Prepared, seen: &mut Seen) -> Result<Summary, Error> {
        let mut held = None;
        if is_folder(&prepared.then) && !self.dry_run {
            // The snapshot only guards against expiry during the restore. If that happens, the restore fails by itself.
            held = HeldMoment::of(&client.at(prepared.at), &prepared.from.path)
                .await
                .ok();
        }
        let summary = prepared.run(self.dry_run, &mut |step| seen.add(step)).await;
        if let Some((held, _)) = held {
            held.release().await;
        }
        let summary = summary?;
        // If nothing at all was restored, and no existing directory was meant, return a failure as an error instead of as
        // a partial result.
        if summary.created + summary.replaced == 0 && !prepared.now.as_ref().is_some_and(is_folder) {
            summary.into_result()
        } else {
            Ok(summary)
        }
    }
}
