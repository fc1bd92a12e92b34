//! Authorizes clients' access to blocks. The services call this module before they touch a block, and each denial goes
//! to the audit log. A *ticket* is a MetaServer's short-lived permission to read, write or delete one block.
//!
//! Invariants:
//!
//! - A DataServer that the cluster refuses serves no request.
//! - A ticket never allows changing a stored block. A write ticket remains valid after its file is finalized or its
//!   user has lost access, so a repeated write must send identical bytes.
//! - A ticket never stores more than its size limit, however often it is used. An existing block is not stored again,
//!   and only a few calls may write the same block concurrently.
//! - Without a ticket, a block can be overwritten only while the MetaServers report its write as still open. Old
//!   clients need this, because an allocation that one of them abandons is handed to the next writer.
//! - No client can replace or delete a shard, or write a replica of an erasure-coded block. A block's read ticket also
//!   covers its shards. A write ticket covers one shard for each DataServer, and allows reading that shard back.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};

use bytes::{Buf, Bytes};
use minfs_daemon::observability::record::{Author, Recorder};
use minfs_proto::admin::block_size::State;
use minfs_proto::data::direct_reads::MAX_TICKET;
use minfs_proto::ids::BlockId;
use minfs_security::Caller;
use minfs_security::callers::accounts::{Account, NEEDS_TOKEN};
use minfs_security::callers::tickets::{Operation, TicketKeys, WriteLimit};
use tokio::sync::watch;
use tonic::{Code, Status};

use super::block_states::BlockStates;
use super::surplus::Surplus;
use crate::block_store::{BlockReader, BlockStore, CHUNK, ReadError};
use crate::status::{block_id, blocking, read_status};

/// The maximum number of concurrent writes of one block. More than one is allowed, because a client may retry before
/// this server has noticed the end of its previous call.
pub(crate) const MAX_WRITES_OF_A_BLOCK: usize = 4;

/// The number of running write calls for each block.
type Writing = Arc<Mutex<HashMap<BlockId, usize>>>;

/// Authorizes the block requests that arrive on one port.
#[derive(Clone, Default)]
pub(crate) struct Guard {
    pub tickets: TicketKeys,
    pub record: Recorder,
    pub writing: Writing,
    pub surplus: Surplus,
    pub states: BlockStates,
    /// The addresses of the other DataServers of this `minfs server`.
    pub siblings: Option<watch::Receiver<Vec<String>>>,
}

impl Guard {
    /// Checks that a ticket allows an operation on the block with this number.
    ///
    /// # Errors
    /// Fails with `INVALID_ARGUMENT` if `id` is not a valid block number, or with an error of [`TicketKeys::check`].
    pub fn check(
        &self,
        caller: Option<&Caller>,
        ticket: &[u8],
        operation: Operation,
        id: u64,
    ) -> Result<BlockId, Status> {
        let block = match BlockId(id) {
            shard if operation == Operation::Read && shard.is_valid() => shard,
            _ => block_id(id)?,
        };
        self.permit(caller, ticket, operation, block).map(|_| block)
    }

    fn permit(
        &self,
        caller: Option<&Caller>,
        ticket: &[u8],
        operation: Operation,
        block: BlockId,
    ) -> Result<Option<WriteLimit>, Status> {
        self.states.check_accepted()?;
        let check = |block: BlockId| self.tickets.check(ticket, operation, block.0).map(|()| None);
        let checked = match (account_of(caller), operation) {
            (Account::Owner, _) => Ok(None),
            (Account::Other, _) if ticket.is_empty() => Err(Status::unauthenticated(NEEDS_TOKEN)),
            (Account::Other | Account::Any, Operation::Write) => self.tickets.check_write(ticket, block.0),
            (Account::Other | Account::Any, Operation::Read | Operation::Delete) => {
                check(block.whole()).or_else(|status| check(block).map_err(|_| status))
            }
        };
        match checked {
            Ok(limit) => Ok(limit),
            Err(status) if status.code() == Code::Unavailable => Err(status),
            Err(status) => Err(self.refuse(caller, operation, block, status)),
        }
    }

    /// Checks that a ticket allows writing the block `id`. The caller must pass all data through the returned
    /// `WriteOnce`, and keep that value until the block is stored.
    pub async fn check_write<'w>(
        &'w self,
        caller: Option<&'w Caller>,
        ticket: &[u8],
        id: u64,
        store: &'w BlockStore,
    ) -> Result<WriteOnce<'w>, Status> {
        self.check_write_of(caller, ticket, block_id(id)?, store).await
    }

    /// Checks the write of a block or a shard, as [`Self::check_write`] does.
    pub async fn check_write_of<'w>(
        &'w self,
        caller: Option<&'w Caller>,
        ticket: &[u8],
        block: BlockId,
        store: &'w BlockStore,
    ) -> Result<WriteOnce<'w>, Status> {
        if !block.is_valid() {
            return Err(Status::invalid_argument(format!("not a block id: {block}")));
        }
        // Limit the ticket's size, because it is forwarded to every replica.
        if ticket.len() > MAX_TICKET {
            let why = format!(
                "the ticket has {} bytes, at most {MAX_TICKET} are possible",
                ticket.len()
            );
            return Err(Status::invalid_argument(why));
        }
        let limit = self.permit(caller, ticket, Operation::Write, block)?;

        if block.is_patched() {
            let why = format!("block {block} is a patched block, which has no replicas");
            return Err(Status::invalid_argument(why));
        }
        let is_final = self.needs_ticket(caller) || block.shard().is_some();
        let _claim = is_final
            .then(|| BlockWriteClaim::new(&self.writing, block))
            .transpose()?;
        let mut stored = None;
        if store.has(block) {
            let store = store.clone();
            match blocking(move || store.read(block)).await? {
                Ok(reader) => stored = Some(reader),
                Err(error @ ReadError::Io { .. }) if is_final => {
                    return Err(read_status(&error));
                }
                Err(
                    ReadError::Missing(_)
                    | ReadError::Corrupt(_)
                    | ReadError::Damaged { .. }
                    | ReadError::Io { .. },
                ) => {}
            }
        }
        Ok(WriteOnce {
            guard: self,
            caller,
            store,
            block,
            limit,
            _claim,
            stored,
            expected: Bytes::new(),
            length: 0,
        })
    }

    /// Checks that the caller may make this DataServer connect to `peers`. In `minfs server`, outgoing connections
    /// carry the privileges of the owning account, so other accounts must not choose their destination.
    pub fn check_peers(
        &self,
        caller: Option<&Caller>,
        block: BlockId,
        peers: &[String],
    ) -> Result<(), Status> {
        let is_sibling = |peer: &&String| self.siblings.iter().any(|all| all.borrow().contains(peer));
        match peers.iter().find(|peer| !is_sibling(peer)) {
            Some(peer) if account_of(caller) == Account::Other => {
                let why = format!("`minfs server` connects to {peer:?} only for its owner");
                Err(self.refuse(caller, Operation::Write, block, Status::permission_denied(why)))
            }
            Some(_) | None => Ok(()),
        }
    }

    fn needs_ticket(&self, caller: Option<&Caller>) -> bool {
        self.tickets.are_needed() && account_of(caller) != Account::Owner
    }

    fn refuse(
        &self,
        caller: Option<&Caller>,
        operation: Operation,
        block: BlockId,
        status: Status,
    ) -> Status {
        let owner = caller.and_then(|caller| Some(caller.identity.as_ref()?.name.as_str()));
        let author = Author::of(owner, caller.map(|caller| caller.address));
        let operation = format!("{operation:?}Block");
        let about = format!("block {block}");
        self.record
            .turned_away(&author, &operation, &about, status.message());
        status
    }
}

fn account_of(caller: Option<&Caller>) -> Account {
    caller.map_or(Account::Any, |caller| caller.account)
}

/// A guard that counts one running write of a block.
struct BlockWriteClaim<'w>(&'w Writing, BlockId);

impl<'w> BlockWriteClaim<'w> {
    fn new(writing: &'w Writing, block: BlockId) -> Result<Self, Status> {
        let mut all = writing.lock().unwrap_or_else(PoisonError::into_inner);
        let calls = all.entry(block).or_default();
        if *calls >= MAX_WRITES_OF_A_BLOCK {
            let why = format!("block {block} is being written {calls} times already");
            return Err(Status::resource_exhausted(why));
        }
        *calls += 1;
        Ok(BlockWriteClaim(writing, block))
    }
}

impl Drop for BlockWriteClaim<'_> {
    fn drop(&mut self) {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(calls @ 2..) = all.remove(&self.1) {
            all.insert(self.1, calls - 1);
        }
    }
}

/// Checks the data of a write against the ticket's size limit, and against the existing content if the block is already
/// stored.
pub(crate) struct WriteOnce<'w> {
    guard: &'w Guard,
    caller: Option<&'w Caller>,
    store: &'w BlockStore,
    pub block: BlockId,
    pub limit: Option<WriteLimit>,
    _claim: Option<BlockWriteClaim<'w>>,
    /// A reader of the existing block, as long as all received bytes match it.
    stored: Option<BlockReader>,
    /// Data of the existing block that has been read but not yet compared.
    expected: Bytes,
    /// The number of bytes received so far.
    length: u64,
}

impl WriteOnce<'_> {
    /// Returns whether the block already exists and matches the data received so far. In that case it must not be
    /// stored again.
    pub fn is_stored(&self) -> bool {
        self.stored.is_some()
    }

    /// Returns whether this caller could be allowed to overwrite the block with different data. [`Self::finish`] makes
    /// the final decision.
    pub fn may_replace(&self) -> bool {
        !self.guard.needs_ticket(self.caller) && self.block.shard().is_none()
    }

    /// Checks `length` against the ticket's size limit. An existing block is exempt, because its content is compared
    /// instead.
    pub fn check_length(&self, length: u64) -> Result<(), Status> {
        match self.limit {
            Some(WriteLimit { bytes, .. }) if length > bytes.into() && !self.is_stored() => {
                let why = format!(
                    "block {} was allocated for {bytes} bytes, and has {length} or more",
                    self.block
                );
                Err(self.guard.refuse(
                    self.caller,
                    Operation::Write,
                    self.block,
                    Status::permission_denied(why),
                ))
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Checks the next received bytes against the ticket's size limit, and against the existing block if there is one.
    pub async fn add(&mut self, mut data: &[u8]) -> Result<(), Status> {
        self.length += data.len() as u64;
        self.check_length(self.length)?;
        while let Some(mut reader) = self.stored.take_if(|_| !data.is_empty()) {
            if self.expected.is_empty() {
                let read;
                (read, reader) = blocking(move || (reader.next(CHUNK), reader)).await?;
                self.expected = match read {
                    Ok(mut pieces) => pieces.pop().unwrap_or_default(),
                    Err(_) if self.may_replace() => return Ok(()),
                    Err(error) => return Err(read_status(&error)),
                };
            }
            self.stored = Some(reader);
            let length = self.expected.len().min(data.len());
            if length == 0 || self.expected.split_to(length) != data[..length] {
                return self.differs();
            }
            data.advance(length);
        }
        Ok(())
    }

    /// Makes the final checks after all data has arrived, before the block is stored. `has_checksum` is true if the
    /// client declared a checksum, which old clients never do.
    pub async fn finish(&mut self, has_checksum: bool) -> Result<(), Status> {
        if self
            .stored
            .as_ref()
            .is_some_and(|stored| stored.length() != self.length)
        {
            self.differs()?;
        }
        if self.is_stored() {
            return Ok(());
        }
        self.check_not_coded().await?;
        if self.may_replace() {
            self.check_open(has_checksum).await?;
        } else if self.store.has(self.block) {
            let why = format!(
                "another call has written block {} meanwhile: try again",
                self.block
            );
            return Err(Status::aborted(why));
        }
        self.will_store(self.length);
        Ok(())
    }

    /// Fails if the block has been erasure-coded. A write ticket can still be valid after the replicas were replaced by
    /// shards.
    pub async fn check_not_coded(&self) -> Result<(), Status> {
        let block = self.block;
        let states = &self.guard.states;
        if block.shard().is_some() || !states.may_be_coded(block) {
            return Ok(());
        }
        match states.of(block).await {
            Some(known) if known.is_coded => Err(self.refuse("is written already")),
            Some(_) => Ok(()),
            None => Err(Status::unavailable(format!(
                "no MetaServer says whether block {block} may be written"
            ))),
        }
    }

    /// Checks that the write cannot change a finalized file. This must be the last check, because another client may
    /// finalize the file while the data is arriving.
    async fn check_open(&self, has_checksum: bool) -> Result<(), Status> {
        let block = self.block;
        // A current client that adds a missing block is writing its own allocation, delivering inline content, or
        // restoring a backup. None of these changes a file.
        if has_checksum && !self.store.has(block) {
            return Ok(());
        }
        let state = self.guard.states.of(block).await.map(|known| known.state());
        match (state, self.store.has(block)) {
            // Accept a new block even if the MetaServers are unreachable. Old clients ignore errors, so a rejection
            // would silently lose their data.
            (Some(State::Open), _) | (Some(State::Unused) | None, false) => Ok(()),
            (Some(State::Written | State::Unused), true) => Err(self.refuse("has other content already")),
            (Some(State::Written), false) => Err(self.refuse("is written already")),
            (None, true) => Err(Status::unavailable(format!(
                "block {block} has other content already, and no MetaServer says whether its write is open"
            ))),
        }
    }

    /// Registers the block for a later check that removes any bytes that its file does not use. Must be called before
    /// the block is stored, because the client can cancel the call during the disk write.
    pub fn will_store(&self, length: u64) {
        if self.limit.is_some() && !self.is_stored() {
            self.guard.surplus.add(self.block, length);
        }
    }

    /// Handles received data that differs from the existing block.
    fn differs(&mut self) -> Result<(), Status> {
        self.stored = None;
        if !self.may_replace() {
            return Err(self.refuse("has other content already"));
        }
        Ok(())
    }

    fn refuse(&self, why: &str) -> Status {
        let why = format!("block {} {why}: to overwrite a file, delete it first", self.block);
        let status = Status::permission_denied(why);
        self.guard
            .refuse(self.caller, Operation::Write, self.block, status)
    }
}
