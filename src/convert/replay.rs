//! Holds a state of format 3 in memory, and applies the commands of the old Raft log to it.
//!
//! Invariant: each command allocates the same inode and block numbers, and is refused in the same cases, as in revision
//! 7fa99fd, because later commands refer to these numbers. The function for a command returns `None` to refuse it, and
//! does so before changing anything.
//!
//! Directory sizes are not tracked here, because `export` computes them. The block runs of deleted files stay in
//! `runs`, and `export` turns every unused run into garbage.

use std::collections::{BTreeMap, BTreeSet, HashSet, VecDeque};

use minfs_proto::raft::{BlockRun, DataServerStatus};

use super::messages::{
    Allocate, Command, Counters, Entry, Finalize, Garbage, MoveReplica, Moved, Op, OpenWrite, Run, Server,
};

/// How long request ids are remembered to detect retries, in milliseconds. `REMEMBER_MAX` limits how many ids are
/// remembered.
const REMEMBER_MS: i64 = 10 * 60 * 1000;
const REMEMBER_MAX: usize = 200_000;

/// A directory's inode, and a name in it.
pub type EntryKey = (u64, String);

pub const ROOT: EntryKey = (0, String::new());

#[derive(Default)]
pub struct State {
    pub entries: BTreeMap<EntryKey, Entry>,
    /// The block runs, keyed by their first block number.
    pub runs: BTreeMap<u64, Run>,
    pub garbage: BTreeMap<u64, Garbage>,
    pub moved: BTreeMap<u64, Moved>,
    pub servers: BTreeMap<u32, Server>,
    pub counters: Counters,
    requests: HashSet<Vec<u8>>,
    /// The ids in `requests` with their times, oldest first.
    request_order: VecDeque<(Vec<u8>, i64)>,
}

/// The result of looking up a path whose parent directory exists. `entry` is `None` if the last component does not
/// exist.
struct ResolvedPath {
    /// The key of the parent directory's own entry.
    above: EntryKey,
    place: EntryKey,
    entry: Option<Entry>,
}

impl State {
    /// Returns a state that contains only the root directory.
    pub fn new() -> State {
        let root = Entry {
            inode: 1,
            directory: true,
            ..Entry::default()
        };
        State {
            entries: [(ROOT, root)].into(),
            counters: Counters {
                next_inode: 2,
                next_block: 1,
                next_server: 1,
            },
            ..State::default()
        }
    }

    pub fn remember(&mut self, id: Vec<u8>, time_ms: i64) {
        self.requests.insert(id.clone());
        self.request_order.push_back((id, time_ms));
    }

    /// Applies a command, unless its request id shows that it was applied before.
    pub fn apply(&mut self, command: Command) {
        let Command {
            time_ms,
            request_id,
            op,
        } = command;
        if self.requests.contains(&request_id) {
            return;
        }
        op.and_then(|op| self.perform(op, time_ms));
        if request_id.is_empty() {
            return;
        }
        self.remember(request_id, time_ms);
        for _ in 0..2 {
            let (oldest, since_ms) = &self.request_order[0];
            if self.request_order.len() > REMEMBER_MAX || time_ms.saturating_sub(*since_ms) >= REMEMBER_MS {
                self.requests.remove(oldest);
                self.request_order.pop_front();
            }
        }
    }

    fn perform(&mut self, op: Op, now: i64) -> Option<()> {
        match op {
            Op::Create(create) => {
                let found = self.find(&create.path).filter(|found| found.entry.is_none())?;
                let entry = Entry {
                    inode: self.draw_inode(),
                    directory: create.directory,
                    ..Entry::default()
                };
                self.put(found, entry, now);
            }
            Op::Delete(delete) => {
                let ResolvedPath { above, place, entry } = self.find(&delete.path)?;
                let inode = entry?.inode;
                if !delete.recursive && self.children(inode).next().is_some() {
                    return None;
                }
                self.entries.remove(&place);
                self.touch(&above, now);
            }
            Op::Allocate(allocate) => self.allocate(allocate, now)?,
            Op::Finalize(finalize) => self.finalize(finalize, now)?,
            Op::AbandonWrites(runs) => runs.blocks.into_iter().for_each(|first| self.abandon(first)),
            Op::MoveReplica(change) => self.move_replica(&change)?,
            Op::RegisterDataServer(server) => self.register(server)?,
            Op::SetDataServerStatus(set) => self.servers.get_mut(&set.server)?.status = set.status,
            Op::ReleaseGarbage(runs) => runs
                .blocks
                .iter()
                .for_each(|first| drop(self.garbage.remove(first))),
            // These commands only mark the blocks of deleted files and orphan blocks as garbage. They can be skipped,
            // because the new cluster finds that garbage again.
            Op::Reclaim(()) | Op::Condemn(()) => {}
        }
        Some(())
    }

    pub fn children(&self, directory: u64) -> impl Iterator<Item = (&EntryKey, &Entry)> {
        let from = self.entries.range((directory, String::new())..);
        from.take_while(move |((parent, _), _)| *parent == directory)
    }

    /// Looks up a path from the log, which is already normalized. Returns `None` for the root, or if the parent
    /// directory does not exist.
    fn find(&self, path: &str) -> Option<ResolvedPath> {
        let mut above = None;
        let mut place = ROOT;
        for name in path.split('/').filter(|name| !name.is_empty()) {
            let directory = self.entries.get(&place).filter(|entry| entry.directory)?;
            above = Some(std::mem::replace(&mut place, (directory.inode, name.to_owned())));
        }
        let entry = self.entries.get(&place).cloned();
        Some(ResolvedPath {
            above: above?,
            place,
            entry,
        })
    }

    /// Looks up a path like `find`, but returns `None` if the path is a directory.
    fn find_file(&self, path: &str) -> Option<ResolvedPath> {
        self.find(path)
            .filter(|found| found.entry.as_ref().is_none_or(|entry| !entry.directory))
    }

    fn draw_inode(&mut self) -> u64 {
        self.counters.next_inode += 1;
        self.counters.next_inode - 1
    }

    fn touch(&mut self, place: &EntryKey, now: i64) {
        if let Some(entry) = self.entries.get_mut(place) {
            entry.mtime_ms = now;
        }
    }

    fn put(&mut self, found: ResolvedPath, entry: Entry, now: i64) {
        self.entries.insert(
            found.place,
            Entry {
                mtime_ms: now,
                ..entry
            },
        );
        self.touch(&found.above, now);
    }

    /// Allocates blocks for a write. A plain write truncates the file immediately. A staged write gets a new inode,
    /// which stays outside the tree until it is finalized.
    fn allocate(&mut self, allocate: Allocate, now: i64) -> Option<()> {
        let Allocate {
            path,
            size,
            plan,
            staged,
        } = allocate;
        let plan = plan.filter(|plan| {
            let distinct = plan.servers.iter().collect::<BTreeSet<_>>().len();
            size > 0
                && plan.block_size > 0
                && distinct == plan.servers.len()
                && (1..=distinct).contains(&(plan.replication as usize))
        })?;
        let found = self.find_file(&path)?;
        let first = self.counters.next_block;
        let count = size.div_ceil(plan.block_size);
        self.counters.next_block = first.checked_add(count).filter(|next| *next < 1 << 63)?;
        let inode = match &found.entry {
            Some(entry) if !staged => entry.inode,
            Some(_) | None => self.draw_inode(),
        };
        let (parent, name) = found.place.clone();
        if !staged {
            self.put(
                found,
                Entry {
                    inode,
                    blocks: first,
                    ..Entry::default()
                },
                now,
            );
        }
        let run = BlockRun {
            scheme: 0,
            first,
            count,
            block_size: plan.block_size,
            replication: plan.replication,
            servers: plan.servers,
        };
        let open = Some(OpenWrite { parent, name, staged });
        self.runs.insert(
            first,
            Run {
                inode,
                run: Some(run),
                open,
                written_ms: 0,
            },
        );
        Some(())
    }

    fn finalize(&mut self, finalize: Finalize, now: i64) -> Option<()> {
        let Finalize {
            path,
            inode,
            size,
            md5,
            staged_block,
        } = finalize;
        let found = self.find_file(&path)?;
        let first = match staged_block {
            0 => found.entry.as_ref().filter(|entry| entry.inode == inode)?.blocks,
            first => {
                let open = self
                    .runs
                    .get(&first)
                    .filter(|run| run.inode == inode)?
                    .open
                    .as_ref()?;
                (open.staged && (open.parent, &open.name) == (found.place.0, &found.place.1))
                    .then_some(first)?
            }
        };
        let mut blocks = 0;
        if size > 0 {
            let owned = self.runs.get_mut(&first)?;
            let run = owned.run.as_mut()?;
            let needed = size.div_ceil(run.block_size.max(1));
            if needed > run.count {
                return None;
            }
            if needed < run.count {
                let mut rest = BlockRun {
                    first: first + needed,
                    count: run.count - needed,
                    ..run.clone()
                };
                rest.servers
                    .rotate_left(needed.checked_rem(run.servers.len() as u64)? as usize);
                self.garbage.insert(rest.first, Garbage { run: Some(rest) });
            }
            run.count = needed;
            (owned.open, owned.written_ms, blocks) = (None, now, first);
        } else {
            self.abandon(first);
        }
        self.put(
            found,
            Entry {
                inode,
                size,
                md5,
                blocks,
                ..Entry::default()
            },
            now,
        );
        Some(())
    }

    /// Abandons an unfinished write, and turns its block run into garbage. A file that refers to that run is left
    /// without blocks.
    fn abandon(&mut self, first: u64) {
        if self.runs.get(&first).is_some_and(|run| run.open.is_some()) {
            let run = self.runs.remove(&first).and_then(|owned| owned.run);
            self.garbage.insert(first, Garbage { run });
        }
    }

    fn move_replica(&mut self, change: &MoveReplica) -> Option<()> {
        let MoveReplica { block, from, to } = *change;
        let run = self.runs.range(..=block).next_back()?.1.run.as_ref()?;
        let offset = block
            .checked_sub(run.first)
            .filter(|offset| *offset < run.count)?;
        let placed = || {
            let servers = run
                .servers
                .iter()
                .cycle()
                .skip(offset.checked_rem(run.servers.len() as u64)? as usize);
            Some(servers.take(run.replication as usize).copied().collect())
        };
        let mut servers: Vec<u32> = self
            .moved
            .get(&block)
            .map(|moved| moved.servers.clone())
            .or_else(placed)?;
        if !self.servers.contains_key(&to) || servers.contains(&to) {
            return None;
        }
        *servers.iter_mut().find(|server| **server == from)? = to;
        self.moved.insert(block, Moved { servers });
        Some(())
    }

    fn register(&mut self, server: Server) -> Option<()> {
        if server.id.is_empty() || server.addr.is_empty() {
            return None;
        }
        let mut number = self.counters.next_server;
        for (known, other) in &mut self.servers {
            if other.id == server.id {
                number = *known;
            } else if other.addr == server.addr {
                other.status = DataServerStatus::Down.into();
            }
        }
        self.counters.next_server = self.counters.next_server.max(number + 1);
        self.servers.insert(number, server);
        Some(())
    }
}
