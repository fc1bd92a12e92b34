//! Seals the blocks of files that have a CRC-32C, which release 0.6.0 has recorded for most files.
//!
//! Agreement between replicas proves little: a repair may have copied a wrong replica. The checksums of a file's blocks
//! must combine into the writer's checksum of the file, and that also decides between replicas that differ.

use std::collections::BTreeSet;

use futures::{StreamExt, stream};
use minfs_proto::checksum::combined;
use minfs_proto::ids::InodeId;
use minfs_proto::path::CleanPath;
use minfs_proto::v1::Block;
use minfs_security::tickets::{Operation, TicketOffice};
use minfs_state::domain::blocks::checksums::ChecksumReader;
use minfs_state::domain::blocks::pieces::runs_of_file;
use minfs_state::domain::history::kept_files::{Position, Walk};
use minfs_state::domain::state::{Entry, EntryKind};
use minfs_state::storage::StorageError;
use minfs_state::storage::tables::StateView;
use tokio::time::{Instant, sleep};

use super::search::{Reach, reach};
use super::{Sealer, THROTTLE};
use crate::gateway::Locator;

/// The number of files and blocks that one step looks at. A step runs on Raft's thread.
const STEP: u64 = 256;

/// A file with more blocks than this is sealed block by block, because one step would take too long.
const MAX_BLOCKS: u64 = 4096;

/// The maximum number of ways to choose between the differing replicas of one file.
const MAX_CHOICES: usize = 1024;

/// The number of blocks whose DataServers are asked at once.
const AT_ONCE: usize = 64;

/// Where the walk over all files goes on.
enum Cursor {
    /// In the current tree, after this path.
    Present(CleanPath),
    Past(Position),
}

/// A file that has a checksum, and blocks without one.
struct File {
    crc32c: u32,
    /// All its blocks. Only those that are not sealed, and whose DataServers can be asked, have locations.
    blocks: Vec<Block>,
}

/// The files that one step has found.
struct Step<'s, 'v> {
    view: &'s StateView<'v>,
    locator: Locator<'s, 'v>,
    files: Vec<File>,
    work: u64,
}

impl Step<'_, '_> {
    fn add(&mut self, file: &Entry) -> Result<(), StorageError> {
        self.work += 1;
        let count: u64 = file.pieces().iter().map(|piece| piece.count).sum();
        let crc32c = match &file.kind {
            EntryKind::File { checksums, .. } if count <= MAX_BLOCKS => checksums.crc32c,
            _ => None,
        };
        let Some(crc32c) = crc32c else { return Ok(()) };
        self.work += count;
        let (mut blocks, mut checksums) = (Vec::new(), ChecksumReader::default());
        for used in runs_of_file(self.view, file)? {
            for id in used.run.blocks() {
                let (size, sealed) = (used.bytes_of(id), checksums.of(self.view, id)?);
                let bare = Block {
                    id: id.0,
                    size,
                    crc32c: sealed,
                    ..Block::default()
                };
                blocks.push(match sealed {
                    Some(_) => bare,
                    None if id.is_patched() => return Ok(()),
                    None => match reach(self.view, &mut self.locator, &used, id)? {
                        Reach::All => self.locator.with_shards(&used, id)?,
                        Reach::NotNow => bare,
                        Reach::OnlyOld => return Ok(()),
                    },
                });
            }
        }
        let size: u64 = blocks.iter().map(|block| block.size).sum();
        if size == file.size && blocks.iter().any(|block| block.crc32c.is_none()) {
            self.files.push(File { crc32c, blocks });
        }
        Ok(())
    }
}

/// Returns the next files from `cursor` on, and where to go on.
fn next_files(
    view: &StateView<'_>,
    tickets: &TicketOffice,
    cursor: &Cursor,
) -> Result<(Vec<File>, Option<Cursor>), StorageError> {
    let locator = Locator::new(view).with_tickets(tickets, &[Operation::Read]);
    let mut step = Step {
        view,
        locator,
        files: Vec::new(),
        work: 0,
    };
    let next = match cursor {
        Cursor::Present(after) => {
            let (after, mut last) = (Vec::from_iter(after.names()), CleanPath::root());
            let has_ended =
                view.for_each_file_after(InodeId::ROOT, &CleanPath::root(), &after, &mut |path, file| {
                    step.add(file)?;
                    last = path.clone();
                    Ok(step.work < STEP)
                })?;
            Some(if has_ended {
                Cursor::Past(Position::before(InodeId::ROOT))
            } else {
                Cursor::Present(last)
            })
        }
        Cursor::Past(position) => {
            let mut walk = Walk::new(view, position.clone())?.with_history();
            while step.work < STEP && walk.position().is_some() {
                match walk.step()? {
                    Some(kept) => step.add(&kept.entry)?,
                    None => step.work += 1,
                }
            }
            walk.position().cloned().map(Cursor::Past)
        }
    };
    Ok((step.files, next))
}

/// Chooses one of the `stated` checksums for each block, so that they combine into `of_file`. Each element has the
/// block's size, too. Returns `None` if no choice fits, or if there are too many.
fn choose(stated: &[(u64, BTreeSet<u32>)], of_file: u32) -> Option<Vec<u32>> {
    let count = stated
        .iter()
        .try_fold(1_usize, |count, (_, values)| count.checked_mul(values.len()));
    let mut choices = (0..count.filter(|count| *count <= MAX_CHOICES)?).filter_map(|mut number| {
        let digits = stated.iter().map(|(_, values)| {
            let digit = number % values.len();
            number /= values.len();
            values.iter().nth(digit).copied()
        });
        digits.collect::<Option<Vec<u32>>>()
    });
    choices.find(|choice| {
        let blocks = choice.iter().zip(stated);
        blocks.fold(0, |before, (next, (size, _))| combined(before, *next, *size)) == of_file
    })
}

impl Sealer {
    /// Seals the blocks of all files that have a checksum. Returns the blocks of such files that it could not seal, and
    /// that agreement alone must therefore not seal either.
    pub(super) async fn seal_files(&self) -> Result<BTreeSet<u64>, StorageError> {
        let (mut held, mut cursor) = (BTreeSet::new(), Some(Cursor::Present(CleanPath::root())));
        while let Some(from) = cursor {
            let began = Instant::now();
            let (files, next) = self.state.read(|view| next_files(view, &self.tickets, &from))?;
            cursor = next;
            let (mut found, mut unsealed) = (Vec::new(), Vec::new());
            for file in &files {
                let checksums = self.checksums_of(file).await;
                let blocks = file
                    .blocks
                    .iter()
                    .enumerate()
                    .filter(|(_, block)| block.crc32c.is_none());
                for (index, block) in blocks {
                    match &checksums {
                        Some(checksums) => found.push((block.id, checksums[index])),
                        None => unsealed.push(block.id),
                    }
                }
            }
            if !self.record(&found).await {
                held.extend(found.iter().map(|(block, _)| *block));
            }
            held.extend(unsealed);
            sleep(THROTTLE * began.elapsed()).await;
        }
        Ok(held)
    }

    /// Returns the writer's checksum of each block of `file`, if they can be found.
    async fn checksums_of(&self, file: &File) -> Option<Vec<u32>> {
        if file.blocks.len() == 1 {
            return Some(vec![file.crc32c]);
        }
        let asked = Vec::from_iter(file.blocks.iter().map(async |block| {
            let stated = match block.crc32c {
                Some(sealed) => [sealed].into(),
                None => self.files.stated_checksums(block).await?,
            };
            (!stated.is_empty()).then_some((block.size, stated))
        }));
        let stated: Vec<_> = stream::iter(asked).buffered(AT_ONCE).collect().await;
        let chosen = choose(&stated.into_iter().collect::<Option<Vec<_>>>()?, file.crc32c);
        if chosen.is_none() && self.differences.is_due() {
            let first = file.blocks[0].id;
            log::error!("the file with block {first} does not match its checksum: run `minfs fsck --deep`");
        }
        chosen
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_checksum_of_the_file_chooses_between_replicas() {
        let [a, b, of_file] = [&b"abc"[..], b"de", b"abcde"].map(crc32c::crc32c);
        let stated = |first: &[u32], second: &[u32]| {
            [(3, first), (2, second)]
                .map(|(size, values)| (size, BTreeSet::from_iter(values.iter().copied())))
        };
        assert_eq!(choose(&stated(&[a], &[b]), of_file), Some(vec![a, b]));
        assert_eq!(
            choose(&stated(&[1, a, u32::MAX], &[2, b]), of_file),
            Some(vec![a, b])
        );
        assert_eq!(choose(&stated(&[a], &[b ^ 1]), of_file), None);
        assert_eq!(choose(&vec![(1, [1, 2].into()); 100], of_file), None);
    }
}
