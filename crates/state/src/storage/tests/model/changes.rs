//! Names, attributes, copies and snapshots. Each function returns the outcome and the new present, or the kind of the
//! refusal.

use super::tree::{Way, edit, edit_folder, get};
use super::writes::run;
use super::*;
use crate::domain::state::{Quota, Right};

pub(super) type Changed = Result<(Outcome, Present), RefusalKind>;

impl Present {
    pub(super) fn draw_inode(&mut self) -> u64 {
        self.next_inode += 1;
        self.next_inode - 1
    }

    /// Puts a node at `way`. Its directory must exist.
    pub(super) fn put(&mut self, way: &Way, node: Rc<Node>, now: i64) {
        let (name, above) = way.split_last().unwrap();
        let folder = edit_folder(edit(&mut self.tree, above));
        folder.mtime = now;
        folder.children.insert(name.clone(), node);
    }

    pub(super) fn take(&mut self, way: &Way, now: i64) -> Rc<Node> {
        let (name, above) = way.split_last().unwrap();
        let folder = edit_folder(edit(&mut self.tree, above));
        folder.mtime = now;
        folder.children.remove(name).unwrap()
    }

    /// The open writes of a file that is gone end with it. Staged ones do not belong to it.
    pub(super) fn end_writes_of(&mut self, node: &Node) {
        self.writes
            .retain(|_, write| write.staged.is_some() || write.inode != node.inode);
    }
}

impl Model {
    /// Carries out one change.
    pub(super) fn change(
        &mut self,
        now: i64,
        op: &ClientOp,
        given: Option<&Answer>,
        restored: Option<&Entry>,
    ) -> Answer {
        let by_clock = Stamp((now as u64) << 16);
        let stamp = Stamp(self.last_stamp().0 + 1).max(by_clock);
        let moment = Moment { stamp, now };
        let changed = match op {
            ClientOp::Stage { .. } | ClientOp::Write(_) | ClientOp::Mount(_) => {
                unreachable!("mounts have a model of their own")
            }
            ClientOp::Create {
                target,
                kind,
                attributes,
            } => self.create(moment, target, kind, attributes),
            ClientOp::Delete { target, recursive } => self.delete(moment, target, *recursive),
            ClientOp::Rename { from, to, replace } => self.rename(moment, from, to, *replace),
            ClientOp::SetAttributes { target, attributes } => self.set_attributes(moment, target, attributes),
            ClientOp::SetRules {
                target,
                quota,
                keeps_versions,
            } => self.set_rules(target, *quota, *keeps_versions),
            ClientOp::SetReplicas { target, replicas } => self.set_replicas(target, *replicas),
            ClientOp::Copy {
                from,
                at,
                to,
                replace,
                ..
            } => self.copy(moment, from, *at, to, *replace),
            ClientOp::Restore { from, to } => self.restore(moment, from, to, given, restored),
            ClientOp::CreateSnapshot { name, at } => self.create_snapshot(moment, name, *at),
            ClientOp::DeleteSnapshot { name } => {
                let removed = self.may_administer_root();
                let removed = removed.and_then(|()| self.snapshots.remove(name).ok_or(RefusalKind::NotFound));
                removed.map(|_| (Outcome::SnapshotDeleted, self.present.clone()))
            }
            ClientOp::Allocate {
                target,
                size,
                plan,
                staged,
                ..
            } => self.allocate(moment, target, *size, plan.as_ref(), *staged),
            ClientOp::Align { .. } | ClientOp::Abandon { .. } => panic!("tested by example"),
            ClientOp::Finalize { .. } => self.finalize(moment, op),
            ClientOp::Put { .. } => self.put_content(moment, op),
            ClientOp::Compose { .. } => self.compose(moment, op),
            ClientOp::DeleteForever { target, recursive } => self.delete_forever(moment, target, *recursive),
            ClientOp::ErasePast { .. } | ClientOp::SetRetention { .. } => panic!("tested by example"),
            ClientOp::Require { target, version } => self.require(target, *version),
            ClientOp::ForgetChange { target, change } => self.forget_change(moment, target, *change),
            ClientOp::MoveInside { .. }
            | ClientOp::DeleteObject { .. }
            | ClientOp::DeleteVersion { .. }
            | ClientOp::ConfigureBucket { .. }
            | ClientOp::ChangeVersion(_) => {
                panic!("the versions of objects have a model of their own")
            }
        };
        let (outcome, new) = changed?;
        self.check_change(op, &new)?;
        match (&outcome, op) {
            (Outcome::Allocated { blocks, .. }, _) => self.place_replicas(blocks),
            (_, ClientOp::Put { plan: Some(plan), .. }) => {
                let first = self.present.next_block;
                self.place_replicas(&run(first, new.next_block - first, plan));
            }
            _ => {}
        }
        self.take_over(stamp, new);
        Ok(outcome)
    }

    fn create(&self, at: Moment, target: &Target, kind: &NewKind, change: &AttributeChange) -> Changed {
        let mut new = self.present.clone();
        let way = self.way(&self.present.tree, target, false, Some(Right::Write))?;
        if get(&new.tree, &way).is_some() {
            return Err(RefusalKind::AlreadyExists);
        }
        let inode = new.draw_inode();
        let kind = match kind {
            NewKind::File | NewKind::Special(_) => Kind::File(Default::default()),
            NewKind::Symlink(to) => Kind::Link(to.clone()),
            NewKind::Directory => Kind::Directory(Folder {
                mtime: change.mtime_ms.unwrap_or(at.now),
                ..Folder::default()
            }),
        };
        let mut node = Node::new(inode, at.stamp, at.now, kind);
        node.change_attributes(change);
        new.put(&way, Rc::new(node), at.now);
        let inode = InodeId(inode);
        Ok((Outcome::Created { inode }, new))
    }

    fn require(&self, target: &Target, version: Stamp) -> Changed {
        if self.existing(target, true, Right::Read)?.1.since != version {
            return Err(RefusalKind::FailedPrecondition);
        }
        Ok((Outcome::Changed, self.present.clone()))
    }

    fn delete(&self, at: Moment, target: &Target, recursive: bool) -> Changed {
        let mut new = self.present.clone();
        let (way, node) = self.existing(target, false, Right::Write)?;
        if way.is_empty() {
            return Err(RefusalKind::InvalidArgument);
        }
        if !recursive && node.folder().is_some_and(|folder| !folder.children.is_empty()) {
            return Err(RefusalKind::FailedPrecondition);
        }
        self.may_end(&way, &node)?;
        new.take(&way, at.now);
        new.end_writes_of(&node);
        Ok((Outcome::Deleted, new))
    }

    fn rename(&self, at: Moment, from: &Target, to: &Target, mode: Replace) -> Changed {
        use RefusalKind::{AlreadyExists, FailedPrecondition, InvalidArgument, NotFound};
        let mut new = self.present.clone();
        let (old_way, source) = self.existing(from, false, Right::Write)?;
        let way = self.way(&self.present.tree, to, false, Some(Right::Write))?;
        if old_way.is_empty() || way.is_empty() {
            return Err(InvalidArgument);
        }
        if old_way == way {
            return Ok((Outcome::Changed, new));
        }
        let is_below = |way: &Way, directory: &Way| way.starts_with(directory);
        if is_below(&way, &old_way) {
            return Err(InvalidArgument);
        }
        let replaced = get(&new.tree, &way).cloned();
        match (&replaced, mode) {
            (None, Replace::No | Replace::Yes) => {}
            (None, Replace::Exchange) => return Err(NotFound),
            (Some(_), Replace::No) => return Err(AlreadyExists),
            (Some(_), Replace::Exchange) if is_below(&old_way, &way) => return Err(FailedPrecondition),
            (Some(_), Replace::Exchange) => {}
            (Some(old), Replace::Yes) => match (source.folder(), old.folder()) {
                (None, None) => new.end_writes_of(old),
                (Some(_), Some(old)) if old.children.is_empty() => {}
                _ => return Err(FailedPrecondition),
            },
        }
        self.may_end(&old_way, &source)?;
        replaced.iter().try_for_each(|old| self.may_end(&way, old))?;
        let moved = |node: &Rc<Node>| {
            Rc::new(Node {
                since: at.stamp,
                ..(**node).clone()
            })
        };
        new.take(&old_way, at.now);
        if let Some(old) = replaced.filter(|_| mode == Replace::Exchange) {
            new.put(&old_way, moved(&old), at.now);
        }
        new.put(&way, moved(&source), at.now);
        Ok((Outcome::Changed, new))
    }

    fn set_attributes(&self, at: Moment, target: &Target, change: &AttributeChange) -> Changed {
        let mut new = self.present.clone();
        let (way, _) = self.existing(target, true, Right::Write)?;
        let node = edit(&mut new.tree, &way);
        node.since = at.stamp;
        node.change_attributes(change);
        if let Kind::Directory(folder) = &mut node.kind {
            folder.mtime = change.mtime_ms.unwrap_or(folder.mtime);
        }
        Ok((Outcome::Changed, new))
    }

    fn set_rules(&self, target: &Target, quota: Option<Quota>, keeps_versions: Option<bool>) -> Changed {
        let mut new = self.present.clone();
        let (way, _) = self.existing(target, true, Right::Administer)?;
        let Kind::Directory(folder) = &mut edit(&mut new.tree, &way).kind else {
            return Err(RefusalKind::FailedPrecondition);
        };
        folder.quota = quota.unwrap_or(folder.quota);
        folder.keeps_versions = keeps_versions.unwrap_or(folder.keeps_versions);
        Ok((Outcome::Changed, new))
    }

    fn copy(&self, at: Moment, from: &Target, when: Stamp, to: &Target, replace: bool) -> Changed {
        if !self.is_readable(when) {
            return Err(RefusalKind::FailedPrecondition);
        }
        let source = self.read_at(when, from, false)?;
        let way = self.way(&self.present.tree, to, false, Some(Right::Write))?;
        let old = get(&self.present.tree, &way);
        if old.is_some_and(|old| !replace || old.is_directory() || source.is_directory()) {
            return Err(RefusalKind::AlreadyExists);
        }
        let (inode, new) = self.with_copy(at, source, &way);
        Ok((Outcome::Created { inode }, new))
    }

    /// The present with a copy of `source` at `way`. A copy of a directory is empty.
    pub(super) fn with_copy(&self, at: Moment, source: &Node, way: &Way) -> (InodeId, Present) {
        let mut new = self.present.clone();
        if let Some(old) = get(&new.tree, way).cloned() {
            new.end_writes_of(&old);
        }
        let mut copy = Node {
            inode: new.draw_inode(),
            since: at.stamp,
            ..source.clone()
        };
        if copy.is_directory() {
            copy.kind = Kind::Directory(Folder {
                mtime: at.now,
                ..Folder::default()
            });
        }
        let inode = InodeId(copy.inode);
        new.put(way, Rc::new(copy), at.now);
        (inode, new)
    }

    fn create_snapshot(&mut self, moment: Moment, name: &str, at: Stamp) -> Changed {
        self.may_administer_root()?;
        let at = at.min(moment.stamp);
        if !self.is_readable(at) {
            return Err(RefusalKind::FailedPrecondition);
        }
        if self.snapshots.contains_key(name) {
            return Err(RefusalKind::AlreadyExists);
        }
        self.snapshots.insert(name.to_owned(), at);
        Ok((Outcome::SnapshotCreated { at }, self.present.clone()))
    }
}
