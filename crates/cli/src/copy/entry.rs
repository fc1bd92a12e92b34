//! Copies one file, link or directory.

use std::io;
use std::sync::PoisonError;
use std::sync::atomic::{AtomicI64, Ordering};

use minfs_client::files::{self, Content};
use minfs_client::proto::blocks::MAX_BLOCK_BYTES;
use minfs_client::proto::v1::SetAttributes;
use minfs_client::{Error, Kind as RemoteKind, Node, Operation};

use super::{Copying, Done, Existing, Found, Location, Report, Task};
use crate::Failure;
use crate::batch::MAX_CHANGES;
use crate::local::{self, Kind};
use crate::nodes::{replace_by_link, target};
use crate::output::{name_of, printable};
use crate::transfer::local_failure;

impl Copying<'_> {
    pub(super) async fn perform(&self, mut task: Task) -> (Task, Result<Done, Failure>) {
        let done = match (&task.from, &task.to) {
            (Location::Remote(from), Location::Remote(to)) if self.inside => {
                // Each has many requests under way.
                match self.large_files.acquire().await {
                    Ok(_permit) => Box::pin(self.copy_inside(&task, from, to)).await,
                    Err(_stopped) => Ok(Done::default()),
                }
            }
            _ => match task.kind {
                Kind::Directory => self.directory(&mut task).await,
                Kind::Symlink => self.link(&task).await,
                Kind::File | Kind::Special => self.file(&task).await,
            },
        };
        (task, done)
    }

    /// What is at the source of a task.
    async fn found(&self, task: &Task) -> Result<Found, Failure> {
        if let Some(found) = &task.found {
            return Ok(found.clone());
        }
        let follow = task.kind != Kind::Symlink;
        let found = task.from.stat(self.source.client(), follow).await?;
        found.ok_or_else(|| task.from.missing())
    }

    async fn file(&self, task: &Task) -> Result<Done, Failure> {
        let size = self.found(task).await?.size;
        let is_large = size > MAX_BLOCK_BYTES as u64;
        let Ok(_permit) = self.large_files.acquire_many(is_large.into()).await else {
            // The whole copy has stopped, and its report says so.
            return Ok(Done::default());
        };
        self.progress.name(&printable(name_of(&task.from.shown())));
        let moved = AtomicI64::new(0);
        let count = |bytes| {
            moved.fetch_add(bytes, Ordering::Relaxed);
            self.progress.moved(bytes);
        };
        let done = self.transfer(task, &count).await;
        // The bar expected the whole file, also if it was skipped or could not be copied.
        let size = i64::try_from(size).unwrap_or(i64::MAX);
        self.progress.moved(size.saturating_sub(moved.into_inner()));
        done
    }

    pub(super) async fn transfer(&self, task: &Task, moved: files::Progress<'_>) -> Result<Done, Failure> {
        let keep = match self.existing {
            Existing::Replace => false,
            Existing::Keep => task.to.stat(self.target.client(), false).await?.is_some(),
            Existing::Compare { replace } => self.is_copied(task, replace, moved).await?,
        };
        if keep {
            return Ok(Done {
                already_there: 1,
                ..Done::default()
            });
        }
        let stored = match (&task.from, &task.to) {
            (Location::Local(from), Location::Remote(to)) => {
                let content = Content::open(from).await?;
                self.target.put(content, to, moved).await?
            }
            (Location::Remote(from), Location::Remote(to)) => {
                self.target.copy(self.source, from, to, moved).await?
            }
            (Location::Remote(from), Location::Local(to)) => {
                let fetched = self.source.get(from, to, moved).await?;
                return Ok(Done {
                    files: 1,
                    bytes: fetched.size,
                    unverified: !fetched.verified,
                    ..Done::default()
                });
            }
            (Location::Local(from), Location::Local(_)) => {
                let message = format!("{} is not in the cluster", from.display());
                return Err(Failure::Usage(message));
            }
        };
        Ok(Done {
            files: 1,
            bytes: stored.size,
            under_replicated_blocks: stored.under_replicated_blocks,
            ..Done::default()
        })
    }

    async fn link(&self, task: &Task) -> Result<Done, Failure> {
        let to = self.found(task).await?.link_to;
        let made = match &task.to {
            Location::Remote(path) => match self.target.client().create_link(path, &to).await {
                Err(Error::AlreadyExists(_)) if !self.keeps_existing() => {
                    replace_by_link(self.target.client(), path, &to)
                        .await
                        .map(|()| true)?
                }
                Err(Error::AlreadyExists(_)) => false,
                created => created.map(|()| true)?,
            },
            Location::Local(path) => {
                let replaced = match self.keeps_existing() {
                    true => Ok(()),
                    false => match tokio::fs::remove_file(path).await {
                        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
                        _ => Ok(()),
                    },
                };
                let linked = match replaced {
                    Ok(()) => tokio::fs::symlink(&to, path).await,
                    error => error,
                };
                match linked {
                    Err(error) if error.kind() == io::ErrorKind::AlreadyExists && self.keeps_existing() => {
                        false
                    }
                    linked => linked
                        .map(|()| true)
                        .map_err(|error| local_failure(path, error))?,
                }
            }
        };
        Ok(Done {
            files: u64::from(made),
            already_there: u64::from(!made),
            ..Done::default()
        })
    }

    pub(super) fn keeps_existing(&self) -> bool {
        match self.existing {
            Existing::Keep => true,
            Existing::Replace | Existing::Compare { .. } => false,
        }
    }

    /// Creates the directory and lists what to copy into it.
    async fn directory(&self, task: &mut Task) -> Result<Done, Failure> {
        let mut done = Done::default();
        if task.rest.is_none() {
            let attributes = self.found(task).await?.attributes;
            if self.make(&task.to).await? {
                let mut directories = self.directories.lock().unwrap_or_else(PoisonError::into_inner);
                directories.push((task.to.clone(), attributes));
            }
            done.directories = 1;
        }
        let child = |name: &str, kind, found| Task {
            from: task.from.child(name),
            to: task.to.child(name),
            kind,
            found,
            rest: None,
        };
        match &task.from {
            Location::Local(path) => {
                let listing = local::read_directory(path.clone()).await;
                let listing = listing.map_err(|error| local_failure(path, error))?;
                for (name, kind) in listing.entries {
                    match kind {
                        Kind::Directory | Kind::File | Kind::Symlink => {
                            done.below.push(child(&name, kind, None));
                        }
                        Kind::Special => done.skipped.count(kind),
                    }
                }
                done.skipped.non_utf8_names = listing.non_utf8;
            }
            Location::Remote(path) => {
                let mut pages = match task.rest.take() {
                    Some(pages) => pages,
                    None => self.source.client().pages(path, "")?,
                };
                if let Some(nodes) = pages.next().await? {
                    for node in nodes {
                        check_name(path, &node)?;
                        let (name, found) = (node.name.clone(), Found::from(node));
                        done.below.push(child(&name, found.kind, Some(found)));
                    }
                    done.below.push(Task {
                        from: task.from.clone(),
                        to: task.to.clone(),
                        kind: Kind::Directory,
                        found: None,
                        rest: Some(pages),
                    });
                }
            }
        }
        // The last entry leaves the stack first.
        done.below.reverse();
        Ok(done)
    }

    /// Creates a directory. Returns whether it did not exist.
    async fn make(&self, location: &Location) -> Result<bool, Failure> {
        let taken = match location {
            Location::Local(path) => match tokio::fs::create_dir(path).await {
                Ok(()) => return Ok(true),
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => local_failure(path, error),
                Err(error) => return Err(local_failure(path, error)),
            },
            Location::Remote(path) => match self.target.client().create(path, RemoteKind::Directory).await {
                Ok(()) => return Ok(true),
                Err(taken @ Error::AlreadyExists(_)) => taken.into(),
                Err(error) => return Err(error.into()),
            },
        };
        match location.stat(self.target.client(), true).await? {
            Some(found) if found.kind == Kind::Directory => Ok(false),
            _ => Err(taken),
        }
    }

    /// Sets the permissions and the times of the new directories, those below before those above.
    pub(super) async fn finish_directories(&self, report: &mut Report) {
        let directories = {
            let mut directories = self.directories.lock().unwrap_or_else(PoisonError::into_inner);
            std::mem::take(&mut *directories)
        };
        let mut remote = Vec::new();
        for (location, attributes) in directories.into_iter().rev() {
            match &location {
                Location::Local(path) => {
                    if let Err(error) = local::set_attributes(path, &attributes) {
                        report.fail(location.shown(), &local_failure(path, error));
                    }
                }
                Location::Remote(path) => match target(path) {
                    Ok(target) => remote.push(Operation::SetAttributes(SetAttributes {
                        target: Some(target),
                        attributes: Some(attributes),
                    })),
                    Err(error) => report.fail(location.shown(), &error.into()),
                },
            }
        }
        for changes in remote.chunks(MAX_CHANGES) {
            let results = self.target.client().change_each(changes.to_vec()).await;
            // A directory that another client deleted meanwhile needs no attributes.
            if let Err(error) = results {
                report.fail("the attributes of directories".to_owned(), &error.into());
                return;
            }
        }
    }
}

/// A wrong name from a server must not lead to a write outside the directory.
pub(super) fn check_name(directory: &str, node: &Node) -> Result<(), Failure> {
    let name = node.name.as_str();
    if name.is_empty() || name == "." || name == ".." || name.contains('/') {
        let message = format!("the listing of {directory} has an invalid name: {name:?}");
        return Err(Error::FailedPrecondition(message).into());
    }
    Ok(())
}
