//! Chooses the target and the sources for each copy in a repair plan.

use std::cmp::Reverse;

use minfs_proto::ids::ServerId;

use super::Repair;
use crate::domain::blocks::failure_domains::{FailureDomains, spread_of};
use crate::domain::upkeep::replica_map::{ReplicaMap, ReportedServer};

/// Counts the planned copies of each DataServer, so that the repair traffic is spread evenly.
pub(super) struct Copies<'c> {
    pub replica_map: &'c ReplicaMap,
    /// The DataServers that accept new replicas, as indices into `ReplicaMap::servers`.
    pub candidates: Vec<usize>,
    /// The number of planned copies to and from each DataServer, in the order of `ReplicaMap::servers`.
    pub load: Vec<(u32, u32)>,
}

impl Copies<'_> {
    /// Counts a copy to `server`.
    pub fn assign(&mut self, server: ServerId) {
        if let Some(at) = self.replica_map.position(server) {
            self.load[at].0 += 1;
        }
    }

    /// Chooses the DataServer for one more replica. The criteria, in order, are: the best spread over failure domains,
    /// no damaged replica of this block, the fewest planned copies, and the most free space. If the chosen DataServer
    /// does have a damaged replica, the copy replaces it.
    pub fn choose_target(&mut self, repair: &Repair, taken: &[ServerId]) -> Option<ServerId> {
        let servers = self.replica_map.servers();
        let usable = self.candidates.iter().filter(|at| {
            let candidate = &servers[**at];
            repair.can_go_to(candidate) && !taken.contains(&candidate.server)
        });
        let good = repair.good.iter().chain(taken).copied();
        let stay = good.filter(|server| !self.replica_map.is_draining(*server));
        let stay: Vec<FailureDomains> = self.replica_map.places(stay).collect();
        let stay = stay.iter().copied();
        let at = usable.min_by_key(|at| {
            let ReportedServer {
                server,
                free_space,
                place,
                ..
            } = servers[**at];
            let damaged = repair.corrupt.contains(&server);
            let spread = spread_of(repair.scheme, stay.clone().chain([place]));
            (
                Reverse(spread),
                damaged,
                self.load[**at].0,
                Reverse(free_space),
                server,
            )
        });
        let at = *at?;
        self.load[at].0 += 1;
        Some(servers[at].server)
    }

    /// Sorts the DataServers in `good` by their suitability as a source. Those in the zone of `target` come first, and
    /// ties go to the DataServer with the fewest planned outgoing copies.
    pub fn sources(&mut self, good: &[ServerId], target: ServerId) -> Vec<ServerId> {
        let place_of = |server| self.replica_map.server(server).map(|server| server.place);
        // The link between two zones may be slow.
        let is_far = |server: &ServerId| {
            place_of(*server).map(|own| own.zone) != place_of(target).map(|other| other.zone)
        };
        let load_of = |server: &ServerId| {
            let at = self.replica_map.position(*server);
            at.map_or(u32::MAX, |at| self.load[at].1)
        };
        let mut sources = good.to_vec();
        sources.sort_by_key(|server| (is_far(server), load_of(server), *server));
        if let Some(at) = sources
            .first()
            .and_then(|first| self.replica_map.position(*first))
        {
            self.load[at].1 += 1;
        }
        sources
    }
}
