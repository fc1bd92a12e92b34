//! Repairs the shards of a coded block, by the rules for replicas.
//!
//! A shard that exists is copied. One that is lost is made of the others, by the DataServer that gets it.
//!
//! Invariant: a repair gives no DataServer a second shard of a block. A host may get more shards than there is parity.

use minfs_proto::ids::ServerId;

use super::{Repair, RunCheck};
use crate::domain::state::ServerStatus;
use crate::domain::upkeep::judge::{Health, Judgement, ReplicaState};

impl RunCheck<'_> {
    pub(super) fn repair_shards(&mut self, judged: Judgement<'_>) {
        if judged.is_settled() {
            return;
        }
        let (view, is_missing) = (judged.view, judged.health == Health::Missing);
        // A restored state lacks the moves since its backup, so it waits for no DataServer.
        let is_hurried = is_missing || view.block < self.settings.epoch_from;
        let mut repair = Repair {
            block: view.block,
            bytes: self.used.bytes_of(view.block),
            good: judged.with(ReplicaState::Good).collect(),
            corrupt: view.servers_with(false).collect(),
            expected: view.expected.to_vec(),
            in_place: Vec::new(),
            elsewhere: 0,
            scheme: view.scheme,
            shards: Vec::new(),
        };
        let mut elsewhere = Vec::new();
        for (index, (server, state)) in judged.recorded().enumerate() {
            let is_gap = !judged.is_pending
                && match state {
                    ReplicaState::Down | ReplicaState::Damaged | ReplicaState::Lost => true,
                    ReplicaState::Good => self.replica_map.is_draining(server) || judged.is_second(index),
                    ReplicaState::Silent | ReplicaState::Unreported => false,
                };
            let is_free =
                |other: &ServerId| !repair.expected.contains(other) && !self.replica_map.is_draining(*other);
            let mut spares = judged.holders_of(index).filter(|other| *other != server);
            // Any place is better than a block that cannot be read.
            let spare = spares
                .clone()
                .find(is_free)
                .or_else(|| spares.next().filter(|_| is_missing));
            if let Some(to) = spare.filter(|_| is_gap || is_hurried && state != ReplicaState::Good) {
                self.add_move(view.number(index), Some(server), to);
                repair.expected.push(to);
                continue;
            }
            let shard = || (view.number(index), judged.holders_of(index).collect());
            match self.replica_map.server(server).filter(|it| it.alive) {
                _ if !is_gap => {}
                Some(it) if it.takes_blocks && it.takes_shards && !judged.is_second(index) => {
                    repair.in_place.push(server);
                    repair.shards.push(shard());
                }
                // It has just come back. The leader will record it as healthy soon.
                Some(it) if it.status != ServerStatus::Healthy => {}
                Some(_) | None => elsewhere.push((state == ReplicaState::Good, shard())),
            }
        }
        // There may be too few places for all, and the lost ones need them most.
        elsewhere.sort_by_key(|(exists, _)| *exists);
        repair.elsewhere = elsewhere.len();
        repair
            .shards
            .extend(elsewhere.into_iter().map(|(_, shard)| shard));
        if !is_missing {
            self.add_repair(repair, judged.health <= Health::OverReplicated);
        }
    }
}
