//! Asks the replicas or shards of a block for their stored checksums, which reads almost no data. The servers use this
//! to seal a block, to copy a block that is not sealed, and before they delete a replica.

use std::collections::BTreeSet;

use bytes::Bytes;
use futures::future::{BoxFuture, join_all};
use minfs_proto::blocks::GetChecksumsRequest;
use minfs_proto::data::checksum::of_chunks;
use minfs_proto::data::shards::{Scheme, Trailer};
use minfs_proto::dfs::ReadBlockRequest;
use minfs_proto::ids::BlockId;
use minfs_proto::v1::Block;
use tokio::time::timeout;
use tonic::{Code, Status};

use crate::files::attempt::{ReadFailure, read_failure, wrong_length};
use crate::files::check::damaged_on_the_way;
use crate::files::data_servers::DataServers;
use crate::files::{Files, TransferError};

/// Which replicas or shards must answer for [`Files::agreed_checksum`].
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Witnesses {
    /// All of them. This is needed for a decision that lasts, such as sealing the block.
    All,
    /// Those that can be reached, at least one. A repair cannot wait for the others.
    Reachable,
}

/// The checksums that the replicas or shards of one block state for it.
#[doc(hidden)]
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Statements {
    /// The address of each DataServer that has answered, with its checksum.
    pub checksums: Vec<(String, u32)>,
    /// Whether every replica or shard has answered.
    pub is_complete: bool,
    /// Whether a DataServer could not be asked, so that another attempt may bring more answers.
    pub is_interrupted: bool,
}

impl Statements {
    /// Returns the different checksums.
    pub fn values(&self) -> BTreeSet<u32> {
        self.checksums.iter().map(|(_, crc32c)| *crc32c).collect()
    }

    /// Returns the checksum of the only content that the answering DataServers can deliver for `block`. A content for
    /// which there are too few shards does not count.
    pub fn only_content(&self, block: &Block) -> Option<u32> {
        let needed = scheme_of(block).map_or(1, Scheme::data);
        let mut values = self.values();
        values.retain(|value| {
            self.checksums
                .iter()
                .filter(|(_, stated)| stated == value)
                .count()
                >= needed
        });
        values.pop_first().filter(|_| values.is_empty())
    }
}

/// A replica or a shard, as the metadata list it.
struct Source<'b> {
    number: BlockId,
    addr: &'b str,
    length: u64,
}

fn scheme_of(block: &Block) -> Option<Scheme> {
    Scheme::from_number(block.shards.as_ref()?.scheme)
}

fn sources(block: &Block) -> Vec<Source<'_>> {
    let id = BlockId(block.id);
    let Some((scheme, shards)) = scheme_of(block).zip(block.shards.as_ref()) else {
        let replicas = block.locations.iter();
        return replicas
            .map(|addr| Source {
                number: id,
                addr,
                length: block.size,
            })
            .collect();
    };
    let length = scheme.shard_bytes(block.size);
    let shards = shards.locations.iter().take(scheme.width()).enumerate();
    shards
        .map(|(index, addr)| Source {
            number: scheme.shard(id, index),
            addr,
            length,
        })
        .collect()
}

impl Files {
    /// Returns the writer's checksum of a sealed block. For another block, returns the checksum on which its replicas
    /// or shards agree.
    ///
    /// # Errors
    /// Returns [`TransferError::Damaged`] if they differ, and [`TransferError::DataServers`] if too few answer.
    #[doc(hidden)]
    pub fn agreed_checksum<'a>(
        &'a self,
        block: &'a Block,
        witnesses: Witnesses,
    ) -> BoxFuture<'a, Result<u32, TransferError>> {
        Box::pin(async move {
            if let Some(sealed) = block.crc32c {
                return Ok(sealed);
            }
            let id = block.id;
            let mut sources = sources(block);
            let has_failed = |source: &Source<'_>| self.data_servers.has_failed(source.addr);
            if witnesses == Witnesses::Reachable && !sources.iter().all(has_failed) {
                sources.retain(|source| !has_failed(source));
            }
            let answers = self.data_servers.checksums_of(block, &sources).await;
            let found = Vec::from_iter(answers.iter().flatten().copied());
            if found.iter().any(|crc32c| *crc32c != found[0]) {
                let why = format!("the replicas of block {id} differ: run `minfs fsck --deep`");
                return Err(TransferError::Damaged(why));
            }
            let failure = sources.iter().zip(&answers).find_map(|(source, answer)| {
                Some(format!(
                    "block {id} on {}: {}",
                    source.addr,
                    answer.as_ref().err()?
                ))
            });
            match (found.first(), failure) {
                (Some(agreed), None) => Ok(*agreed),
                (Some(agreed), Some(_)) if witnesses == Witnesses::Reachable => Ok(*agreed),
                (_, Some(why)) => Err(TransferError::DataServers(why)),
                (None, None) => Err(TransferError::DataServers(format!(
                    "no DataServer has block {id}"
                ))),
            }
        })
    }

    /// Asks all replicas or shards of `block` for their checksums. If the block is sealed, a DataServer that finds another
    /// checksum sets its replica aside.
    #[doc(hidden)]
    pub fn stated_checksums<'a>(&'a self, block: &'a Block) -> BoxFuture<'a, Statements> {
        Box::pin(async move {
            let sources = sources(block);
            let answers = self.data_servers.checksums_of(block, &sources).await;
            let mut found = Statements::default();
            for (source, answer) in sources.iter().zip(answers) {
                match answer {
                    Ok(crc32c) => found.checksums.push((source.addr.to_owned(), crc32c)),
                    Err(failure) => found.is_interrupted |= failure.may_pass(),
                }
            }
            found.is_complete = found.checksums.len() == sources.len();
            found
        })
    }

    /// Returns whether the sealed `block` stays readable without the replicas and shards that `is_gone` selects by
    /// their id and address. Only those that match the writer's checksum count.
    #[doc(hidden)]
    pub fn stays_readable<'a>(
        &'a self,
        block: &'a Block,
        is_gone: &'a (dyn Fn(BlockId, &str) -> bool + Sync),
    ) -> BoxFuture<'a, bool> {
        Box::pin(async move {
            let mut sources = sources(block);
            sources.retain(|source| !is_gone(source.number, source.addr));
            let answers = self.data_servers.checksums_of(block, &sources).await;
            let matching = answers
                .iter()
                .flatten()
                .filter(|found| Some(**found) == block.crc32c);
            matching.count() >= scheme_of(block).map_or(1, Scheme::data)
        })
    }

    /// Asks the DataServer at `addr` about its replica or shard `block.id`. Returns its length, and the checksum of the
    /// whole block that is stored with it.
    ///
    /// # Errors
    /// Returns `NOT_FOUND` for a missing replica, `DATA_LOSS` for a damaged one, and otherwise `UNAVAILABLE`.
    #[doc(hidden)]
    pub fn stored_checksum<'a>(
        &'a self,
        addr: &'a str,
        block: &'a Block,
    ) -> BoxFuture<'a, Result<(u64, u32), Status>> {
        Box::pin(async move {
            let found = self
                .data_servers
                .stored_checksum(addr, block, BlockId(block.id))
                .await;
            found.map_err(|failure| match failure {
                ReadFailure::NotFound => Status::not_found(failure.to_string()),
                ReadFailure::Corrupt(why) => Status::data_loss(why),
                other => Status::unavailable(other.to_string()),
            })
        })
    }
}

impl DataServers {
    async fn checksums_of(&self, block: &Block, sources: &[Source<'_>]) -> Vec<Result<u32, ReadFailure>> {
        join_all(sources.iter().map(|source| self.checksum_of(block, source))).await
    }

    async fn checksum_of(&self, block: &Block, source: &Source<'_>) -> Result<u32, ReadFailure> {
        if source.addr.is_empty() {
            return Err(ReadFailure::NotFound);
        }
        match self.stored_checksum(source.addr, block, source.number).await {
            Ok((length, crc32c)) if length == source.length => Ok(crc32c),
            Ok((length, _)) => Err(wrong_length(
                block.id,
                &format!("{length} bytes instead of "),
                source.length,
            )),
            Err(failure) => {
                if failure.may_pass() {
                    self.mark_failed(source.addr);
                }
                Err(failure)
            }
        }
    }

    /// Returns the length of the replica or shard `number` of `block`, and the checksum of the block according to it.
    pub(in crate::files) async fn stored_checksum(
        &self,
        addr: &str,
        block: &Block,
        number: BlockId,
    ) -> Result<(u64, u32), ReadFailure> {
        self.client
            .options()
            .tls
            .allow_old_data_servers(&block.old_locations);
        let request = GetChecksumsRequest {
            block_id: number.0,
            ticket: block.ticket.clone(),
            expected: block.crc32c,
            has_failed: false,
        };
        let mut server = self.blocks(addr).map_err(ReadFailure::unavailable)?;
        let answer = timeout(self.stall, server.get_checksums(request)).await;
        match answer.map_err(|_| ReadFailure::Unavailable(self.stalled()))? {
            Ok(answer) => {
                let answer = answer.into_inner();
                let of_list = of_chunks(answer.crc32c, answer.length);
                match (number.shard(), answer.block_crc32c) {
                    // A replica states its checksum twice, so that a damaged answer seals no block.
                    (None, Some(stated)) if stated != of_list => Err(damaged_on_the_way(number.0, 0)),
                    (None, _) => Ok((answer.length, of_list)),
                    (Some(_), Some(stated)) => Ok((answer.length, stated)),
                    (Some(_), None) => self.read_checksum(addr, number, block.ticket.clone()).await,
                }
            }
            Err(status) if status.code() == Code::Unimplemented => {
                self.read_checksum(addr, number, block.ticket.clone()).await
            }
            Err(status) => Err(read_failure(&status)),
        }
    }

    /// Reads a whole replica or shard from an old DataServer, which cannot state the checksum of its block.
    async fn read_checksum(
        &self,
        addr: &str,
        number: BlockId,
        ticket: Bytes,
    ) -> Result<(u64, u32), ReadFailure> {
        let request = ReadBlockRequest {
            block_id: number.0,
            ticket,
            ..ReadBlockRequest::default()
        };
        let mut server = self.connected(addr).map_err(ReadFailure::unavailable)?;
        let stalled = |_| ReadFailure::Unavailable(self.stalled());
        let refused = |status| read_failure(&status);
        let answer = timeout(self.stall, server.read_block(request)).await;
        let mut messages = answer.map_err(stalled)?.map_err(refused)?.into_inner();
        let trailer_bytes = number
            .shard()
            .map_or(0, |shard| shard.scheme.trailer_bytes() as usize);
        let mut length = 0;
        let mut crc32c = 0;
        let mut tail = Vec::new();
        while let Some(message) = timeout(self.stall, messages.message())
            .await
            .map_err(stalled)?
            .map_err(refused)?
        {
            let data = message.chunk_data;
            length += data.len() as u64;
            crc32c = crc32c::crc32c_append(crc32c, &data);
            tail.extend_from_slice(&data[data.len().saturating_sub(trailer_bytes)..]);
            tail.drain(..tail.len().saturating_sub(trailer_bytes));
        }
        let Some(shard) = number.shard() else {
            return Ok((length, crc32c));
        };
        let no_trailer = || {
            ReadFailure::Corrupt(format!(
                "shard {} of block {} has no trailer",
                shard.index, shard.block
            ))
        };
        Ok((
            length,
            Trailer::decode(shard.scheme, &tail)
                .ok_or_else(no_trailer)?
                .block_crc32c(),
        ))
    }
}
