//! Resolves a path at a moment, or at one version of an S3 object. Reads and copies call [`place_at`].

use minfs_proto::errors::refusals;
use minfs_proto::ids::InodeId;
use minfs_proto::objects::object_keys::{VERSION_MOMENTS, version_id};

use super::past::check_readable;
use super::read_versions::{RecordKind, Records, Versions, View};
use crate::domain::access::rights::Demand;
use crate::domain::command::{Refusal, Target};
use crate::domain::formats::{WITH_RIGHTS_ON_THE_WAY, WITH_SAFE_UNDO};
use crate::domain::state::{Entry, EntryKind, Stamp};
use crate::domain::tables::ReadTables;
use crate::domain::tree::walk::{Dentry, LastLink, allowed, place_of};

/// Resolves `target` at the moment `at`. A stamp in [`VERSION_MOMENTS`] selects a specific object version instead of a
/// time.
///
/// # Errors
/// The outer error means that the tables cannot be read. The inner refusal means that the moment has expired, the path
/// does not exist, or the caller lacks the permission.
pub fn place_at<T: ReadTables>(
    tables: &T,
    demand: Demand<'_>,
    target: &Target,
    at: Stamp,
    last_link: LastLink,
) -> Result<Result<Dentry, Refusal>, T::Error> {
    if VERSION_MOMENTS.contains(&at.0) {
        let stored = Stamp(at.0 - VERSION_MOMENTS.start);
        let (last, mut earlier) = behind_links(tables, demand, target)?;
        let mut found = place_of_version(tables, demand, target, last, stored)?;
        // A symbolic link may have replaced the deleted folder that contains the version. Retry without following that
        // link.
        while found.is_err()
            && tables.counters()?.format >= WITH_SAFE_UNDO
            && let Some(start) = earlier.pop()
        {
            found = place_of_version(tables, demand, target, start, stored)?.or(found);
        }
        return Ok(found);
    }
    if at != Stamp::PRESENT {
        allowed!(check_readable(tables, at)?);
    }
    let place = place_of(tables, demand, target, at, last_link)?;
    Ok(place.map_err(|missing| missing.or_not_found(target)))
}

/// A directory on the path to a target, and the number of path components that lead to that directory.
type Start = (InodeId, usize);

fn place_of_version<T: ReadTables>(
    tables: &T,
    demand: Demand<'_>,
    target: &Target,
    (start, behind): Start,
    stored: Stamp,
) -> Result<Result<Dentry, Refusal>, T::Error> {
    let names = Vec::from_iter(target.path.names().skip(behind).map(String::from));
    let is_behind_link = behind > 0;
    let demand = if is_behind_link {
        demand.behind_link()
    } else {
        demand
    };
    let key = names.join("/");
    if let Err(refusal) = demand.check(tables, (start, &key), None, target)? {
        return Ok(Err(refusal));
    }
    if is_behind_link && demand.evades_policy(tables, target, start, &key, None)? {
        return Ok(Err(demand.refusal(target)));
    }
    let found = Versions::new(start, names.clone(), View::default()).find(tables, &version_id(stored.0))?;
    let mut found = found
        .filter(|version| !version.is_marker)
        .map(|version| version.record);
    // The history also lists entries that are not object versions. Such an entry is identified by the last stamp at
    // which it was valid.
    let mut records = Records::new(start, names, View::default());
    while found.is_none()
        && tables.counters()?.format >= WITH_SAFE_UNDO
        && let Some(record) = records.next(tables)?
    {
        let is_it =
            matches!(&record.kind, RecordKind::Past(past) if past.stood() && past.until.before() == stored);
        found = is_it.then_some(record);
    }
    // The version may be in a bucket that was deleted, or in a folder that has moved.
    if let Some(record) = &found
        && let Err(refusal) =
            demand.check_policies(tables, record.directory, &record.name, Some(record.entry()))?
    {
        return Ok(Err(refusal));
    }
    Ok(match found {
        Some(record) if record.entry().is_shed() => Err(refusals::content_expired(target).into()),
        Some(record) => Ok(Dentry {
            directory: record.directory,
            entry: Some(record.entry().clone()),
            name: record.name,
        }),
        None => Err(Refusal::not_found(format!("not found: {target}"))),
    })
}

/// Follows the current symbolic links among the ancestors of `target`. Returns the directory that the last link leads
/// to, and the earlier starting points. This is needed because a bucket may be a link, or lie below a link.
fn behind_links<T: ReadTables>(
    tables: &T,
    demand: Demand<'_>,
    target: &Target,
) -> Result<(Start, Vec<Start>), T::Error> {
    let names: Vec<String> = target.path.names().map(String::from).collect();
    let mut last = (target.directory, 0);
    let mut earlier = Vec::new();
    let mut directory = target.directory;
    let demand = if tables.counters()?.format >= WITH_RIGHTS_ON_THE_WAY {
        demand.to_see()
    } else {
        Demand::UNCHECKED
    };
    for (index, name) in names.iter().enumerate().take(names.len().saturating_sub(1)) {
        let mut entry = tables.entry(directory, name)?;
        let is_link = entry
            .as_ref()
            .is_some_and(|entry| matches!(entry.kind, EntryKind::Symlink { .. }));
        if is_link {
            let mut link = Target::from(directory);
            link.path = link.path.child(name);
            let place = place_of(tables, demand, &link, Stamp::PRESENT, LastLink::Follow)?;
            entry = place.ok().and_then(|place| place.entry);
        }
        let Some(entry) = entry.filter(Entry::is_directory) else {
            break;
        };
        directory = entry.inode;
        if is_link {
            earlier.push(std::mem::replace(&mut last, (directory, index + 1)));
        }
    }
    Ok((last, earlier))
}
