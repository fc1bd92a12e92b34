//! Connects [`minfs_leases::bookings`] to quotas. `apply` calls this module.
//!
//! A mount with a write lease reports success before the servers have checked the quota. So it gets a *booking*: a
//! share of the quota for its queued changes. Quota checks ignore bookings, so a booking never causes a refusal.
//! Instead, a change that needs booked room recalls the write leases first.
//!
//! Invariant: if anything is booked, the usage plus all bookings does not exceed the quota.

use minfs_leases::bookings;
use minfs_leases::records::Room;
use minfs_proto::ids::InodeId;

use super::claims::Leases;
use crate::domain::command::{ClientOp, Outcome, Source};
use crate::domain::formats::WITH_BOOKINGS;
use crate::domain::history::past::ChangeContext;
use crate::domain::state::{Directory, Totals};
use crate::domain::tables::{ReadTables, Tables};
use crate::domain::tree::quotas::{quotas_above, used};

/// The largest share of one quota that one session can book for its queued changes. A mount asks for more when it has
/// used half of its booking.
const MOST: Room = Room {
    bytes: 32 << 20,
    files: 4096,
};

/// A session books at most `1 / SHARE` of the free quota, so that other clients rarely need the booked share. Taking
/// that share back from an unresponsive mount ends the mount's session.
const SHARE: u64 = 16;

/// Returns how much of a directory's quota remains after subtracting the given usage.
fn free(record: &Directory, Totals { bytes, files }: Totals) -> Room {
    let left = |limit: Option<u64>, taken| limit.map_or(u64::MAX, |limit| limit.saturating_sub(taken));
    Room {
        bytes: left(record.quota.bytes, bytes),
        files: left(record.quota.files, files),
    }
}

/// Returns the quota usage of a directory, including the reservations of open writes.
fn taken(record: &Directory) -> Totals {
    used(record).plus(record.reserved.growth)
}

/// Books a share of the quota for the queued changes of a session that has just got a write lease. `quotas` lists the
/// quota directories at and above the lease, nearest first. The booking never shrinks here, because the mount may
/// already have queued changes that rely on it.
pub(super) fn book<T: Tables>(
    tables: &mut T,
    session: u64,
    quotas: &[(InodeId, Directory)],
) -> Result<Outcome, T::Error> {
    let leases = &mut Leases(tables);
    let quota = quotas[0].0;
    let own = bookings::room(leases, session, quota.0)?;
    let mut room = MOST;
    for (inode, record) in quotas {
        let others = bookings::booked(leases, inode.0)?.each(own, u64::saturating_sub);
        let free = free(record, taken(record)).each(others, u64::saturating_sub);
        room = room.each(free, |room, free| room.min(free / SHARE));
    }
    room = room.each(own, u64::max);
    bookings::book(leases, session, &numbers(quotas), room)?;
    Ok(Outcome::Booked { quota, room })
}

fn numbers(quotas: &[(InodeId, Directory)]) -> Vec<u64> {
    quotas.iter().map(|(inode, _)| inode.0).collect()
}

/// Subtracts the bytes and files that a queued change adds from the share of the quota that its session has booked.
/// Returns `false`, and subtracts nothing, if that share does not cover the change.
pub(crate) fn use_room<T: Tables>(
    tables: &mut T,
    context: ChangeContext<'_>,
    op: &ClientOp,
) -> Result<bool, T::Error> {
    let length = |source: &Source| match *source {
        Source::Content(ref content) => content.len() as u64,
        Source::Staged { length, .. } | Source::Zeros(length) | Source::Shared { length, .. } => length,
    };
    let (target, bytes, files) = match op {
        ClientOp::Create { target, .. } => (target, 0, 1),
        ClientOp::Write(write) if write.truncate.is_none() && write.extend_to == 0 => {
            let end = write.ranges.iter().try_fold(0_u64, |end, range| {
                if range.offset.is_some_and(|at| at != end) {
                    return None;
                }
                end.checked_add(length(&range.source))
            });
            (&write.file.target, end.unwrap_or(u64::MAX), 0)
        }
        _ => return Ok(false),
    };
    let Some(session) = context.session.filter(|_| context.format >= WITH_BOOKINGS) else {
        return Ok(false);
    };
    let quotas = numbers(&quotas_above(tables, target.directory)?);
    let adds = Room { bytes, files };
    let (Some(&quota), 1, true) = (
        quotas.first(),
        target.path.names().count(),
        adds != Room::default(),
    ) else {
        return Ok(false);
    };
    let leases = &mut Leases(tables);
    match bookings::room(leases, session.0, quota)?.without(adds) {
        Some(left) => bookings::book(leases, session.0, &quotas, left).map(|()| true),
        None => Ok(false),
    }
}

/// Returns whether the usage of a quota directory has grown since `before` so much that the bookings of mounts do not
/// fit any more.
pub(crate) fn takes_booked_room<T: ReadTables>(
    tables: &T,
    inode: InodeId,
    before: &Directory,
) -> Result<bool, T::Error> {
    let booked = bookings::booked(&Leases(tables), inode.0)?;
    let Some(now) = tables.directory(inode)?.filter(|_| booked != Room::default()) else {
        return Ok(false);
    };
    // Check the usage both with and without reservations. Finalizing a write turns reserved room into used room, and
    // that reservation may have exceeded the quota.
    Ok([taken, used].into_iter().any(|counted| {
        let more = counted(&now).minus(counted(before));
        let free = free(&now, counted(&now));
        more.bytes > 0 && free.bytes < booked.bytes || more.files > 0 && free.files < booked.files
    }))
}
