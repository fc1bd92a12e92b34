//! Binds a request that is no S3 request by the user's [`s3_actions`]. Her key also opens the console, where she could
//! otherwise do what S3 refuses her.
//!
//! A limit names its bucket without a path. It applies to the directory with that name in `/`, and to a directory with
//! that name at or below which the user has a grant. So it spares an unrelated folder that has the same name.

use std::collections::BTreeMap;

use minfs_policy::actions::Action;

use super::denials::Reach;
use super::{is_below, s3_actions};
use crate::domain::command::Refusal;
use crate::domain::formats::WITH_DENIALS;
use crate::domain::state::User;
use crate::domain::tables::ReadTables;

/// The names of the allowed actions, separated by spaces, by the path of their bucket.
#[derive(Clone, Debug, Default)]
pub(super) struct Withheld(BTreeMap<String, String>);

impl Withheld {
    pub(super) fn from_user<T: ReadTables>(tables: &T, user: &User) -> Result<Withheld, T::Error> {
        let mut buckets = BTreeMap::new();
        if tables.counters()?.format < WITH_DENIALS {
            return Ok(Withheld(buckets));
        }
        let limits = s3_actions(tables, &user.name)?;
        for granted in user.grants.keys().filter(|_| !limits.is_empty()) {
            let mut path = String::new();
            for name in granted.split('/').skip(1) {
                path = format!("{path}/{name}");
                buckets.extend(limits.get(name).map(|allowed| (path.clone(), allowed.clone())));
            }
        }
        buckets.extend(
            limits
                .into_iter()
                .map(|(name, allowed)| (format!("/{name}"), allowed)),
        );
        Ok(Withheld(buckets))
    }

    pub(super) fn is_any(&self) -> bool {
        !self.0.is_empty()
    }

    /// Checks an operation at the real `path`. Of each list in `actions`, the first one must be allowed. The others read
    /// versions, and a list such as `[GetObject, ListBucket]` is meant to allow reading.
    pub(super) fn check(
        &self,
        user: &str,
        path: &str,
        actions: &[&[Action]],
        reach: Reach,
    ) -> Result<(), Refusal> {
        for (bucket, allowed) in &self.0 {
            let is_affected = is_below(path, bucket) || reach == Reach::Tree && is_below(bucket, path);
            let mut needed = actions
                .iter()
                .filter_map(|list| list.first())
                .map(|action| action.name());
            if is_affected
                && let Some(action) = needed.find(|action| !allowed.split(' ').any(|it| it == *action))
            {
                return Err(Refusal::permission_denied(format!(
                    "{user} has no right to do this at {path}: the user's s3_actions in the bucket {bucket} do not include {action}"
                )));
            }
        }
        Ok(())
    }
}
