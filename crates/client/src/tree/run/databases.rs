//! Keeps an SQLite database and its log or journal in step, where a restore would otherwise change only one of them.

use super::Run;
use crate::tree::listing::has_same_bytes;
use crate::tree::sqlite::{database_of, pending};
use crate::tree::{Action, Mode, Pair, Step};

impl Run<'_> {
    /// Returns the action for a `step` whose name is that of a log or a journal of `database`.
    pub(super) async fn action_for_log(&self, step: &Step, database: &str) -> Action {
        let (Mode::Restore { .. }, Some(former)) = (self.plan.mode, database_of(&step.from.path)) else {
            return step.action;
        };
        let Ok(Some(then)) = self.source.find(former).await else {
            return step.action;
        };
        match (&step.pair, step.action) {
            // SQLite would apply the later changes to the restored database.
            (Pair::Now(_), Action::Keep)
                if !self.plan.only_missing
                    && self.plan.selection.is_none()
                    && pending(&self.present, &step.to.path).await.is_some() =>
            {
                Action::Delete
            }
            // SQLite would apply the earlier changes to the database that stays.
            (Pair::Then(_), Action::Create)
                if self.plan.only_missing
                    && let Ok(Some(now)) = self.present.find(database).await
                    && !has_same_bytes(&then, &now)
                    && pending(&self.source, &step.from.path).await.is_some() =>
            {
                Action::Keep
            }
            _ => step.action,
        }
    }
}
