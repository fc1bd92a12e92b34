//! The changes of the test MetaServers' tree. The rules are those of the real servers, as far as clients notice.

use minfs_proto::refusals;
use minfs_proto::v1::operation::Operation;
use minfs_proto::v1::operation_result::Result as Outcome;
use minfs_proto::v1::*;
use tonic::Status;

use super::state::{Entry, MTIME, State, Write};

impl State {
    pub(crate) fn perform(&mut self, operation: &Operation, caller: &str) -> Result<Outcome, Status> {
        self.next_change();
        match operation {
            Operation::Create(create) => self.create(create),
            Operation::Delete(delete) => self.delete(delete, caller),
            Operation::Rename(rename) => self.rename(rename, caller),
            Operation::SetAttributes(set) => {
                let (path, _) = self.find(&target(&set.target)?, 0, true)?;
                let old = self.remove_one(&path, Change::Modified, caller);
                let mut new = old.clone();
                change_attributes(&mut new.node, set.attributes.as_ref());
                self.insert_again(&path, new);
                Ok(Outcome::Done(Done {}))
            }
            Operation::SetRules(set) => {
                let (path, _) = self.find(&target(&set.target)?, 0, true)?;
                let node = &mut self.entries.get_mut(&path).unwrap().node;
                node.quota = set.quota.or(node.quota);
                node.keeps_versions = set.keeps_versions.unwrap_or(node.keeps_versions);
                Ok(Outcome::Done(Done {}))
            }
            Operation::SetReplicas(set) => match self.find(&target(&set.target)?, 0, true)? {
                (path, entry) if entry.node.kind() == Kind::Directory => {
                    Err(refusals::is_a_directory(path).into())
                }
                _ => Ok(Outcome::Done(Done {})),
            },
            Operation::Copy(copy) => self.copy(copy, caller),
            Operation::Restore(restore) => self.restore(restore, caller),
            Operation::CreateSnapshot(create) => {
                if self.snapshots.contains_key(&create.name) {
                    return Err(Status::already_exists(format!("already exists: {}", create.name)));
                }
                let at = if create.at == 0 {
                    self.last_change
                } else {
                    create.at
                };
                self.snapshots.insert(create.name.clone(), at);
                Ok(Outcome::SnapshotCreated(SnapshotCreated { at }))
            }
            Operation::DeleteSnapshot(delete) => match self.snapshots.remove(&delete.name) {
                Some(_) => Ok(Outcome::Done(Done {})),
                None => Err(Status::not_found(format!("no snapshot {}", delete.name))),
            },
            Operation::Allocate(allocate) => self.allocate(allocate),
            Operation::Finalize(finalize) => self.finalize(finalize, caller),
            Operation::Put(put) => self.put(put, caller),
            Operation::Compose(compose) => self.compose(compose, caller),
            Operation::Require(require) => match self.find(&target(&require.target)?, 0, true)? {
                (_, entry) if entry.node.version == require.version => Ok(Outcome::Done(Done {})),
                (path, _) => Err(Status::failed_precondition(format!(
                    "changed since the required version: {path}"
                ))),
            },
            Operation::ForgetChange(_)
            | Operation::Abandon(_)
            | Operation::MoveInside(_)
            | Operation::DeleteObject(_)
            | Operation::DeleteVersion(_) => {
                Err(Status::unimplemented("only real servers know this operation"))
            }
            Operation::DeleteForever(delete) => {
                let path = self.real_path(&target(&delete.target)?, 0, false)?;
                if self.entries.contains_key(&path) {
                    self.remove(&path, Change::Deleted, caller);
                }
                let below = format!("{path}/");
                let before = self.past.len();
                self.past
                    .retain(|name, _| *name != path && !name.starts_with(&below));
                match before == self.past.len() {
                    true => Err(Status::not_found(format!("not found: {path}"))),
                    false => Ok(Outcome::Done(Done {})),
                }
            }
        }
    }

    fn create(&mut self, create: &Create) -> Result<Outcome, Status> {
        let path = self.real_path(&target(&create.target)?, 0, false)?;
        let mut entry = self.new_entry(create.kind());
        entry.node.link_to.clone_from(&create.link_to);
        change_attributes(&mut entry.node, create.attributes.as_ref());
        let inode = entry.node.inode;
        self.insert(&path, entry)?;
        Ok(Outcome::Created(Created { inode }))
    }

    fn delete(&mut self, delete: &Delete, caller: &str) -> Result<Outcome, Status> {
        let (path, _) = self.find(&target(&delete.target)?, 0, false)?;
        if path == "/" {
            return Err(Status::invalid_argument("the root cannot be deleted: /"));
        }
        if !delete.recursive && !self.below(&path).is_empty() {
            return Err(refusals::not_empty(path).into());
        }
        self.remove(&path, Change::Deleted, caller);
        Ok(Outcome::Done(Done {}))
    }

    fn rename(&mut self, rename: &Rename, caller: &str) -> Result<Outcome, Status> {
        let (from, source) = self.find(&target(&rename.from)?, 0, false)?;
        let to = self.real_path(&target(&rename.to)?, 0, false)?;
        if from == to {
            return Ok(Outcome::Done(Done {}));
        }
        if to.starts_with(&format!("{from}/")) {
            return Err(refusals::moved_into_itself(from, to).into());
        }
        self.check_parent(&to)?;
        let replaced = self.entries.get(&to).map(|entry| entry.node.kind());
        let is_directory = |kind| kind == Kind::Directory;
        match (replaced, rename.replace()) {
            (None, Replace::Exchange) => return Err(Status::not_found(format!("not found: {to}"))),
            (None, Replace::No | Replace::Yes) | (Some(_), Replace::Exchange) => (),
            (Some(_), Replace::No) => return Err(Status::already_exists(format!("already exists: {to}"))),
            (Some(old), Replace::Yes) => match (is_directory(source.node.kind()), is_directory(old)) {
                (true, false) => return Err(refusals::not_a_directory(to).into()),
                (false, true) => return Err(refusals::is_a_directory(to).into()),
                (true, true) if !self.below(&to).is_empty() => return Err(refusals::not_empty(to).into()),
                (true, true) | (false, false) => (),
            },
        }
        let moved = self.remove(&from, Change::Renamed, caller);
        if replaced.is_some() {
            let old = self.remove(&to, Change::Replaced, caller);
            if rename.replace() == Replace::Exchange {
                self.insert_all(&from, old)?;
            }
        }
        self.insert_all(&to, moved)?;
        Ok(Outcome::Done(Done {}))
    }

    fn insert_all(&mut self, path: &str, entries: Vec<(String, Entry)>) -> Result<(), Status> {
        for (rest, entry) in entries {
            self.insert(&format!("{path}{rest}"), entry)?;
        }
        Ok(())
    }

    /// Moves one entry to the past, but not what is below it.
    fn remove_one(&mut self, path: &str, ended_by: Change, caller: &str) -> Entry {
        let children: Vec<_> = self.below(path);
        let kept: Vec<_> = children
            .into_iter()
            .map(|path| self.entries.remove_entry(&path).unwrap())
            .collect();
        let removed = self.remove(path, ended_by, caller).remove(0);
        self.entries.extend(kept);
        removed.1
    }

    fn insert_again(&mut self, path: &str, mut entry: Entry) {
        entry.node.version = self.last_change;
        self.entries.insert(path.to_owned(), entry);
    }

    fn copy(&mut self, copy: &Copy, caller: &str) -> Result<Outcome, Status> {
        let (_, source) = self.find(&target(&copy.from)?, copy.at, false)?;
        let to = self.real_path(&target(&copy.to)?, 0, false)?;
        self.put_copy(&source, &to, copy.replace, caller)
    }

    fn put_copy(&mut self, source: &Entry, to: &str, replace: bool, caller: &str) -> Result<Outcome, Status> {
        let is_directory = |entry: &Entry| entry.node.kind() == Kind::Directory;
        if let Some(old) = self.entries.get(to) {
            if !replace || is_directory(old) || is_directory(source) {
                return Err(Status::already_exists(format!("already exists: {to}")));
            }
            self.remove(to, Change::Replaced, caller);
        }
        let mut entry = source.clone();
        entry.node.inode = self.new_entry(Kind::File).node.inode;
        let inode = entry.node.inode;
        self.insert(to, entry)?;
        Ok(Outcome::Created(Created { inode }))
    }

    fn restore(&mut self, restore: &Restore, caller: &str) -> Result<Outcome, Status> {
        let from = self.real_path(&target(&restore.from)?, 0, false)?;
        let to = match &restore.to {
            Some(to) => self.real_path(to, 0, false)?,
            None => from.clone(),
        };
        let last = self.past.get(&from).and_then(|versions| versions.last()).cloned();
        let last = last.ok_or_else(|| Status::not_found(format!("nothing was deleted: {from}")))?;
        let complete = last.entry.node.kind() != Kind::Directory || !self.restores_only_names;
        self.put_copy(&last.entry, &to, from == to, caller)?;
        if complete {
            let prefix = format!("{from}/");
            let below = self.past.range(prefix.clone()..);
            let below = below.take_while(|(path, _)| path.starts_with(&prefix));
            let below = below.filter_map(|(path, versions)| {
                let with_it = versions.iter().find(|past| past.until == last.until)?;
                Some((path[from.len()..].to_owned(), with_it.entry.clone()))
            });
            let below = below.collect();
            self.insert_all(&to, below)?;
        }
        let at = last.until - 1;
        Ok(Outcome::Restored(Restored { at, complete }))
    }

    fn allocate(&mut self, allocate: &Allocate) -> Result<Outcome, Status> {
        let path = self.real_path(&target(&allocate.target)?, 0, true)?;
        if self
            .entries
            .get(&path)
            .is_some_and(|entry| entry.node.kind() == Kind::Directory)
        {
            return Err(refusals::is_a_directory(path).into());
        }
        self.check_parent(&path)?;
        if allocate.size == 0 || allocate.before + allocate.size > self.max_file_size {
            return Err(Status::invalid_argument(format!("size {}", allocate.size)));
        }
        let have = self.data_servers.len();
        let least = self.min_write_replicas.min(self.replication);
        if have < least {
            return Err(refusals::too_few_healthy(least, have).into());
        }
        let count = allocate.size.div_ceil(self.block_size as u64);
        let first = self.next_block;
        self.next_block += count;
        let blocks = (0..count).map(|index| {
            let mut locations = self.data_servers.clone();
            locations.rotate_left(index as usize % have);
            locations.truncate(self.replication);
            Block {
                id: first + index,
                locations,
                size: self.block_size as u64,
                ..Block::default()
            }
        });
        let blocks: Vec<Block> = blocks.collect();
        let inode = self.new_entry(Kind::File).node.inode;
        let write = Write {
            path,
            inode,
            blocks: blocks.clone(),
        };
        self.writes.insert(first, write);
        Ok(Outcome::Allocated(Allocated {
            inode,
            blocks,
            replication: self.replication as u32,
        }))
    }

    fn finalize(&mut self, finalize: &Finalize, caller: &str) -> Result<Outcome, Status> {
        let write = WritePart {
            inode: finalize.inode,
            first_block: finalize.first_block,
            size: finalize.size,
        };
        let compose = Compose {
            target: finalize.target.clone(),
            parts: vec![Part {
                part: Some(part::Part::Write(write)),
            }],
            md5: finalize.md5.clone(),
            crc32c: finalize.crc32c,
            attributes: finalize.attributes.clone(),
            condition: finalize.condition,
        };
        self.compose(&compose, caller)
    }

    fn put(&mut self, put: &Put, caller: &str) -> Result<Outcome, Status> {
        let compose = Compose {
            target: put.target.clone(),
            md5: put.md5.clone(),
            crc32c: Some(put.crc32c),
            attributes: put.attributes.clone(),
            condition: put.condition,
            parts: Vec::new(),
        };
        let finalized = self.compose(&compose, caller)?;
        let path = self.real_path(&target(&put.target)?, 0, true)?;
        let id = self.next_block;
        self.next_block += 1;
        let entry = self.entries.get_mut(&path).expect("it was composed");
        entry.node.size = put.content.len() as u64;
        if !put.content.is_empty() {
            entry.blocks.push(Block {
                id,
                size: entry.node.size,
                content: put.content.clone(),
                ..Block::default()
            });
        }
        Ok(finalized)
    }

    fn compose(&mut self, compose: &Compose, caller: &str) -> Result<Outcome, Status> {
        let path = self.real_path(&target(&compose.target)?, 0, true)?;
        let old = self.entries.get(&path).map(|entry| entry.node.clone());
        if old.as_ref().is_some_and(|old| old.kind() == Kind::Directory) {
            return Err(refusals::is_a_directory(path).into());
        }
        match (&compose.condition, &old) {
            (Some(Condition { version: 0 }), Some(_)) => {
                return Err(Status::already_exists(format!("already exists: {path}")));
            }
            (Some(Condition { version }), old)
                if *version != 0 && old.as_ref().is_none_or(|old| old.version != *version) =>
            {
                return Err(refusals::other_version_written(path).into());
            }
            _ => (),
        }
        let mut entry = self.new_entry(Kind::File);
        for part in &compose.parts {
            let blocks = self.blocks_of_part(part, &path)?;
            entry.blocks.extend(blocks);
        }
        if let Some(old) = old {
            (entry.node.mode, entry.node.uid, entry.node.gid) = (old.mode, old.uid, old.gid);
            self.remove(&path, Change::Replaced, caller);
        }
        entry.node.size = entry.blocks.iter().map(|block| block.size).sum();
        entry.node.md5.clone_from(&compose.md5);
        entry.node.crc32c = compose.crc32c;
        entry.node.mtime_ms = MTIME;
        change_attributes(&mut entry.node, compose.attributes.as_ref());
        self.insert(&path, entry)?;
        Ok(Outcome::Finalized(Finalized {
            version: self.last_change,
        }))
    }

    fn blocks_of_part(&mut self, part: &Part, path: &str) -> Result<Vec<Block>, Status> {
        match &part.part {
            Some(part::Part::File(part)) => {
                let (_, file) = self.find(&target(&part.file)?, part.at, true)?;
                let count = part.count.unwrap_or(u64::MAX) as usize;
                let blocks = file.blocks.into_iter().skip(part.first as usize);
                Ok(blocks.take(count).collect())
            }
            Some(part::Part::Write(part)) => {
                let write = self.writes.remove(&part.first_block);
                let write = write.filter(|write| write.path == path && write.inode == part.inode);
                let write =
                    write.ok_or_else(|| refusals::no_staged_write(part.inode, part.first_block, path))?;
                let mut left = part.size;
                let blocks = write.blocks.into_iter().map(|mut block| {
                    block.size = block.size.min(left);
                    left -= block.size;
                    block
                });
                Ok(blocks.filter(|block| block.size > 0).collect())
            }
            None => Err(Status::invalid_argument("a part is empty")),
        }
    }
}

/// The target of an operation.
pub(super) fn target(target: &Option<Target>) -> Result<Target, Status> {
    let target = target.clone();
    target.ok_or_else(|| Status::invalid_argument("a target is missing"))
}

fn change_attributes(node: &mut Node, change: Option<&AttributeChange>) {
    let Some(change) = change else { return };
    node.mode = change.mode.unwrap_or(node.mode);
    node.uid = change.uid.unwrap_or(node.uid);
    node.gid = change.gid.unwrap_or(node.gid);
    node.mtime_ms = change.mtime_ms.unwrap_or(node.mtime_ms);
    for name in &change.remove_extended {
        node.extended.remove(name);
    }
    node.extended.extend(change.set_extended.clone());
}
