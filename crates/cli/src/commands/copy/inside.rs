//! Copies from one cluster path to another, with [`minfs_client::tree`]. A tree is copied as it was at one point in
//! time, even while other clients change it.

use futures::TryStreamExt;
use minfs_client::proto::admin::FindUsersRequest;
use minfs_client::proto::v1::Copy;
use minfs_client::tree::{Action, Mode, Plan, Step, TreePath, is_folder, walk};
use minfs_client::{Client, Error, Moment, Operation};

use super::{Copying, Done, EntryInfo};
use crate::shared::arguments::paths::{REMOTE, target};
use crate::shared::failure::Failure;
use crate::shared::local::Kind;
use crate::shared::remote::held_moment::HeldMoment;
use crate::shared::terminal::output::join;

impl Copying<'_> {
    /// Copies a file, link or tree inside the cluster. The caller must have resolved the symbolic links in the parent
    /// directories of `from`.
    pub(super) async fn copy_inside(
        &self,
        found: &EntryInfo,
        from: &str,
        to: &TreePath,
        way: &str,
    ) -> Result<Done, Failure> {
        let replaces = !self.keeps_existing();
        let done = if found.kind == Kind::Directory {
            self.copy_tree(from, to, way).await?
        } else {
            let client = self.source.client();
            let copy = Copy {
                from: Some(target(from)?),
                at: client.moment().number(),
                to: Some(to.target.clone()),
                replace: replaces,
                is_own: !self.owners,
                ..Copy::default()
            };
            match client.change(Operation::Copy(copy)).await {
                Ok(_) => Done {
                    bytes: found.size,
                    ..Done::entry(true)
                },
                Err(Error::AlreadyExists(_)) if !replaces => Done::entry(false),
                Err(error) => return Err(error.into()),
            }
        };
        self.progress.moved(i64::try_from(found.size).unwrap_or(i64::MAX));
        Ok(done)
    }

    /// Returns the client with which to take a snapshot of the tree `from`.
    ///
    /// A snapshot of the present waits for every mount that writes in the tree, and ends the session of one that does not
    /// answer. So with a filter, this lists only the included directories, which makes their mounts commit, and returns a
    /// client for the moment after that.
    async fn after_queued_changes(&self, from: &str, way: &str) -> Result<Client, Error> {
        let client = self.source.client();
        if self.filter.is_empty() || client.moment() != Moment::PRESENT {
            return Ok(client.clone());
        }
        let visit = async |(directory, way): (String, String)| {
            let mut below = Vec::new();
            let mut pages = client.pages(&directory, "")?;
            loop {
                let nodes = match pages.next().await {
                    Ok(Some(nodes)) => nodes,
                    Err(error) if !error.is_user_mistake() => return Err(error),
                    // The copy itself reports a directory that it cannot read.
                    Ok(None) | Err(_) => return Ok(((), below)),
                };
                let directories = nodes.iter().filter(|node| is_folder(node));
                let paths = directories
                    .map(|node| (join(&directory, &node.name), self.filter.below(&way, &node.name)));
                below.extend(paths.filter(|(_, way)| !self.filter.excludes(way, Kind::Directory)));
            }
        };
        walk((from.to_owned(), way.to_owned()), self.jobs, visit)
            .try_collect::<()>()
            .await?;
        Ok(client.at(client.present_moment(from).await?))
    }

    /// Makes an archiving copy inside the cluster keep the owners if an administrator runs it, as if root did.
    pub(super) async fn keep_owners_of_administrator(&mut self) {
        if self.archive && !self.owners {
            let found = self.target.client().find_users(FindUsersRequest::default()).await;
            self.owners = found.is_ok_and(|found| found.sees_all);
        }
    }

    async fn copy_tree(&self, from: &str, to: &TreePath, way: &str) -> Result<Done, Failure> {
        let replaces = !self.keeps_existing();
        let merges = self.archive;
        let filter = &self.filter;
        let includes = |step: &Step| {
            let below = step.from.path[from.len()..].trim_start_matches('/');
            !filter.excludes(&filter.below(way, below), Kind::of_node(step.pair.node()))
        };
        let (held, at) = HeldMoment::of(&self.after_queued_changes(from, way).await?, from).await?;
        let mut plan = Plan::new(
            self.source.client(),
            from,
            to.clone(),
            Mode::Copy { replaces, merges },
        );
        (plan.at, plan.includes) = (at, &includes);
        plan.keeps_owners = self.owners;
        let mut done = Done::default();
        let count = |step: &Step| {
            let node = step.pair.node();
            let is_copied = step.effect() == Action::Create;
            if is_copied {
                self.progress
                    .detail(|| format!("copied {REMOTE}{}", step.to.path));
            }
            match (is_folder(node), is_copied) {
                (true, _) => done.directories += 1,
                (false, true) => (done.files, done.bytes) = (done.files + 1, done.bytes + node.size),
                (false, false) => done.already_there += 1,
            }
        };
        let summary = plan.apply(count).await;
        held.release().await;
        let failed = summary?.failed.into_iter();
        done.failed = failed
            .map(|(path, error)| (format!("{REMOTE}{path}"), error.into()))
            .collect();
        Ok(done)
    }
}
