//! Keeps track of the replicas that a DataServer reports as good, but that the leader must not count.
//!
//! - A *discarded* replica has wrong bytes under matching checksums of its own. `minfs fsck --deep` finds such replicas.
//!   It counts as damaged, and its DataServer is ordered to delete it.
//! - An *unchecked* copy was made by an old DataServer, which compares nothing. It counts once the sealer has read it
//!   back.
//!
//! Invariant: a readable block stays readable without its discarded replicas.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use actix::{Context, Handler, MessageResult};
use minfs_proto::ids::{BlockId, ServerId};
use minfs_state::domain::blocks::checksums::ChecksumReader;
use minfs_state::domain::command::Refusal;
use minfs_state::domain::tables::ReadTables;
use minfs_state::domain::upkeep::block_set::BlockSet;
use minfs_state::domain::upkeep::judge::{ReplicaState, judge};
use minfs_state::domain::upkeep::replica_map::{ReplicaMap, Views};

use super::DataServersActor;
use super::messages::{
    CopyChecked, DataServerCommand, DiscardReplica, GetUncheckedCopies, HeartbeatError, Removal,
};
use super::orders::COPY_TIMEOUT;

/// How long a discarded replica is remembered. A deletion that was not ordered within this time is dropped, because the
/// other replicas may be gone by then.
const LASTS: Duration = Duration::from_secs(30);

/// The maximum number of discarded replicas that are remembered at once.
const MAX_DISCARDED: usize = 4096;

#[derive(Debug)]
struct Discarded {
    at: Instant,
    is_ordered: bool,
}

/// The discarded replicas and the unchecked copies of one term.
#[derive(Debug, Default)]
pub struct Doubts {
    discarded: BTreeMap<Removal, Discarded>,
    /// Each unchecked copy, with the time of its order.
    unchecked: BTreeMap<Removal, Instant>,
}

fn of_server<T>(all: &BTreeMap<Removal, T>, server: ServerId) -> impl Iterator<Item = (BlockId, &T)> {
    let [first, last] = [0, u64::MAX].map(|block| Removal {
        server,
        block: BlockId(block),
    });
    all.range(first..=last)
        .map(|(replica, value)| (replica.block, value))
}

impl Doubts {
    fn discard(&mut self, replica: Removal, at: Instant) {
        self.discarded.insert(
            replica,
            Discarded {
                at,
                is_ordered: false,
            },
        );
    }

    fn expire(&mut self, now: Instant) {
        self.discarded
            .retain(|_, it| now.saturating_duration_since(it.at) < LASTS);
    }

    /// Forgets the discarded replicas that `server` has deleted, so that their replacements count.
    pub fn reported(&mut self, server: ServerId, blocks: &BlockSet) {
        self.discarded
            .retain(|it, _| it.server != server || blocks.contains(it.block.0));
    }

    /// Corrects the sets of `good` and `corrupt` blocks that `server` has reported.
    pub fn correct(&self, server: ServerId, good: &mut BlockSet, corrupt: &mut BlockSet, now: Instant) {
        let discarded =
            of_server(&self.discarded, server).filter(|(_, it)| now.saturating_duration_since(it.at) < LASTS);
        let discarded = Vec::from_iter(
            discarded
                .map(|(block, _)| block.0)
                .filter(|block| good.contains(*block)),
        );
        let unchecked = Vec::from_iter(of_server(&self.unchecked, server).map(|(block, _)| block.0));
        if !discarded.is_empty() || !unchecked.is_empty() {
            good.edit(None, &discarded, &[], |_, _| ());
            good.edit(None, &unchecked, &[], |_, _| ());
            corrupt.edit(None, &[], &discarded, |_, _| ());
        }
    }

    /// Returns the orders to delete the discarded replicas on `server` that it has not got yet.
    pub fn hand_out(&mut self, server: ServerId, now: Instant) -> Vec<DataServerCommand> {
        self.expire(now);
        let mut orders = Vec::new();
        for (replica, discarded) in &mut self.discarded {
            if replica.server == server && !std::mem::replace(&mut discarded.is_ordered, true) {
                orders.push(DataServerCommand::Delete(replica.block));
            }
        }
        orders
    }
}

impl DataServersActor {
    /// Notes the copies among `orders` that must be read back, because `server` cannot compare them with the writer's
    /// checksum.
    pub(super) fn expect_copies(&mut self, server: ServerId, orders: &[DataServerCommand], now: Instant) {
        let copies = Vec::from_iter(orders.iter().filter_map(|order| match order {
            DataServerCommand::Copy { block, .. } => Some(*block),
            _ => None,
        }));
        let Some(view) = self.view.as_mut().filter(|_| !copies.is_empty()) else {
            return;
        };
        let noted = self.state.read(|state| {
            if state.server(server)?.is_some_and(|known| !known.assembles) {
                let mut checksums = ChecksumReader::default();
                for block in copies {
                    if checksums.of(state, block)?.is_some() {
                        view.doubts.unchecked.insert(Removal { server, block }, now);
                    }
                }
            }
            Ok(())
        });
        if let Err(error) = noted {
            log::error!("the copies on DataServer number {server} will not be read back: {error}");
        }
    }

    /// Finds the replica that `request` names, and checks that its block is readable without it.
    fn discardable(
        &self,
        DiscardReplica { block, holder }: &DiscardReplica,
        now: Instant,
    ) -> Result<Removal, HeartbeatError> {
        let reports = self.reports(now).ok_or(HeartbeatError::NotLeader)?;
        let whole = block.whole();
        let record = self
            .state
            .read(|view| Ok((view.run_of(whole)?, view.moved_in(whole, 1)?)));
        let (used, moved) = record.map_err(|error| HeartbeatError::Unavailable(error.to_string()))?;
        let Some((used, server)) = used.zip(reports.named(holder).map(|holder| holder.server)) else {
            let why = format!("no block {block} on a DataServer {holder}");
            return Err(HeartbeatError::Refused(Refusal::not_found(why)));
        };
        // The reports count the replicas that were discarded earlier as damaged.
        let replica_map = ReplicaMap::from(&reports);
        let blocks = whole.0..whole.0 + 1;
        let mut views = Views::new(replica_map.sweep(blocks.clone()), &used.run, blocks, &moved);
        let stays_readable = views.next().is_some_and(|view| {
            let good = judge(&replica_map, view, used.storage()).with(ReplicaState::Good);
            good.filter(|other| *other != server).count() >= view.needed()
        });
        if !stays_readable {
            let why = format!("block {whole} has too few good replicas or shards beside the one on {holder}");
            return Err(HeartbeatError::Refused(Refusal::about_servers(why)));
        }
        Ok(Removal {
            server,
            block: *block,
        })
    }
}

impl Handler<DiscardReplica> for DataServersActor {
    type Result = Result<(), HeartbeatError>;

    fn handle(&mut self, request: DiscardReplica, _: &mut Context<Self>) -> Self::Result {
        let now = Instant::now();
        let replica = self.discardable(&request, now)?;
        let doubts = &mut self.view.as_mut().ok_or(HeartbeatError::NotLeader)?.doubts;
        doubts.expire(now);
        if doubts.discarded.len() >= MAX_DISCARDED {
            return Err(HeartbeatError::Unavailable(
                "too many wrong replicas wait for their deletion".to_owned(),
            ));
        }
        let DiscardReplica { block, holder } = request;
        log::warn!("block {block} has wrong bytes on DataServer {holder}: it is deleted there, and repaired");
        doubts.discard(replica, now);
        self.record_changed();
        Ok(())
    }
}

impl Handler<GetUncheckedCopies> for DataServersActor {
    type Result = MessageResult<GetUncheckedCopies>;

    fn handle(&mut self, _: GetUncheckedCopies, _: &mut Context<Self>) -> Self::Result {
        let Some(view) = &mut self.view else {
            return MessageResult(Vec::new());
        };
        let mut unchecked = std::mem::take(&mut view.doubts.unchecked);
        let has_arrived = |copy: &Removal| {
            view.reported(copy.server)
                .is_some_and(|([good, _], _)| good.contains(copy.block.0))
        };
        unchecked.retain(|copy, ordered| has_arrived(copy) || ordered.elapsed() < 2 * COPY_TIMEOUT);
        let arrived = unchecked.keys().copied().filter(has_arrived).collect();
        view.doubts.unchecked = unchecked;
        MessageResult(arrived)
    }
}

impl Handler<CopyChecked> for DataServersActor {
    type Result = ();

    fn handle(&mut self, CopyChecked { replica, is_right }: CopyChecked, _: &mut Context<Self>) {
        let Some(doubts) = self.view.as_mut().map(|view| &mut view.doubts) else {
            return;
        };
        if doubts.unchecked.remove(&replica).is_none() {
            return;
        }
        if !is_right {
            let Removal { server, block } = replica;
            log::warn!(
                "DataServer number {server} has stored a wrong copy of block {block}: it is deleted there"
            );
            // The copy has never counted, so the block is as readable as before.
            doubts.discard(replica, Instant::now());
        }
        self.generation += 1;
    }
}
