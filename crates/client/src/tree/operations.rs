//! Turns the steps of a [`Plan`] into the operations that the servers carry out.

use minfs_proto::objects::object_keys::IMPLICIT;
use minfs_proto::v1::{Compose, Copy, Delete, FilePart, Part, Require, SetAttributes, part};

use super::listing::{has_lost_object, own_attributes};
use super::{Action, Mode, Pair, Plan, Step, is_folder};
use crate::{AttributeChange, Kind, Moment, Node, Operation};

impl Plan<'_> {
    /// Returns the operations that carry out `step`, with the condition that a selection sets. They must be sent atomically.
    pub(super) fn guarded_operations(&self, at: Moment, step: &Step) -> Vec<Operation> {
        // Nobody else has changed what has just come back with its directory.
        let selected = self.selected(step).filter(|_| step.undeleted.is_none());
        let guard = selected.and_then(|selected| unchanged(step, selected.version));
        Vec::from_iter(guard.into_iter().chain(self.operations(at, step, true)))
    }

    /// Returns the operations that carry out `step`. If there are two, a delete and a copy, they must be sent
    /// atomically: if a symbolic link were not deleted, the content would be written to its target.
    pub(super) fn operations(&self, at: Moment, step: &Step, may_undelete: bool) -> Vec<Operation> {
        let target = Some(step.to.target.clone());
        let delete = Operation::Delete(Delete {
            target: target.clone(),
            recursive: self.selection.is_none() || step.changes_kind(),
        });
        let keeps_owners = self.keeps_owners || self.brings_back();
        let copy = Operation::Copy(Copy {
            from: Some(step.from.target.clone()),
            at: at.number(),
            to: target.clone(),
            replace: step.action == Action::Replace || matches!(self.mode, Mode::Copy { replaces: true, .. }),
            restores: self.brings_back(),
            undeletes: may_undelete && self.may_undelete(step),
            is_own: !keeps_owners,
        });
        match (step.action, &step.pair) {
            (Action::Keep | Action::Skip, _) => Vec::new(),
            (Action::Delete, _) => vec![delete],
            _ if step.changes_kind() => vec![delete, copy],
            (_, Pair::Both(then, now)) if is_folder(then) => {
                let mut change = AttributeChange {
                    mode: Some(then.mode),
                    uid: keeps_owners.then_some(then.uid),
                    gid: keeps_owners.then_some(then.gid),
                    ..AttributeChange::default()
                };
                if self.restores() {
                    let added = own_attributes(now).filter(|(name, _)| !then.extended.contains_key(*name));
                    change.remove_extended = added.map(|(name, _)| name.clone()).collect();
                    change
                        .remove_extended
                        .extend(has_lost_object(then, now).then(|| IMPLICIT.to_owned()));
                    change.set_extended = own_attributes(then)
                        .map(|(name, value)| (name.clone(), value.clone()))
                        .collect();
                }
                // Address the directory by inode. By name, the servers would follow a symbolic link that has replaced
                // it.
                let target = Some(step.to.entered(now.inode).target);
                let attributes = Some(change);
                vec![Operation::SetAttributes(SetAttributes { target, attributes })]
            }
            // In a directory, a write through one name could change a file outside the restored path. So each name gets a
            // copy there, and the copies are linked again at the end.
            (_, Pair::Both(then, now))
                if is_linked_file(then, now) && !self.is_part && step.to.path == self.to.path =>
            {
                vec![write_back(step, then, now, at)]
            }
            (Action::Create | Action::Replace, _) => vec![copy],
        }
    }
}

/// Returns the operation that fails unless the destination of `step` has this `version`, if that destination is a file.
pub(super) fn unchanged(step: &Step, version: u64) -> Option<Operation> {
    let target = Some(step.to.target.clone());
    let is_file = step.pair.now().is_some_and(|now| now.kind() == Kind::File);
    is_file.then_some(Operation::Require(Require { target, version }))
}

/// Returns whether both entries are states of one file that has several names. A copy would restore only one of them.
fn is_linked_file(then: &Node, now: &Node) -> bool {
    then.inode == now.inode
        && now.kind() == Kind::File
        && now.special == 0
        && now.links.is_some_and(|links| links > 1)
}

/// Returns the operation that writes the content and the attributes of `then` into the existing file `now`.
fn write_back(step: &Step, then: &Node, now: &Node, at: Moment) -> Operation {
    let content = FilePart {
        file: Some(step.from.target.clone()),
        at: at.number(),
        ..FilePart::default()
    };
    let part = Some(part::Part::File(content));
    let added = now
        .extended
        .keys()
        .filter(|name| !then.extended.contains_key(*name));
    Operation::Compose(Compose {
        target: Some(step.to.target.clone()),
        parts: Vec::from_iter((then.size > 0).then_some(Part { part })),
        md5: then.md5.clone(),
        crc32c: then.crc32c,
        attributes: Some(AttributeChange {
            mode: Some(then.mode),
            uid: Some(then.uid),
            gid: Some(then.gid),
            mtime_ms: Some(then.mtime_ms),
            set_extended: then.extended.clone(),
            remove_extended: added.cloned().collect(),
        }),
        ..Compose::default()
    })
}
