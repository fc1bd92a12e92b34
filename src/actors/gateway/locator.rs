//! Finds the DataServers of blocks and their addresses.

use std::cmp::Reverse;
use std::collections::HashMap;

use minfs_proto::dfs::BlockLocations;
use minfs_proto::ids::{BlockId, ServerId};
use minfs_security::tickets::{
    Operation, TicketKey, TicketOffice, WriteLimit, fingerprint, ticket, ticket_to_write,
};

use super::scanner::ScanError;
use crate::domain::command::Subject;
use crate::domain::pieces::runs_of_file;
use crate::domain::replica_map::ReplicaMap;
use crate::domain::replicas::replicas_of;
use crate::domain::state::{BlockRun, DataServer, Entry, ServerStatus};
use crate::domain::tables::ReadTables;
use crate::storage::StorageError;
use crate::storage::tables::StateView;

/// Finds the addresses of replicas. It reads the record of each DataServer once.
pub(crate) struct Locator<'v, 'e> {
    view: &'v StateView<'e>,
    servers: HashMap<ServerId, Option<DataServer>>,
    replica_map: Option<&'v ReplicaMap>,
    tickets: Option<Tickets<'v>>,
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
            replica_map: None,
            tickets: None,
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

    /// A locator that puts the reported replicas first.
    pub fn with_reports(view: &'v StateView<'e>, replica_map: &'v ReplicaMap) -> Self {
        Locator {
            replica_map: Some(replica_map),
            ..Locator::new(view)
        }
    }

    /// The blocks of a file in order, each with its replicas; and how many replicas each should have.
    pub(super) fn blocks_of_file(
        &mut self,
        file: &Entry,
        limit: usize,
    ) -> Result<(Vec<BlockLocations>, u32), ScanError> {
        let (mut blocks, mut replication) = (Vec::new(), 0);
        for used in runs_of_file(self.view, file)? {
            blocks.extend(self.blocks(&used.run, limit.saturating_sub(blocks.len()))?);
            replication = replication.max(used.run.replication);
        }
        Ok((blocks, replication))
    }

    /// The blocks of a run in order, each with its replicas.
    pub(super) fn blocks(&mut self, run: &BlockRun, limit: usize) -> Result<Vec<BlockLocations>, ScanError> {
        if run.count > limit as u64 {
            return Err(ScanError::TooManyRecords);
        }
        run.blocks().map(|block| Ok(self.block(run, block)?)).collect()
    }

    /// One block of a run, with its replicas.
    pub fn block(&mut self, run: &BlockRun, block: BlockId) -> Result<BlockLocations, StorageError> {
        let replicas = self.replicas(run, block)?;
        let old = self
            .tickets
            .as_ref()
            .map_or(&[][..], |tickets| tickets.office.old_data_servers());
        let (mut locations, mut old_locations) = (Vec::with_capacity(replicas.len()), Vec::new());
        for replica in &replicas {
            if let Some(server) = self.server(*replica)? {
                locations.push(server.addr.clone());
                if old.contains(&server.id) {
                    old_locations.push(server.addr.clone());
                }
            }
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
        let Some(mut tickets) = self.tickets.take() else {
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
        let made = match tickets.write {
            Some((size, writer)) => {
                let bytes = u32::try_from(allocated_bytes(run, size, block)).unwrap_or(u32::MAX);
                ticket_to_write(WriteLimit { bytes, writer }, block.0, tickets.period, keys)
            }
            None => ticket(tickets.operations, block.0, tickets.period, keys),
        };
        self.tickets = Some(tickets);
        Ok(made)
    }

    /// The DataServers with a block's replicas. Old clients read from the first one only. So replicas that a live DataServer
    /// has reported come first, then those on healthy DataServers. Equal ones stay in the order of their placement.
    fn replicas(&mut self, run: &BlockRun, block: BlockId) -> Result<Vec<ServerId>, StorageError> {
        let mut found = Vec::new();
        for replica in replicas_of(self.view, run, block)? {
            let server = self
                .replica_map
                .and_then(|replica_map| replica_map.server(replica));
            let reported =
                server.is_some_and(|server| server.alive && server.blocks.binary_search(&block.0).is_ok());
            if let Some(server) = self.server(replica)? {
                let healthy = server.status == ServerStatus::Healthy;
                found.push(((reported, healthy), replica));
            }
        }
        found.sort_by_key(|(rank, _)| Reverse(*rank));
        Ok(found.into_iter().map(|(_, replica)| replica).collect())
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
            self.servers.insert(number, self.view.server(number)?);
        }
        Ok(self.servers.get(&number).and_then(Option::as_ref))
    }
}

/// The bytes that `block` has of an allocation of `size` bytes.
pub(super) fn allocated_bytes(run: &BlockRun, size: u64, block: BlockId) -> u64 {
    let before = (block.0 - run.first.0).saturating_mul(run.block_size);
    size.saturating_sub(before).min(run.block_size)
}
