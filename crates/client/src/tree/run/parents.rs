//! The first step of a restore: bringing back the directories above the restored path, without their other content.

use super::*;

impl Run<'_> {
    /// Recreates the missing ancestor directories of the restored path. Returns the step for its direct parent.
    pub(super) async fn parents(&mut self) -> Result<Option<Arc<Step>>> {
        let whole = self.plan.to.path.as_str();
        let mut above = None;
        let mut is_checked = !self.plan.undeletes;
        // Looking up the full path has already made mounts commit the changes that affect it. So these lookups need not
        // wait for the mounts' other queued changes.
        let source = self.source.lagging();
        let present = self.present.lagging();
        for end in whole.match_indices('/').skip(1).map(|(end, _)| end) {
            let (path, rest) = whole.split_at(end);
            // Below a renamed folder, the ancestor had the former path, too.
            let former = self
                .plan
                .from
                .path
                .strip_suffix(rest)
                .filter(|former| !former.is_empty());
            let former = former.unwrap_or(path);
            let pair = match try_join(source.find(former), present.find(path)).await {
                Err(Error::Denied(_)) => None,
                found => found.map(|(then, now)| Pair::of(then, now))?,
            };
            let Some(pair) = pair else { continue };
            let (action, is_changed) = match &pair {
                Pair::Then(then) => (Action::Create, !is_folder(then)),
                Pair::Now(_) => (Action::Keep, false),
                Pair::Both(then, now) => (
                    Action::Keep,
                    (then.kind, &then.link_to) != (now.kind, &now.link_to),
                ),
            };
            // If an ancestor has changed, for example into a link, the restored content could end up in another
            // location, which may be public.
            if is_changed {
                let why = format!(
                    "{path} is something else than it was: restore it first, or choose another place"
                );
                return Err(Error::FailedPrecondition(why));
            }
            let step = Step {
                action,
                is_parent: true,
                ..self.step(former.into(), path.into(), pair, above, None)
            };
            if action == Action::Create {
                if !is_checked {
                    self.check_settings(path).await?;
                    is_checked = true;
                }
                if self.trial.is_none() {
                    self.make_parent(&step).await?;
                }
                self.note(&step, false);
            }
            above = Some(Arc::new(step));
        }
        Ok(above)
    }

    /// Refuses to recreate the missing ancestor `top` if that would put a copy in the place of a deleted directory with S3
    /// versions or a quota. The copy would have neither, and would keep a later restore from bringing them back.
    async fn check_settings(&self, top: &str) -> Result<()> {
        let whole = self.plan.to.path.as_str();
        let ends = Vec::from_iter(whole.match_indices('/').map(|(end, _)| end));
        for end in ends {
            if end < top.len() {
                continue;
            }
            let path = &whole[..end];
            let last = match self.present.timeline(path.into(), 1).await {
                Ok(mut versions) => versions.pop(),
                Err(error @ Error::Unavailable(_)) => return Err(error),
                Err(_) => None,
            };
            let deleted = last.filter(|last| last.until != 0 && last.ended_by() == Change::Deleted);
            let Some(folder) = deleted.and_then(|last| last.node).filter(is_folder) else {
                continue;
            };
            let lost = if folder.extended.contains_key(VERSIONING) {
                "its S3 versions and any object lock"
            } else if folder.quota.is_some() {
                "its quota"
            } else {
                continue;
            };
            // A path has no NUL, which is the only thing that cannot be quoted.
            let quoted = shlex::try_quote(top).unwrap_or_default();
            return Err(Error::FailedPrecondition(format!(
                "{path} was deleted, too, and would come back without {lost}: run `minfs restore {quoted}` first, or put a copy elsewhere with --to"
            )));
        }
        Ok(())
    }

    async fn make_parent(&self, step: &Step) -> Result<()> {
        let operations = match self.undelete_emptied(step).await {
            Some(undelete) => vec![undelete],
            None => self.plan.operations(self.source.moment(), step, false),
        };
        match self.present.change_all(operations).await {
            // A put, `mkdir` or another restore may have made the folder meanwhile.
            Err(Error::AlreadyExists(_))
                if is_folder(&self.present.stat_link(step.to.target.clone()).await?) =>
            {
                Ok(())
            }
            made => made.map(drop),
        }
    }

    /// Returns the operation that undeletes the folder of `step`, if an S3 gateway has removed it after its last object.
    /// In a copy, the ACLs that had ended in that folder would apply again.
    async fn undelete_emptied(&self, step: &Step) -> Option<Operation> {
        let folder = step.pair.node();
        if !folder.extended.contains_key(IMPLICIT) {
            return None;
        }
        let last = self.last_version(step).await?;
        (last.deleted_files == Some(0)).then(|| {
            Operation::Copy(Copy {
                from: Some(last.place()),
                at: last.at,
                to: Some(step.to.target.clone()),
                replace: false,
                restores: true,
                undeletes: true,
                is_own: false,
            })
        })
    }

    /// Returns the last version that the missing directory of `step` had at its path.
    pub(super) async fn last_version(&self, step: &Step) -> Option<Version> {
        let inode = step.pair.node().inode;
        let is_it = move |version: &Version| version.node.as_ref().is_some_and(|node| node.inode == inode);
        let path = step.to.path.as_str().into();
        let timeline = self
            .present
            .timeline_until(path, move |found| found.iter().any(is_it));
        timeline.await.ok()?.into_iter().find(is_it)
    }
}
