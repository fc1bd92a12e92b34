//! Limits how many DataServers send their full lists of blocks at the same time. Each page of a list occupies Raft's
//! thread for a few milliseconds. If hundreds of DataServers sent pages at once, a new leader would miss its Raft
//! heartbeats and lose the leadership.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use minfs_proto::ids::ServerId;

/// How many DataServers may send their lists at the same time.
const AT_ONCE: usize = 8;

/// A DataServer loses its turn to send its list if the next page does not arrive within this time.
const PAGE_WITHIN: Duration = Duration::from_secs(3);

/// The DataServers whose turn it is to send their lists, each with the time when it was last asked for a page.
#[derive(Default)]
pub struct ListTurns(BTreeMap<ServerId, Instant>);

impl ListTurns {
    /// Decides whether to ask `server` for a page of its list. `list_from` is the first block number of the page that
    /// the leader needs, if any. Returns that number if the DataServer may send the page at once.
    pub fn ask(&mut self, server: ServerId, list_from: Option<u64>, now: Instant) -> Option<u64> {
        self.0.retain(|_, asked| now < *asked + PAGE_WITHIN);
        // A DataServer that must restart its list from the beginning lets waiting DataServers go first.
        let yields = self.0.remove(&server).is_some() && list_from == Some(0);
        let page = list_from.filter(|_| self.0.len() + usize::from(yields) < AT_ONCE)?;
        self.0.insert(server, now);
        Some(page)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_turn_ends_with_the_list_with_its_repetition_and_with_silence() {
        let mut turns = ListTurns::default();
        let now = Instant::now();
        let mut ask = |server, from, now| turns.ask(ServerId(server), from, now).is_some();
        assert_eq!(
            (0..20).filter(|server| ask(*server, Some(0), now)).count(),
            AT_ONCE
        );
        assert!(ask(0, Some(70_000), now) && !ask(20, Some(0), now));
        assert!(!ask(0, None, now) && ask(20, Some(0), now));
        assert!(!ask(1, Some(0), now) && ask(21, Some(0), now));
        assert!(!ask(22, Some(0), now) && ask(22, Some(0), now + PAGE_WITHIN));
    }
}
