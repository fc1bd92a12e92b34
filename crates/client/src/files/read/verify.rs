//! Reads all replicas of a file, and compares them with each other and with the file's checksums.
//!
//! An ordinary reader may use any replica of a block, so a file is intact only if all replicas agree. For a patched
//! block, each underlying stored block is compared once. For an erasure-coded block, each shard must equal the result
//! of encoding the block again.
//!
//! If replicas differ, `disputes` decides which of them are wrong. With [`Verifier::repairing`], the verifier then asks
//! the cluster to replace the wrong replicas.

use std::collections::{BTreeSet, HashSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::future::join_all;
use minfs_proto::admin::DiscardReplicaRequest;
use minfs_proto::ids::BlockId;
use minfs_proto::v1::{Block, Target};
use tokio::time::{Instant, sleep};

use super::disputes::{Disputes, DivergentReplica};
use super::get::{hash_for, verified};
use super::located::{Located, Placed, changed};
use crate::Moment;
use crate::files::blocks::{BlockRead, StoredRead, Stripe, decode, encode_all, stored_blocks};
use crate::files::data_servers::ReadFailure;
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
    /// Whether the cluster has a checksum of the file. Otherwise only its length and its replicas were compared.
    pub has_checksum: bool,
    /// The block id and DataServer address of each damaged replica. Either the DataServer reported the damage, or the
    /// verifier found wrong bytes and had the replica discarded.
    pub damaged_replicas: Vec<(u64, String)>,
    /// The number of replicas that are missing, or on DataServers that do not answer.
    pub unread_replicas: u64,
    /// The block id and DataServer address of each replica that is missing or unreachable.
    pub unread: Vec<(u64, String)>,
    /// A description of differing replicas that were not repaired, because the file has no checksum and only a majority
    /// vote could decide between them. Set only with [`Verifier::repairing`].
    pub dispute: Option<String>,
}

/// Verifies files by reading and comparing all their replicas. Once a DataServer has failed to answer, the verifier
/// skips it, except for blocks that no other DataServer can deliver.
#[derive(Debug)]
pub struct Verifier {
    files: Arc<Files>,
    unavailable: Mutex<HashSet<String>>,
    repairs: bool,
    trusts_majority: bool,
    /// The blocks whose replicas differ, and for which the file's checksum could not show the right replica. Another
    /// file may share such a block. The check of that file must not settle the difference by a majority vote.
    undecided: Mutex<HashSet<u64>>,
}

impl Verifier {
    /// Creates a verifier that uses the connections of `files`.
    pub fn new(files: Files) -> Self {
        Verifier {
            files: Arc::new(files),
            unavailable: Mutex::default(),
            repairs: false,
            trusts_majority: false,
            undecided: Mutex::default(),
        }
    }

    /// Enables repairs: if the file's checksum shows which replicas are wrong, the verifier asks the cluster to replace
    /// them. Verification then succeeds, and lists them in [`Verified::damaged_replicas`]. Repairs need the right to
    /// administer `/`.
    #[must_use]
    pub fn repairing(self) -> Self {
        Verifier {
            repairs: true,
            ..self
        }
    }

    /// Like [`Verifier::repairing`], but in a file without a checksum the majority of the replicas decides. Files can share blocks, and a
    /// majority can be wrong. So first verify all files that have a checksum, with this verifier.
    #[must_use]
    pub fn trusting_majority(self) -> Self {
        Verifier {
            trusts_majority: true,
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
        let (client, file) = (self.files.client.at(at), by_name(target));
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

    /// Compares the replicas of `file`. If repairs are enabled, has the wrong replicas deleted and reads the file
    /// again, until no replicas differ or it is clear that they cannot be repaired.
    async fn settle(&self, file: &Located, read: impl AsyncFn(u64, u64)) -> Result<Verified, TransferError> {
        let (mut discarded, mut deadline) = (Vec::<DivergentReplica>::new(), None);
        loop {
            let (mut disputes, mut attempts) = (Disputes::default(), 1..);
            let mut compared = self.compare(file, &read, &mut disputes).await;
            while matches!(compared, Err(TransferError::Damaged(_)))
                && self.repairs
                && let Some(next) = attempts.next().and_then(|attempt| disputes.for_attempt(attempt))
            {
                disputes = next;
                compared = self.compare(file, &read, &mut disputes).await;
            }
            let Some(dispute) = disputes.first else {
                let mut found = compared?;
                let discarded = discarded
                    .into_iter()
                    .map(|it| (BlockId(it.id).whole().0, it.address));
                found.damaged_replicas.extend(discarded);
                // The last pass could not read the replicas that were just discarded. Report them as damaged, and not
                // also as unread.
                let known = found
                    .unread
                    .extract_if(.., |it| found.damaged_replicas.contains(it));
                found.unread_replicas -= known.count() as u64;
                return Ok(found);
            };
            let damaged =
                |why: &str| TransferError::Damaged(format!("{}: damaged: {dispute}{why}", file.name));
            let is_undecided = {
                let mut undecided = self.undecided.lock().unwrap_or_else(PoisonError::into_inner);
                let mut blocks = disputes.wrong.iter().map(|it| BlockId(it.id).whole().0);
                if compared.is_err() && (file.node.crc32c.is_some() || !file.node.md5.is_empty()) {
                    undecided.extend(blocks.clone());
                }
                blocks.any(|block| undecided.contains(&block))
            };
            match compared.ok().filter(|_| self.repairs) {
                Some(found) if found.has_checksum => {}
                Some(_) if is_undecided => return Err(damaged("")),
                Some(_) if self.trusts_majority && !disputes.needs_checksum => {}
                Some(found) if !disputes.needs_checksum => {
                    return Ok(Verified {
                        dispute: Some(format!("{}: damaged: {dispute}", file.name)),
                        ..found
                    });
                }
                Some(_) | None => return Err(damaged("")),
            }
            if *deadline.get_or_insert(Instant::now() + DISCARD_TIMEOUT) < Instant::now() {
                return Err(damaged("; the wrong one was not deleted in time"));
            }
            for wrong in &disputes.wrong {
                let answer = self.discard(wrong).await;
                answer.map_err(|error| damaged(&format!("; it cannot be replaced: {error}")))?;
            }
            discarded.extend(disputes.wrong);
            // Wait for the deletions, and then read the file again: the cluster may have copied a wrong replica to
            // another DataServer in the meantime.
            self.await_heartbeats(&discarded).await?;
        }
    }

    /// Asks the leader to delete a wrong replica. Retries for a while, because the leader refuses until the DataServers
    /// have reported the good replicas of a new block.
    async fn discard(&self, wrong: &DivergentReplica) -> crate::Result<()> {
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
    async fn await_heartbeats(&self, replicas: &[DivergentReplica]) -> Result<(), TransferError> {
        let (begun, mut is_heard) = (Instant::now(), false);
        while !is_heard && begun.elapsed() < DISCARD_TIMEOUT {
            let (waited, servers) = (begun.elapsed(), self.files.client.upkeep().await?.data_servers);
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
        disputes: &mut Disputes,
    ) -> Result<Verified, TransferError> {
        let (name, size) = (&file.name, file.node.size);
        let has_checksum = file.node.crc32c.is_some() || !file.node.md5.is_empty();
        let (mut found, mut hash) = (Verified::default(), hash_for(&file.node, false));
        let (mut compared, mut length, mut lost) = (HashSet::new(), 0, None);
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
            let is_patched = self.files.has_extents(block);
            let stored = match is_patched {
                true => Vec::from_iter(stored_blocks(block).filter(|it| compared.insert(it.id))),
                false => vec![block],
            };
            for stored in stored {
                let count = match self.compare_replicas(name, stored, &mut found, disputes).await {
                    Ok((data, count)) => {
                        if !is_patched {
                            hash.add_block(&data);
                        }
                        count
                    }
                    // Keep reading after a lost block. DataServers detect damage only in blocks that are read, and a
                    // repair needs to know all damaged blocks.
                    Err(error) if found.damaged_replicas.iter().any(|(id, _)| *id == stored.id) => {
                        lost.get_or_insert(error);
                        1
                    }
                    Err(error) => return Err(lost.unwrap_or(error)),
                };
                read(stored.size, count).await;
            }
            if is_patched && has_checksum && lost.is_none() {
                // The read below may use any replica, so the file's checksum cannot show that the chosen replicas are
                // the right ones.
                if disputes.needs_checksum {
                    return Err(file.damaged("its replicas differ"));
                }
                let mut whole = BlockRead::new(self.files.clone(), block, 0..block.size);
                hash.add_block(&whole.rest().await.map_err(|error| error.of_file(name))?.data);
            }
        }
        lost.map_or(Ok(()), Err)?;
        let length = length.max(file.first.end());
        if length != size {
            return Err(file.damaged(&format!("{length} bytes instead of {size}")));
        }
        found.unread_replicas = found.unread.len() as u64;
        found.has_checksum = verified(file, hash)?.verified;
        Ok(found)
    }

    /// Compares all replicas of a stored block. Returns the chosen content, and the number of replicas that were read.
    async fn compare_replicas(
        &self,
        name: &str,
        block: &Block,
        found: &mut Verified,
        disputes: &mut Disputes,
    ) -> Result<(BlockData, u64), TransferError> {
        if let Some(stripe) = Stripe::of(&self.files, block) {
            // Count the block as two replicas read, because all its shards together are smaller than that.
            return Ok((
                self.compare_shards(name, block, &stripe, found, disputes).await?,
                2,
            ));
        }
        let replicas = self.replicas(block, found).await;
        let count = replicas.len().max(1) as u64;
        match replicas.is_empty() {
            false => Ok((disputes.choose(block.id, replicas), count)),
            true => match self.read(block).rest().await {
                Ok(piece) => Ok((piece.data, count)),
                Err(error) if found.damaged_replicas.iter().any(|(id, _)| *id == block.id) => {
                    Err(TransferError::Damaged(format!("{name}: damaged: {error}")))
                }
                Err(error) => Err(error.of_file(name)),
            },
        }
    }

    /// Compares all shards of an erasure-coded block, and returns the block's content. Records unreadable shards in
    /// `found`.
    async fn compare_shards(
        &self,
        name: &str,
        block: &Block,
        stripe: &Stripe,
        found: &mut Verified,
        disputes: &mut Disputes,
    ) -> Result<BlockData, TransferError> {
        let reads = stripe.locations.iter().enumerate().map(async |(index, addr)| {
            match self.is_skipped(addr).await {
                true => Err(ReadFailure::NotFound),
                false => stripe.shard(index, true).await,
            }
        });
        let reads = stripe.locations.iter().zip(join_all(reads).await);
        let shards = Vec::from_iter(reads.map(|(addr, read)| self.noted(block, addr, read, found)));
        let data = match decode(stripe.scheme, block.size, &shards) {
            Some(data) => data,
            None => stripe.decode(&[]).await.map_err(|error| error.of_file(name))?,
        };
        let expected =
            encode_all(stripe.scheme, &data.chunks.concat().into(), data.crc32c).unwrap_or_default();
        let (read, mut wrong) = (shards.iter().flatten().count(), 0);
        for (index, shard) in shards.into_iter().enumerate() {
            if shard.is_some() && shard != expected.get(index).map(|expected| expected.bytes()) {
                let (id, address) = (block.id, stripe.locations[index].clone());
                (disputes.first).get_or_insert(format!(
                    "shard {index} of block {id} on {address} does not match the others"
                ));
                let id = stripe.scheme.shard(BlockId(id), index).0;
                disputes.wrong.push(DivergentReplica { id, address });
                wrong += 1;
            }
        }
        disputes.needs_checksum |= wrong > 0 && 2 * wrong >= read;
        Ok(data)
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
            Err(ReadFailure::NotFound | ReadFailure::Expired(_)) => &mut found.unread,
            Err(ReadFailure::Unavailable(_)) => {
                self.unavailable().insert(addr.to_owned());
                &mut found.unread
            }
        };
        list.push((block.id, addr.to_owned()));
        None
    }

    /// Reads all replicas of a block, and returns each readable replica with its address. Records the unreadable
    /// replicas in `found`.
    async fn replicas<'b>(&self, block: &'b Block, found: &mut Verified) -> Vec<(&'b String, BlockData)> {
        // This block is stored inline in the MetaServers, and may not have reached any DataServer yet.
        if !block.content.is_empty() {
            return Vec::new();
        }
        let reads = block
            .locations
            .iter()
            .map(async |addr| match self.is_skipped(addr).await {
                true => Err(ReadFailure::NotFound),
                false => self.read(block).rest_from(addr).await,
            });
        let reads = block.locations.iter().zip(join_all(reads).await);
        reads
            .filter_map(|(addr, read)| Some((addr, self.noted(block, addr, read, found)?)))
            .collect()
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
