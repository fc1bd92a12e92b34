//! Copies one file, link or directory.

use std::sync::atomic::{AtomicI64, Ordering};

use minfs_client::files::{self, Content, Destination, LocalPath, Preserve};
use minfs_client::proto::blocks::MAX_BLOCK_BYTES;
use minfs_client::proto::v1::{Condition, Create};
use minfs_client::{Error, Kind as RemoteKind, Operation, Outcome};

use super::local_tree::{self, blocking};
use super::location::{TreePath, destination, kind_of, listed};
use super::{Copying, DestinationState, Done, EntryInfo, Existing, Location, Task};
use crate::shared::arguments::paths::clean;
use crate::shared::content::{download, open_stream};
use crate::shared::failure::Failure;
use crate::shared::local::Kind;
use crate::shared::remote::batch::replace_by_link;
use crate::shared::terminal::output::{name_of, printable};

impl Copying<'_> {
    pub(super) async fn perform(&self, mut task: Task) -> (Task, Result<Done, Failure>) {
        let done = self.copy_entry(&mut task).await;
        (task, done)
    }

    async fn copy_entry(&self, task: &mut Task) -> Result<Done, Failure> {
        if let Location::Remote(to) = &task.to {
            // Check the length of the full path. Requests name the entry by its parent's inode, so the servers would
            // accept an entry whose path is too long to read it back.
            clean(&to.path)?;
        }
        match (&task.from, &task.to) {
            (Location::Remote(from), Location::Remote(to)) if self.inside => {
                // A copy inside the cluster sends many concurrent requests, so it counts as a large file.
                match self.large_files.acquire().await {
                    Ok(_permit) => Box::pin(self.copy_inside(&task.found, &from.path, to, &task.way)).await,
                    Err(_stopped) => Ok(Done::default()),
                }
            }
            _ => match task.found.kind {
                Kind::Directory => self.directory(task).await,
                Kind::Symlink => self.link(task).await,
                Kind::File | Kind::Special => self.file(task).await,
            },
        }
    }

    async fn file(&self, task: &Task) -> Result<Done, Failure> {
        let size = task.found.size;
        let is_large = size > MAX_BLOCK_BYTES as u64;
        let Ok(_permit) = self.large_files.acquire_many(is_large.into()).await else {
            // The semaphore is closed because the whole copy has stopped. The report already records that.
            return Ok(Done::default());
        };
        self.progress.name(&printable(name_of(&task.from.shown())));
        let moved = AtomicI64::new(0);
        let count = |bytes| {
            moved.fetch_add(bytes, Ordering::Relaxed);
            self.progress.moved(bytes);
        };
        let done = match (&task.from, &task.to) {
            (_, Location::Remote(to)) => self.store(task, to, &count).await,
            (Location::Remote(from), Location::Local(to)) => self.fetch(task, from, to, &count).await,
            (Location::Local(_), Location::Local(_)) => Err(Failure::Usage(format!(
                "{} is not in the cluster",
                task.from.shown()
            ))),
        };
        // The progress bar's total includes the whole file, so advance it even if the file was skipped or failed.
        let size = i64::try_from(size).unwrap_or(i64::MAX);
        self.progress.moved(size.saturating_sub(moved.into_inner()));
        done
    }

    /// Returns the entry that exists at the task's destination, without following a symbolic link there.
    async fn there(&self, task: &Task) -> Result<Option<EntryInfo>, Failure> {
        match &task.there {
            DestinationState::Named => task.to.itself().stat(self.target.client()).await,
            DestinationState::Unknown => task.to.stat(self.target.client()).await,
            DestinationState::Seen(there) => Ok(there.as_deref().cloned()),
        }
    }

    /// Writes a file to the cluster.
    async fn store(
        &self,
        task: &Task,
        place: &TreePath,
        moved: files::Progress<'_>,
    ) -> Result<Done, Failure> {
        let there = self.there(task).await?;
        let keep = match (self.existing, &there) {
            (Existing::Replace, _) | (_, None) => false,
            (Existing::Keep, Some(_)) => true,
            (Existing::Compare { replace }, Some(there)) => {
                self.is_copied(task, there, replace, moved).await?
            }
        };
        if keep {
            return Ok(Done::entry(false));
        }
        let to = match task.there {
            DestinationState::Named if !self.keeps_existing() => Destination::path(&place.path),
            DestinationState::Named | DestinationState::Unknown | DestinationState::Seen(_) => {
                destination(place, there.as_ref())
            }
        };
        let stored = match &task.from {
            Location::Remote(from) => self.target.copy_to(self.source, &from.path, &to, moved).await,
            Location::Local(from) => {
                let mut content = match task.found.kind {
                    Kind::Special => open_stream(&from.path()).await?,
                    _ => Content::open_local(from, self.owners).await?,
                };
                content.condition = self.keeps_existing().then_some(Condition::MISSING);
                self.target.put_to(content, &to, moved).await
            }
        };
        match stored.map_err(Failure::from) {
            Err(Failure::Client(Error::AlreadyExists(_))) if self.keeps_existing() => Ok(Done::entry(false)),
            Err(failure) => Err(failure),
            Ok(stored) => Ok(Done {
                bytes: stored.size,
                under_replicated_blocks: stored.under_replicated_blocks,
                ..Done::entry(true)
            }),
        }
    }

    /// Writes a local file.
    async fn fetch(
        &self,
        task: &Task,
        from: &TreePath,
        to: &LocalPath,
        moved: files::Progress<'_>,
    ) -> Result<Done, Failure> {
        if self.keeps_existing() && self.there(task).await?.is_some() {
            return Ok(Done::entry(false));
        }
        let preserve = match (self.archive, self.owners) {
            (false, _) => Preserve::Time,
            (true, false) => Preserve::Mode,
            (true, true) => Preserve::Owner,
        };
        let fetched = download(&self.source.without_digests(), &from.path, to, preserve, moved).await?;
        Ok(Done {
            bytes: fetched.size,
            unverified: !fetched.verified,
            ..Done::entry(true)
        })
    }

    async fn link(&self, task: &Task) -> Result<Done, Failure> {
        let link = task.found.clone();
        let owners = self.owners;
        let replace = !self.keeps_existing();
        let made = match &task.to {
            Location::Local(local) => {
                blocking(local, move |it| local_tree::make_link(it, &link, owners, replace)).await?
            }
            Location::Remote(place) => {
                let client = self.target.client();
                let create = self.creation(place, RemoteKind::Symlink, &link);
                match client.change(Operation::Create(create.clone())).await {
                    Err(Error::AlreadyExists(_)) if replace => replace_by_link(client, &place.path, create)
                        .await
                        .map(|()| true)?,
                    Err(Error::AlreadyExists(_)) => false,
                    created => created.map(|_| true)?,
                }
            }
        };
        Ok(Done::entry(made))
    }

    fn creation(&self, place: &TreePath, kind: RemoteKind, source: &EntryInfo) -> Create {
        Create {
            target: Some(place.target.clone()),
            kind: kind.into(),
            link_to: source.link_to.clone(),
            attributes: Some(source.attributes(self.owners)),
        }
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
            (task.to, task.there) = self.make(&task.to, &task.found).await?;
            done.directories = 1;
        }
        let (entries, rest) = match &task.from {
            Location::Local(_) => (task.from.list(self.source.client()).await?, None),
            Location::Remote(place) => {
                let mut pages = match task.rest.take() {
                    Some(pages) => pages,
                    None => self.source.client().pages(&place.path, "")?,
                };
                let Some(nodes) = pages.next().await? else {
                    return Ok(done);
                };
                let entries = nodes.into_iter().map(|node| listed(&place.path, node));
                (entries.collect(), Some(pages))
            }
        };
        for (name, found) in entries {
            let from = task.from.child(&name);
            let to = task.to.child(&name);
            let way = self.filter.below(&task.way, &name);
            match found {
                _ if self.filter.excludes(&way, kind_of(&found)) => (),
                Ok(found) if found.kind == Kind::Special => done.skip_special(&from),
                Ok(found) => done
                    .below
                    .push(Task::new(from, to, found, task.there.clone()).by(way)),
                Err(failure) => done.failed.push((from.shown(), failure)),
            }
        }
        if rest.is_some() {
            let from = task.from.clone();
            let to = task.to.clone();
            let same = Task::new(from, to, task.found.clone(), task.there.clone()).by(task.way.clone());
            done.below.push(Task { rest, ..same });
        }
        // The tasks go onto a stack, so reverse them to process them in listing order.
        done.below.reverse();
        Ok(done)
    }

    /// Creates the destination directory, or reuses an existing one. A symbolic link to a directory is not accepted.
    /// Returns the directory's location and what is known about its entries.
    async fn make(&self, to: &Location, source: &EntryInfo) -> Result<(Location, DestinationState), Failure> {
        let made = match to {
            Location::Local(local) => {
                // If owners are preserved, the directory gets its final group only at the end. Keep it private until
                // then, so that the wrong group gets no access.
                let mode = if self.owners { 0 } else { source.mode };
                if !blocking(local, move |it| local_tree::make_directory(it, mode)).await? {
                    self.prepare(to, None, source).await?;
                    return Ok((to.clone(), DestinationState::Unknown));
                }
                to.clone()
            }
            Location::Remote(place) => {
                let create = Operation::Create(self.creation(place, RemoteKind::Directory, source));
                match self.target.client().change(create).await {
                    Ok(Outcome::Created(created)) => Location::Remote(place.entered(created.inode)),
                    Ok(_) | Err(Error::AlreadyExists(_)) => return self.reuse(to, source).await,
                    Err(error) => return Err(error.into()),
                }
            }
        };
        let mut attributes = source.attributes(self.owners);
        // A directory in the cluster got its mode when it was created. Setting the mode again would clear an inherited
        // setgid bit.
        attributes.mode.take_if(|_| !made.is_local() && !self.archive);
        self.set_at_end(&made, attributes);
        Ok((made, DestinationState::Seen(None)))
    }

    /// Prepares an existing directory in the cluster as the destination. Fails if the entry at `to` is not a directory.
    async fn reuse(
        &self,
        to: &Location,
        source: &EntryInfo,
    ) -> Result<(Location, DestinationState), Failure> {
        let there = to.stat(self.target.client()).await?;
        let Some(there) = there.filter(|there| there.kind == Kind::Directory) else {
            let message = format!("already exists, and is not a directory: {}", to.shown());
            return Err(Error::AlreadyExists(message).into());
        };
        let directory = to.entered(&there);
        self.prepare(&directory, Some(there.mode), source).await?;
        Ok((directory, DestinationState::Unknown))
    }
}
