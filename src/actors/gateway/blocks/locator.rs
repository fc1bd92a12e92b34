//! Resolves a block to the DataServers that a client must read it from or write it to, with their addresses and a
//! ticket.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::ops::Range;

use minfs_daemon::connections::Encoded;
use minfs_proto::dfs::BlockLocations;
use minfs_proto::errors::refusals;
use minfs_proto::ids::{BlockId, ServerId};
use minfs_proto::v1;
use minfs_security::callers::tickets::{
    Operation, TicketKey, TicketOffice, WriteLimit, fingerprint, ticket, ticket_to_write,
    ticket_to_write_each,
};
use minfs_security::transport::old_clients::address_for_old_clients;
use minfs_state::domain::blocks::checksums::ChecksumReader;
use minfs_state::domain::blocks::failure_domains::{places, write_quorum};
use minfs_state::domain::blocks::pieces::runs_of;
use minfs_state::domain::blocks::replicas::replicas_of;
use minfs_state::domain::command::Subject;
use minfs_state::domain::state::{
    BlockRun, DataServer, Entry, Seal, ServerMode, ServerStatus, Storage, UsedRun,
};
use minfs_state::domain::tables::ReadTables;
use minfs_state::domain::upkeep::replica_map::{ReplicaMap, number_of};
use minfs_state::storage::StorageError;
use minfs_state::storage::tables::StateView;

use crate::gateway::scanner::ScanError;

/// The work of locating a block and making its ticket, in the units of a read's budget.
const BLOCK_WORK: u64 = 6;

/// The minimum size of one block in an answer, in bytes.
const BLOCK_BYTES: u64 = 20;

/// How many DataServers are offered to a client for assembling a patched or erasure-coded block.
const ASSEMBLERS: usize = 3;

/// A reserved id that no DataServer has, so that only MetaServers know its ticket key. The ticket for a patched or
/// erasure-coded block is also signed with that key. `LocatePatched` reveals a block's extents or shards only for such
/// a ticket, which a DataServer cannot forge.
pub(crate) const NO_DATA_SERVER: &str = "";

/// Fails early if locating `blocks` would exceed the memory for answers or the view's work budget. Only the first
/// `most` blocks are counted.
pub(crate) fn expect_blocks(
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
    /// The cached list of DataServers that can assemble patched blocks. `None` until it is first needed.
    assemblers: Option<Vec<ServerId>>,
    replica_map: Option<&'v ReplicaMap>,
    checksums: ChecksumReader,
    tickets: Option<Tickets<'v>>,
    /// Set if the call arrived on the port for old clients. It lists the ids of old DataServers, whose addresses are
    /// not translated because they have only one port.
    old_port: Option<&'v [String]>,
}

/// What the tickets of located blocks allow, and the keys for them.
struct Tickets<'v> {
    office: &'v TicketOffice,
    operations: &'v [Operation],
    /// Set if the tickets allow writing: the size of the allocation in bytes, and a fingerprint of the writer's name.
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
            checksums: ChecksumReader::default(),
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

    /// Gives each located block a ticket that lets `writer` store the block and read it back. The ticket limits the
    /// write to that block's part of an allocation of `size` bytes.
    pub(crate) fn with_tickets_to_write(self, office: &'v TicketOffice, size: u64, writer: &Subject) -> Self {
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

    /// Sets the size of the allocation, in bytes, that limits the write tickets of the blocks located next.
    pub(crate) fn set_allocated(&mut self, size: u64) {
        if let Some((allocated, _)) = self.tickets.as_mut().and_then(|tickets| tickets.write.as_mut()) {
            *allocated = size;
        }
    }

    /// If `old_port` is set, makes the locator return the DataServers' addresses for old clients, and no tickets. Pass
    /// the result of `contract::old_clients::old_port`.
    pub(crate) fn for_old_port(self, old_port: Option<&'v [String]>) -> Self {
        Locator { old_port, ..self }
    }

    /// Creates a locator that lists a replica first if its DataServer has reported it.
    pub fn with_reports(view: &'v StateView<'e>, replica_map: &'v ReplicaMap) -> Self {
        Locator {
            replica_map: Some(replica_map),
            ..Locator::new(view)
        }
    }

    /// Calls `visit` for each block of a file in order, with the locations of its replicas. Returns the highest
    /// replication factor among the file's blocks.
    pub(in crate::gateway) fn each_block(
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

    /// Returns the DataServers from which a client can read a block, with the best first.
    fn sources(&mut self, used: &UsedRun, block: BlockId) -> Result<Vec<ServerId>, StorageError> {
        match used.storage() {
            Storage::Patched => self.assemblers(block),
            Storage::Allocated | Storage::Inline | Storage::Replicated { .. } | Storage::Coded { .. } => {
                self.replicas(&used.run, block)
            }
        }
    }

    /// Locates one block for a current client. The result includes the writer's checksum, and for an erasure-coded block
    /// the locations of the shards.
    pub fn with_shards(&mut self, used: &UsedRun, block: BlockId) -> Result<v1::Block, StorageError> {
        let mut sources = self.sources(used, block)?;
        // An operator must be able to choose a replica that a repair has replaced.
        if used.run.scheme.is_none() && self.checksums.seal_of(self.view, block)? == Seal::Disputed {
            let replaced = Vec::from_iter(used.run.placed(block).filter(|first| !sources.contains(first)));
            sources.extend(replaced);
        }
        self.at_servers(used, block, sources)
    }

    /// Locates one block as [`Self::with_shards`] does, but lists `servers` in place of the DataServers in its record.
    pub fn at_servers(
        &mut self,
        used: &UsedRun,
        block: BlockId,
        servers: Vec<ServerId>,
    ) -> Result<v1::Block, StorageError> {
        let mut located =
            crate::gateway::files::block(self.located(&used.run, block, servers)?, used.bytes_of(block));
        located.shards = self.shards(&used.run, block)?;
        let seal = self.checksums.seal_of(self.view, block)?;
        located.crc32c = seal.crc32c();
        located.is_disputed = seal == Seal::Disputed;
        Ok(located)
    }

    /// Returns the locations of a block's shards, or `None` if the block is not erasure-coded.
    pub(crate) fn shards(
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

    /// Returns where the shards of a new block must be written, and how many of these writes must succeed. Returns
    /// `None` if the block is not erasure-coded.
    pub(crate) fn shards_to_write(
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

    /// Locates one block for reading. For a patched or erasure-coded block, the locations are DataServers that can
    /// assemble it, and the list may be empty.
    pub fn block(&mut self, used: &UsedRun, block: BlockId) -> Result<BlockLocations, StorageError> {
        let sources = self.sources(used, block)?;
        self.located(&used.run, block, sources)
    }

    /// Returns the DataServers to which a newly allocated block must be written.
    pub(crate) fn allocated(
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
        let mut locations = Vec::with_capacity(replicas.len());
        let mut old_locations = Vec::new();
        for replica in &replicas {
            // After the loss of a whole site, the records of its DataServers have no address. Skip them.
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

    /// Creates a ticket for `block` that is valid on the DataServers `replicas`. The ticket is empty if this locator
    /// issues none.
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
            // The ticket lets each DataServer store only its own shard. The extra signature for the whole block lets
            // MetaServers recognize the ticket later.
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

    /// Returns the DataServers that store a block, with the best first, because old clients read only from the first.
    /// Replicas that a live DataServer has reported come first, followed by replicas on healthy DataServers. Ties keep
    /// their recorded order.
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

    /// Returns healthy DataServers that can assemble a patched block. The choice rotates with the block number, to
    /// spread the work.
    pub(crate) fn assemblers(&mut self, block: BlockId) -> Result<Vec<ServerId>, StorageError> {
        if self.assemblers.is_none() {
            let mut able = self.view.servers()?;
            able.retain(|server| server.assembles && server.status == ServerStatus::Healthy);
            // Prefer DataServers in normal mode. A DataServer in maintenance may be switched off without being marked
            // as down.
            let is_present = |server: &DataServer| {
                let reported = self.replica_map.and_then(|map| map.server(server.server));
                server.mode == ServerMode::Normal && reported.is_none_or(|reported| reported.alive)
            };
            if able.iter().any(is_present) {
                able.retain(is_present);
            }
            // After a start, a DataServer that is away counts as alive for a while, but has sent no block report.
            let has_reported = |server: &DataServer| {
                let reported = self.replica_map.and_then(|map| map.server(server.server));
                reported.is_some_and(|reported| reported.reported_ms.is_some())
            };
            if able.iter().any(has_reported) {
                able.retain(has_reported);
            }
            self.assemblers = Some(able.iter().map(|server| server.server).collect());
        }
        let all = self.assemblers.as_deref().unwrap_or_default();
        let (before, behind) = all.split_at(block.0.checked_rem(all.len() as u64).unwrap_or(0) as usize);
        Ok(behind.iter().chain(before).take(ASSEMBLERS).copied().collect())
    }

    /// Returns the addresses of `servers`, in the same order. DataServers without a record are left out.
    pub fn addresses(&mut self, servers: &[ServerId]) -> Result<Vec<String>, StorageError> {
        let mut addresses = Vec::with_capacity(servers.len());
        for &number in servers {
            addresses.extend(self.server(number)?.map(|server| server.addr.clone()));
        }
        Ok(addresses)
    }

    /// Returns the record of the DataServer `number`, and caches it. The address is translated if the call arrived on
    /// the port for old clients.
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

/// Fails if the DataServers at `locations` cannot serve a block of the block run `used`. That happens if its inline
/// content has not been delivered to DataServers yet, or if no DataServer can assemble a patched block.
pub(crate) fn check_served(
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

/// Returns how many bytes of an allocation of `size` bytes fall into `block`.
pub(crate) fn allocated_bytes(run: &BlockRun, size: u64, block: BlockId) -> u64 {
    let before = (block.0 - run.first.0).saturating_mul(run.block_size);
    size.saturating_sub(before).min(run.block_size)
}
