//! Raises the format version of the state. `apply` calls this rule.
//!
//! Old logs raise the format in several steps, and a leader may repeat a step that is in the log already.
//!
//! Invariant: the format version never decreases.

use minfs_proto::ids::InodeId;

use crate::domain::access::{bucket_index, indexes, users};
use crate::domain::command::{Applied, Outcome};
use crate::domain::formats::{
    WITH_APPROVED_ACLS, WITH_DENIALS, WITH_QUOTA_COUNTS, WITH_USER_INDEXES, WITH_USERS, WITH_VERSIONS,
};
use crate::domain::history::adoption;
use crate::domain::tables::Tables;

/// Raises the state's format version to `format`, and starts the migrations that the new format needs.
pub(crate) fn raise<T: Tables>(tables: &mut T, format: u32) -> Result<Applied, T::Error> {
    let mut counters = tables.counters()?;
    if counters.format < WITH_USERS && format >= WITH_USERS {
        users::begin(tables)?;
    }
    if counters.format < WITH_USER_INDEXES && format >= WITH_USER_INDEXES {
        indexes::begin(tables)?;
    }
    if counters.format < WITH_VERSIONS && format >= WITH_VERSIONS {
        counters.adoption = adoption::begin(tables, &counters)?;
    }
    if counters.format < WITH_QUOTA_COUNTS && format >= WITH_QUOTA_COUNTS && counters.quotas {
        counters.uncounted_from = Some(InodeId::ROOT);
    }
    if counters.format < WITH_APPROVED_ACLS && format >= WITH_APPROVED_ACLS {
        counters.guards_acls_from = Some(InodeId(counters.next_inode));
    }
    let lacks_bucket_index = counters.format < WITH_DENIALS && format >= WITH_DENIALS;
    counters.format = counters.format.max(format);
    tables.put_counters(counters)?;
    if lacks_bucket_index {
        bucket_index::search(tables, InodeId::ROOT)?;
    }
    Ok(Ok(Outcome::Changed))
}
