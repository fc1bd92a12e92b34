//! What the cluster does for itself.

use super::changes::Changed;
use super::*;
use crate::domain::command::Orphan;
use crate::domain::state::Right;

impl Model {
    /// Records the replicas of new blocks. A repeated allocation has the same blocks, whose replicas may have moved.
    pub(super) fn place_replicas(&mut self, run: &BlockRun) {
        for i in 0..run.count {
            let placed = (0..run.replication as usize).take(run.servers.len());
            let placed = placed.map(|j| run.servers[(i as usize + j) % run.servers.len()].0);
            let replicas = self.replicas.entry(run.first.0 + i);
            replicas.or_insert_with(|| placed.collect());
        }
    }

    /// A replica that was moved has its own record, which can only lose replicas. The others are placed by the rule of the run.
    pub(super) fn set_replicas(&mut self, target: &Target, replicas: u32) -> Changed {
        if !(1..=32).contains(&replicas) {
            return Err(RefusalKind::InvalidArgument);
        }
        let (_, node) = self.existing(target, true, Right::Administer)?;
        let Kind::File(content) = &node.kind else {
            return Err(RefusalKind::FailedPrecondition);
        };
        for block in &content.blocks {
            if let Some(moved) = self.seen.moved.get(&block.number) {
                let kept = moved.iter().copied().take(replicas as usize).collect();
                self.replicas.insert(block.number, kept);
                continue;
            }
            let mut run = self.seen.run_of(block.number).unwrap().clone();
            run.replication = replicas;
            let placed = run.placed(BlockId(block.number)).map(|server| server.0);
            self.replicas.insert(block.number, placed.collect());
        }
        Ok((Outcome::Changed, self.present.clone()))
    }

    pub(super) fn upkeep(&mut self, now: i64, op: &UpkeepOp, given: Option<&Answer>) -> Answer {
        match op {
            UpkeepOp::TidySessions { .. } | UpkeepOp::RecallLeases { .. } | UpkeepOp::RevokeLeases(_) => {
                unreachable!("mounts have a model of their own")
            }
            UpkeepOp::AbandonWrites { runs } => {
                let found = runs
                    .iter()
                    .filter_map(|first| self.present.writes.remove(&first.0));
                let writes = found.count() as u32;
                Ok(Outcome::WritesAbandoned { writes })
            }
            UpkeepOp::ReviewWrites { .. }
            | UpkeepOp::ExpireEarly { .. }
            | UpkeepOp::Thin { .. }
            | UpkeepOp::ShedContent { .. }
            | UpkeepOp::ResealKey { .. }
            | UpkeepOp::AskMountsToFlush
            | UpkeepOp::SetSignOnRules(_)
            | UpkeepOp::RecordToken(_)
            | UpkeepOp::RevokePeople(_)
            | UpkeepOp::SignOut(_)
            | UpkeepOp::NoteKeyUses { .. }
            | UpkeepOp::SetReplication { .. }
            | UpkeepOp::SetErasure(_)
            | UpkeepOp::RequireEncryption(_)
            | UpkeepOp::SetDataServerEncryption { .. }
            | UpkeepOp::SetStorage { .. }
            | UpkeepOp::SealBlocks { .. }
            | UpkeepOp::DisputeBlocks { .. }
            | UpkeepOp::PlaceBlocks { .. } => {
                panic!("tested by example")
            }
            // The tables are checked after every command.
            UpkeepOp::RecordDelivery { .. } => Ok(Outcome::Changed),
            UpkeepOp::MoveReplica { block, from, to } => self.change_replicas(*block, *to, Some(*from)),
            UpkeepOp::AddReplica { block, to } => self.change_replicas(*block, *to, None),
            UpkeepOp::ReleaseGarbage { runs } => {
                for garbage in runs.iter().filter_map(|first| self.seen.garbage.get(&first.0)) {
                    let blocks = garbage.run.first.0..garbage.run.first.0 + garbage.run.count;
                    self.replicas.retain(|block, _| !blocks.contains(block));
                }
                Ok(Outcome::GarbageReleased)
            }
            UpkeepOp::DiscardOrphans { orphans } => Ok(self.discard_orphans(orphans)),
            UpkeepOp::RegisterDataServer { id, addr, own_from } => self.register(id, addr, *own_from),
            UpkeepOp::AdmitDataServer {
                server,
                own_from,
                next_block,
            } => {
                let known = self.server(*server)?;
                if known.own_from.is_some() {
                    return Err(RefusalKind::FailedPrecondition);
                }
                if own_from > next_block {
                    return Err(RefusalKind::InvalidArgument);
                }
                known.own_from = Some(*own_from);
                self.present.next_block = self.present.next_block.max(next_block.0);
                Ok(Outcome::StatusSet)
            }
            UpkeepOp::SetDataServerStatus { server, status } => {
                self.server(*server)?.status = *status;
                Ok(Outcome::StatusSet)
            }
            UpkeepOp::SetDataServerAssembles { server, .. } => {
                self.server(*server).map(|_| Outcome::StatusSet)
            }
            UpkeepOp::SetDataServerZone { server, zone } => {
                self.server(*server)?.zone.clone_from(zone);
                Ok(Outcome::StatusSet)
            }
            UpkeepOp::SetDataServerMode { server, mode } => {
                let known = self.server(*server)?;
                if *mode == ServerMode::Forgotten && known.status != ServerStatus::Down {
                    return Err(RefusalKind::FailedPrecondition);
                }
                known.mode = *mode;
                Ok(Outcome::StatusSet)
            }
            UpkeepOp::Reclaim { limit, horizon } => {
                self.horizon = self.horizon.max(*horizon.min(&self.last_stamp()));
                // The model has no records. It only knows that reclaiming stops when nothing is left.
                match given {
                    Some(Ok(Outcome::Reclaimed { records, more }))
                        if records == limit || !more && records < limit =>
                    {
                        given.unwrap().clone()
                    }
                    _ => Ok(Outcome::Reclaimed {
                        records: *limit,
                        more: false,
                    }),
                }
            }
            UpkeepOp::AddServedTime { .. } => {
                assert!(now > 0);
                Ok(Outcome::ServedTimeAdded)
            }
            UpkeepOp::BeginEpoch { skip } => {
                self.present.next_inode += skip;
                self.present.next_block += skip;
                Ok(Outcome::Changed)
            }
            UpkeepOp::SkipBlocks { skip } => {
                self.present.next_block += skip;
                Ok(Outcome::Changed)
            }
            UpkeepOp::RaiseFormat { .. } => Ok(Outcome::Changed),
        }
    }

    fn server(&mut self, server: ServerId) -> Result<&mut Server, RefusalKind> {
        let place = (server.0 as usize).checked_sub(1);
        let found = place.and_then(|place| self.servers.get_mut(place));
        found.ok_or(RefusalKind::NotFound)
    }

    /// Moves a replica, or adds one.
    fn change_replicas(&mut self, block: BlockId, to: ServerId, from: Option<ServerId>) -> Answer {
        let run = self.seen.run_of(block.0).ok_or(RefusalKind::NotFound)?;
        let wanted = run.replication as usize;
        self.server(to)?;
        let replicas = self.replicas.get_mut(&block.0).unwrap();
        if replicas.contains(&to.0) {
            return Err(RefusalKind::AlreadyExists);
        }
        match from {
            Some(from) => match replicas.iter_mut().find(|replica| **replica == from.0) {
                Some(replica) => *replica = to.0,
                None => return Err(RefusalKind::FailedPrecondition),
            },
            None if replicas.len() >= wanted => return Err(RefusalKind::FailedPrecondition),
            None => replicas.push(to.0),
        }
        Ok(Outcome::ReplicaMoved)
    }

    /// Every block that was allocated once and has no record now.
    pub fn lost_blocks(&self) -> Vec<u64> {
        let all = 1..self.present.next_block;
        all.filter(|block| !self.replicas.contains_key(block)).collect()
    }

    fn discard_orphans(&mut self, orphans: &[Orphan]) -> Outcome {
        let mut blocks = 0;
        for Orphan { block, holders } in orphans {
            if !holders.is_empty() && self.lost_blocks().contains(&block.0) {
                let mut replicas: Vec<u32> = holders.iter().map(|holder| holder.0).collect();
                replicas.sort_unstable();
                replicas.dedup();
                self.replicas.insert(block.0, replicas);
                blocks += 1;
            }
        }
        Outcome::OrphansDiscarded { blocks }
    }

    fn register(&mut self, id: &str, addr: &str, own_from: Option<BlockId>) -> Answer {
        if id.is_empty() || addr.is_empty() {
            return Err(RefusalKind::InvalidArgument);
        }
        for other in &mut self.servers {
            if other.id != *id && other.addr == *addr {
                other.status = ServerStatus::Down;
            }
        }
        let mut server = Server {
            id: id.to_owned(),
            addr: addr.to_owned(),
            status: ServerStatus::Healthy,
            own_from,
            zone: String::new(),
            mode: ServerMode::Normal,
        };
        let place = match self.servers.iter().position(|known| known.id == *id) {
            Some(place) => {
                let known = &self.servers[place];
                server.own_from = known.own_from;
                server.zone = known.zone.clone();
                if known.mode != ServerMode::Forgotten {
                    server.mode = known.mode;
                }
                self.servers[place] = server;
                place
            }
            None => {
                self.servers.push(server);
                self.servers.len() - 1
            }
        };
        Ok(Outcome::DataServerRegistered {
            server: ServerId(place as u32 + 1),
        })
    }
}
