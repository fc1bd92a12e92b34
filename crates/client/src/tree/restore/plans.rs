//! Runs the plans of a restore: one for its moment, and one for each other moment that some paths come from.

use std::collections::HashSet;
use std::time::Duration;

use futures::future::BoxFuture;

use super::Prepared;
use crate::tree::selection::Selection;
use crate::tree::{Action, Mode, Plan, Step, Summary, is_folder};
use crate::{Moment, Result};

impl Prepared {
    /// Returns the plan that restores the part `below` of the path to the moment `at`.
    fn plan(&self, at: Moment, below: &str, selection: Option<Selection>) -> Plan<'static> {
        let restore = &self.restore;
        let is_main = at == self.at;
        let mut mode = Mode::Restore {
            deletes: restore.deletes || restore.by.is_some(),
            stand_ins: restore.stand_ins,
        };
        if restore.is_copy() && self.now.is_none() && is_main {
            mode = Mode::Copy {
                replaces: false,
                merges: false,
            };
        }
        let to = match below {
            "" => restore.destination().to_owned(),
            below => format!("{}{below}", restore.destination().trim_end_matches('/')),
        };
        let names = below.split('/').skip(1);
        let from = names.fold(self.from.clone(), |above, name| above.child(name));
        let mut plan = Plan::new(&self.client.at(at), from, to.as_str(), mode);
        plan.is_copy = restore.is_copy();
        plan.is_exact = restore.at.is_none() || !is_main;
        plan.only_missing = restore.only_missing || !is_main && restore.by.is_none();
        plan.selection = selection.map(Into::into);
        plan.tries = is_main;
        plan.undeletes = is_main;
        plan.is_part = !below.is_empty();
        if restore.verifies {
            plan.verify_for = Duration::MAX;
        }
        plan
    }

    /// Carries out the restore, or with `is_dry_run` only walks through it. Calls `observe` for each step.
    ///
    /// # Errors
    /// Fails as [`Plan::apply`] does.
    pub fn run<'a>(
        &'a self,
        is_dry_run: bool,
        observe: &'a mut (dyn FnMut(&Step) + Send),
    ) -> BoxFuture<'a, Result<Summary>> {
        Box::pin(async move {
            let others = self.others.iter().map(|(at, selection)| {
                let (below, selection) = selection.clone().narrowed();
                self.plan(Moment::of_change(*at), &below, Some(selection))
            });
            // The main plan comes first, because only it undeletes folders.
            let main = self.plan(self.at, "", self.selection.clone());
            let plans = Vec::from_iter([main].into_iter().chain(others));
            let mut summary = Summary::default();
            let mut created = HashSet::new();
            for plan in &plans {
                let mut repeated = 0;
                let mut undeleted = Summary::default();
                let observe = |step: &Step| {
                    let is_new_folder = step.effect() == Action::Create && is_folder(step.pair.node());
                    if plans.len() > 1 && is_new_folder && !created.insert(step.to.path.clone()) {
                        // In a dry run, each plan finds the same folders missing.
                        repeated += 1;
                    } else if plan.undeletes
                        || !plan.has_met_undeleted(step)
                        || created.contains(&step.to.path)
                    {
                        observe(step);
                    } else {
                        undeleted.created += 1;
                        undeleted.replaced += u64::from(step.effect() == Action::Replace);
                        observe(&step.clone().into_undeleted(plan.at));
                    }
                };
                let done = if is_dry_run {
                    plan.preview(observe).await
                } else {
                    plan.apply(observe).await
                };
                match done {
                    Ok(done) => summary.add(done),
                    Err(error) if plans.len() == 1 => return Err(error),
                    Err(error) => summary.failed.push((plan.to.path.clone(), error)),
                }
                summary.created = summary.created + undeleted.created - repeated;
                summary.replaced = summary.replaced.saturating_sub(undeleted.replaced);
                if !summary.failed.is_empty() {
                    break;
                }
            }
            Ok(summary)
        })
    }
}
