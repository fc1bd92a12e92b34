//! Enforces quotas: checks whether directories may grow, reserves room for open writes, and checks who may remove a
//! directory that has a quota.
//!
//! Invariants:
//!
//! - [`Directory::reserved`] is the sum of all reservations under that directory's quota. They come from open writes,
//!   and from deleted files that are still open. Code that removes an open block run must call `release`.
//! - [`Directory::quotas`] counts the quotas at and below a directory. Quotas from older formats are added to this
//!   count gradually.

use minfs_leases::Need;
use minfs_proto::errors::refusals;
use minfs_proto::ids::InodeId;

use super::totals::{Growth, add_totals};
use super::walk::{allowed, path_of};
use crate::domain::access::rights::Access;
use crate::domain::command::{Refusal, Target};
use crate::domain::formats::{WITH_BOOKINGS, WITH_LIMITS, WITH_QUOTA_COUNTS, WITH_QUOTA_RESERVATIONS};
use crate::domain::state::{
    Directory, Entry, OpenWrite, Quota, Reservation, Reserved, Right, Totals, Unlinked, UsedRun, WriteState,
};
use crate::domain::tables::{Leases, ReadTables, Tables};

/// All open writes together may be at most this multiple of the quota, or of the usage if that is greater. An overwrite
/// needs such a limit because it uses extra space until it is finalized. With 2, a file that fills the quota can be
/// overwritten while one failed attempt is still open.
const OPEN_FACTOR: u64 = 2;

/// Replaces `OPEN_FACTOR` for an allocation that substitutes the unused end of an earlier allocation. A writer makes
/// such an allocation each time its DataServers fail.
const REPLACING_FACTOR: u64 = 5;

/// For the limit on open writes, every quota counts as at least this many files and bytes. So even a very small quota
/// allows many open writes.
const MIN_OPEN_WRITES: u64 = 1000;

/// The number of directories that one step examines while it counts the quotas from older formats.
const COUNTED_AT_ONCE: usize = 64;

/// How a quota check treats the room that open writes have reserved.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Claim {
    /// The change needs new room, so reserved room counts as used.
    New,
    /// Reservations are ignored, because the change finalizes a write that has its own reservation, or uses room that
    /// its mount has booked.
    Reserved,
    /// Quotas are not checked yet. The caller runs [`Quotas::check_since`] afterwards.
    Deferred,
}

impl Claim {
    /// Returns `Reserved` if any of the block runs that a change finalizes has a quota reservation, and `New`
    /// otherwise.
    pub(crate) fn of<'r>(mut ended: impl Iterator<Item = &'r UsedRun>) -> Claim {
        if ended.any(|used| matches!(&used.write, WriteState::Open(open) if open.reservation.is_some())) {
            Claim::Reserved
        } else {
            Claim::New
        }
    }
}

/// Returns the quota usage of a directory: its current entries plus its noncurrent versions.
pub(crate) fn used(record: &Directory) -> Totals {
    record.totals.plus(record.versions)
}

/// Returns the directories that have a quota among `directory` and its ancestors, nearest first.
pub(crate) fn quotas_above<T: ReadTables>(
    tables: &T,
    mut directory: InodeId,
) -> Result<Vec<(InodeId, Directory)>, T::Error> {
    let mut found = Vec::new();
    if !tables.counters()?.quotas {
        return Ok(found);
    }
    while let Some(record) = tables.directory(directory)? {
        let inode = std::mem::replace(&mut directory, record.parent);
        if record.quota != Quota::default() {
            found.push((inode, record));
        }
    }
    Ok(found)
}

/// Returns how many more bytes the quotas of `directory` and its ancestors allow, or `None` if none limits the bytes. Open
/// writes do not count, because they may be abandoned.
///
/// # Errors
/// Fails if the tables cannot be read.
pub fn bytes_left<T: ReadTables>(tables: &T, directory: InodeId) -> Result<Option<u64>, T::Error> {
    let quotas = quotas_above(tables, directory)?.into_iter();
    Ok(quotas
        .filter_map(|(_, record)| Some(record.quota.bytes?.saturating_sub(used(&record).bytes)))
        .min())
}

/// Checks that the quotas of `directory` and its ancestors allow `growth`. Skips the directories in `except`, which do
/// not grow.
pub(crate) fn check_quotas<T: ReadTables>(
    tables: &T,
    directory: InodeId,
    growth: Growth,
    except: &[InodeId],
) -> Result<Result<(), Refusal>, T::Error> {
    check_claim(tables, directory, growth, except, Claim::New)
}

/// Checks that the quotas of `directory` and its ancestors allow `growth`, except for those in `except`. `claim`
/// decides whether reservations count as used.
pub(crate) fn check_claim<T: ReadTables>(
    tables: &T,
    directory: InodeId,
    growth: Growth,
    except: &[InodeId],
    claim: Claim,
) -> Result<Result<(), Refusal>, T::Error> {
    let more = growth.increase();
    if more.bytes > 0 && !except.contains(&InodeId::ROOT) {
        allowed!(check_all_bytes(tables, more.bytes)?);
    }
    for (inode, record) in quotas_above(tables, directory)? {
        let open = match claim {
            Claim::New => record.reserved.growth,
            Claim::Reserved => Totals::default(),
            Claim::Deferred => break,
        };
        if let Some(excess) = Excess::of(&record, open, more).filter(|_| !except.contains(&inode)) {
            return Ok(Err(excess.refusal(tables, inode)?));
        }
    }
    Ok(Ok(()))
}

/// Keeps the total size of all files below `i64::MAX`, because clients read the size of the root as a signed 64-bit
/// number.
///
/// Copies use no disk space, so one user could exhaust that range and block all writes. Once the total passes half of
/// the range, each change may therefore add only a tiny fraction of the remainder.
pub(crate) fn check_all_bytes<T: ReadTables>(tables: &T, more: u64) -> Result<Result<(), Refusal>, T::Error> {
    const END: u64 = i64::MAX as u64;
    let all = tables
        .directory(InodeId::ROOT)?
        .map_or(0, |root| used(&root).bytes);
    let left = END.saturating_sub(all);
    let is_short = all.saturating_add(more) > END / 2 && tables.counters()?.format >= WITH_LIMITS;
    Ok(if more <= if is_short { left >> 24 } else { left } {
        Ok(())
    } else {
        Err(refusals::too_many_bytes().into())
    })
}

/// A quota limit that a change would exceed.
struct Excess {
    limit: u64,
    unit: &'static str,
    /// The amount that open writes have reserved, if the change fails only because of those reservations.
    open: Option<u64>,
}

impl Excess {
    fn of(record: &Directory, open: Totals, more: Totals) -> Option<Excess> {
        let over = |limit: Option<u64>, unit, has: u64, open: u64, more: u64| {
            let needed = has.saturating_add(more);
            let limit = limit.filter(|limit| more > 0 && needed.saturating_add(open) > *limit)?;
            let open = (needed <= limit).then_some(open);
            Some(Excess { limit, unit, open })
        };
        let quota = record.quota;
        let has = used(record);
        over(quota.bytes, "bytes", has.bytes, open.bytes, more.bytes)
            .or_else(|| over(quota.files, "files", has.files, open.files, more.files))
    }

    /// Returns the limit, if any, that a new write of `size` bytes would exceed. `growth` is the net growth once the
    /// write is finalized.
    fn of_write(record: &Directory, size: u64, growth: Totals) -> Option<Excess> {
        Self::of(record, record.reserved.growth, growth).or_else(|| Self::of_open(record, size))
    }

    /// Returns the limit on all open writes together, if one more write of `size` bytes would exceed it.
    fn of_open(record: &Directory, size: u64) -> Option<Excess> {
        Self::of_open_beyond(record, size, OPEN_FACTOR)
    }

    fn of_open_beyond(record: &Directory, size: u64, factor: u64) -> Option<Excess> {
        let over = |limit: Option<u64>, unit, has: u64, open: u64, more: u64| {
            let most = limit?.max(has).saturating_mul(factor);
            let limit = limit?;
            let is_over = open.saturating_add(more) > most;
            let open = Some(open);
            is_over.then_some(Excess { limit, unit, open })
        };
        let quota = record.quota;
        let has = used(record);
        let open = record.reserved.all;
        // The minimum applies to bytes, too, because even an empty file needs an allocation of one byte.
        over(
            quota.bytes,
            "bytes",
            has.bytes.max(MIN_OPEN_WRITES),
            open.bytes,
            size,
        )
        .or_else(|| {
            over(
                quota.files,
                "files",
                has.files.max(MIN_OPEN_WRITES),
                open.files,
                1,
            )
        })
    }

    fn refusal<T: ReadTables>(self, tables: &T, directory: InodeId) -> Result<Refusal, T::Error> {
        // A mount may have queued a deletion that would free enough room. Ask for the queues to be flushed before the
        // refusal becomes final.
        if tables.counters()?.format >= WITH_BOOKINGS {
            tables.claim(directory, Need::Flush);
        }
        let path = path_of(tables, directory)?;
        Ok(Refusal::from(match self.open {
            Some(open) => refusals::quota_reserved(path, self.limit, self.unit, open),
            None => refusals::quota_exceeded(path, self.limit, self.unit),
        }))
    }
}

/// The quota directories that a write counts against, with their records.
pub(crate) struct Quotas(Vec<(InodeId, Directory)>);

/// The bytes of a directory's quota that are neither used nor reserved. `None` if it has no such quota.
fn room_of(record: &Directory) -> Option<u64> {
    let taken = used(record).plus(record.reserved.growth);
    Some(record.quota.bytes?.saturating_sub(taken.bytes))
}

impl Quotas {
    /// Loads the quotas that apply to a write in `directory`.
    pub(crate) fn at<T: ReadTables>(tables: &T, directory: InodeId) -> Result<Quotas, T::Error> {
        Ok(Quotas(if tables.counters()?.format >= WITH_QUOTA_RESERVATIONS {
            quotas_above(tables, directory)?
        } else {
            Vec::new()
        }))
    }

    /// Loads the quotas of `directories`, and skips directories whose records are gone.
    pub(crate) fn of<T: ReadTables>(tables: &T, directories: &[InodeId]) -> Result<Quotas, T::Error> {
        let mut found = Vec::new();
        for &inode in directories {
            found.extend(tables.directory(inode)?.map(|record| (inode, record)));
        }
        Ok(Quotas(found))
    }

    /// Checks that `bytes` more may be reserved.
    pub(crate) fn check_bytes<T: ReadTables>(
        &self,
        tables: &T,
        bytes: u64,
    ) -> Result<Result<(), Refusal>, T::Error> {
        let more = Totals { bytes, files: 0 };
        self.first(tables, |record| Excess::of(record, record.reserved.growth, more))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns how many bytes are neither used nor reserved under the tightest of these quotas.
    pub(crate) fn room(&self) -> u64 {
        let rooms = self.0.iter().filter_map(|(_, record)| room_of(record));
        rooms.min().unwrap_or(u64::MAX)
    }

    /// The maximum number of bytes that a write can reserve without taking room that mounts have booked.
    pub(crate) fn room_beside_bookings<T: ReadTables>(&self, tables: &T) -> Result<u64, T::Error> {
        let mut most = u64::MAX;
        for (inode, record) in &self.0 {
            let booked = minfs_leases::bookings::booked(&Leases(tables), inode.0)?.bytes;
            if let Some(room) = room_of(record).filter(|_| booked > 0) {
                most = most.min(room.saturating_sub(booked));
            }
        }
        Ok(most)
    }

    /// Checks that a write of `size` bytes may start. `growth` is the net growth once the write is finalized.
    pub(crate) fn check<T: ReadTables>(
        &self,
        tables: &T,
        size: u64,
        growth: Totals,
    ) -> Result<Result<(), Refusal>, T::Error> {
        self.first(tables, |record| Excess::of_write(record, size, growth))
    }

    /// Returns whether [`Self::check`] would pass. Unlike a failed check, this never recalls a lease.
    pub(crate) fn allow(&self, size: u64, growth: Totals) -> bool {
        let mut records = self.0.iter();
        records.all(|(_, record)| Excess::of_write(record, size, growth).is_none())
    }

    /// Checks that the growth of the directories since `self` was loaded fits into their quotas.
    pub(crate) fn check_since<T: ReadTables>(&self, tables: &T) -> Result<Result<(), Refusal>, T::Error> {
        for (inode, before) in &self.0 {
            if let Some(now) = tables.directory(*inode)?
                && let Some(excess) = Excess::of(before, now.reserved.growth, used(&now).minus(used(before)))
            {
                return Ok(Err(excess.refusal(tables, *inode)?));
            }
        }
        Ok(Ok(()))
    }

    /// Checks that one more write of `size` bytes stays within the limit on all open writes together.
    pub(crate) fn check_open<T: ReadTables>(
        &self,
        tables: &T,
        size: u64,
    ) -> Result<Result<(), Refusal>, T::Error> {
        self.first(tables, |record| Excess::of_open(record, size))
    }

    /// Checks the higher limit on open writes that applies when an allocation replaces the unused end of an earlier
    /// allocation.
    pub(crate) fn check_replacing<T: ReadTables>(
        &self,
        tables: &T,
        size: u64,
    ) -> Result<Result<(), Refusal>, T::Error> {
        self.first(tables, |record| {
            Excess::of_open_beyond(record, size, REPLACING_FACTOR)
        })
    }

    /// Leniently checks a plain allocation, which an old client may make even though it only reads. A size above both
    /// the quota and the total usage is refused, because no existing file can be that large. The limit on open writes
    /// applies, too.
    pub(crate) fn check_possible<T: ReadTables>(
        &self,
        tables: &T,
        size: u64,
    ) -> Result<Result<(), Refusal>, T::Error> {
        self.first(tables, |record| {
            let limit = record.quota.bytes?;
            let unit = "bytes";
            let open = None;
            let too_large = (size > limit.max(used(record).bytes)).then_some(Excess { limit, unit, open });
            too_large.or_else(|| Excess::of_open(record, size))
        })
    }

    fn first<T: ReadTables>(
        &self,
        tables: &T,
        excess: impl Fn(&Directory) -> Option<Excess>,
    ) -> Result<Result<(), Refusal>, T::Error> {
        match self
            .0
            .iter()
            .find_map(|(inode, record)| Some((*inode, excess(record)?)))
        {
            Some((inode, excess)) => Ok(Err(excess.refusal(tables, inode)?)),
            None => Ok(Ok(())),
        }
    }

    /// Reserves `growth` for `write` under these quotas. The caller must store the updated `write`.
    pub(crate) fn reserve<T: Tables>(
        self,
        tables: &mut T,
        write: &mut OpenWrite,
        growth: Totals,
    ) -> Result<(), T::Error> {
        let directories: Vec<_> = self.0.into_iter().map(|(inode, _)| inode).collect();
        write.reservation = (!directories.is_empty()).then_some(Reservation { directories, growth });
        book(tables, write, Totals::plus)
    }
}

/// Sets the quota reservation of a deleted but open file to `bytes`. The caller must store the updated `file`.
pub(crate) fn reserve_bytes<T: Tables>(
    tables: &mut T,
    file: &mut Unlinked,
    bytes: u64,
) -> Result<(), T::Error> {
    let had = std::mem::replace(&mut file.reserved, bytes);
    if had != bytes {
        for (inode, mut record) in Quotas::of(tables, &file.quotas)?.0 {
            let reserved = &mut record.reserved.growth.bytes;
            *reserved = reserved.saturating_sub(had).saturating_add(bytes);
            tables.put_directory(inode, &record)?;
        }
    }
    Ok(())
}

/// Releases the quota reservation of an open block run. Does nothing for a written run.
pub(crate) fn release<T: Tables>(tables: &mut T, used: &UsedRun) -> Result<(), T::Error> {
    match &used.write {
        WriteState::Open(write) => book(tables, write, Totals::minus),
        WriteState::Written { .. } => Ok(()),
    }
}

fn book<T: Tables>(
    tables: &mut T,
    write: &OpenWrite,
    change: fn(Totals, Totals) -> Totals,
) -> Result<(), T::Error> {
    let Some(Reservation { directories, growth }) = &write.reservation else {
        return Ok(());
    };
    let bytes = write.size;
    let files = 1;
    for &inode in directories {
        if let Some(mut record) = tables.directory(inode)? {
            record.reserved = Reserved {
                growth: change(record.reserved.growth, *growth),
                all: change(record.reserved.all, Totals { bytes, files }),
            };
            tables.put_directory(inode, &record)?;
        }
    }
    Ok(())
}

/// Checks that the caller may delete, replace or move `entry`. A directory that has or contains a quota requires the
/// right to administer, because the quota would disappear from its path.
pub(crate) fn check_may_end<T: ReadTables>(
    tables: &T,
    access: &Access,
    entry: &Entry,
    target: &Target,
) -> Result<Result<(), Refusal>, T::Error> {
    let counters = tables.counters()?;
    if counters.format >= WITH_QUOTA_COUNTS
        && counters.quotas
        && entry.is_directory()
        && let Some(record) = tables.directory(entry.inode)?
        && (record.quota != Quota::default() || record.quotas > 0)
        && let demand = access.to(Right::Administer)
        && !demand.is_met(tables, record.parent, &record.name, Some(entry))?
    {
        return Ok(Err(
            demand.refusal(&format!("{target}, which has a quota or contains one"))
        ));
    }
    Ok(Ok(()))
}

/// Updates the quota counts of `directory` and its ancestors after its quota has changed from `old` to `new`.
pub(crate) fn count_change<T: Tables>(
    tables: &mut T,
    directory: InodeId,
    old: Quota,
    new: Quota,
) -> Result<(), T::Error> {
    tables.claim(directory, Need::Flush);
    let counters = tables.counters()?;
    if counters.format < WITH_QUOTA_COUNTS || counters.uncounted_from.is_some_and(|from| directory >= from) {
        return Ok(());
    }
    let count = |quota| i64::from(quota != Quota::default());
    add_totals(
        tables,
        directory,
        Growth::of_quotas(count(new) - count(old)),
        None,
    )
}

/// Performs one step of the migration that counts the quotas from older formats, starting at the directory `from`.
pub(crate) fn count_older<T: Tables>(tables: &mut T, from: InodeId) -> Result<(), T::Error> {
    let mut directories = tables.directories_from(from, COUNTED_AT_ONCE + 1)?.into_iter();
    for inode in directories.by_ref().take(COUNTED_AT_ONCE) {
        if tables
            .directory(inode)?
            .is_some_and(|record| record.quota != Quota::default())
        {
            add_totals(tables, inode, Growth::of_quotas(1), None)?;
        }
    }
    let mut counters = tables.counters()?;
    counters.uncounted_from = directories.next();
    tables.put_counters(counters)
}
