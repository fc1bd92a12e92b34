//! Plans repairs for the shards of an erasure-coded block, by the same rules as for replicas.
//!
//! A shard that still exists somewhere is copied. A lost shard is reconstructed from the other shards by the DataServer
//! that receives it.
//!
//! Invariant: a repair never copies a second shard of a block to the same DataServer. But one host may end up with more
//! shards than the scheme has parity shards.

use minfs_proto::ids::ServerId;

use super::{Repair, RunCheck};
use crate::domain::state::ServerStatus;
use crate::domain::upkeep::judge::{Health, Judgement, ReplicaState};

impl RunCheck<'_> {
    pub(super) fn repair_shards(&mut self, judged: Judgement<'_>) {
        if judged.is_settled() {
            return;
        }
        let view = judged.view;
        let is_missing = judged.health == Health::Missing;
        // Do not wait for silent DataServers if the block is unreadable or predates the last restore. A restored state
        // lacks the moves since its backup.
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
            // If the block is unreadable, accept any holder, even one that is draining or already has another shard.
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
                // The DataServer has just come back. Wait, because the leader will soon record it as healthy.
                Some(it) if it.status != ServerStatus::Healthy => {}
                Some(_) | None => elsewhere.push((state == ReplicaState::Good, shard())),
            }
        }
        // There may be too few target DataServers for all shards, so lost shards come before shards that only need to
        // move.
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
