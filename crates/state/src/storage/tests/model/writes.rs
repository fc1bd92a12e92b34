//! The content of files.

use std::collections::BTreeSet;

use super::changes::Changed;
use super::rights::or_not_found;
use super::tree::{Block, Content, get};
use super::*;
use crate::domain::command::Part;
use crate::domain::state::Right;

/// What a finalized write puts into the tree.
struct Written {
    /// The open write that it ends. `None`: the file keeps its blocks.
    ended: Option<u64>,
    content: Content,
}

/// The blocks that a plan places.
pub(super) fn run(first: u64, count: u64, plan: &AllocationPlan) -> BlockRun {
    BlockRun {
        scheme: None,
        first: BlockId(first),
        count,
        block_size: plan.block_size,
        replication: plan.replication,
        servers: plan.servers.clone(),
    }
}

fn check_plan(plan: Option<&AllocationPlan>) -> Result<&AllocationPlan, RefusalKind> {
    let plan = plan.ok_or(RefusalKind::InvalidArgument)?;
    let distinct: BTreeSet<_> = plan.servers.iter().collect();
    let is_sound = plan.block_size > 0 && plan.replication > 0 && !plan.servers.is_empty();
    if is_sound && distinct.len() == plan.servers.len() {
        Ok(plan)
    } else {
        Err(RefusalKind::InvalidArgument)
    }
}

fn check_condition(condition: Condition, old: Option<&Node>) -> Result<(), RefusalKind> {
    match (condition, old) {
        (Condition::Any, _) | (Condition::Missing, None) => Ok(()),
        (Condition::Missing, Some(_)) => Err(RefusalKind::AlreadyExists),
        (Condition::Version(since), Some(old)) if old.since == since => Ok(()),
        (Condition::Version(_), _) => Err(RefusalKind::FailedPrecondition),
    }
}

impl Model {
    pub(super) fn allocate(
        &self,
        at: Moment,
        target: &Target,
        size: u64,
        plan: Option<&AllocationPlan>,
        staged: bool,
    ) -> Changed {
        let plan = check_plan(plan)?;
        if size == 0 {
            return Err(RefusalKind::InvalidArgument);
        }
        let mut new = self.present.clone();
        let way = self.way(&self.present.tree, target, true, Some(Right::Write))?;
        let found = get(&new.tree, &way).cloned();
        if found.as_ref().is_some_and(|node| node.is_directory()) {
            return Err(RefusalKind::FailedPrecondition);
        }
        if let Some(file) = found.as_ref().filter(|_| !staged) {
            let open = self.open_writes_of(file.inode);
            if let Some(same) = open.iter().find(|write| write.size == size) {
                let inode = InodeId(file.inode);
                let blocks = same.run.clone();
                return Ok((Outcome::Allocated { inode, blocks }, new));
            }
            if open.len() == 8 {
                return Err(RefusalKind::FailedPrecondition);
            }
        }
        let inode = match &found {
            Some(file) if !staged => file.inode,
            Some(_) | None => new.draw_inode(),
        };
        let (name, above) = way.split_last().unwrap();
        let place = (get(&new.tree, above).unwrap().inode, name.clone());
        if found.is_none() && !staged {
            let file = Node::new(inode, at.stamp, at.now, Kind::File(Content::default()));
            new.put(&way, Rc::new(file), at.now);
        }
        let reserved = self.reserve(above, found.as_deref(), size, staged)?;
        let run = run(new.next_block, size.div_ceil(plan.block_size), plan);
        new.next_block += run.count;
        let write = Write {
            inode,
            size,
            since_ms: at.now,
            run: run.clone(),
            staged: staged.then_some(place),
            reserved,
        };
        new.writes.insert(run.first.0, write);
        let inode = InodeId(inode);
        let blocks = run;
        Ok((Outcome::Allocated { inode, blocks }, new))
    }

    /// The plain writes of a file, the oldest first.
    pub fn open_writes_of(&self, inode: u64) -> Vec<&Write> {
        let writes = self.present.writes.values();
        writes
            .filter(|write| write.staged.is_none() && write.inode == inode)
            .collect()
    }

    pub(super) fn finalize(&self, at: Moment, op: &ClientOp) -> Changed {
        let ClientOp::Finalize {
            block_checksums: _,
            target,
            inode,
            size,
            checksums,
            staged,
            attributes,
            condition,
        } = op
        else {
            panic!("{op:?} ends no write");
        };
        let mut new = self.present.clone();
        let way = self.way(&self.present.tree, target, true, Some(Right::Write));
        let way = way.map_err(or_not_found)?;
        let old = get(&new.tree, &way).cloned();
        if old.as_ref().is_some_and(|node| node.is_directory()) {
            return Err(RefusalKind::FailedPrecondition);
        }
        check_condition(*condition, old.as_deref())?;
        let ended = match staged {
            Some(first) => Some(self.staged_write(first.0, inode.0, &way)?),
            None => self.plain_write(old.as_deref(), inode.0, *size)?,
        };
        let Written { ended, mut content } = self.written(old.as_deref(), ended, *size)?;
        content.checksums.clone_from(checksums);
        if let Some(old) = old.as_ref().filter(|old| old.inode != inode.0) {
            new.end_writes_of(old);
        }
        if let Some(first) = ended {
            new.writes.remove(&first);
        }
        let mut file = Node::new(inode.0, at.stamp, at.now, Kind::File(content));
        file.attributes = old.map_or(file.attributes, |old| old.attributes.clone());
        file.change_attributes(attributes);
        new.put(&way, Rc::new(file), at.now);
        Ok((Outcome::Finalized { since: at.stamp }, new))
    }

    /// Checks that this staged write exists and is for this place.
    fn staged_write(&self, first: u64, inode: u64, way: &Way) -> Result<u64, RefusalKind> {
        let write = self
            .present
            .writes
            .get(&first)
            .filter(|write| write.inode == inode);
        let place = write.and_then(|write| write.staged.as_ref());
        let (directory, name) = place.ok_or(RefusalKind::NotFound)?;
        let (last, above) = way.split_last().unwrap();
        let above = get(&self.present.tree, above).unwrap().inode;
        if (above, last) == (*directory, name) {
            Ok(first)
        } else if !self.may_read(*directory, name) {
            Err(RefusalKind::NotFound)
        } else {
            Err(RefusalKind::FailedPrecondition)
        }
    }

    /// The open write that a plain FinalizeWrite of `size` bytes ends. `None`: the file keeps its blocks.
    fn plain_write(&self, file: Option<&Node>, inode: u64, size: u64) -> Result<Option<u64>, RefusalKind> {
        let file = file.ok_or(RefusalKind::NotFound)?;
        if file.inode != inode {
            return Err(RefusalKind::FailedPrecondition);
        }
        let open = self.open_writes_of(inode);
        let exact = open.iter().find(|write| write.size == size);
        let with_room = open.iter().rfind(|write| write.size > size);
        let content = file.content();
        let stays = !content.blocks.is_empty() && content.size == size;
        let ended = match exact {
            None if stays => None,
            exact => exact.or(with_room).or(open.last()),
        };
        Ok(ended.map(|write| write.run.first.0))
    }

    /// The new content, if it fits into the blocks of the ended write or, without one, if it is what the file has.
    fn written(&self, old: Option<&Node>, ended: Option<u64>, size: u64) -> Result<Written, RefusalKind> {
        let before = old.map(Node::content).unwrap_or_default();
        let Some(first) = ended else {
            let content = before;
            return if content.size == size {
                Ok(Written { ended, content })
            } else {
                Err(RefusalKind::FailedPrecondition)
            };
        };
        let content = Content {
            size,
            blocks: self.blocks_of_write(first, size)?,
            ..Content::default()
        };
        Ok(Written { ended, content })
    }

    /// The blocks of a write that has `size` bytes.
    fn blocks_of_write(&self, first: u64, size: u64) -> Result<Vec<Block>, RefusalKind> {
        let run = &self.present.writes[&first].run;
        if size > run.count * run.block_size {
            return Err(RefusalKind::FailedPrecondition);
        }
        let blocks = (0..size.div_ceil(run.block_size)).map(|index| Block {
            number: first + index,
            bytes: run.block_size.min(size - index * run.block_size),
            room: run.block_size,
        });
        Ok(blocks.collect())
    }

    pub(super) fn put_content(&self, at: Moment, op: &ClientOp) -> Changed {
        let ClientOp::Put {
            target,
            content: data,
            checksums,
            attributes,
            condition,
            plan,
        } = op
        else {
            panic!("{op:?} brings no content");
        };
        let mut new = self.present.clone();
        let mut content = Content {
            size: data.len() as u64,
            checksums: checksums.clone(),
            blocks: Vec::new(),
        };
        if !data.is_empty() {
            let room = check_plan(plan.as_ref())?.block_size;
            if content.size > room {
                return Err(RefusalKind::InvalidArgument);
            }
            content.blocks.push(Block {
                number: new.next_block,
                bytes: content.size,
                room,
            });
            new.next_block += 1;
        }
        let way = self.way(&self.present.tree, target, true, Some(Right::Write))?;
        let old = get(&new.tree, &way).cloned();
        if old.as_ref().is_some_and(|node| node.is_directory()) {
            return Err(RefusalKind::FailedPrecondition);
        }
        check_condition(*condition, old.as_deref())?;
        let inode = new.draw_inode();
        if let Some(old) = &old {
            new.end_writes_of(old);
        }
        let mut file = Node::new(inode, at.stamp, at.now, Kind::File(content));
        file.attributes = old.map_or(file.attributes, |old| old.attributes.clone());
        file.change_attributes(attributes);
        new.put(&way, Rc::new(file), at.now);
        Ok((Outcome::Finalized { since: at.stamp }, new))
    }

    pub(super) fn compose(&self, at: Moment, op: &ClientOp) -> Changed {
        let ClientOp::Compose {
            block_checksums: _,
            target,
            parts,
            checksums,
            attributes,
            condition,
        } = op
        else {
            panic!("{op:?} composes nothing");
        };
        let mut new = self.present.clone();
        let way = self.way(&self.present.tree, target, true, Some(Right::Write))?;
        let old = get(&new.tree, &way).cloned();
        if old.as_ref().is_some_and(|node| node.is_directory()) {
            return Err(RefusalKind::FailedPrecondition);
        }
        check_condition(*condition, old.as_deref())?;
        let mut blocks = Vec::new();
        for part in parts {
            match part {
                Part::File {
                    file,
                    at,
                    blocks: wanted,
                } => {
                    if !self.is_readable(*at) {
                        return Err(RefusalKind::FailedPrecondition);
                    }
                    let found = self.read_at(*at, file, true)?;
                    if found.is_directory() {
                        return Err(RefusalKind::FailedPrecondition);
                    }
                    let all = (0..).zip(found.content().blocks);
                    blocks.extend(all.filter(|(n, _)| wanted.contains(n)).map(|(_, block)| block));
                }
                Part::Write { inode, first, size } => {
                    let first = self.staged_write(first.0, inode.0, &way)?;
                    let written = self.blocks_of_write(first, *size)?;
                    new.writes.remove(&first).ok_or(RefusalKind::InvalidArgument)?;
                    blocks.extend(written);
                }
            }
        }
        let inode = match &old {
            Some(old) => old.inode,
            None => new.draw_inode(),
        };
        let content = Content {
            size: blocks.iter().map(|block| block.bytes).sum(),
            checksums: checksums.clone(),
            blocks,
        };
        let mut file = Node::new(inode, at.stamp, at.now, Kind::File(content));
        file.attributes = old.map_or(file.attributes, |old| old.attributes.clone());
        file.change_attributes(attributes);
        new.put(&way, Rc::new(file), at.now);
        Ok((Outcome::Finalized { since: at.stamp }, new))
    }
}
