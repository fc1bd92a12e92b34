//! Measures which callers' commands are slow to apply, so that the leader's queue of proposals can throttle these
//! callers.
//!
//! The measurements are local to this node and are not replicated. They never affect the result of a command.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

use crate::domain::command::Command;

/// A caller's commands are reported only if applying them takes at least this much CPU time.
const NOTICEABLE: Duration = Duration::from_millis(5);

/// The maximum number of callers whose costs are stored at one time.
const MAX_CALLERS: usize = 1024;

/// The cost of applying one caller's consecutive commands in one log entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cost {
    /// The CPU time spent on applying the commands.
    pub time: Duration,
    /// The number of operations in the commands.
    pub operations: usize,
}

/// The latest reported cost of each caller, keyed by [`Caller::tenant`](crate::domain::command::Caller::tenant). All
/// clones share the same map.
#[derive(Clone, Debug, Default)]
pub struct ApplyCosts(Arc<Mutex<HashMap<String, Cost>>>);

impl ApplyCosts {
    /// Calls `apply` for each command in order, and reports the tenants whose commands took noticeable CPU time.
    pub(super) fn measure<T, E>(
        &self,
        commands: &[Command],
        mut apply: impl FnMut(&Command) -> Result<T, E>,
    ) -> Result<Vec<T>, E> {
        let mut outcomes = Vec::with_capacity(commands.len());
        let mut began = cpu_time();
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

    /// Records `cost` as the latest cost of `tenant`, unless the map is full.
    pub fn report(&self, tenant: &str, cost: Cost) {
        let mut costs = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if costs.len() < MAX_CALLERS {
            costs.insert(tenant.to_owned(), cost);
        }
    }

    /// Returns all recorded costs and clears the map.
    pub fn take(&self) -> HashMap<String, Cost> {
        std::mem::take(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// Returns the CPU time of the current thread. Wall-clock time would also charge a caller for the time in which the
/// thread waited for a CPU.
fn cpu_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default()
}
