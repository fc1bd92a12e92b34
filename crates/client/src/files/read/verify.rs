//! Reads all replicas of a file, and compares them with the writer's checksums.
//!
//! An ordinary reader uses one replica of a block, so the others may be wrong unnoticed. For a patched block, each
//! underlying stored block is compared once. For an erasure-coded block, each shard must equal the result of encoding
//! the block again.
//!
//! A current DataServer quarantines a wrong replica of a sealed block as soon as a read of it fails. Other wrong
//! replicas are on old DataServers, are parity shards, or belong to blocks that are not sealed (see `unsealed`). With
//! [`Verifier::repairing`], the verifier asks the leader to replace those, and seals the blocks that it has decided.

use std::collections::{BTreeSet, HashSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::future::join_all;
use minfs_proto::admin::{DiscardReplicaRequest, SealBlockRequest};
use minfs_proto::data::shards::Trailer;
use minfs_proto::ids::BlockId;
use minfs_proto::v1::{Block, Target};
use tokio::time::{Instant, sleep};

use super::get::{hash_for, verified};
use super::located::{Located, Placed, changed};
use super::unsealed::{Candidates, WrongReplica, others_than};
use crate::Moment;
use crate::files::attempt::ReadFailure;
use crate::files::blocks::{BlockRead, StoredRead, Stripe, decode, encode_all, stored_blocks};
use crate::files::hash::BlockData;
use crate::files::{Files, TransferError};
use crate::namespace::{Extent, FileToLocate, by_name};

/// How long the verifier waits until a wrong replica is deleted. The leader can tell a DataServer to delete the replica
/// only in the response to that DataServer's next heartbeat.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(30);

/// How long to wait for a new replica to appear in the block reports that the leader receives.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);

/// The result of verifying a file whose content is readable and matches its checksums.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Verified {
    /// Whether the cluster has a checksum of the whole file. Otherwise only its length and each of its blocks were
    /// checked, and the checksum of a block from an old client shows only that its replicas once agreed.
    pub has_checksum: bool,
    /// The block id and DataServer address of each damaged replica. Either the DataServer reported the damage, or the
    /// verifier found wrong bytes and had the replica discarded.
    pub damaged_replicas: Vec<(u64, String)>,
    /// The number of replicas that are missing, or on DataServers that do not answer.
    pub unread_replicas: u64,
    /// The block id and DataServer address of each replica that is missing or unreachable.
    pub unread: Vec<(u64, String)>,
    /// A description of differing replicas that were not repaired, because neither their block nor the file has a
    /// checksum. Set only with [`Verifier::repairing`].
    pub dispute: Option<String>,
}

/// Verifies files by reading and comparing all their replicas. Once a DataServer has failed to answer, the verifier
/// skips it, except for blocks that no other DataServer can deliver.
#[derive(Debug)]
pub struct Verifier {
    files: Arc<Files>,
    unavailable: Mutex<HashSet<String>>,
    repairs: bool,
    /// The address of the DataServer whose replicas count as right if no checksum decides.
    trusted: Option<String>,
}

/// What the comparison of one file has found so far.
struct Findings {
    verified: Verified,
    candidates: Candidates,
    /// The replicas that are wrong whichever candidate is right.
    wrong: Vec<WrongReplica>,
    /// The id and the right checksum of each disputed block that is decided whichever candidate is right.
    chosen: Vec<(u64, u32)>,
    /// The operator's choice for the other disputed blocks. It counts only if no candidate is right.
    salvaged: Vec<(u64, u32)>,
    /// A description of the first block whose replicas or shards differ.
    difference: Option<String>,
    /// Whether replicas differ of which neither a checksum nor the operator says which is right.
    is_undecided: bool,
}

impl Verifier {
    /// Creates a verifier that uses the connections of `files`.
    pub fn new(files: Files) -> Self {
        Verifier {
            files: Arc::new(files),
            unavailable: Mutex::default(),
            repairs: false,
            trusted: None,
        }
    }

    /// Enables repairs: if a checksum shows which replicas are wrong, the verifier asks the cluster to replace
    /// them. Verification then succeeds, and lists them in [`Verified::damaged_replicas`]. Repairs need the right to
    /// administer `/`.
    #[must_use]
    pub fn repairing(self) -> Self {
        Verifier {
            repairs: true,
            ..self
        }
    }

    /// Like [`Verifier::repairing`], but where replicas differ and no checksum decides, the replica on the DataServer at
    /// `address` counts as right.
    #[must_use]
    pub fn trusting(self, address: String) -> Self {
        Verifier {
            trusted: Some(address),
            ..self.repairing()
        }
    }

    /// Verifies the file that was at `target` at the moment `at`. `name` identifies the file in error messages.
    ///
    /// After each stored block, the verifier calls `read` with the block's size and the number of replicas that it
    /// read, and awaits the callback before it continues.
    ///
    /// # Errors
    /// - [`TransferError::Damaged`] if the content does not match its checksum, or replicas differ.
    /// - [`TransferError::DataServers`] if a block cannot be read.
    /// - [`TransferError::Changed`] if the file was replaced during the verification.
    /// - [`TransferError::Meta`] if the file is missing or is a directory.
    pub async fn verify(
        &self,
        target: Target,
        at: Moment,
        name: &str,
        read: impl AsyncFn(u64, u64),
    ) -> Result<Verified, TransferError> {
        let client = self.files.client.at(at);
        let file = by_name(target);
        let locate = || client.locate_one(FileToLocate::to_read(file.clone(), None), Extent::FirstPage);
        let origin = Some((client.clone(), file.clone()));
        let file = Located::new(name.to_owned(), locate().await?, origin)?;
        match self.settle(&file, read).await {
            Err(_) if locate().await?.node != Some(file.node) => Err(changed(name)),
            compared => compared,
        }
    }

    /// Returns the addresses of the DataServers that did not answer. Some of their replicas were not verified.
    pub fn unreachable(&self) -> BTreeSet<String> {
        self.unavailable().iter().cloned().collect()
    }

    /// Compares the replicas of `file`. If repairs are enabled, has the wrong replicas deleted.
    async fn settle(&self, file: &Located, read: impl AsyncFn(u64, u64)) -> Result<Verified, TransferError> {
        let Findings {
            verified: mut found,
            candidates,
            mut wrong,
            mut chosen,
            salvaged,
            difference,
            is_undecided,
        } = self.compare(file, &read).await?;
        let damaged = |why: &str| {
            format!(
                "{}: damaged: {}{why}",
                file.name,
                difference.as_deref().unwrap_or_default()
            )
        };
        let judged = candidates
            .0
            .into_iter()
            .map(|it| Ok((verified(file, it.hash.clone())?, it)));
        let (fetched, right) = match judged.reduce(Result::or) {
            Some(Ok(right)) => right,
            Some(Err(error)) if difference.is_none() => return Err(error),
            Some(Err(_)) | None => {
                self.seal(&salvaged).await?;
                return Err(TransferError::Damaged(damaged(
                    "; no choice of replicas matches the checksum of the file",
                )));
            }
        };
        found.has_checksum = fetched.verified;
        wrong.extend(right.wrong);
        chosen.extend(right.chosen);
        if !self.repairs && difference.is_some() {
            return Err(TransferError::Damaged(damaged("")));
        }
        if is_undecided {
            found.dispute = Some(damaged(""));
        }
        let not_replaced =
            |error| TransferError::Damaged(damaged(&format!("; it cannot be replaced: {error}")));
        self.seal(&chosen).await.map_err(not_replaced)?;
        for replica in &wrong {
            self.discard(replica).await.map_err(not_replaced)?;
        }
        if !wrong.is_empty() {
            self.await_heartbeats(&wrong).await?;
        }
        found
            .damaged_replicas
            .extend(wrong.into_iter().map(|it| (BlockId(it.id).whole().0, it.address)));
        found.unread_replicas = found.unread.len() as u64;
        Ok(found)
    }

    /// Asks the leader to record these checksums of blocks.
    async fn seal(&self, blocks: &[(u64, u32)]) -> crate::Result<()> {
        for &(block_id, crc32c) in blocks {
            let request = SealBlockRequest {
                block_id,
                crc32c,
                guard: block_id ^ u64::from(crc32c),
            };
            crate::rpc::seal_block(&self.files.client, request).await?;
        }
        Ok(())
    }

    /// Asks the leader to delete a wrong replica. Retries for a while, because the leader refuses until the DataServers
    /// have reported the good replicas of a new block.
    async fn discard(&self, wrong: &WrongReplica) -> crate::Result<()> {
        let deadline = Instant::now() + REPORT_TIMEOUT;
        loop {
            let request = DiscardReplicaRequest {
                block_id: wrong.id,
                data_server: wrong.address.clone(),
            };
            match crate::rpc::discard_replica(&self.files.client, request).await {
                Err(crate::Error::FailedPrecondition(_)) if Instant::now() < deadline => {
                    sleep(Duration::from_millis(200)).await;
                }
                answer => return answer.map(drop),
            }
        }
    }

    /// Waits until each DataServer that holds one of `replicas` has sent a new heartbeat, whose response carries the
    /// order to delete. Then waits briefly for the deletion itself.
    async fn await_heartbeats(&self, replicas: &[WrongReplica]) -> Result<(), TransferError> {
        let begun = Instant::now();
        let mut is_heard = false;
        while !is_heard && begun.elapsed() < DISCARD_TIMEOUT {
            let waited = begun.elapsed();
            let servers = self.files.client.upkeep().await?.data_servers;
            let mut awaited = servers
                .iter()
                .filter(|server| replicas.iter().any(|it| it.address == server.addr));
            is_heard = awaited.all(|server| {
                server
                    .silent_ms
                    .is_some_and(|ms| Duration::from_millis(ms) < waited)
            });
            sleep(Duration::from_millis(200)).await;
        }
        Ok(())
    }

    async fn compare(
        &self,
        file: &Located,
        read: &impl AsyncFn(u64, u64),
    ) -> Result<Findings, TransferError> {
        let name = &file.name;
        let size = file.node.size;
        let has_checksum = file.node.crc32c.is_some() || !file.node.md5.is_empty();
        let mut found = Findings {
            verified: Verified::default(),
            candidates: Candidates::new(hash_for(&file.node, false)),
            wrong: Vec::new(),
            chosen: Vec::new(),
            salvaged: Vec::new(),
            difference: None,
            is_undecided: false,
        };
        let mut compared = HashSet::new();
        let mut length = 0;
        let mut lost = None;
        while length < size {
            let page = file.page_at(length).await?;
            let Some(Placed { block, offset, .. }) = page.block_at(length) else {
                break;
            };
            if offset != length {
                // The block boundaries have shifted, so the file was rewritten into other blocks.
                return Err(changed(name));
            }
            length += block.size;
            let mut block = block.clone();
            block.reveal_sources();
            let block = &block;
            let is_patched = self.files.has_extents(block);
            let stored = if is_patched {
                Vec::from_iter(stored_blocks(block).filter(|it| compared.insert(it.id)))
            } else {
                vec![block]
            };
            for stored in stored {
                let count = match self
                    .compare_block(name, stored, has_checksum && !is_patched, &mut found)
                    .await
                {
                    Ok(count) => count,
                    // Keep reading after a lost block. DataServers detect damage only in blocks that are read, and a
                    // repair needs to know all damaged blocks.
                    Err(error)
                        if found
                            .verified
                            .damaged_replicas
                            .iter()
                            .any(|(id, _)| *id == stored.id) =>
                    {
                        lost.get_or_insert(error);
                        1
                    }
                    Err(error) => return Err(lost.unwrap_or(error)),
                };
                read(stored.size, count).await;
            }
            if is_patched && has_checksum && lost.is_none() {
                let mut block = block.clone();
                for stored in block
                    .extents
                    .iter_mut()
                    .filter_map(|extent| extent.stored.as_mut())
                {
                    let chosen = found.chosen.iter().find(|(id, _)| *id == stored.id);
                    stored.crc32c = stored.crc32c.or(chosen.map(|(_, crc32c)| *crc32c));
                    stored.is_disputed = false;
                }
                let mut whole = BlockRead::new(self.files.clone(), &block, 0..block.size);
                found
                    .candidates
                    .add(&whole.rest().await.map_err(|error| error.of_file(name))?.data);
            }
        }
        lost.map_or(Ok(()), Err)?;
        let length = length.max(file.first.end());
        if length != size {
            return Err(file.damaged(&format!("{length} bytes instead of {size}")));
        }
        Ok(found)
    }

    /// Compares all replicas or shards of a stored block, and returns how many replicas were read. `is_hashed` says that
    /// the block's content is the next part of what the file's checksum covers.
    async fn compare_block(
        &self,
        name: &str,
        block: &Block,
        is_hashed: bool,
        found: &mut Findings,
    ) -> Result<u64, TransferError> {
        if let Some(stripe) = Stripe::of(&self.files, block) {
            self.compare_shards(name, block, &stripe, is_hashed, found)
                .await?;
            // Count the block as two replicas read, because all its shards together are smaller than that.
            return Ok(2);
        }
        let mut replicas = self.replicas(block, found).await;
        let count = replicas.len().max(1) as u64;
        if replicas
            .iter()
            .any(|(_, data)| block.is_disputed || data.crc32c != replicas[0].1.crc32c)
        {
            self.choose(block.id, &replicas, is_hashed, found);
            return Ok(count);
        }
        let data = match replicas.pop() {
            Some((_, data)) => data,
            None => self.read_any(name, block, found).await?,
        };
        if is_hashed {
            found.candidates.add(&data);
        }
        Ok(count)
    }

    /// Reads a block as an ordinary reader does, which also asks the DataServers that the verifier skips.
    async fn read_any(
        &self,
        name: &str,
        block: &Block,
        found: &Findings,
    ) -> Result<BlockData, TransferError> {
        let is_damaged = found
            .verified
            .damaged_replicas
            .iter()
            .any(|(id, _)| *id == block.id)
            || found.wrong.iter().any(|wrong| wrong.id == block.id);
        match self.read(block).rest().await {
            Ok(piece) => Ok(piece.data),
            Err(error) if is_damaged => Err(TransferError::Damaged(format!("{name}: damaged: {error}"))),
            Err(error) => Err(error.of_file(name)),
        }
    }

    /// Records that the unsealed block `id` is disputed. The file's checksum decides between its `replicas` if it can,
    /// and otherwise the trusted DataServer.
    fn choose(&self, id: u64, replicas: &[(&String, BlockData)], is_hashed: bool, found: &mut Findings) {
        let each = replicas
            .iter()
            .map(|(address, data)| format!("{:08x} on {address}", data.crc32c));
        let each = Vec::from_iter(each).join(", ");
        let first = replicas[0].1.crc32c;
        let agree = replicas.iter().all(|(_, data)| data.crc32c == first);
        let verdict = if agree { "may all be wrong" } else { "differ" };
        found
            .difference
            .get_or_insert(format!("the replicas of block {id} {verdict}: CRC-32C {each}"));
        let trusted = replicas
            .iter()
            .find(|(address, _)| Some(*address) == self.trusted.as_ref());
        let trusted = trusted.map(|(_, data)| data.crc32c);
        if is_hashed {
            let only = (agree && self.trusted.is_some()).then_some(first);
            found.salvaged.extend(trusted.or(only).map(|crc32c| (id, crc32c)));
            found.candidates.add_either(id, replicas);
        } else if let Some(crc32c) = trusted {
            found.wrong.extend(others_than(id, replicas, crc32c));
            found.chosen.push((id, crc32c));
        } else {
            found.is_undecided = true;
        }
    }

    /// Compares all shards of an erasure-coded block.
    async fn compare_shards(
        &self,
        name: &str,
        block: &Block,
        stripe: &Stripe,
        is_hashed: bool,
        found: &mut Findings,
    ) -> Result<(), TransferError> {
        let reads = stripe.locations.iter().enumerate().map(async |(index, addr)| {
            if self.is_skipped(addr).await {
                Err(ReadFailure::NotFound)
            } else {
                stripe.shard(index, true).await
            }
        });
        let reads = stripe.locations.iter().zip(join_all(reads).await);
        let shards =
            Vec::from_iter(reads.map(|(addr, read)| self.noted(block, addr, read, &mut found.verified)));
        // If the shards of an unsealed block can be decoded in two ways, take the way of the trusted DataServer.
        let trusted = stripe
            .locations
            .iter()
            .position(|addr| Some(addr) == self.trusted.as_ref());
        let trusted = trusted
            .and_then(|index| shards[index].as_ref())
            .and_then(|shard| {
                let trailer = shard.get(stripe.scheme.part_bytes(block.size) as usize..)?;
                Some(Trailer::decode(stripe.scheme, trailer)?.block_crc32c())
            });
        let data = match decode(stripe.scheme, block.size, block.crc32c.or(trusted), &shards) {
            Some(data) => data,
            None => stripe.decode(&[]).await.map_err(|error| error.of_file(name))?,
        };
        let no_parity = || {
            TransferError::Damaged(format!(
                "block {}: the parity is wrong: check this machine's memory",
                block.id
            ))
        };
        let expected =
            encode_all(stripe.scheme, &data.chunks.concat().into(), data.crc32c).ok_or_else(no_parity)?;
        let mut wrong = Vec::new();
        for (index, (shard, expected)) in shards.iter().zip(expected).enumerate() {
            if shard.as_ref().is_some_and(|shard| *shard != expected.bytes()) {
                let id = block.id;
                let address = stripe.locations[index].clone();
                found.difference.get_or_insert(format!(
                    "shard {index} of block {id} on {address} does not match the others"
                ));
                wrong.push(WrongReplica {
                    id: stripe.scheme.shard(BlockId(id), index).0,
                    address,
                });
            }
        }
        if is_hashed {
            found.candidates.add(&data);
        }
        if block.is_disputed || block.crc32c.is_none() && !wrong.is_empty() {
            found
                .difference
                .get_or_insert(format!("the shards of block {} may all be wrong", block.id));
            // Without any checksum, the other shards could be the right ones if they suffice for a block of their own.
            let unread = shards.iter().filter(|shard| shard.is_none()).count();
            let is_only_content = !wrong.is_empty() && wrong.len() + unread < stripe.scheme.data();
            if !(is_hashed || is_only_content || trusted == Some(data.crc32c)) {
                found.is_undecided = true;
                return Ok(());
            }
            found.chosen.push((block.id, data.crc32c));
            found
                .salvaged
                .extend(self.trusted.as_ref().map(|_| (block.id, data.crc32c)));
        }
        found.wrong.extend(wrong);
        Ok(())
    }

    /// Returns the data of a successful read from `addr`. If the read failed, records the failure in `found` and
    /// returns `None`.
    fn noted<T>(
        &self,
        block: &Block,
        addr: &str,
        read: Result<T, ReadFailure>,
        found: &mut Verified,
    ) -> Option<T> {
        let list = match read {
            Ok(data) => return Some(data),
            Err(ReadFailure::Corrupt(_)) => &mut found.damaged_replicas,
            Err(
                ReadFailure::NotFound
                | ReadFailure::Expired(_)
                | ReadFailure::Unproven
                | ReadFailure::NoMemory,
            ) => &mut found.unread,
            // The link to the DataServer damages its answers, so nothing is known about the replica.
            Err(ReadFailure::Unavailable(_) | ReadFailure::Mismatch(_)) => {
                self.unavailable().insert(addr.to_owned());
                &mut found.unread
            }
        };
        list.push((block.id, addr.to_owned()));
        None
    }

    /// Reads all replicas of a block, and returns those that pass the reader's checks, each with its address. Records the
    /// others in `found`.
    async fn replicas<'b>(&self, block: &'b Block, found: &mut Findings) -> Vec<(&'b String, BlockData)> {
        // This block is stored inline in the MetaServers, and may not have reached any DataServer yet.
        if !block.content.is_empty() {
            return Vec::new();
        }
        let reads = block.locations.iter().map(async |addr| {
            if self.is_skipped(addr).await {
                Err(ReadFailure::NotFound)
            } else {
                self.read(block).transfer.rest_from(addr).await
            }
        });
        let mut replicas = Vec::new();
        for (addr, mut read) in block.locations.iter().zip(join_all(reads).await) {
            // The stored checksum tells a wrong replica from a link that damages the answers.
            if let (Err(ReadFailure::Mismatch(why)), Some(sealed)) = (&read, block.crc32c) {
                match self
                    .files
                    .data_servers
                    .stored_checksum(addr, block, BlockId(block.id))
                    .await
                {
                    Ok((_, stored)) if stored == sealed => {}
                    Ok(_) => {
                        found.difference.get_or_insert(format!("{why} on {addr}"));
                        found.wrong.push(WrongReplica {
                            id: block.id,
                            address: addr.clone(),
                        });
                        continue;
                    }
                    Err(failure) => read = Err(failure),
                }
            }
            replicas.extend(
                self.noted(block, addr, read, &mut found.verified)
                    .map(|data| (addr, data)),
            );
        }
        replicas
    }

    /// Returns whether the DataServer at `addr` has already failed to answer. If not, this waits for its DNS lookup,
    /// because a single late answer would exclude that DataServer from the rest of the check.
    async fn is_skipped(&self, addr: &str) -> bool {
        let has_failed = self.unavailable().contains(addr);
        if !has_failed {
            self.files.client.await_dns(addr).await;
        }
        has_failed
    }

    fn read(&self, block: &Block) -> StoredRead {
        StoredRead::new(self.files.clone(), block.clone(), 0..block.size)
    }

    fn unavailable(&self) -> MutexGuard<'_, HashSet<String>> {
        // No code panics while it holds this lock.
        self.unavailable.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
