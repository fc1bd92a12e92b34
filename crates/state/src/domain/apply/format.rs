//! The format of the state. A new format begins when all members can read it; until then, each of them can go back to the
//! release before. `apply` calls this rule.
//!
//! Invariant: the format never becomes lower.

use minfs_proto::ids::InodeId;

use crate::domain::access::users;
use crate::domain::command::{Applied, Outcome};
use crate::domain::formats::{WITH_QUOTA_COUNTS, WITH_USERS, WITH_VERSIONS};
use crate::domain::history::adoption;
use crate::domain::tables::Tables;

/// Lets commands and records use everything that `format` has.
pub(crate) fn raise<T: Tables>(tables: &mut T, format: u32) -> Result<Applied, T::Error> {
    let mut counters = tables.counters()?;
    if counters.format < WITH_USERS && format >= WITH_USERS {
        users::begin(tables)?;
    }
    if counters.format < WITH_VERSIONS && format >= WITH_VERSIONS {
        counters.adoption = adoption::begin(tables, &counters)?;
    }
    if counters.format < WITH_QUOTA_COUNTS && format >= WITH_QUOTA_COUNTS && counters.quotas {
        counters.uncounted_from = Some(InodeId::ROOT);
    }
    counters.format = counters.format.max(format);
    tables.put_counters(counters)?;
    Ok(Ok(Outcome::Changed))
}
