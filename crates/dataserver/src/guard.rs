//! What a client may do with a block. The services ask here before they touch a block. Each refusal is recorded.
//!
//! Invariant: a ticket never changes the content of a block. A ticket to write is still valid when its file is finalized, or when
//! its user has lost the right. So whoever writes a block again must send the same bytes.
//!
//! Invariant: a ticket stores no more than its limit, however often it is used. A block that is here is not stored again, and few
//! calls write one block at once.
//!
//! Invariant: without a ticket, a block gets other bytes only while the MetaServers say that its write is open. Old clients need
//! that: an allocation that one of them has given up goes to the next one.
//!
//! Invariant: no client replaces or deletes a shard, or writes a replica of a coded block. The ticket to read a block reads its
//! shards. A ticket to write names one shard for each DataServer, and reads that one back.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};

use bytes::{Buf, Bytes};
use minfs_daemon::record::{Author, Recorder};
use minfs_proto::admin::block_size::State;
use minfs_proto::direct_reads::MAX_TICKET;
use minfs_proto::ids::BlockId;
use minfs_security::Caller;
use minfs_security::accounts::{Account, NEEDS_TOKEN};
use minfs_security::tickets::{Operation, TicketKeys, WriteLimit};
use tokio::sync::watch;
use tonic::{Code, Status};

use super::block_states::BlockStates;
use super::block_store::{BlockReader, BlockStore, CHUNK, ReadError};
use super::service::{block_id, blocking, read_status};
use super::surplus::Surplus;

/// The most calls that write the same block at once. A client may try again before its last call has ended here.
pub(super) const MAX_WRITES_OF_A_BLOCK: usize = 4;

/// The number of calls that write each block.
type Writing = Arc<Mutex<HashMap<BlockId, usize>>>;

/// Checks the requests on one port.
#[derive(Clone, Default)]
pub(super) struct Guard {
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
    /// Those of [`TicketKeys::check`]. `INVALID_ARGUMENT`: no block can have this number.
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

    /// The same for a write. All its data must pass the result before they are stored, and it must be kept until then.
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
        // It is sent to each replica.
        if ticket.len() > MAX_TICKET {
            let why = format!(
                "the ticket has {} bytes, at most {MAX_TICKET} are possible",
                ticket.len()
            );
            return Err(Status::invalid_argument(why));
        }
        let limit = self.permit(caller, ticket, Operation::Write, block)?;
        self.states.check_current()?;
        if block.is_patched() {
            let why = format!("block {block} is a patched block, which has no replicas");
            return Err(Status::invalid_argument(why));
        }
        let is_final = self.needs_ticket(caller) || block.shard().is_some();
        let _claim = is_final.then(|| Claim::new(&self.writing, block)).transpose()?;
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

    /// Checks that this DataServer may connect to `peers` for the caller. Its connections count as those of its owner, so
    /// another account must not choose where they go.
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
        let (operation, about) = (format!("{operation:?}Block"), format!("block {block}"));
        self.record
            .turned_away(&author, &operation, &about, status.message());
        status
    }
}

fn account_of(caller: Option<&Caller>) -> Account {
    caller.map_or(Account::Any, |caller| caller.account)
}

/// One of the calls that write a block.
struct Claim<'w>(&'w Writing, BlockId);

impl<'w> Claim<'w> {
    fn new(writing: &'w Writing, block: BlockId) -> Result<Self, Status> {
        let mut all = writing.lock().unwrap_or_else(PoisonError::into_inner);
        let calls = all.entry(block).or_default();
        if *calls >= MAX_WRITES_OF_A_BLOCK {
            let why = format!("block {block} is being written {calls} times already");
            return Err(Status::resource_exhausted(why));
        }
        *calls += 1;
        Ok(Claim(writing, block))
    }
}

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(calls @ 2..) = all.remove(&self.1) {
            all.insert(self.1, calls - 1);
        }
    }
}

/// Compares a write with the limit of its ticket, and with the block that is there already, if there is one.
pub(super) struct WriteOnce<'w> {
    guard: &'w Guard,
    caller: Option<&'w Caller>,
    store: &'w BlockStore,
    pub block: BlockId,
    pub limit: Option<WriteLimit>,
    _claim: Option<Claim<'w>>,
    /// The block that is here, while all bytes so far are the same.
    stored: Option<BlockReader>,
    /// What was read of it and not compared yet.
    expected: Bytes,
    /// The bytes that have arrived.
    length: u64,
}

impl WriteOnce<'_> {
    /// Whether the block is here already, with the same bytes so far. It must not be stored again then.
    pub fn is_stored(&self) -> bool {
        self.stored.is_some()
    }

    /// Whether other bytes may replace the block that is here. [`Self::finish`] decides that.
    pub fn may_replace(&self) -> bool {
        !self.guard.needs_ticket(self.caller) && self.block.shard().is_none()
    }

    /// Checks that the block may have `length` bytes. One that is here is compared instead.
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

    /// Checks the next bytes.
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

    /// Checks that the block may end here, and may be stored. `has_checksum`: the client has declared one, so it is no old client.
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

    /// Checks that the block is not stored as shards. A ticket to write may outlive the replicas.
    pub async fn check_not_coded(&self) -> Result<(), Status> {
        let (block, states) = (self.block, &self.guard.states);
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

    /// Checks that new bytes change no file. This comes last, because another client may finalize while they arrive.
    async fn check_open(&self, has_checksum: bool) -> Result<(), Status> {
        let block = self.block;
        // Such a client writes its own allocation, delivers inline content, or restores a block from a backup.
        if has_checksum && !self.store.has(block) {
            return Ok(());
        }
        let state = self.guard.states.of(block).await.map(|known| known.state());
        match (state, self.store.has(block)) {
            // Old clients ignore a refusal, so an outage of the MetaServers must not cost them a new block.
            (Some(State::Open), _) | (Some(State::Unused) | None, false) => Ok(()),
            (Some(State::Written | State::Unused), true) => Err(self.refuse("has other content already")),
            (Some(State::Written), false) => Err(self.refuse("is written already")),
            (None, true) => Err(Status::unavailable(format!(
                "block {block} has other content already, and no MetaServer says whether its write is open"
            ))),
        }
    }

    /// The block is about to be stored, with at most `length` bytes. Its file may get fewer. Afterwards would be too late: a client
    /// can cancel its call while the disk writes.
    pub fn will_store(&self, length: u64) {
        if self.limit.is_some() && !self.is_stored() {
            self.guard.surplus.add(self.block, length);
        }
    }

    /// The bytes are not those of the block that is here.
    fn differs(&mut self) -> Result<(), Status> {
        self.stored = None;
        match self.may_replace() {
            true => Ok(()),
            false => Err(self.refuse("has other content already")),
        }
    }

    fn refuse(&self, why: &str) -> Status {
        let why = format!("block {} {why}: to overwrite a file, delete it first", self.block);
        let status = Status::permission_denied(why);
        self.guard
            .refuse(self.caller, Operation::Write, self.block, status)
    }
}
