//! Writes a state of format 3 in the oldest format that a current MetaServer can read. The first leader then upgrades
//! the format.
//!
//! Files keep their inodes, times, checksums and blocks. Their history begins at the conversion. Writes that were not
//! finalized are abandoned.

use std::io;

use minfs_proto::ids::{BlockId, InodeId, ServerId};
use minfs_proto::raft as pb;

use super::log::LogId;
use super::messages as old;
use super::replay::{ROOT, State};
use crate::domain::state::{
    ALL_OWN, Attributes, BlockRun, Checksums, Counters, DataServer, Directory, Entry, EntryKind, Garbage,
    GarbageReason, Origin, Piece, ServerMode, Stamp, Totals, UsedRun, WriteState,
};
use crate::domain::tables::Tables;
use crate::encoding::{run_from_proto, status_from_proto};
use crate::storage::tables::StateTxn;
use crate::storage::{Storage, StorageError};

type Result<T> = std::result::Result<T, StorageError>;

/// Fills a new `storage`, as if the log entries up to `last` had been applied to it.
pub fn write(mut state: State, last: LogId, now_ms: i64, storage: &mut Storage) -> io::Result<()> {
    let leader = Some(pb::LeaderId {
        term: last.term,
        node: last.node,
    });
    let stamp = Stamp::default().next(now_ms);
    let filled = storage.fill(
        &pb::LogId {
            leader,
            index: last.index,
        },
        |txn| {
            write_tree(txn, &mut state, stamp)?;
            write_garbage(txn, &mut state, now_ms)?;
            for (number, server) in state.servers {
                txn.put_server(&DataServer {
                    server: ServerId(number),
                    status: status_from_proto(server.status)
                        .map_err(|error| StorageError::Corrupt(error.to_string()))?,
                    id: server.id,
                    addr: server.addr,
                    own_from: ALL_OWN,
                    zone: String::new(),
                    assembles: false,
                    assembles_wide: false,
                    encryption: None,
                    mode: ServerMode::Normal,
                })?;
            }
            let old::Counters {
                next_inode,
                next_block,
                next_server,
            } = state.counters;
            txn.put_counters(Counters {
                next_inode,
                next_block,
                next_server,
                last_stamp: stamp,
                ..Counters::default()
            })
        },
    );
    Ok(filled?)
}

/// Writes all entries that are reachable from the root directory, and removes the block runs of those files from
/// `state`.
fn write_tree(txn: &mut StateTxn<'_>, state: &mut State, stamp: Stamp) -> Result<()> {
    let root = Directory::new(InodeId::NONE, "", state.entries[&ROOT].mtime_ms);
    // The third element is the index of the parent in this list. A parent always comes before its subdirectories.
    let mut directories = vec![(InodeId::ROOT, root, 0)];
    let mut at = 0;
    while let Some(&(parent, ..)) = directories.get(at) {
        let children = state
            .children(parent.0)
            .map(|((_, name), entry)| (name.clone(), entry.clone()));
        for (name, old) in children.collect::<Vec<_>>() {
            let inode = InodeId(old.inode);
            let size = if old.directory { 0 } else { old.size };
            let kind = if old.directory {
                directories.push((inode, Directory::new(parent, &name, old.mtime_ms), at));
                EntryKind::Directory
            } else {
                EntryKind::File {
                    pieces: write_content(txn, state, &old)?,
                    checksums: Checksums {
                        md5: old.md5,
                        crc32c: None,
                    },
                    uneven: false,
                    open: Vec::new(),
                }
            };
            let attributes = Attributes::new_for(&kind);
            let origin = Origin::default();
            txn.put_entry(
                parent,
                &name,
                &Entry {
                    inode,
                    since: stamp,
                    mtime_ms: old.mtime_ms,
                    size,
                    attributes,
                    kind,
                    origin,
                },
            )?;
            let totals = &mut directories[at].1.totals;
            *totals = totals.plus(Totals {
                bytes: size,
                files: 1,
            });
        }
        at += 1;
    }
    while let Some((inode, directory, above)) = directories.pop() {
        if let Some((_, above, _)) = directories.get_mut(above) {
            above.totals = above.totals.plus(directory.totals);
        }
        txn.put_directory(inode, &directory)?;
    }
    Ok(())
}

fn write_content(txn: &mut StateTxn<'_>, state: &mut State, file: &old::Entry) -> Result<Vec<Piece>> {
    if file.size == 0 {
        return Ok(Vec::new());
    }
    let owned = state.runs.remove(&file.blocks).unwrap_or_default();
    let mut run = write_moved(txn, state, owned.run)?;
    run.block_size = cut_by(file.size, run.count).unwrap_or(run.block_size);
    if run.block_size == 0 || run.count != file.size.div_ceil(run.block_size) {
        return Err(StorageError::Corrupt(format!(
            "the blocks of inode {} do not fit its size",
            file.inode
        )));
    }
    let piece = Piece {
        first: run.first,
        count: run.count,
    };
    let write = WriteState::Written {
        at_ms: owned.written_ms,
        size: file.size,
        references: 1,
    };
    txn.put_run(&UsedRun { run, write })?;
    Ok(vec![piece])
}

/// Infers the block size of a file with several blocks. Clients of format 3 did not know `scheduler.block_size`; they
/// used the power of two that gives this number of blocks. At most one power of two fits.
fn cut_by(size: u64, blocks: u64) -> Option<u64> {
    let mut powers = (0..u64::BITS).map(|shift| 1 << shift);
    powers.find(|block_size| blocks > 1 && size.div_ceil(*block_size) == blocks)
}

/// Marks block runs for deletion in the new state: the runs that were already garbage in format 3, and the runs that no
/// file uses.
fn write_garbage(txn: &mut StateTxn<'_>, state: &mut State, since_ms: i64) -> Result<()> {
    let garbage = std::mem::take(&mut state.garbage)
        .into_values()
        .map(|garbage| (garbage.run, GarbageReason::Expired));
    let unused = std::mem::take(&mut state.runs)
        .into_values()
        .map(|owned| match owned.open {
            Some(_) => (owned.run, GarbageReason::Abandoned),
            None => (owned.run, GarbageReason::Expired),
        });
    for (run, reason) in garbage.chain(unused) {
        let run = write_moved(txn, state, run)?;
        txn.put_garbage(&Garbage {
            run,
            reason,
            since_ms,
            was_inline: false,
        })?;
    }
    Ok(())
}

/// Decodes and returns a block run. For each of its blocks whose replicas were moved, also writes the list of
/// DataServers that hold the block.
fn write_moved(txn: &mut StateTxn<'_>, state: &State, run: Option<pb::BlockRun>) -> Result<BlockRun> {
    let run = run.ok_or_else(|| StorageError::Corrupt("the record of some blocks is missing".to_owned()))?;
    let run = run_from_proto(run).map_err(|error| StorageError::Corrupt(error.to_string()))?;
    for (block, moved) in state.moved.range(run.first.0..run.first.0 + run.count) {
        let servers: Vec<_> = moved.servers.iter().copied().map(ServerId).collect();
        txn.put_moved(BlockId(*block), &servers)?;
    }
    Ok(run)
}
