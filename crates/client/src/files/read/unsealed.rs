//! Decides between the differing replicas of blocks that are not sealed. `verify` calls this module while it reads a
//! file, and the leader calls it through [`Arbiter`].
//!
//! The metadata hold no checksum of such a block, so only the checksum of the whole file can tell which replica is
//! right. Each combination of choices is therefore a *candidate* for the file's content, with a hash of its own. Each
//! replica is read only once, however many candidates there are.
//!
//! The number of combinations doubles with each block, so only the candidates that blame the fewest DataServers are
//! kept, and the one that blames the fewest replicas. Wrong replicas are rare, or have a common cause.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures::future::BoxFuture;
use minfs_proto::v1::Block;

use crate::files::hash::{BlockData, ContentHash};
use crate::files::{Files, Statements, TransferError};

/// The maximum number of candidates.
const MAX_CANDIDATES: usize = 32;

/// A replica or shard whose bytes are wrong.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct WrongReplica {
    /// The id under which the DataServer stores this replica or shard.
    pub(super) id: u64,
    pub(super) address: String,
}

/// One possible content of a file.
#[derive(Debug, Clone)]
pub(super) struct Candidate {
    pub(super) hash: ContentHash,
    /// The replicas that are wrong if this is the content.
    pub(super) wrong: Vec<WrongReplica>,
    /// The id and the checksum of each block that was added with [`Candidates::add_either`].
    pub(super) chosen: Vec<(u64, u32)>,
}

/// The possible contents of the part of a file that has been read. There is always at least one.
pub(super) struct Candidates(pub(super) Vec<Candidate>);

impl Candidates {
    pub(super) fn new(hash: ContentHash) -> Self {
        Candidates(vec![Candidate {
            hash,
            wrong: Vec::new(),
            chosen: Vec::new(),
        }])
    }

    /// Adds a block whose content is certain.
    pub(super) fn add(&mut self, data: &BlockData) {
        self.0
            .iter_mut()
            .for_each(|candidate| candidate.hash.add_block(data));
    }

    /// Adds the block `id`, whose `replicas` may differ. `replicas` must not be empty.
    pub(super) fn add_either(&mut self, id: u64, replicas: &[(&String, BlockData)]) {
        let first = &replicas[0].1;
        if replicas.iter().all(|(_, data)| data.crc32c == first.crc32c) {
            self.0
                .iter_mut()
                .for_each(|it| it.chosen.push((id, first.crc32c)));
            return self.add(first);
        }
        let mut seen = BTreeSet::new();
        let mut extended = Vec::new();
        for (_, data) in replicas.iter().filter(|(_, data)| seen.insert(data.crc32c)) {
            for mut candidate in self.0.iter().cloned() {
                candidate.hash.add_block(data);
                candidate.wrong.extend(others_than(id, replicas, data.crc32c));
                candidate.chosen.push((id, data.crc32c));
                extended.push(candidate);
            }
        }
        extended.sort_by_key(|it| it.wrong.len());
        extended[1..]
            .sort_by_cached_key(|it| BTreeSet::from_iter(it.wrong.iter().map(|wrong| &wrong.address)).len());
        extended.truncate(MAX_CANDIDATES);
        self.0 = extended;
    }
}

/// Returns the replicas of the block `id` whose checksum is not `crc32c`.
pub(super) fn others_than(id: u64, replicas: &[(&String, BlockData)], crc32c: u32) -> Vec<WrongReplica> {
    let others = replicas.iter().filter(|(_, data)| data.crc32c != crc32c);
    others
        .map(|(address, _)| WrongReplica {
            id,
            address: (*address).clone(),
        })
        .collect()
}

/// The writer's checksum of a whole file.
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FileChecksum {
    /// The checksums of the blocks combine into this one, so no content is read.
    Crc32c(u32),
    /// An MD5 in hexadecimal. All content is read.
    Md5(String),
}

/// Finds the checksums of a file's unsealed blocks, by comparing their replicas with the checksum of the file.
#[doc(hidden)]
pub struct Arbiter {
    files: Arc<Files>,
    expected: FileChecksum,
    candidates: Candidates,
    /// The unsealed blocks whose replicas agree. They are kept here, because the candidates are often cloned.
    agreed: Vec<(u64, u32)>,
}

impl Arbiter {
    /// Begins a file with the checksum `expected`.
    pub fn new(files: &Files, expected: FileChecksum) -> Self {
        let hash = match expected {
            FileChecksum::Crc32c(_) => ContentHash::crc32c_only(),
            FileChecksum::Md5(_) => ContentHash::with_md5(),
        };
        Arbiter {
            files: Arc::new(files.clone()),
            expected,
            candidates: Candidates::new(hash),
            agreed: Vec::new(),
        }
    }

    /// Adds the next block of the file. `stated` is ignored for a sealed block.
    ///
    /// # Errors
    /// Fails if no content of the block can be had.
    pub fn add(
        mut self,
        block: Block,
        stated: Statements,
    ) -> BoxFuture<'static, Result<Self, TransferError>> {
        Box::pin(async move {
            let mut contents = Vec::new();
            for crc32c in block
                .crc32c
                .map_or_else(|| stated.values(), |sealed| [sealed].into())
            {
                match self.content(block.clone(), crc32c, &stated).await {
                    Ok(data) => contents.push(data),
                    Err(error) if error.may_pass() => return Err(error),
                    Err(error) => log::debug!("{error}"),
                }
            }
            if contents.is_empty() {
                return Err(TransferError::Damaged(format!(
                    "block {} cannot be read",
                    block.id
                )));
            }
            if matches!(self.expected, FileChecksum::Crc32c(_)) {
                self.extend(&block, &stated, &contents);
                return Ok(self);
            }
            // An MD5 of a block takes milliseconds, which the leader's thread cannot spare.
            let hashed = tokio::task::spawn_blocking(move || {
                self.extend(&block, &stated, &contents);
                self
            });
            hashed
                .await
                .map_err(|error| TransferError::DataServers(error.to_string()))
        })
    }

    /// Returns what the file's checksum needs to know about the content of `block` that has the checksum `crc32c`.
    async fn content(
        &self,
        mut block: Block,
        crc32c: u32,
        stated: &Statements,
    ) -> Result<BlockData, TransferError> {
        let mut data = BlockData {
            chunks: Vec::new(),
            length: block.size,
            crc32c,
        };
        if matches!(self.expected, FileChecksum::Md5(_)) {
            let has_other = |addr: &String| {
                stated
                    .checksums
                    .iter()
                    .any(|(at, other)| at == addr && *other != crc32c)
            };
            block.locations.retain(|addr| !has_other(addr));
            let shards = block.shards.iter_mut().flat_map(|shards| &mut shards.locations);
            shards.filter(|addr| has_other(addr)).for_each(String::clear);
            block.crc32c = Some(crc32c);
            data.chunks = self.files.clone().load(block).await?.0;
        }
        Ok(data)
    }

    fn extend(&mut self, block: &Block, stated: &Statements, contents: &[BlockData]) {
        if let [only] = contents {
            self.agreed
                .extend(block.crc32c.is_none().then_some((block.id, only.crc32c)));
            return self.candidates.add(only);
        }
        let replicas = stated.checksums.iter().filter_map(|(addr, crc32c)| {
            let data = contents.iter().find(|data| data.crc32c == *crc32c)?;
            Some((addr, data.clone()))
        });
        self.candidates.add_either(block.id, &Vec::from_iter(replicas));
    }

    /// Returns the id and the writer's checksum of each unsealed block, or `None` if no choice of replicas matches.
    pub fn finish(self) -> Option<Vec<(u64, u32)>> {
        let matches = |it: &Candidate| match &self.expected {
            FileChecksum::Crc32c(expected) => it.hash.crc32c() == *expected,
            FileChecksum::Md5(expected) => it
                .hash
                .clone()
                .md5()
                .is_some_and(|md5| md5.eq_ignore_ascii_case(expected)),
        };
        let right = self.candidates.0.into_iter().find(matches)?;
        Some([right.chosen, self.agreed].concat())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn data(byte: u8) -> BlockData {
        let mut data = BlockData::default();
        data.push(vec![byte; 100].into());
        data
    }

    #[test]
    fn the_checksum_of_the_file_finds_single_wrong_replicas_on_many_servers() {
        let servers = Vec::from_iter((0..20).map(|n| n.to_string()));
        let mut candidates = Candidates::new(ContentHash::crc32c_only());
        let mut written = Vec::new();
        for block in 2..20 {
            let right = data(block);
            written.push((block.into(), right.crc32c));
            let replicas = [
                (&servers[usize::from(block)], data(255)),
                (&servers[0], right.clone()),
                (&servers[1], right),
            ];
            candidates.add_either(block.into(), &replicas);
        }
        assert!(candidates.0.iter().any(|it| it.chosen == written));
    }

    #[test]
    fn the_checksum_of_the_file_finds_a_minority_that_is_right_in_many_blocks() {
        let servers = ["a", "b", "c"].map(String::from);
        let mut candidates = Candidates::new(ContentHash::crc32c_only());
        let mut written = ContentHash::crc32c_only();
        for block in 0..100 {
            written.add_block(&data(block));
            let replicas = [
                (&servers[0], data(255)),
                (&servers[1], data(255)),
                (&servers[2], data(block)),
            ];
            candidates.add_either(block.into(), &replicas);
        }
        let right = Vec::from_iter(
            candidates
                .0
                .iter()
                .filter(|it| it.hash.crc32c() == written.crc32c()),
        );
        assert_eq!(right.len(), 1);
        assert_eq!(right[0].wrong.len(), 200);
        assert!(right[0].wrong.iter().all(|wrong| wrong.address != "c"));
    }
}
