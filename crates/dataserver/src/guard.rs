//! What a ticket allows in a secured cluster. The services ask here before they touch a block. Each refusal is recorded.
//!
//! Invariant: a ticket never changes the content of a block. A ticket to write is still valid when its file is finalized, or when
//! its user has lost the right. So whoever writes a block again must send the same bytes.

use bytes::{Buf, Bytes};
use minfs_daemon::record::{Author, Recorder};
use minfs_proto::ids::BlockId;
use minfs_security::Caller;
use minfs_security::accounts::{Account, NEEDS_TOKEN};
use minfs_security::tickets::{Operation, TicketKeys};
use tonic::{Code, Status};

use super::block_store::{BlockReader, BlockStore, CHUNK, ReadError};
use super::service::{block_id, blocking, read_status};

/// Checks the requests on one port.
#[derive(Clone, Default)]
pub(super) struct Guard {
    pub tickets: TicketKeys,
    pub record: Recorder,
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
        let block = block_id(id)?;
        let checked = match account_of(caller) {
            Account::Owner => Ok(()),
            Account::Other if ticket.is_empty() => Err(Status::unauthenticated(NEEDS_TOKEN)),
            Account::Other | Account::Any => self.tickets.check(ticket, operation, id),
        };
        match checked {
            Ok(()) => Ok(block),
            Err(status) if status.code() == Code::Unavailable => Err(status),
            Err(status) => Err(self.refuse(caller, operation, block, status)),
        }
    }

    /// The same for a write. All its data must pass the result before they are stored.
    pub async fn check_write<'w>(
        &'w self,
        caller: Option<&'w Caller>,
        ticket: &[u8],
        id: u64,
        store: &'w BlockStore,
    ) -> Result<WriteOnce<'w>, Status> {
        let block = self.check(caller, ticket, Operation::Write, id)?;
        let mut stored = None;
        if self.needs_ticket(caller) && store.has(block) {
            let store = store.clone();
            match blocking(move || store.read(block)).await? {
                Ok(reader) => stored = Some(reader),
                Err(error @ ReadError::Io { .. }) => return Err(read_status(&error)),
                Err(ReadError::Missing(_) | ReadError::Corrupt(_) | ReadError::Damaged { .. }) => {}
            }
        }
        Ok(WriteOnce {
            guard: self,
            caller,
            store,
            block,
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
        match peers.first() {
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

/// Compares a write with the block that is there already, if there is one.
pub(super) struct WriteOnce<'w> {
    guard: &'w Guard,
    caller: Option<&'w Caller>,
    store: &'w BlockStore,
    pub block: BlockId,
    stored: Option<BlockReader>,
    /// What was read of it and not compared yet.
    expected: Bytes,
    /// The bytes that have arrived.
    length: u64,
}

impl WriteOnce<'_> {
    /// Checks the next bytes.
    pub async fn add(&mut self, mut data: &[u8]) -> Result<(), Status> {
        self.length += data.len() as u64;
        while let Some(mut reader) = self.stored.take_if(|_| !data.is_empty()) {
            if self.expected.is_empty() {
                let read;
                (read, reader) = blocking(move || (reader.next(CHUNK), reader)).await?;
                self.expected = read
                    .map_err(|error| read_status(&error))?
                    .pop()
                    .unwrap_or_default();
            }
            self.stored = Some(reader);
            let length = self.expected.len().min(data.len());
            if length == 0 || self.expected.split_to(length) != data[..length] {
                return Err(self.differs());
            }
            data.advance(length);
        }
        Ok(())
    }

    /// Checks that the block may end here.
    pub fn finish(self) -> Result<(), Status> {
        match &self.stored {
            Some(stored) if stored.length() != self.length => Err(self.differs()),
            None if self.guard.needs_ticket(self.caller) && self.store.has(self.block) => {
                let why = format!(
                    "another call has written block {} meanwhile: try again",
                    self.block
                );
                Err(Status::aborted(why))
            }
            Some(_) | None => Ok(()),
        }
    }

    fn differs(&self) -> Status {
        let status = Status::permission_denied(format!("block {} has other content already", self.block));
        self.guard
            .refuse(self.caller, Operation::Write, self.block, status)
    }
}
