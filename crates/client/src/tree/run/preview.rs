//! The queries with which a preview predicts the results of changes that it does not make.

use super::*;

impl Run<'_> {
    /// Predicts whether the servers would undelete a missing directory instead of copying it, and returns the result
    /// that they would give. This mirrors the servers' rules for `Copy::undeletes`.
    pub(super) async fn would_come_back(&mut self, step: &Step) -> Option<Restored> {
        let has_place = step
            .above
            .as_ref()
            .is_none_or(|above| above.effect() != Action::Create);
        let asks =
            self.plan.may_undelete(step) && self.plan.tries && step.action == Action::Create && has_place;
        let then = step.pair.then().filter(|then| asks && is_folder(then))?;
        let past = self.present.snapshots().await.ok()?;
        let last = self.last_version(step).await;
        let last = last.filter(|last| last.ended_by() == Change::Deleted && last.until > past.horizon)?;
        let at = last.until - 1;
        let access = last.node?.access;
        let is_of_moment = at == self.source.moment().number();
        let has_policy_above = step
            .and_above()
            .any(|it| it.pair.now().is_some_and(|now| !now.access.is_empty()));
        if has_policy_above && !is_of_moment {
            return None;
        }
        // Check that the deleted directory can still be listed, because it may already have been undeleted at another
        // path.
        let pages = self
            .present
            .at(Moment::of_change(at))
            .pages(step.to.entered(then.inode).target, "");
        pages.ok()?.after("", 1).next_page().await.ok()?;
        self.summary
            .with_other_access
            .extend((access != then.access).then(|| step.to.path.clone()));
        let complete = is_of_moment || access.is_empty() && then.access.is_empty();
        Some(Restored { at, complete })
    }

    /// Checks whether rights and quotas allow the changes in `ranked`. It sends them in an atomic request whose last
    /// operation always fails, so the servers roll all of them back.
    pub(super) async fn try_out(&mut self, mut ranked: Vec<(u8, Operation)>) {
        if ranked.is_empty() || !self.plan.tries {
            return;
        }
        ranked.sort_by_key(|(rank, _)| *rank);
        let mut operations = Vec::from_iter(ranked.into_iter().map(|(_, operation)| operation));
        let target = Some(self.plan.to.target.clone());
        operations.push(Operation::Require(Require { target, version: 1 }));
        if let Err(error) = self.present.change_all(operations).await
            && (matches!(error, Error::Denied(_))
                || matches!(
                    error.reason(),
                    Some(Reason::QuotaExceeded | Reason::ObjectLocked | Reason::NeedsCopy)
                ))
        {
            self.fail(&self.plan.to, error);
        }
    }
}
