//! The resolver: gives a reader or a writer the DataServers of a block, with their addresses and tickets.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::ops::Range;

use minfs_daemon::connections::Encoded;
use minfs_proto::dfs::BlockLocations;
use minfs_proto::ids::{BlockId, ServerId};
use minfs_proto::{refusals, v1};
use minfs_security::old_clients::address_for_old_clients;
use minfs_security::tickets::{
    Operation, TicketKey, TicketOffice, WriteLimit, fingerprint, ticket, ticket_to_write,
    ticket_to_write_each,
};
use minfs_state::domain::blocks::failure_domains::{places, write_quorum};
use minfs_state::domain::blocks::pieces::runs_of;
use minfs_state::domain::blocks::replicas::replicas_of;
use minfs_state::domain::command::Subject;
use minfs_state::domain::state::{BlockRun, DataServer, Entry, ServerMode, ServerStatus, Storage, UsedRun};
use minfs_state::domain::tables::ReadTables;
use minfs_state::domain::upkeep::replica_map::{ReplicaMap, number_of};
use minfs_state::storage::StorageError;
use minfs_state::storage::tables::StateView;

use super::scanner::ScanError;

/// The work of locating a block and making its ticket, in the units of a read's budget.
const BLOCK_WORK: u64 = 6;

/// The fewest bytes that a block takes in an answer.
const BLOCK_BYTES: u64 = 20;

/// The DataServers that a client is told for a patched or a coded block.
const ASSEMBLERS: usize = 3;

/// The ticket for a patched or a coded block is also signed for this id, which no DataServer has. So only a MetaServer can make one
/// that shows the extents or the shards.
pub(super) const NO_DATA_SERVER: &str = "";

/// Refuses at once to locate these blocks, or the `most` first of them, if they do not fit into the memory or the work is
/// beyond the budget of the view.
pub(super) fn expect_blocks(
    view: &StateView<'_>,
    answer: &Encoded,
    blocks: impl Iterator<Item = Range<u64>>,
    most: u64,
) -> Result<(), ScanError> {
    let count = blocks.fold(0, |count: u64, blocks| {
        count.saturating_add(blocks.end - blocks.start)
    });
    answer.expect(count.min(most).saturating_mul(BLOCK_BYTES))?;
    Ok(view.spend(count.min(most))?)
}

/// Finds the addresses of replicas. It reads the record of each DataServer once.
pub(crate) struct Locator<'v, 'e> {
    view: &'v StateView<'e>,
    servers: HashMap<ServerId, Option<DataServer>>,
    /// The DataServers that assemble patched blocks, once they are read.
    assemblers: Option<Vec<ServerId>>,
    replica_map: Option<&'v ReplicaMap>,
    tickets: Option<Tickets<'v>>,
    /// For the port for old clients: the ids of the old DataServers, which have no such port.
    old_port: Option<&'v [String]>,
}

/// What the tickets of located blocks allow, and the keys for them.
struct Tickets<'v> {
    office: &'v TicketOffice,
    operations: &'v [Operation],
    /// Of an open write: the bytes that were allocated, and the fingerprint of the writer.
    write: Option<(u64, u64)>,
    period: u32,
    keys: HashMap<ServerId, TicketKey>,
}

impl<'v, 'e> Locator<'v, 'e> {
    pub fn new(view: &'v StateView<'e>) -> Self {
        Locator {
            view,
            servers: HashMap::new(),
            assemblers: None,
            replica_map: None,
            tickets: None,
            old_port: None,
        }
    }

    /// Gives each located block a ticket for these operations, if the cluster is secured.
    pub fn with_tickets(mut self, office: &'v TicketOffice, operations: &'v [Operation]) -> Self {
        self.tickets = office.period().map(|period| Tickets {
            office,
            operations,
            write: None,
            period,
            keys: HashMap::new(),
        });
        self
    }

    /// Gives each located block a ticket with which `writer` stores its part of an allocation of `size` bytes, and reads it back.
    pub(super) fn with_tickets_to_write(self, office: &'v TicketOffice, size: u64, writer: &Subject) -> Self {
        let mut locator = self.with_tickets(office, &[]);
        if let Some(tickets) = &mut locator.tickets {
            let name = match writer {
                Subject::User(credential) => credential.user.as_str(),
                Subject::Anyone | Subject::DataServer => "",
            };
            tickets.write = Some((size, fingerprint(name)));
        }
        locator
    }

    /// The allocation of the next located blocks has `size` bytes.
    pub(super) fn set_allocated(&mut self, size: u64) {
        if let Some((allocated, _)) = self.tickets.as_mut().and_then(|tickets| tickets.write.as_mut()) {
            *allocated = size;
        }
    }

    /// For a call that came over the port for old clients: gives the addresses of these ports, and no tickets. `old_port` is
    /// what `contract::old_clients::old_port` returns.
    pub(super) fn for_old_port(self, old_port: Option<&'v [String]>) -> Self {
        Locator { old_port, ..self }
    }

    /// A locator that puts the reported replicas first.
    pub fn with_reports(view: &'v StateView<'e>, replica_map: &'v ReplicaMap) -> Self {
        Locator {
            replica_map: Some(replica_map),
            ..Locator::new(view)
        }
    }

    /// Calls `visit` with the blocks of a file in order, each with its replicas. Returns how many replicas each should have.
    pub(super) fn each_block(
        &mut self,
        file: &Entry,
        answer: &mut Encoded,
        mut visit: impl FnMut(&mut Encoded, &UsedRun, BlockLocations) -> Result<(), ScanError>,
    ) -> Result<u32, ScanError> {
        expect_blocks(
            self.view,
            answer,
            file.pieces().iter().map(|piece| piece.blocks()),
            u64::MAX,
        )?;
        let mut replication = 0;
        for used in runs_of(self.view, file) {
            let used = used?;
            for block in used.run.blocks() {
                visit(answer, &used, self.block(&used, block)?)?;
            }
            replication = replication.max(used.run.replication);
        }
        Ok(replication)
    }

    /// The DataServers that a reader asks for a block, the best first.
    fn sources(&mut self, used: &UsedRun, block: BlockId) -> Result<Vec<ServerId>, StorageError> {
        match used.storage() {
            Storage::Patched => self.assemblers(block),
            Storage::Allocated | Storage::Inline | Storage::Replicated { .. } | Storage::Coded { .. } => {
                self.replicas(&used.run, block)
            }
        }
    }

    /// One block of a run, for readers that know shards.
    pub(super) fn with_shards(&mut self, used: &UsedRun, block: BlockId) -> Result<v1::Block, StorageError> {
        let mut located = super::files::block(self.block(used, block)?, used.bytes_of(block));
        located.shards = self.shards(&used.run, block)?;
        Ok(located)
    }

    /// Where the shards of a block are, if it is coded.
    pub(super) fn shards(
        &mut self,
        run: &BlockRun,
        block: BlockId,
    ) -> Result<Option<v1::Shards>, StorageError> {
        let Some(scheme) = run.scheme else {
            return Ok(None);
        };
        let mut locations = Vec::new();
        for holder in replicas_of(self.view, run, block)? {
            let server = self.server(holder)?;
            locations.push(server.map(|server| server.addr.clone()).unwrap_or_default());
        }
        let scheme = scheme.number();
        Ok(Some(v1::Shards {
            scheme,
            locations,
            write_quorum: 0,
        }))
    }

    /// The same for a block that is about to be written.
    pub(super) fn shards_to_write(
        &mut self,
        run: &BlockRun,
        block: BlockId,
    ) -> Result<Option<v1::Shards>, StorageError> {
        let Some((scheme, shards)) = run.scheme.zip(self.shards(run, block)?) else {
            return Ok(None);
        };
        let holders = replicas_of(self.view, run, block)?;
        let servers = holders
            .iter()
            .filter_map(|holder| self.servers.get(holder)?.as_ref());
        let places = places(servers.map(|server| (&*server.zone, &*server.addr)));
        let write_quorum = write_quorum(scheme, &places) as u32;
        Ok(Some(v1::Shards {
            write_quorum,
            ..shards
        }))
    }

    /// One block of a run, with its replicas. A patched or a coded block has DataServers that assemble it, or none.
    pub fn block(&mut self, used: &UsedRun, block: BlockId) -> Result<BlockLocations, StorageError> {
        let sources = self.sources(used, block)?;
        self.located(&used.run, block, sources)
    }

    /// One block of an allocation, with the DataServers that take it.
    pub(super) fn allocated(
        &mut self,
        run: &BlockRun,
        block: BlockId,
    ) -> Result<BlockLocations, StorageError> {
        let replicas = self.replicas(run, block)?;
        self.located(run, block, replicas)
    }

    fn located(
        &mut self,
        run: &BlockRun,
        block: BlockId,
        replicas: Vec<ServerId>,
    ) -> Result<BlockLocations, StorageError> {
        self.view.spend(BLOCK_WORK)?;
        let old = self
            .tickets
            .as_ref()
            .map_or(&[][..], |tickets| tickets.office.old_data_servers());
        let (mut locations, mut old_locations) = (Vec::with_capacity(replicas.len()), Vec::new());
        for replica in &replicas {
            // A DataServer that was lost with its site has no address.
            if let Some(server) = self.server(*replica)?.filter(|server| !server.addr.is_empty()) {
                locations.push(server.addr.clone());
                if old.contains(&server.id) {
                    old_locations.push(server.addr.clone());
                }
            }
        }
        if run.scheme.is_some() {
            locations.truncate(ASSEMBLERS);
        }
        Ok(BlockLocations {
            block_id: block.0,
            locations,
            old_locations,
            ticket: self.ticket(run, block, &replicas)?.into(),
        })
    }

    /// A ticket for a block on these DataServers. Empty if there are no tickets.
    fn ticket(
        &mut self,
        run: &BlockRun,
        block: BlockId,
        replicas: &[ServerId],
    ) -> Result<Vec<u8>, StorageError> {
        let holders = match (&self.tickets, run.scheme) {
            (Some(Tickets { write: Some(_), .. }), Some(_)) => replicas_of(self.view, run, block)?,
            _ => Vec::new(),
        };
        let Some(mut tickets) = self.tickets.take_if(|_| self.old_port.is_none()) else {
            return Ok(Vec::new());
        };
        for replica in replicas {
            if !tickets.keys.contains_key(replica)
                && let Some(server) = self.server(*replica)?
                && let Some(key) = tickets.office.key(&server.id, tickets.period)
            {
                tickets.keys.insert(*replica, key);
            }
        }
        let keys = replicas.iter().filter_map(|replica| tickets.keys.get(replica));
        let own = (block.is_patched() || run.scheme.is_some())
            .then(|| tickets.office.key(NO_DATA_SERVER, tickets.period));
        let keys = keys.chain(own.iter().flatten());
        let made = match (tickets.write, run.scheme) {
            (Some((size, writer)), None) => {
                let bytes = u32::try_from(allocated_bytes(run, size, block)).unwrap_or(u32::MAX);
                ticket_to_write(WriteLimit { bytes, writer }, block.0, tickets.period, keys)
            }
            // Each DataServer takes only its own shard. The MetaServers recognize the ticket by the block.
            (Some((size, writer)), Some(scheme)) => {
                let bytes =
                    u32::try_from(scheme.shard_bytes(allocated_bytes(run, size, block))).unwrap_or(u32::MAX);
                let shards = holders.iter().enumerate();
                let shards = shards.filter_map(|(index, holder)| {
                    Some((scheme.shard(block, index).0, tickets.keys.get(holder)?))
                });
                let own = own.iter().flatten().map(|key| (block.0, key));
                ticket_to_write_each(WriteLimit { bytes, writer }, tickets.period, shards.chain(own))
            }
            (None, _) => ticket(tickets.operations, block.0, tickets.period, keys),
        };
        self.tickets = Some(tickets);
        Ok(made)
    }

    /// The DataServers with a block's replicas. Old clients read from the first one only. So replicas that a live DataServer
    /// has reported come first, then those on healthy DataServers. Equal ones stay in the order of their placement.
    fn replicas(&mut self, run: &BlockRun, block: BlockId) -> Result<Vec<ServerId>, StorageError> {
        let mut found = Vec::new();
        for (index, replica) in replicas_of(self.view, run, block)?.into_iter().enumerate() {
            let server = self
                .replica_map
                .and_then(|replica_map| replica_map.server(replica));
            let reported = server.is_some_and(|server| {
                server.alive && server.blocks.contains(number_of(block, run.scheme, index).0)
            });
            if let Some(server) = self.server(replica)? {
                let healthy = server.status == ServerStatus::Healthy;
                found.push(((reported, healthy), replica));
            }
        }
        found.sort_by_key(|(rank, _)| Reverse(*rank));
        Ok(found.into_iter().map(|(_, replica)| replica).collect())
    }

    /// Healthy DataServers that assemble a patched block. They take turns, so that they share the work.
    pub(super) fn assemblers(&mut self, block: BlockId) -> Result<Vec<ServerId>, StorageError> {
        if self.assemblers.is_none() {
            let mut able = self.view.servers()?;
            able.retain(|server| server.assembles && server.status == ServerStatus::Healthy);
            // One in maintenance may be away without counting as down.
            let is_present = |server: &DataServer| {
                let reported = self.replica_map.and_then(|map| map.server(server.server));
                server.mode == ServerMode::Normal && reported.is_none_or(|reported| reported.alive)
            };
            if able.iter().any(is_present) {
                able.retain(is_present);
            }
            // Only these take every patched block.
            if able.iter().any(|server| server.assembles_wide) {
                able.retain(|server| server.assembles_wide);
            }
            self.assemblers = Some(able.iter().map(|server| server.server).collect());
        }
        let all = self.assemblers.as_deref().unwrap_or_default();
        let (before, behind) = all.split_at(block.0.checked_rem(all.len() as u64).unwrap_or(0) as usize);
        Ok(behind.iter().chain(before).take(ASSEMBLERS).copied().collect())
    }

    /// The addresses of these DataServers, in their order.
    pub fn addresses(&mut self, servers: &[ServerId]) -> Result<Vec<String>, StorageError> {
        let mut addresses = Vec::with_capacity(servers.len());
        for &number in servers {
            addresses.extend(self.server(number)?.map(|server| server.addr.clone()));
        }
        Ok(addresses)
    }

    /// The DataServer with this number.
    pub fn server(&mut self, number: ServerId) -> Result<Option<&DataServer>, StorageError> {
        if !self.servers.contains_key(&number) {
            let mut server = self.view.server(number)?;
            if let (Some(server), Some(old)) = (&mut server, self.old_port)
                && !old.contains(&server.id)
            {
                server.addr = address_for_old_clients(&server.addr);
            }
            self.servers.insert(number, server);
        }
        Ok(self.servers.get(&number).and_then(Option::as_ref))
    }
}

/// Refuses a reader that depends on the DataServers at `locations`, if these cannot serve a block of `used`.
pub(super) fn check_served(
    used: &UsedRun,
    locations: &[String],
    file: impl std::fmt::Display,
) -> Result<(), ScanError> {
    match used.storage() {
        Storage::Inline => Err(ScanError::Undelivered),
        Storage::Patched if locations.is_empty() => Err(refusals::nobody_assembles(file).into()),
        Storage::Allocated | Storage::Replicated { .. } | Storage::Coded { .. } | Storage::Patched => Ok(()),
    }
}

/// The bytes that `block` has of an allocation of `size` bytes.
pub(super) fn allocated_bytes(run: &BlockRun, size: u64, block: BlockId) -> u64 {
    let before = (block.0 - run.first.0).saturating_mul(run.block_size);
    size.saturating_sub(before).min(run.block_size)
}
