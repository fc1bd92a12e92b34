//! Enforces S3 object lock, which protects versions that have a retention or a legal hold. Every rule that can remove a
//! version calls these checks.
//!
//! A locked version is always in a bucket with versioning. So an ordinary delete or overwrite keeps it as a noncurrent
//! version, and it never expires.
//!
//! Invariants:
//!
//! - While a version is locked, it keeps its key, content and metadata. So no ancestor directory can be moved, and its
//!   bucket cannot be deleted. A folder inside the bucket can be deleted, because its versions stay.
//! - [`Directory::locked_until`] is never earlier than the end of any lock below the directory.
//! - A retention ends only when its date has passed and the [`LockClock`] has run for the retention's whole duration.

use chrono::{DateTime, Months};
use minfs_proto::errors::refusals;
use minfs_proto::ids::InodeId;
use minfs_proto::objects::object_keys::{APPROVED_ACL, ATTRIBUTES, CHANGING_FIELDS};

use super::buckets::bucket_of;
use crate::domain::command::{Refusal, Target};
use crate::domain::formats::{WITH_APPROVED_ACLS, WITH_DELETES_IN_LOCKED_BUCKETS, WITH_RETENTION_ON_MOVES};
use crate::domain::state::fields::fields_of;
use crate::domain::state::{
    Attributes, BucketLock, Counters, Directory, Entry, LockClock, LockTime, ObjectLock, Period, Stamp,
    Tenure,
};
use crate::domain::tables::{ReadTables, Tables};

/// The number of children that a search reads in one batch.
const PAGE: usize = 64;

/// Advances the lock clock to the command's `tenure`, if that clock has been started.
pub(crate) fn tick<T: Tables>(tables: &mut T, tenure: Option<Tenure>) -> Result<(), T::Error> {
    let counters = tables.counters()?;
    match counters.lock_clock.zip(tenure) {
        Some((clock, tenure)) if clock.read != tenure => tables.put_counters(Counters {
            lock_clock: Some(clock.at(tenure)),
            ..counters
        }),
        Some(_) | None => Ok(()),
    }
}

/// Starts the lock clock, unless it is already running.
pub(crate) fn start_clock<T: Tables>(tables: &mut T, tenure: Option<Tenure>) -> Result<(), T::Error> {
    let mut counters = tables.counters()?;
    let read = tenure.unwrap_or_default();
    counters.lock_clock.get_or_insert(LockClock { ms: 0, read });
    tables.put_counters(counters)
}

/// Returns the current time by both the wall clock and the clock for object locks. `date_ms` is the leader's wall clock
/// in Unix milliseconds.
pub fn now<T: ReadTables>(tables: &T, date_ms: i64) -> Result<LockTime, T::Error> {
    Ok(LockTime {
        date_ms: date_ms.max(0),
        clock_ms: tables.counters()?.lock_clock.map_or(0, |clock| clock.ms),
    })
}

/// Returns the end of a retention that starts at `now` and lasts until the date `date_ms`, by both the wall clock and
/// the clock for object locks.
pub(crate) fn end_at(now: LockTime, date_ms: i64) -> LockTime {
    let length = u64::try_from(date_ms.saturating_sub(now.date_ms)).unwrap_or(0);
    LockTime {
        date_ms,
        clock_ms: now.clock_ms.saturating_add(length),
    }
}

/// Returns the end date of a retention period that begins at `date_ms`. Both dates are in Unix milliseconds.
pub(crate) fn date_after(date_ms: i64, period: Period) -> i64 {
    match period {
        Period::Days(days) => date_ms.saturating_add(i64::from(days) * 86_400_000),
        Period::Years(years) => DateTime::from_timestamp_millis(date_ms)
            .and_then(|date| date.checked_add_months(Months::new(years.saturating_mul(12))))
            .map_or(i64::MAX, |date| date.timestamp_millis()),
    }
}

/// Returns the object lock that a new version gets from the default retention of its bucket.
pub(crate) fn default_lock(bucket: BucketLock, now: LockTime) -> ObjectLock {
    let retention = |(mode, period)| (mode, end_at(now, date_after(now.date_ms, period)));
    ObjectLock {
        retention: bucket.default.map(retention),
        ..ObjectLock::default()
    }
}

/// Raises `locked_until` in all ancestor directories of `entry` to at least the end of the entry's lock.
pub(crate) fn note_lock<T: Tables>(
    tables: &mut T,
    mut directory: InodeId,
    entry: &Entry,
) -> Result<(), T::Error> {
    let end = entry.origin.lock.end();
    // Always continue to the root. A directory that was moved here may have a later `locked_until` than its ancestors,
    // so the loop cannot stop early.
    while end != LockTime::default()
        && let Some(record) = tables.directory(directory)?
    {
        let locked_until = record.locked_until.or_later(end);
        let parent = record.parent;
        if locked_until != record.locked_until {
            tables.put_directory(
                directory,
                &Directory {
                    locked_until,
                    ..record
                },
            )?;
        }
        directory = parent;
    }
    Ok(())
}

/// Whether a lock protects this version when the leader's clock shows `date_ms`.
pub(crate) fn is_locked<T: ReadTables>(tables: &T, date_ms: i64, entry: &Entry) -> Result<bool, T::Error> {
    Ok(entry.origin.lock.holds(now(tables, date_ms)?))
}

/// Refuses if `entry` is a directory that contains a locked version, and so must not be deleted or moved.
pub(crate) fn check_none_below<T: ReadTables>(
    tables: &T,
    date_ms: i64,
    entry: &Entry,
    target: &Target,
) -> Result<Result<(), Refusal>, T::Error> {
    let may_have = entry.is_directory() && tables.counters()?.lock_clock.is_some();
    Ok(
        if may_have && has_locked(tables, now(tables, date_ms)?, entry.inode)? {
            Err(refusals::locked_below(target).into())
        } else {
            Ok(())
        },
    )
}

/// Refuses to move a non-empty directory into a bucket that has a default retention. A move touches nothing below the
/// directory, so its files would not get that retention. `from` is the old parent directory, or `None` if it is
/// unknown.
pub(crate) fn check_may_enter<T: ReadTables>(
    tables: &T,
    entry: &Entry,
    from: Option<InodeId>,
    directory: InodeId,
    name: &str,
    target: &impl std::fmt::Display,
) -> Result<Result<(), Refusal>, T::Error> {
    let counters = tables.counters()?;
    if entry.is_directory()
        && counters.lock_clock.is_some()
        && counters.format >= WITH_RETENTION_ON_MOVES
        && let Some(bucket) = bucket_of(tables, directory, name)?
        && bucket.object_lock.is_some_and(|lock| lock.default.is_some())
        && let Some(record) = tables.directory(entry.inode)?
        && (record.totals.files > 0 || record.versions.files > 0)
    {
        let left = from
            .map(|from| bucket_of(tables, from, &record.name))
            .transpose()?;
        if left.flatten().is_none_or(|left| left.inode != bucket.inode) {
            return Ok(Err(refusals::moved_into_retention(target).into()));
        }
    }
    Ok(Ok(()))
}

/// Checks that object lock allows the deletion of `entry`, if it is a directory. Inside a bucket with object lock, a
/// deleted directory keeps its versions. There, only a nested bucket with its own locked versions prevents the
/// deletion.
pub(crate) fn check_may_delete<T: ReadTables>(
    tables: &T,
    date_ms: i64,
    directory: InodeId,
    name: &str,
    entry: &Entry,
    target: &Target,
) -> Result<Result<(), Refusal>, T::Error> {
    let counters = tables.counters()?;
    let may_be_kept = entry.is_directory()
        && counters.lock_clock.is_some()
        && counters.format >= WITH_DELETES_IN_LOCKED_BUCKETS;
    if !may_be_kept || bucket_of(tables, directory, name)?.is_none_or(|bucket| bucket.object_lock.is_none()) {
        return check_none_below(tables, date_ms, entry, target);
    }
    let now = now(tables, date_ms)?;
    let mut waiting = vec![(entry.inode, String::new())];
    while let Some((directory, from)) = waiting.pop() {
        let Some(record) = tables
            .directory(directory)?
            .filter(|it| it.locked_until.is_after(now))
        else {
            continue;
        };
        if record.object_lock.is_some() && has_locked(tables, now, directory)? {
            return Ok(Err(refusals::locked_below(target).into()));
        }
        if record.object_lock.is_none() && record.subdirectories != Some(0) {
            let mut children = tables.children(directory, &from, PAGE + 1)?;
            if children.len() > PAGE {
                waiting.extend(children.pop().map(|(next, _)| (directory, next)));
            }
            let below = children.into_iter().filter(|(_, child)| child.is_directory());
            waiting.extend(below.map(|(_, child)| (child.inode, String::new())));
        }
    }
    Ok(Ok(()))
}

/// Checks that object lock allows the permanent removal of a name's current file and of its whole history.
pub(crate) fn check_may_forget<T: ReadTables>(
    tables: &T,
    date_ms: i64,
    directory: InodeId,
    name: &str,
    target: &Target,
) -> Result<Result<(), Refusal>, T::Error> {
    let now = now(tables, date_ms)?;
    if tables.counters()?.lock_clock.is_none() || !may_have_locked(tables, now, directory)? {
        return Ok(Ok(()));
    }
    let is_locked = |entry: &Entry| entry.origin.lock.holds(now);
    if tables.entry(directory, name)?.as_ref().is_some_and(is_locked) {
        return Ok(Err(refusals::locked(target).into()));
    }
    let mut until = Stamp::PRESENT;
    while let Some(past) = tables.past_before(directory, name, until)? {
        if past.is_version() && is_locked(&past.entry) {
            return Ok(Err(refusals::locked(target).into()));
        }
        if past.entry.is_directory()
            && was_deleted_at(tables, past.entry.inode, past.until)?
            && has_locked(tables, now, past.entry.inode)?
        {
            return Ok(Err(refusals::locked_below(target).into()));
        }
        until = past.until.before();
    }
    Ok(Ok(()))
}

fn may_have_locked<T: ReadTables>(tables: &T, now: LockTime, directory: InodeId) -> Result<bool, T::Error> {
    let record = tables.directory(directory)?;
    Ok(record.is_some_and(|record| record.locked_until.is_after(now)))
}

fn was_deleted_at<T: ReadTables>(tables: &T, directory: InodeId, until: Stamp) -> Result<bool, T::Error> {
    let record = tables.directory(directory)?;
    Ok(record.is_some_and(|record| record.deleted == Some(until)))
}

/// Returns whether any object version below the directory `top` is locked. If the search exceeds the work budget, the
/// change that asked for it fails.
fn has_locked<T: ReadTables>(tables: &T, now: LockTime, top: InodeId) -> Result<bool, T::Error> {
    any_locked(tables, now, top, |_| Ok(true))
}

/// Returns whether `matches` accepts any locked version below the directory `top`. The search skips directories that
/// cannot contain an active lock.
///
/// # Errors
/// The tables cannot be read, or `matches` fails.
pub fn any_locked<T: ReadTables>(
    tables: &T,
    now: LockTime,
    top: InodeId,
    mut matches: impl FnMut(&Entry) -> Result<bool, T::Error>,
) -> Result<bool, T::Error> {
    let mut is_locked = |entry: &Entry| Ok(entry.origin.lock.holds(now) && matches(entry)?);
    let mut waiting = vec![top];
    while let Some(directory) = waiting.pop() {
        if !may_have_locked(tables, now, directory)? {
            continue;
        }
        let mut from = Some(String::new());
        while let Some(name) = from.take() {
            let mut children = tables.children(directory, &name, PAGE + 1)?;
            if children.len() > PAGE {
                from = children.pop().map(|(next, _)| next);
            }
            for (_, child) in children {
                if is_locked(&child)? {
                    return Ok(true);
                }
                waiting.extend(child.is_directory().then_some(child.inode));
            }
        }
        let mut next = tables.next_past(directory, "", Stamp::default())?;
        while let Some((name, past)) = next {
            if past.is_version() && is_locked(&past.entry)? {
                return Ok(true);
            }
            if past.entry.is_directory() && was_deleted_at(tables, past.entry.inode, past.until)? {
                waiting.push(past.entry.inode);
            }
            next = tables.next_past(directory, &name, past.until)?;
        }
    }
    Ok(false)
}

/// Returns whether `old` and `new` have the same S3 metadata, ignoring the fields that may change under a lock. The
/// metadata needs protection because clients store the keys of encrypted content there.
pub(crate) fn has_same_metadata(format: u32, old: &Attributes, new: &Attributes) -> bool {
    let stable = |attributes: &Attributes| {
        let fields = fields_of(attributes.extended.get(ATTRIBUTES))?.into_iter();
        let fields = fields.filter(|(name, _)| !CHANGING_FIELDS.contains(&name.as_str()));
        Some(Vec::from_iter(
            fields.map(|(name, value)| (name, value.get().to_owned())),
        ))
    };
    let is_same = |name: &str| old.extended.get(name) == new.extended.get(name);
    let may_change = |name: &str| format >= WITH_APPROVED_ACLS && name == APPROVED_ACL;
    let mut names = old.extended.keys().chain(new.extended.keys());
    names.all(|name| !name.starts_with("s3.") || is_same(name) || may_change(name))
        && (is_same(ATTRIBUTES) || stable(old).is_some_and(|old| Some(old) == stable(new)))
}
