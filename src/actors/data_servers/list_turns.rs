//! Lets a few DataServers at a time send their lists of blocks. A page takes some milliseconds of Raft's thread, so a new leader
//! that got one from hundreds at once would miss its heartbeats, and lose its place.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use minfs_proto::ids::ServerId;

/// So many have a turn.
const AT_ONCE: usize = 8;

/// A turn ends if the next page does not come within this time.
const PAGE_WITHIN: Duration = Duration::from_secs(3);

/// When each DataServer with a turn was asked last.
#[derive(Default)]
pub struct ListTurns(BTreeMap<ServerId, Instant>);

impl ListTurns {
    /// Notes a report of `server`, after which the page `list_from` is missing. Returns that page, if it may send it now.
    pub fn ask(&mut self, server: ServerId, list_from: Option<u64>, now: Instant) -> Option<u64> {
        self.0.retain(|_, asked| now < *asked + PAGE_WITHIN);
        // A list that must begin again lets others go first.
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
        let (mut turns, now) = (ListTurns::default(), Instant::now());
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
