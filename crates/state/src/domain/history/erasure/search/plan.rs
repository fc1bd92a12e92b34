//! Turns what a search has found into operations, and into messages for the user.

use std::collections::BTreeSet;

use super::Search;
use crate::domain::access::rights::{Access, real_path};
use crate::domain::command::{ClientOp, Refusal, Target};
use crate::domain::state::{Right, Stamp};
use crate::domain::tables::{ExpiryKey, ReadTables};
use crate::domain::tree::walk::is_in_tree;

/// The maximum number of holders that are named for one path.
const MAX_HOLDERS: usize = 20;

/// A part of the plan for one path.
#[derive(Debug, PartialEq)]
pub enum Step {
    /// An operation to carry out.
    Operation(ClientOp),
    /// A description of something that still holds content of the path after the operations.
    Holder(String),
    /// Why nothing of the path may be erased.
    Refused(Refusal),
}

impl Search {
    pub(super) fn plan<T: ReadTables>(
        &self,
        tables: &T,
        access: &Access,
    ) -> Result<Vec<(usize, Step)>, T::Error> {
        let mut steps = Vec::new();
        // The oldest entries go first, so that a repeated search still finds what an interrupted erasure has left.
        for (key, &path) in &self.entries {
            let mut target = Target::from(key.directory);
            target.path = target.path.child(&key.name);
            let until = key.until;
            steps.push((path, Step::Operation(ClientOp::ErasePast { target, until })));
        }
        let mut found = BTreeSet::from_iter(self.entries.values().copied());
        for &path in &self.whole {
            let target = self.targets[path].clone();
            let recursive = self.recursive;
            steps.push((
                path,
                Step::Operation(ClientOp::DeleteForever { target, recursive }),
            ));
            found.insert(path);
        }
        for (&path, holders) in &self.holders {
            let mut described = BTreeSet::new();
            for key in holders.iter().filter(|key| !self.is_erased(key)) {
                if described.len() < MAX_HOLDERS {
                    described.insert(describe(tables, access, key)?);
                }
                found.insert(path);
            }
            steps.extend(described.into_iter().map(|holder| (path, Step::Holder(holder))));
        }
        for (path, target) in self
            .targets
            .iter()
            .enumerate()
            .filter(|(path, _)| !found.contains(path))
        {
            let not_found = || Refusal::not_found(format!("not found: {target}"));
            let refusal = self.refusals.get(&path).cloned().unwrap_or_else(not_found);
            steps.push((path, Step::Refused(refusal)));
        }
        Ok(steps)
    }
}

/// Describes a holder for the user, who may not be allowed to know its path.
fn describe<T: ReadTables>(tables: &T, access: &Access, key: &ExpiryKey) -> Result<String, T::Error> {
    if !access
        .to(Right::Read)
        .is_met(tables, key.directory, &key.name, None)?
    {
        return Ok("a path that you may not read".to_owned());
    }
    let Some(path) = real_path(tables, key.directory, &key.name)? else {
        return Ok(format!(
            "{} in a deleted directory that a snapshot keeps",
            key.name
        ));
    };
    if key.until == Stamp::PRESENT && is_in_tree(tables, key.directory)? {
        return Ok(path);
    }
    Ok(format!("the history of {path}"))
}
