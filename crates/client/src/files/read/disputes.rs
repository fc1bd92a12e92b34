//! Decides which replicas of a file are wrong when they differ. `verify` calls this module while it reads the file.
//!
//! A *dispute* is a block whose replicas contain different bytes. Each distinct content is a *version* of the block.
//! The majority can be wrong, because a repair may have copied a bad replica. The file's checksum is a better judge,
//! but it covers the whole file, so it can only confirm a complete set of choices, one for each dispute.
//!
//! The verifier therefore reads the file repeatedly, with different choices, until the checksum matches. The versions
//! of each block are numbered from the most replicas to the fewest. For example, with two disputes:
//!
//! ```text
//! block 7: version 0 on A and B, version 1 on C
//! block 9: version 0 on A and B, version 1 on C
//!
//! first read   choices (0, 0)   the majority in both blocks
//! attempt 1    choices (1, 1)   the minority in both blocks
//! attempt 2    choices (1, 0)   from here on, the combinations in counting order
//! attempt 3    choices (0, 1)
//! ```
//!
//! Uniform choices come first, because the wrong replicas are usually on the same DataServer. If attempt 1 matches the
//! checksum, the replicas on A and B are wrong.
//!
//! Invariant: a version without a majority is accepted only if the file's checksum confirms it. For a file without a
//! checksum, only the majority can decide.
//!
//! Each attempt reads the whole file again, so the search stops after `MAX_ATTEMPTS` reads. With many disputes it can
//! therefore miss the right combination, and the file is reported as damaged.

use crate::files::hash::BlockData;

/// The maximum number of times that a file is read to find the replicas that match its checksum.
const MAX_ATTEMPTS: usize = 16;

/// A replica or shard whose bytes differ from the content that the verifier has chosen as correct.
#[derive(Debug, Clone)]
pub(super) struct DivergentReplica {
    /// The id under which the DataServer stores this replica or shard.
    pub(super) id: u64,
    pub(super) address: String,
}

/// Records the disputes (blocks whose replicas differ) that one attempt to read a file has found.
#[derive(Debug, Default)]
pub(super) struct Disputes {
    /// For each block whose replicas differ, the index of the content that this attempt uses. Index 0 is the content
    /// that the most replicas have.
    choices: Vec<usize>,
    /// For each block whose replicas differ, the number of distinct contents among its replicas.
    versions: Vec<usize>,
    pub(super) wrong: Vec<DivergentReplica>,
    /// A description of the first block whose replicas or shards differ, for the error message.
    pub(super) first: Option<String>,
    /// Whether the content chosen for some block is not shared by a majority of its replicas, so that only the file's
    /// checksum can confirm the choice.
    pub(super) needs_checksum: bool,
}

impl Disputes {
    /// Returns the content to use for the block `id`, and records a dispute if its `replicas` differ. `replicas` must
    /// not be empty.
    pub(super) fn choose(&mut self, id: u64, mut replicas: Vec<(&String, BlockData)>) -> BlockData {
        replicas.sort_by_key(|(address, _)| *address);
        let mut versions: Vec<(u32, usize)> = Vec::new();
        for (_, data) in &replicas {
            match versions.iter_mut().find(|(crc32c, _)| *crc32c == data.crc32c) {
                Some((_, count)) => *count += 1,
                None => versions.push((data.crc32c, 1)),
            }
        }
        if versions.len() > 1 {
            let each = replicas
                .iter()
                .map(|(address, data)| format!("{:08x} on {address}", data.crc32c));
            let each = Vec::from_iter(each).join(", ");
            self.first
                .get_or_insert(format!("the replicas of block {id} differ: CRC-32C {each}"));
            versions.sort_by_key(|(_, count)| std::cmp::Reverse(*count));
            let choice = self
                .choices
                .get(self.versions.len())
                .map_or(0, |choice| choice % versions.len());
            self.versions.push(versions.len());
            let (crc32c, count) = versions[choice];
            self.needs_checksum |= 2 * count <= replicas.len();
            let wrong = replicas.extract_if(.., |(_, data)| data.crc32c != crc32c);
            self.wrong.extend(wrong.map(|(address, _)| DivergentReplica {
                id,
                address: address.clone(),
            }));
        }
        replicas.swap_remove(0).1
    }

    /// Returns the choices for retry number `attempt` (counted from 1), or `None` if there is nothing more to try.
    ///
    /// The wrong replicas are usually all on one DataServer. So the first attempts choose the same version number in
    /// every dispute, and later attempts enumerate the combinations.
    pub(super) fn for_attempt(&self, attempt: usize) -> Option<Disputes> {
        let alike = self
            .versions
            .iter()
            .copied()
            .max()
            .filter(|_| attempt < MAX_ATTEMPTS)?;
        let choices = match attempt.checked_sub(alike) {
            None => vec![attempt; self.versions.len()],
            Some(_) if self.versions.len() == 1 => return None,
            Some(combination) => {
                let mut rest = combination + 1;
                let digit = |versions: &usize| {
                    let digit = rest % versions;
                    rest /= versions;
                    digit
                };
                Some(Vec::from_iter(self.versions.iter().map(digit))).filter(|_| rest == 0)?
            }
        };
        Some(Disputes {
            choices,
            ..Disputes::default()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_combination_of_few_disputes_is_tried() {
        let disputes = Disputes {
            versions: vec![2, 2],
            ..Disputes::default()
        };
        let tried = Vec::from_iter((1..).map_while(|attempt| Some(disputes.for_attempt(attempt)?.choices)));
        assert_eq!(tried[..3], [[1, 1], [1, 0], [0, 1]]);
        assert!(tried.len() <= 4 && Disputes::default().for_attempt(1).is_none());
    }
}
