//! Makes the names that were hard links of one file at the restored moment one file again.
//!
//! A restore copies each name by itself. The history does not say which entries were linked, so a run only notes the inodes
//! that it meets twice. If there are any, a second walk finds their names.

use std::collections::{HashMap, HashSet};

use minfs_proto::v1::{Handle, Link};

use super::*;
use crate::tree::Since;
use crate::tree::operations::unchanged;

/// The inodes of the source's files.
#[derive(Default)]
pub(super) struct Inodes {
    seen: HashSet<u64>,
    repeated: HashSet<u64>,
}

impl Inodes {
    pub(super) fn note(&mut self, step: &Step) {
        if let Some(then) = step.pair.then().filter(|then| !is_folder(then))
            && !self.seen.insert(then.inode)
        {
            self.repeated.insert(then.inode);
        }
    }
}

impl Run<'_> {
    pub(super) async fn link_again(&mut self) {
        let repeated = std::mem::take(&mut self.inodes).repeated;
        if repeated.is_empty() || self.is_stopped || self.summary.created + self.summary.replaced == 0 {
            return;
        }
        let mut files = HashMap::<u64, Vec<Step>>::new();
        let plan = Plan {
            at: self.source.moment(),
            tries: false,
            time_limit: None,
            ..self.plan.clone()
        };
        let found = plan.preview(|step| {
            let inode = step.pair.node().inode;
            if repeated.contains(&inode) && step.pair.since() == Since::Same {
                files.entry(inode).or_default().push(step.clone());
            }
        });
        if let Err(error) = found.await {
            return self.fail(&self.plan.to, error);
        }
        for (inode, mut names) in files {
            // If the original file still exists, it keeps its inode, and with it its names outside the restored tree.
            names.sort_by_key(|name| name.pair.now().is_none_or(|now| now.inode != inode));
            for name in &names[1..] {
                if let Err(error) = self.present.change_all(relink(&names[0], name)).await {
                    self.fail(&name.to, error);
                }
            }
        }
    }
}

/// Returns the operations that replace `name` by a hard link to `first`.
fn relink(first: &Step, name: &Step) -> Vec<Operation> {
    let [inode, other] = [first, name].map(|step| step.pair.now().map_or(0, |now| now.inode));
    if inode == other {
        return Vec::new();
    }
    let target = Some(name.to.target.clone());
    let file = Handle {
        target: Some(first.to.target.clone()),
        inode,
    };
    let delete = Delete {
        target: target.clone(),
        recursive: false,
    };
    let link = Link {
        file: Some(file),
        to: target,
    };
    let guard = name.pair.now().and_then(|now| unchanged(name, now.version));
    Vec::from_iter(
        guard
            .into_iter()
            .chain([Operation::Delete(delete), Operation::Link(link)]),
    )
}
