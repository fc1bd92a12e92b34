//! Measures whose commands take long to apply. The queue of proposals slows these callers down.
//!
//! The times are this node's own. They never change what a command does.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

use crate::domain::command::Command;

/// Commands that take less are not reported.
const NOTICEABLE: Duration = Duration::from_millis(5);

/// The most callers that are reported at once.
const MAX_CALLERS: usize = 1024;

/// What the commands of one caller in one log entry took.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cost {
    /// CPU time.
    pub time: Duration,
    /// How many operations they had.
    pub operations: usize,
}

/// The last noticeable cost of each caller, by [`Caller::tenant`](crate::domain::command::Caller::tenant). Clones share them.
#[derive(Clone, Debug, Default)]
pub struct ApplyCosts(Arc<Mutex<HashMap<String, Cost>>>);

impl ApplyCosts {
    /// Runs `apply` for each command in order, and measures it.
    pub(super) fn measure<T, E>(
        &self,
        commands: &[Command],
        mut apply: impl FnMut(&Command) -> Result<T, E>,
    ) -> Result<Vec<T>, E> {
        let (mut outcomes, mut began) = (Vec::with_capacity(commands.len()), cpu_time());
        for own in commands.chunk_by(|a, b| a.caller.tenant() == b.caller.tenant()) {
            for command in own {
                outcomes.push(apply(command)?);
            }
            let ended = cpu_time();
            let time = ended.saturating_sub(std::mem::replace(&mut began, ended));
            if time >= NOTICEABLE {
                let operations = own
                    .iter()
                    .map(|command| command.op.client_ops().len().max(1))
                    .sum();
                self.report(own[0].caller.tenant(), Cost { time, operations });
            }
        }
        Ok(outcomes)
    }

    /// Records a cost.
    pub fn report(&self, tenant: &str, cost: Cost) {
        let mut costs = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if costs.len() < MAX_CALLERS {
            costs.insert(tenant.to_owned(), cost);
        }
    }

    /// Removes what was recorded.
    pub fn take(&self) -> HashMap<String, Cost> {
        std::mem::take(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// Not the time of day: a thread that waits for a processor has not worked meanwhile.
fn cpu_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default()
}
