//! The format of the state. A new format begins when all members can read it; until then, each of them can go back to the
//! release before. `apply` calls this rule.
//!
//! Invariant: the format never becomes lower.

use minfs_proto::ids::InodeId;

use crate::domain::access::rights::SINCE_FORMAT;
use crate::domain::access::users;
use crate::domain::command::{Applied, Outcome};
use crate::domain::history::adoption;
use crate::domain::state::{WITH_LIMITS, WITH_VERSIONS};
use crate::domain::tables::Tables;

/// Lets commands and records use everything that `format` has.
pub(crate) fn raise<T: Tables>(tables: &mut T, format: u32) -> Result<Applied, T::Error> {
    let mut counters = tables.counters()?;
    if counters.format < SINCE_FORMAT && format >= SINCE_FORMAT {
        users::begin(tables)?;
    }
    if counters.format < WITH_VERSIONS && format >= WITH_VERSIONS {
        counters.adoption = adoption::begin(tables, &counters)?;
    }
    if counters.format < WITH_LIMITS && format >= WITH_LIMITS && counters.quotas {
        counters.uncounted_from = Some(InodeId::ROOT);
    }
    counters.format = counters.format.max(format);
    tables.put_counters(counters)?;
    Ok(Ok(Outcome::Changed))
}
