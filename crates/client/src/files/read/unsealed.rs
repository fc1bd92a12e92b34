//! Decides between the differing replicas of blocks that are not sealed. `verify` calls this module while it reads a
//! file.
//!
//! The metadata hold no checksum of such a block, so only the checksum of the whole file can tell which replica is
//! right. Each combination of choices is therefore a *candidate* for the file's content, with a hash of its own. Each
//! replica is read only once, however many candidates there are.
//!
//! The number of combinations doubles with each block, so only the candidates that blame the fewest DataServers are
//! kept. Wrong replicas usually have a common cause.

use std::collections::BTreeSet;

use crate::files::hash::{BlockData, ContentHash};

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
}

/// The possible contents of the part of a file that has been read. There is always at least one.
pub(super) struct Candidates(pub(super) Vec<Candidate>);

impl Candidates {
    pub(super) fn new(hash: ContentHash) -> Self {
        Candidates(vec![Candidate {
            hash,
            wrong: Vec::new(),
        }])
    }

    /// Adds a block whose content is certain.
    pub(super) fn add(&mut self, data: &BlockData) {
        self.0
            .iter_mut()
            .for_each(|candidate| candidate.hash.add_block(data));
    }

    /// Adds the block `id`, whose `replicas` differ. `replicas` must not be empty.
    pub(super) fn add_either(&mut self, id: u64, replicas: &[(&String, BlockData)]) {
        let mut seen = BTreeSet::new();
        let mut extended = Vec::new();
        for (_, data) in replicas.iter().filter(|(_, data)| seen.insert(data.crc32c)) {
            for mut candidate in self.0.iter().cloned() {
                candidate.hash.add_block(data);
                candidate.wrong.extend(others_than(id, replicas, data.crc32c));
                extended.push(candidate);
            }
        }
        extended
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

#[cfg(test)]
mod tests {
    use super::*;

    fn data(byte: u8) -> BlockData {
        let mut data = BlockData::default();
        data.push(vec![byte; 100].into());
        data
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
