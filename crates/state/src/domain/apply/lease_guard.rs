//! Rolls back a change that conflicts with a lease of another session, and recalls that lease.

use std::collections::{BTreeMap, BTreeSet};

use minfs_leases::table::{self, By};
use minfs_leases::{Need, turns};
use minfs_proto::ids::InodeId;

use super::work::{Metered, Stop};
use crate::domain::command::{Applied, Outcome, Refusal, RefusalKind};
use crate::domain::formats::WITH_SOFT_RECALLS;
use crate::domain::mounts::bookings::takes_booked_room;
use crate::domain::mounts::claims::Leases;
use crate::domain::mounts::leases::{first_in_the_way, recall};
use crate::domain::state::Directory;
use crate::domain::tables::Tables;

/// Runs `rule`. If the rule conflicts with a lease, rolls it back and returns `Outcome::Leased`. The rule always runs
/// to its end first, so that all conflicting leases are found and recalled at once.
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
    let (quotas, wants_turn) = (
        std::mem::take(&mut tables.claims.quotas),
        tables.claims.wants_turn,
    );
    let (tables, by) = (tables.unmetered(), By { session, now_ms });
    let is_refused = match &applied {
        // A caller without permission must not be able to disturb a mount with recalls, or learn that the mount exists.
        Err(_)
        | Ok(Err(Refusal {
            kind: RefusalKind::PermissionDenied,
            ..
        })) => {
            tables.keep_part();
            return applied;
        }
        Ok(outcome) => outcome.is_err(),
    };
    let met = || {
        let of_quotas = quota_needs(tables, &mut needs, quotas, is_refused)?;
        for &directory in &of_quotas {
            if table::may_return(&Leases(&*tables), now_ms, directory)? {
                tables.roll_back()?;
                for &directory in &of_quotas {
                    table::recall_softly(&mut Leases(&mut *tables), now_ms, directory)?;
                }
                return Ok(Some((directory, Need::Flush)));
            }
        }
        let Some((by, met)) = first_in_the_way(tables, by, &needs)? else {
            tables.keep_part();
            return Ok(None);
        };
        tables.roll_back()?;
        recall(tables, by, needs)?;
        if wants_turn {
            turns::wait(&mut Leases(tables), by, met.0)?;
        }
        Ok(Some(met))
    };
    match met().map_err(Stop::Tables)? {
        Some((directory, need)) => Ok(Ok(Outcome::Leased {
            directory: InodeId(directory),
            need,
        })),
        None => applied,
    }
}

/// Returns the quota directories whose write leases first get a soft recall, which asks a mount to return the lease but
/// never revokes it. `quotas` contains the quota directories that the change has written, with their records from
/// before the change.
///
/// If the change uses quota room that a mount has booked, the directory also stays in `needs`, so an ordinary recall
/// can follow. If the change was refused, the directory is removed from `needs`: the change only waits for deletions
/// that a mount may have queued.
fn quota_needs<T: Tables>(
    tables: &T,
    needs: &mut BTreeSet<(u64, Need)>,
    quotas: BTreeMap<InodeId, Directory>,
    is_refused: bool,
) -> Result<Vec<u64>, T::Error> {
    let mut soft = Vec::new();
    for (inode, before) in quotas {
        if takes_booked_room(tables, inode, &before)? {
            needs.insert((inode.0, Need::Flush));
            soft.push(inode.0);
        }
    }
    if needs.iter().all(|(_, need)| *need != Need::Flush) || tables.counters()?.format < WITH_SOFT_RECALLS {
        return Ok(Vec::new());
    }
    let of_refusal = needs.extract_if(.., |(_, need)| is_refused && *need == Need::Flush);
    soft.extend(of_refusal.map(|(directory, _)| directory));
    Ok(soft)
}
