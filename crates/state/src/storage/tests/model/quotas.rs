//! Quotas. The sizes in histories are so small that all open writes together never reach their own limit.

use super::tree::get;
use super::*;
use crate::domain::state::{Quota, Right};

fn quota_of(node: &Node) -> Quota {
    node.folder().map(|folder| folder.quota).unwrap_or_default()
}

/// Whether a directory that has `has` would be beyond its quota with `more`.
fn exceeds(quota: Quota, has: Totals, more: Totals) -> bool {
    let over =
        |limit: Option<u64>, has: u64, more: u64| limit.is_some_and(|limit| more > 0 && has + more > limit);
    over(quota.bytes, has.bytes, more.bytes) || over(quota.files, has.files, more.files)
}

impl Model {
    /// What open writes have reserved in a directory.
    fn reserved_in(&self, directory: u64) -> Totals {
        let all = self.present.writes.values().flat_map(|write| &write.reserved);
        let here = all.filter(|(inode, _)| *inode == directory);
        here.fold(Totals::default(), |sum, (_, growth)| sum.plus(*growth))
    }

    /// No directory may grow beyond its quota. One that comes back may be beyond it already.
    pub(super) fn check_quotas(&self, new: &Present) -> Result<(), RefusalKind> {
        self.check_growth(&new.tree, true)
    }

    fn check_growth(&self, new: &Node, counts_open: bool) -> Result<(), RefusalKind> {
        if let Some(had) = self.present.tree.find(new.inode).map(Node::totals) {
            let open = if counts_open {
                self.reserved_in(new.inode)
            } else {
                Totals::default()
            };
            if exceeds(quota_of(new), had.plus(open), new.totals().minus(had)) {
                return Err(RefusalKind::FailedPrecondition);
            }
        }
        let mut children = new
            .folder()
            .into_iter()
            .flat_map(|folder| folder.children.values());
        children.try_for_each(|child| self.check_growth(child, counts_open))
    }

    /// Checks a change against the quotas. A write with a reservation need not leave room for other writes.n    /// A refused write is ended.
    pub(super) fn check_change(&mut self, op: &ClientOp, new: &Present) -> Result<(), RefusalKind> {
        let ended: Vec<u64> = match op {
            ClientOp::Finalize { .. } | ClientOp::Compose { .. } => {
                let is_content = |first: &u64| new.tree.has_block(*first);
                let named = |first: &u64| matches!(op, ClientOp::Finalize { staged: Some(staged), .. } if staged.0 == *first);
                let is_plain = matches!(op, ClientOp::Finalize { staged: None, .. });
                let gone = self
                    .present
                    .writes
                    .keys()
                    .filter(|first| !new.writes.contains_key(first));
                gone.filter(|first| is_plain || named(first) || is_content(first))
                    .copied()
                    .collect()
            }
            _ => Vec::new(),
        };
        let has_reserved = ended
            .iter()
            .any(|first| !self.present.writes[first].reserved.is_empty());
        let checked = self.check_growth(&new.tree, !has_reserved);
        if checked.is_err() {
            self.present.writes.retain(|first, _| !ended.contains(first));
        }
        checked
    }

    /// What a write of `size` bytes in the directory `above` reserves, if it may begin.
    pub(super) fn reserve(
        &self,
        above: &[String],
        old: Option<&Node>,
        size: u64,
        staged: bool,
    ) -> Result<Vec<(u64, Totals)>, RefusalKind> {
        let growth = Totals {
            bytes: if size == 1 {
                0
            } else {
                size.saturating_sub(old.map_or(0, |old| old.content().size))
            },
            files: u64::from(old.is_none()),
        };
        let mut reserved = Vec::new();
        for directory in (0..=above.len()).filter_map(|depth| get(&self.present.tree, &above[..depth])) {
            let quota = quota_of(directory);
            let has = directory.totals();
            let is_refused = if staged {
                exceeds(quota, has.plus(self.reserved_in(directory.inode)), growth)
            } else {
                quota.bytes.is_some_and(|limit| size > limit.max(has.bytes))
            };
            if is_refused {
                return Err(RefusalKind::FailedPrecondition);
            }
            reserved.extend((staged && quota != Quota::default()).then_some((directory.inode, growth)));
        }
        Ok(reserved)
    }

    /// Checks that what is at `way` may leave its place.
    pub(super) fn may_end(&self, way: &Way, node: &Node) -> Result<(), RefusalKind> {
        let has_quota = |node: &Node| quota_of(node) != Quota::default();
        let ends_one = has_quota(node) || node.all().iter().any(|(_, below)| has_quota(below));
        if !ends_one || self.viewer.may(way, Some(Right::Administer)) {
            Ok(())
        } else {
            Err(RefusalKind::PermissionDenied)
        }
    }

    /// Whether the caller may know for which name an open write is.
    pub(super) fn may_read(&self, directory: u64, name: &str) -> bool {
        let place = self
            .place_of(directory)
            .map(|way| [way, vec![name.to_owned()]].concat());
        self.viewer.may(&place.unwrap_or_default(), Some(Right::Read))
    }
}
