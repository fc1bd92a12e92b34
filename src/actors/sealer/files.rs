//! Seals blocks by the checksums of their files.
//!
//! Agreement between replicas proves little: a repair may have copied a wrong replica. A file's blocks must add up to
//! the writer's checksum of the file, and that also decides between replicas that differ.
//!
//! Release 0.6.0 has recorded a CRC-32C for most files, and comparing with it reads no content. Old clients record only
//! an MD5. Their files are read only if a block is disputed, or if a DataServer is away that may have other replicas.

use std::collections::BTreeSet;

use futures::future::join_all;
use minfs_client::files::{Arbiter, FileChecksum};
use minfs_proto::ids::{BlockId, InodeId, ServerId};
use minfs_proto::path::CleanPath;
use minfs_proto::v1::Block;
use minfs_security::callers::tickets::Operation;
use minfs_state::domain::blocks::checksums::ChecksumReader;
use minfs_state::domain::history::kept_files::{Position, Walk};
use minfs_state::domain::state::{Entry, EntryKind, Seal};
use minfs_state::domain::tables::ReadTables;
use minfs_state::storage::StorageError;
use minfs_state::storage::tables::StateView;

use super::search::{Reachable, may_be_sealed, reachable};
use super::{Pace, Sealer, attendance, is_away};
use crate::data_servers::messages::DataServerReports;
use crate::gateway::Locator;

/// The number of files and blocks that one step looks at. A step runs on Raft's thread.
const STEP: usize = 256;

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
    checksum: FileChecksum,
    size: u64,
    blocks: Vec<u64>,
    unsealed: Vec<u64>,
}

/// What the checksum of a file says about its unsealed blocks.
enum Verdict {
    /// These are their checksums. The `suspects` may have wrong replicas.
    Matches {
        checksums: Vec<(u64, u32)>,
        suspects: Vec<Block>,
    },
    /// No choice of the reachable replicas is the file's content.
    Differs,
    /// No running DataServer has one of the blocks.
    Incomplete,
    /// The file was deleted, or its blocks can still change.
    NotComparable,
}

/// The result of a walk over all files.
#[derive(Default)]
pub(super) struct Walked {
    /// The blocks that the checksums of their files have not confirmed, and that agreement alone must not seal either.
    pub held: BTreeSet<u64>,
    /// Whether a request has failed or a DataServer was missed, so that another walk may seal more blocks even if
    /// nothing changes.
    pub is_interrupted: bool,
}

/// The files that one step has found.
struct Step<'s, 'v> {
    view: &'s StateView<'v>,
    /// Whether files with only an MD5 are compared even if none of their blocks is disputed.
    reads_all: bool,
    files: Vec<File>,
    work: usize,
}

impl Step<'_, '_> {
    fn add(&mut self, file: &Entry) -> Result<(), StorageError> {
        self.work += 1;
        let EntryKind::File {
            checksums, pieces, ..
        } = &file.kind
        else {
            return Ok(());
        };
        let checksum = match checksums.crc32c {
            Some(crc32c) => FileChecksum::Crc32c(crc32c),
            None if checksums.md5.is_empty() => return Ok(()),
            None => FileChecksum::Md5(checksums.md5.clone()),
        };
        if pieces.iter().any(|piece| piece.first.is_patched()) {
            return Ok(());
        }
        let blocks = Vec::from_iter(pieces.iter().flat_map(|piece| piece.blocks()));
        self.work += blocks.len();
        let mut is_wanted = self.reads_all || checksums.crc32c.is_some();
        let mut unsealed = Vec::new();
        let mut seals = ChecksumReader::default();
        for &block in &blocks {
            let seal = seals.seal_of(self.view, BlockId(block))?;
            is_wanted |= seal == Seal::Disputed;
            unsealed.extend(seal.crc32c().is_none().then_some(block));
        }
        if is_wanted && !unsealed.is_empty() {
            self.files.push(File {
                checksum,
                size: file.size,
                blocks,
                unsealed,
            });
        }
        Ok(())
    }
}

/// Returns the next files from `cursor` on, and where to go on.
fn next_files(
    view: &StateView<'_>,
    reads_all: bool,
    cursor: &Cursor,
) -> Result<(Vec<File>, Option<Cursor>), StorageError> {
    let mut step = Step {
        view,
        reads_all,
        files: Vec::new(),
        work: 0,
    };
    let next = match cursor {
        Cursor::Present(after) => {
            let after = Vec::from_iter(after.names());
            let mut last = CleanPath::root();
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

impl Sealer {
    /// Seals the blocks of all files that match their checksums. `expected` is the [`attendance`] that the caller has seen.
    pub(super) async fn seal_files(&self, expected: &[(ServerId, bool)]) -> Result<Walked, StorageError> {
        let mut walked = Walked::default();
        let mut cursor = Some(Cursor::Present(CleanPath::root()));
        let mut pace = Pace::new();
        while let Some(from) = cursor {
            let reports = self.reports().await;
            // The caller would not notice a DataServer that is silent only during the walk.
            walked.is_interrupted |= attendance(&reports) != expected;
            let (files, next) = self
                .state
                .read(|view| next_files(view, reports.listed().any(is_away), &from))?;
            cursor = next;
            let mut found = Vec::new();
            let mut to_recheck = Vec::new();
            for file in files {
                match self.compare(&file, &reports, &mut pace, &mut walked).await? {
                    Verdict::Matches { checksums, suspects } => {
                        found.extend(checksums);
                        to_recheck.extend(suspects);
                    }
                    Verdict::Differs => {
                        if self.differences.is_due() {
                            let first = file.blocks[0];
                            log::error!(
                                "the file with block {first} does not match its checksum: run `minfs fsck --deep`"
                            );
                        }
                        // An old client may send any text as the MD5, and must still be able to read its file.
                        if matches!(file.checksum, FileChecksum::Crc32c(_)) {
                            walked.is_interrupted |= !self.dispute(&file.unsealed).await;
                        }
                        walked.held.extend(file.unsealed);
                    }
                    Verdict::Incomplete => walked.held.extend(file.unsealed),
                    Verdict::NotComparable => {}
                }
            }
            if !self.record(&found, to_recheck).await {
                walked.held.extend(found.iter().map(|(block, _)| *block));
                walked.is_interrupted = true;
            }
            pace.rest().await;
        }
        Ok(walked)
    }

    /// Locates `blocks`. Returns `None` unless the content of all of them is final.
    fn locate(
        &self,
        blocks: &[u64],
        reports: &DataServerReports,
    ) -> Result<Option<Vec<Reachable>>, StorageError> {
        self.state.read(|view| {
            let mut locator = Locator::new(view).with_tickets(&self.tickets, &[Operation::Read]);
            let mut located = Vec::new();
            for block in blocks.iter().copied().map(BlockId) {
                match view.run_of(block)? {
                    Some(used) if may_be_sealed(view, block)? => {
                        located.push(reachable(view, &mut locator, reports, &used, block)?)
                    }
                    Some(_) | None => return Ok(None),
                }
            }
            Ok(Some(located))
        })
    }

    /// Compares the replicas of `file` with its checksum.
    async fn compare(
        &self,
        file: &File,
        reports: &DataServerReports,
        pace: &mut Pace,
        walked: &mut Walked,
    ) -> Result<Verdict, StorageError> {
        let mut arbiter = Arbiter::new(&self.files, file.checksum.clone());
        let mut suspects = Vec::new();
        let mut size = 0;
        for blocks in file.blocks.chunks(AT_ONCE) {
            let Some(located) = self.locate(blocks, reports)? else {
                return Ok(Verdict::NotComparable);
            };
            let stated = join_all(located.iter().map(|it| self.statements(&it.block))).await;
            for (Reachable { block, .. }, stated) in located.into_iter().zip(stated) {
                size += block.size;
                walked.is_interrupted |= stated.is_interrupted;
                suspects.extend((stated.values().len() > 1).then(|| block.clone()));
                arbiter = match arbiter.add(block, stated).await {
                    Ok(arbiter) => arbiter,
                    Err(error) => {
                        walked.is_interrupted |= error.may_pass();
                        return Ok(Verdict::Incomplete);
                    }
                };
            }
            pace.rest().await;
        }
        Ok(match arbiter.finish() {
            Some(checksums) => Verdict::Matches { checksums, suspects },
            None if size == file.size => Verdict::Differs,
            None => Verdict::NotComparable,
        })
    }
}
