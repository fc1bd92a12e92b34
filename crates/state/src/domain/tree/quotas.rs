//! Quotas: what may grow, what open writes reserve, and who may end a quota.
//!
//! Invariants:
//! - [`Directory::reserved`] is the sum of the reservations that name the directory: those of open writes, and of deleted files
//!   that are still open. Whoever removes an open run calls [`release`].
//! - [`Directory::quotas`] counts the quotas at and below a directory. Those of older formats are counted in small steps.

use minfs_leases::Need;
use minfs_proto::ids::InodeId;
use minfs_proto::refusals;

use super::totals::{Growth, add_totals};
use super::walk::{allowed, path_of};
use crate::domain::access::rights::Access;
use crate::domain::command::{Refusal, Target};
use crate::domain::formats::{WITH_BOOKINGS, WITH_LIMITS, WITH_QUOTA_COUNTS, WITH_QUOTA_RESERVATIONS};
use crate::domain::state::{
    Directory, Entry, OpenWrite, Quota, Reservation, Reserved, Right, Totals, Unlinked, UsedRun, WriteState,
};
use crate::domain::tables::{Leases, ReadTables, Tables};

/// Overwrites add nothing in the end, but take space meanwhile. All open writes together may have so many times the quota: a
/// file that fills it can be written again while a failed attempt is still open.
const OPEN_FACTOR: u64 = 2;

/// The same with allocations that replace the unused ends of others. A writer makes one each time its DataServers fail.
const REPLACING_FACTOR: u64 = 5;

/// So many open writes are possible under the smallest quota of files.
const MIN_OPEN_WRITES: u64 = 1000;

/// The directories that one step looks at, to count the quotas of older formats.
const COUNTED_AT_ONCE: usize = 64;

/// Whether what others have reserved counts against a growth.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Claim {
    /// It does.
    New,
    /// It does not: the growth ends a write that has its own reservation, or uses booked room.
    Reserved,
    /// No quota is asked yet: [`Quotas::check_since`] follows.
    Deferred,
}

impl Claim {
    /// That of a change that ends these runs, if they are open.
    pub(crate) fn of<'r>(mut ended: impl Iterator<Item = &'r UsedRun>) -> Claim {
        match ended.any(|used| matches!(&used.write, WriteState::Open(open) if open.reservation.is_some())) {
            true => Claim::Reserved,
            false => Claim::New,
        }
    }
}

/// What counts for the quota of a directory.
pub(crate) fn used(record: &Directory) -> Totals {
    record.totals.plus(record.versions)
}

/// The directories with a quota, from `directory` up.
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

/// Checks that a directory and those above it may grow so much. Skips those in `except`, which do not grow.
pub(crate) fn check_quotas<T: ReadTables>(
    tables: &T,
    directory: InodeId,
    growth: Growth,
    except: &[InodeId],
) -> Result<Result<(), Refusal>, T::Error> {
    check_claim(tables, directory, growth, except, Claim::New)
}

/// The same for any claim.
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

/// Clients read the size of the root as a signed 64-bit number. Copies cost nothing, so one user could bring it to its end. To
/// prevent that, a change may take only a tiny share of what is left of the upper half.
pub(crate) fn check_all_bytes<T: ReadTables>(tables: &T, more: u64) -> Result<Result<(), Refusal>, T::Error> {
    const END: u64 = i64::MAX as u64;
    let all = tables
        .directory(InodeId::ROOT)?
        .map_or(0, |root| used(&root).bytes);
    let left = END.saturating_sub(all);
    let is_short = all.saturating_add(more) > END / 2 && tables.counters()?.format >= WITH_LIMITS;
    Ok(match more <= if is_short { left >> 24 } else { left } {
        true => Ok(()),
        false => Err(refusals::too_many_bytes().into()),
    })
}

/// A limit of a quota that is in the way.
struct Excess {
    limit: u64,
    unit: &'static str,
    /// What open writes have of it, if there would be room without them.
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
        let (quota, has) = (record.quota, used(record));
        over(quota.bytes, "bytes", has.bytes, open.bytes, more.bytes)
            .or_else(|| over(quota.files, "files", has.files, open.files, more.files))
    }

    /// The limit that a new write of `size` bytes would pass, which adds `growth` in the end.
    fn of_write(record: &Directory, size: u64, growth: Totals) -> Option<Excess> {
        Self::of(record, record.reserved.growth, growth).or_else(|| Self::of_open(record, size))
    }

    /// The same for all open writes together, with one more of `size` bytes.
    fn of_open(record: &Directory, size: u64) -> Option<Excess> {
        Self::of_open_beyond(record, size, OPEN_FACTOR)
    }

    fn of_open_beyond(record: &Directory, size: u64, factor: u64) -> Option<Excess> {
        let over = |limit: Option<u64>, unit, has: u64, open: u64, more: u64| {
            let most = limit?.max(has).saturating_mul(factor);
            let (limit, is_over) = (limit?, open.saturating_add(more) > most);
            let open = Some(open);
            is_over.then_some(Excess { limit, unit, open })
        };
        let (quota, has, open) = (record.quota, used(record), record.reserved.all);
        // An empty file needs an allocation of one byte.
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
        // A mount may have reported a deletion that is still in its queue.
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

/// The quotas that an open write counts for.
pub(crate) struct Quotas(Vec<(InodeId, Directory)>);

/// The bytes of a directory's quota that are neither used nor reserved. `None` if it has no such quota.
fn room_of(record: &Directory) -> Option<u64> {
    let taken = used(record).plus(record.reserved.growth);
    Some(record.quota.bytes?.saturating_sub(taken.bytes))
}

impl Quotas {
    /// Those of a write in `directory`.
    pub(crate) fn at<T: ReadTables>(tables: &T, directory: InodeId) -> Result<Quotas, T::Error> {
        Ok(Quotas(
            match tables.counters()?.format >= WITH_QUOTA_RESERVATIONS {
                true => quotas_above(tables, directory)?,
                false => Vec::new(),
            },
        ))
    }

    /// Those of these directories, as far as they still exist.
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

    /// The bytes that are neither used nor reserved.
    pub(crate) fn room(&self) -> u64 {
        let rooms = self.0.iter().filter_map(|(_, record)| room_of(record));
        rooms.min().unwrap_or(u64::MAX)
    }

    /// The most bytes that a write can reserve without taking room that mounts have booked.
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

    /// Checks that a write of `size` bytes may begin, which adds `growth` in the end.
    pub(crate) fn check<T: ReadTables>(
        &self,
        tables: &T,
        size: u64,
        growth: Totals,
    ) -> Result<Result<(), Refusal>, T::Error> {
        self.first(tables, |record| Excess::of_write(record, size, growth))
    }

    /// Whether [`Self::check`] would pass. It makes no refusal, and so recalls no lease.
    pub(crate) fn allow(&self, size: u64, growth: Totals) -> bool {
        let mut records = self.0.iter();
        records.all(|(_, record)| Excess::of_write(record, size, growth).is_none())
    }

    /// Checks what the directories have grown by since they were read.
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

    /// Checks that all open writes together may have `size` bytes more.
    pub(crate) fn check_open<T: ReadTables>(
        &self,
        tables: &T,
        size: u64,
    ) -> Result<Result<(), Refusal>, T::Error> {
        self.first(tables, |record| Excess::of_open(record, size))
    }

    /// The same for an allocation that replaces the unused end of another one.
    pub(crate) fn check_replacing<T: ReadTables>(
        &self,
        tables: &T,
        size: u64,
    ) -> Result<Result<(), Refusal>, T::Error> {
        self.first(tables, |record| {
            Excess::of_open_beyond(record, size, REPLACING_FACTOR)
        })
    }

    /// Checks an allocation that an old reader may have made by accident. No reader has seen a file that is larger than the
    /// quota and than all files together.
    pub(crate) fn check_possible<T: ReadTables>(
        &self,
        tables: &T,
        size: u64,
    ) -> Result<Result<(), Refusal>, T::Error> {
        self.first(tables, |record| {
            let limit = record.quota.bytes?;
            let (unit, open) = ("bytes", None);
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

    /// Lets a write count. The caller stores it.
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

/// Lets a deleted file reserve `bytes`, in place of what it had. The caller stores it.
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

/// Gives back what a run has reserved, if it is open.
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
    let (bytes, files) = (write.size, 1);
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

/// Checks that `entry` may be deleted, replaced or moved. If that takes a quota away from its path, it needs the right to set
/// one.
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

/// Records that a directory had the quota `old`, and has `new`.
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

/// Counts some more of the quotas of older formats.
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
