//! Sends the waiting steps in batches, and handles the result of each.

use super::*;

impl Run<'_> {
    /// Returns the deletes that may be sent together. A plan with a selection deletes no directory before its content.
    pub(super) fn next_deletes(&mut self) -> Vec<Step> {
        let deletes = &mut self.later[1];
        if self.plan.selection.is_none() {
            return std::mem::take(deletes);
        }
        let depth = |step: &Step| step.to.path.matches('/').count();
        let deepest = deletes.iter().map(depth).max();
        deletes
            .extract_if(.., |step| Some(depth(step)) == deepest)
            .collect()
    }

    pub(super) fn send(&mut self) -> BoxFuture<'static, Event> {
        // A step with a condition takes two operations.
        let most = if self.plan.selection.is_some() {
            MAX_OPERATIONS / 2
        } else {
            MAX_OPERATIONS
        };
        let mut steps = self.waiting.split_off(self.waiting.len().saturating_sub(most));
        // Send deletes first. Removing unwanted entries that came back with an undeleted directory frees quota for the
        // other steps.
        steps.sort_by_key(|step| step.action != Action::Delete);
        let groups = steps
            .iter()
            .map(|step| self.plan.guarded_operations(self.source.moment(), step));
        let changed = change_groups(self.present.clone(), groups.collect());
        changed.map(|results| Event::Changed(steps, results)).boxed()
    }

    pub(super) async fn changed(&mut self, step: Step, result: Result<Outcome>) {
        match (result, step.pair) {
            (Ok(outcome), pair) => self.done(Step { pair, ..step }, Some(outcome)),
            (Err(Error::NotFound(_)), Pair::Now(_)) => {}
            // A copy does not check its destination in advance, so it learns only here that the name exists.
            (Err(taken @ Error::AlreadyExists(_)), Pair::Then(then)) if is_folder(&then) => {
                match self.present.stat_link(step.to.target.clone()).await {
                    Ok(now) if is_folder(&now) => {
                        let step = self.step(step.from, step.to, Pair::Both(then, now), step.above, None);
                        self.add(step).await;
                    }
                    found => self.fail(&step.from, found.err().unwrap_or(taken)),
                }
            }
            (Err(Error::AlreadyExists(_)), pair)
                if matches!(self.plan.mode, Mode::Copy { replaces: false, .. }) =>
            {
                let action = Action::Keep;
                self.done(Step { pair, action, ..step }, None);
            }
            (Err(error), _) => self.fail(&step.from, error),
        }
    }
}

/// Carries out each group of operations atomically, and returns the result of its last operation.
async fn change_groups(client: Client, groups: Vec<Vec<Operation>>) -> Result<Vec<Result<Outcome>>> {
    if groups.iter().all(|group| group.len() == 1) {
        return client.change_each(groups.concat()).await;
    }
    let last_of = |outcomes: Vec<Outcome>| {
        outcomes
            .into_iter()
            .last()
            .unwrap_or(Outcome::Done(Default::default()))
    };
    // Refusals are rare, so try one request for all groups first.
    match client.change_all(groups.concat()).await {
        Ok(outcomes) => {
            let mut outcomes = outcomes.into_iter();
            let each = groups
                .iter()
                .map(|group| Ok(last_of(outcomes.by_ref().take(group.len()).collect())));
            return Ok(each.collect());
        }
        Err(error @ (Error::Unavailable(_) | Error::OutcomeUnknown(_))) => return Err(error),
        Err(error) if groups.len() == 1 => return Err(error),
        Err(_) => {}
    }
    let mut results = Vec::with_capacity(groups.len());
    for group in groups {
        let result = client.change_all(group).await.map(last_of);
        let is_stopped = matches!(result, Err(Error::Unavailable(_) | Error::OutcomeUnknown(_)));
        results.push(result);
        if is_stopped {
            break;
        }
    }
    Ok(results)
}
