//! Copies from one cluster path to another, with [`minfs_client::tree`]. A tree is copied as it was at one point in
//! time, even while other clients change it.

use minfs_client::Error;
use minfs_client::tree::{Action, Mode, Plan, Step, TreePath, is_folder};

use super::{Copying, Done, EntryInfo};
use crate::shared::arguments::paths::REMOTE;
use crate::shared::failure::Failure;
use crate::shared::local::Kind;
use crate::shared::remote::held_moment::HeldMoment;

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
            match self.source.client().copy(from, to.target.clone(), replaces).await {
                Ok(()) => Done {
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

    async fn copy_tree(&self, from: &str, to: &TreePath, way: &str) -> Result<Done, Failure> {
        let replaces = !self.keeps_existing();
        let merges = self.archive;
        let filter = &self.filter;
        let includes = |step: &Step| {
            let below = step.from.path[from.len()..].trim_start_matches('/');
            !filter.excludes(&filter.below(way, below), Kind::of_node(step.pair.node()))
        };
        let (held, at) = HeldMoment::of(self.source.client(), from).await?;
        let mut plan = Plan::new(
            self.source.client(),
            from,
            to.clone(),
            Mode::Copy { replaces, merges },
        );
        (plan.at, plan.includes) = (at, &includes);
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
