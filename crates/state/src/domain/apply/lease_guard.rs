//! Rolls back a change that conflicts with a lease of another session, and recalls that lease.

use std::collections::{BTreeMap, BTreeSet};

use minfs_leases::table::{self, By};
use minfs_leases::{Need, turns};
use minfs_proto::admin::VerifiedToken;
use minfs_proto::ids::InodeId;

use super::work::{Metered, Stop};
use crate::domain::access::people;
use crate::domain::command::{Applied, Outcome, Refusal, RefusalKind};
use crate::domain::formats::WITH_SOFT_RECALLS;
use crate::domain::mounts::bookings::takes_booked_room;
use crate::domain::mounts::claims::Leases;
use crate::domain::mounts::leases::{first_in_the_way, flush_of_user, recall, recall_of_user};
use crate::domain::state::{Directory, Index};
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
    let mut needs = tables.claims.needs.take();
    let session = tables.claims.session.0;
    let quotas = std::mem::take(&mut tables.claims.quotas);
    let wants_turn = tables.claims.wants_turn;
    let tables = tables.unmetered();
    let by = By { session, now_ms };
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
            if table::may_return(&Leases(&*tables), now_ms, (directory, Need::Flush))? {
                tables.roll_back()?;
                for &directory in &of_quotas {
                    table::recall_softly(&mut Leases(&mut *tables), now_ms, (directory, Need::Flush))?;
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

/// Runs `rule`, which may take rights from the person of `token` or, without a token, from any person. As for any other
/// user, a person's mounts first commit their queued changes, and afterwards drop their caches.
pub(super) fn among_mounts_of_people<T: Tables>(
    tables: &mut T,
    now_ms: i64,
    token: Option<&VerifiedToken>,
    rule: impl FnOnce(&mut T) -> Result<Applied, T::Error>,
) -> Result<Applied, T::Error> {
    if tables.counters()?.sessions == 0 {
        return rule(tables);
    }
    let mut names = BTreeSet::new();
    match token {
        None => names.extend(tables.sessions()?.into_iter().map(|session| session.user)),
        Some(token) => {
            for id in &token.identities {
                let users = tables.indexed(Index::UserOfPerson, &format!("{id}/"), usize::MAX)?;
                names.extend(users.into_iter().map(|(_, name)| name));
            }
        }
    }
    let grants_of = |tables: &T, name: &String| match tables.user(name)? {
        Some(user) => people::grants_of(tables, &user),
        None => Ok(people::Grants::new()),
    };
    let before = names
        .iter()
        .map(|name| grants_of(tables, name))
        .collect::<Result<Vec<_>, _>>()?;
    tables.begin_part()?;
    let applied = rule(tables)?;
    for (name, before) in names.iter().zip(before) {
        let after = grants_of(tables, name)?;
        let lost = before
            .iter()
            .filter(|(path, right)| after.get(*path) < Some(right));
        let lost = Vec::from_iter(lost.map(|(path, _)| path.as_str()));
        if lost.is_empty() {
            continue;
        }
        if let Some(leased) = flush_of_user(tables, now_ms, name, &lost)? {
            // The rollback also undoes the request to flush, so make it again.
            tables.roll_back()?;
            flush_of_user(tables, now_ms, name, &lost)?;
            return Ok(Ok(leased));
        }
        recall_of_user(tables, name)?;
    }
    tables.keep_part();
    Ok(applied)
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
