//! `cp`: its arguments, and where each source goes. The rules are those of coreutils' `cp`.

use std::collections::{HashMap, VecDeque};
use std::ffi::OsString;

use clap::Args;
use minfs_client::proto::errors::refusals;
use minfs_client::{Client, Error, Moment};

use super::location::remote_path;
use super::{AtOnce, Copying, DestinationState, Existing, Location, PathArgument, Patterns, Report, Task};
use crate::shared::arguments::glob;
use crate::shared::arguments::moment::At;
use crate::shared::arguments::paths::REMOTE;
use crate::shared::content;
use crate::shared::failure::{Exit, Failure};
use crate::shared::local::Kind;
use crate::shared::remote::real_path::below;
use crate::shared::terminal::output::{Output, printable};
use crate::shared::terminal::progress::Progress;

/// Copy files and directories to, from and inside the cluster
///
/// Write paths in the cluster as minfs:/path, for example `minfs cp -r docs minfs:/docs` or
/// `minfs cp -r minfs:/docs out`.
///
/// The command follows the rules of GNU cp: if DESTINATION is a directory, the copy goes into it; if DESTINATION does
/// not exist, the copy gets that name. `docs/.` means the content of docs. Permissions, modification times and symbolic
/// links are preserved.
///
/// A copy inside the cluster moves no data, because both files share the same blocks. It captures a directory as it was
/// at a single point in time, even while other clients change it.
///
/// If a file cannot be copied, the command continues with the other files, and exits with the code of the first error.
/// A pipe or device is streamed if you give it as an argument, but is an error if it is found inside a directory.
/// Symbolic links below DESTINATION are never followed.
#[derive(Debug, Args)]
pub(crate) struct Cp {
    /// Copy directories and everything below them; symbolic links stay links
    #[arg(short, long, visible_short_alias = 'R')]
    recursive: bool,
    /// Like -r, but also copy all mode bits, even onto files and directories that already exist. When run as root, or
    /// inside the cluster by its administrator, also preserve owners
    #[arg(short, long)]
    archive: bool,
    /// Do not replace existing files
    #[arg(short, long)]
    no_clobber: bool,
    #[command(flatten)]
    patterns: Patterns,
    #[command(flatten)]
    at_once: AtOnce,
    #[command(flatten)]
    at: At,
    /// The paths to copy, followed by the destination
    #[arg(required = true, num_args = 2.., value_names = ["SOURCE", "DESTINATION"])]
    pub(crate) places: Vec<OsString>,
}

/// Expands the wildcards in those `sources` that are cluster paths.
async fn expand(client: &Client, sources: &[OsString]) -> Result<Vec<OsString>, Failure> {
    let mut expanded = Vec::new();
    for source in sources {
        let Some(path) = remote_path(source) else {
            expanded.push(source.clone());
            continue;
        };
        match glob::expand(client, &[path]).await {
            Ok(found) => expanded.extend(found.iter().map(|path| format!("{REMOTE}{path}").into())),
            Err(failure) if failure.is_cluster_unavailable() => return Err(failure),
            // Keep the pattern as a literal path. It then fails later on its own, and the other sources are still
            // copied.
            Err(_) => expanded.push(source.clone()),
        }
    }
    Ok(expanded)
}

impl Cp {
    pub(crate) async fn run(&self, client: &Client, out: &mut Output) -> Result<Exit, Failure> {
        let Some((to, sources)) = self.places.split_last() else {
            return Err(Failure::Usage("nothing to copy".to_string()));
        };
        let source = self.at.client(client).await?;
        let sources = expand(&source, sources).await?;
        let mut to = PathArgument::parse(to)?;
        if to.location.is_local() && sources.iter().any(|from| remote_path(from).is_none()) {
            let message = format!("at least one path must be in the cluster: write it as {REMOTE}/path");
            return Err(Failure::Usage(message));
        }
        let source = self.at_once.transfers(&source);
        let target = self.at_once.transfers(client);
        let there = to.location.stat_followed(client).await?;
        match (&there, &sources[..]) {
            (Some(there), _) if there.kind == Kind::Directory => {
                to.location = to.location.entered(there).held().await?;
            }
            (_, [only]) => {
                let from = PathArgument::parse(only)?.location;
                if let (Location::Remote(from), Location::Local(to)) = (from, &to.location)
                    && content::is_output(&to.path())
                {
                    return content::print_content(&source, out, &[from.path]).await;
                }
            }
            _ => {
                let shown = to.location.shown();
                let message = format!("several sources need a directory as destination: {shown}");
                return Err(Failure::Usage(message));
            }
        }
        let existing = if self.no_clobber {
            Existing::Keep
        } else {
            Existing::Replace
        };
        let mut copying = Copying::new(&source, &target, existing, self.at_once, Progress::new(out));
        copying.filter = self.patterns.filter()?;
        if self.archive {
            copying = copying.archiving();
        }
        if !to.location.is_local() && sources.iter().all(|from| remote_path(from).is_some()) {
            copying.keep_owners_of_administrator().await;
        }
        let mut report = Report::default();
        let mut tasks = VecDeque::new();
        let mut made = HashMap::new();
        let there = there.map(|there| there.kind);
        let recursive = self.recursive || self.archive;
        for typed in &sources {
            let planned = async {
                copying
                    .plan(&PathArgument::parse(typed)?, &to, there, recursive)
                    .await
            };
            match planned.await.and_then(|task| {
                if copying.filter.excludes(&task.way, task.found.kind) {
                    Ok(None)
                } else {
                    unless_repeated(task, &mut made, out)
                }
            }) {
                Ok(task) => tasks.extend(task),
                Err(failure) => report.fail(typed.to_string_lossy().into_owned(), &failure),
            }
        }
        copying.run(tasks, &mut report).await;
        let rate = copying.progress.finish(report.bytes());
        Ok(report.print(out, rate))
    }
}

/// Drops a task whose source was given twice, and refuses a task that would overwrite the copy of another source.
/// `made` maps each destination planned so far to its source and the source's kind.
fn unless_repeated(
    task: Task,
    made: &mut HashMap<String, (Location, Kind)>,
    out: &Output,
) -> Result<Option<Task>, Failure> {
    match made.get(&task.to.key()) {
        Some((earlier, _)) if earlier.key() == task.from.key() => {
            let shown = printable(&task.from.shown());
            out.note(format!("{shown}: given more than once, copied once"));
            Ok(None)
        }
        Some((earlier, kind)) if *kind != Kind::Directory && task.found.kind != Kind::Directory => {
            let to = task.to.shown();
            let earlier = earlier.shown();
            Err(Error::AlreadyExists(format!("{to} is already the copy of {earlier}")).into())
        }
        Some(_) | None => {
            made.insert(task.to.key(), (task.from.clone(), task.found.kind));
            Ok(Some(task))
        }
    }
}

impl Copying<'_> {
    /// Builds the task for one source argument. `there` is the kind of entry at `to`, after following links. If it is a
    /// directory, the caller must have applied `Location::entered` to it.
    pub(super) async fn plan(
        &self,
        from: &PathArgument,
        to: &PathArgument,
        there: Option<Kind>,
        recursive: bool,
    ) -> Result<Task, Failure> {
        // With -r, a link is copied as a link. With a slash at its end, the path means the directory behind it.
        let client = self.source.client();
        let follow = !recursive || from.directory;
        let (mut source, found) = if follow {
            (from.location.clone(), from.location.stat_followed(client).await?)
        } else {
            (from.location.itself(), from.location.itself().stat(client).await?)
        };
        let found = found.ok_or_else(|| source.missing())?;
        let directory = found.kind == Kind::Directory;
        if from.directory && !directory {
            return Err(source.not_a_directory());
        }
        if directory && !recursive {
            return Err(Error::from(refusals::needs_recursion(source.shown())).into());
        }
        let (target, there) = match (there, found.kind) {
            (Some(Kind::Directory), _) if from.content => (to.location.clone(), DestinationState::Unknown),
            (Some(Kind::Directory), _) => (to.location.child(&source.name()), DestinationState::Unknown),
            (Some(_), Kind::Directory) => return Err(to.location.not_a_directory()),
            _ if to.directory && !directory => return Err(to.location.not_a_directory()),
            (_, Kind::Directory | Kind::Symlink) => {
                (to.location.itself().held().await?, DestinationState::Unknown)
            }
            (_, Kind::File | Kind::Special) => (to.location.clone(), DestinationState::Named),
        };
        if let (Location::Remote(from), Location::Remote(to)) = (&mut source, &target) {
            // Resolve the links here, because the servers would copy a link itself instead of following it.
            let real = self.real_paths.of(client, &from.path, follow).await?;
            if client.moment() == Moment::PRESENT {
                let is_entered = to.target.path.is_empty();
                let to = self.real_paths.of(client, &to.path, is_entered).await?;
                // The copy of a link must not overwrite the link's own target. A link that cannot be resolved poses no
                // such risk.
                let followed = self
                    .real_paths
                    .of(client, &real, found.kind == Kind::Symlink)
                    .await;
                if to == real
                    || below(&to, &real).is_some()
                    || followed.is_ok_and(|it| it == to && found.kind == Kind::Symlink)
                {
                    let message = format!("{} cannot be copied into itself: {to}", from.path);
                    return Err(Failure::Usage(message));
                }
            }
            *from = real.as_str().into();
        }
        match &source {
            Location::Local(local) if directory => self.progress.expect_tree(local.path()),
            Location::Local(_) | Location::Remote(_) => self.progress.expect(found.size),
        }
        let way = if from.content {
            String::new()
        } else {
            self.filter.below("", &from.location.name())
        };
        Ok(Task::new(source, target, found, there).by(way))
    }
}
