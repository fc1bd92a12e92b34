//! Reverts a change that meets the lease of another session, and recalls that lease.

use minfs_leases::Need;
use minfs_leases::table::By;
use minfs_proto::ids::InodeId;

use super::work::{Metered, Stop};
use crate::domain::command::{Applied, Outcome, Refusal, RefusalKind};
use crate::domain::mounts::bookings::takes_booked_room;
use crate::domain::mounts::leases::{first_in_the_way, recall};
use crate::domain::tables::Tables;

/// Runs `rule`, unless a lease is in its way. It runs to its end first, so that all such leases are recalled at once.
pub(crate) fn guarded<'t, T: Tables>(
    tables: &mut Metered<'t, T>,
    now_ms: i64,
    rule: impl FnOnce(&mut Metered<'t, T>) -> Result<Applied, Stop<T::Error>>,
) -> Result<Applied, Stop<T::Error>> {
    if !tables.claims.are_possible {
        return rule(tables);
    }
    tables.begin_part()?;
    let applied = rule(tables);
    let (mut needs, session) = (tables.claims.needs.take(), tables.claims.session.0);
    let quotas = std::mem::take(&mut tables.claims.quotas);
    let (tables, by) = (tables.unmetered(), By { session, now_ms });
    for (inode, before) in quotas {
        if takes_booked_room(tables, inode, &before).map_err(Stop::Tables)? {
            needs.insert((inode.0, Need::Flush));
        }
    }
    let met = match &applied {
        // Who has no right there must not disturb a mount, or learn of it.
        Err(_)
        | Ok(Err(Refusal {
            kind: RefusalKind::PermissionDenied,
            ..
        })) => None,
        Ok(_) => first_in_the_way(tables, by, &needs).map_err(Stop::Tables)?,
    };
    let Some((by, (directory, need))) = met else {
        tables.keep_part();
        return applied;
    };
    tables.roll_back().map_err(Stop::Tables)?;
    recall(tables, by, needs).map_err(Stop::Tables)?;
    let directory = InodeId(directory);
    Ok(Ok(Outcome::Leased { directory, need }))
}
