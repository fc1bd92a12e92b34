//! Reads the timeline of a path: its versions, through renames and deleted directories. Everything that shows or searches
//! the history of a path calls it.

use std::collections::{BTreeMap, HashSet};

use futures::future::BoxFuture;
use minfs_proto::v1::{Change, Target, TimelineRequest, TimelineScope, Version};

use super::changes::checked;
use crate::{Client, Error, Kind, Moment, Result};

impl Client {
    /// Returns the newest `limit` versions of `target` up to this client's moment, newest first. A `limit` of 0 returns all.
    /// The list is empty if the history has none.
    ///
    /// It includes the versions in earlier directories with the same path, and those that the file had before it or one of
    /// its folders was renamed. To read a version, use [`Version::place`] at the moment [`Version::at`]. A version with
    /// [`Version::is_hidden`] has no node.
    ///
    /// # Errors
    /// Returns [`Error::Denied`] if the user may not read the path.
    pub fn timeline(&self, target: Target, limit: u32) -> BoxFuture<'_, Result<Vec<Version>>> {
        Box::pin(async move {
            let request = TimelineRequest {
                target: Some(checked(target)?),
                at: self.moment().number(),
                limit,
                ..TimelineRequest::default()
            };
            self.read_timeline(request).await
        })
    }

    /// Returns the newest versions of the [`Self::timeline`]. Starts with a few, and fetches more until `is_enough`
    /// accepts them or the timeline is complete.
    ///
    /// # Errors
    /// Returns [`Error::Denied`] if the user may not read the path.
    pub fn timeline_until<'a>(
        &'a self,
        target: Target,
        is_enough: impl Fn(&[Version]) -> bool + Send + 'a,
    ) -> BoxFuture<'a, Result<Vec<Version>>> {
        Box::pin(async move {
            let mut limit = 16_u32;
            loop {
                let versions = self.timeline(target.clone(), limit).await?;
                if versions.len() < limit as usize || is_enough(&versions) {
                    return Ok(versions);
                }
                limit = limit.saturating_mul(8);
            }
        })
    }

    /// Returns the version that the entry at `target` was at the moment `at`, if it had another path then.
    ///
    /// # Errors
    /// Returns [`Error::Denied`] if the user may not read the path.
    pub async fn former_version(&self, target: Target, at: Moment) -> Result<Option<Version>> {
        // The number of an S3 version says nothing about its place in the timeline.
        let is_time = at.version().is_none();
        let at = at.number();
        let has_ended = move |version: &Version| is_time && (1..=at).contains(&version.until);
        let present = self.at(Moment::PRESENT);
        let is_listed_for = move |it: &Version| it.is_former && it.at == at;
        let is_enough = |found: &[Version]| found.iter().any(|it| has_ended(it) || is_listed_for(it));
        let mut versions = present.timeline_until(target, is_enough).await?;
        versions.retain(|it| is_listed_for(it) || it.is_former && (it.since..it.until).contains(&at));
        // Several files that came to the path one after another may have existed at the same time.
        Ok(versions.into_iter().min_by_key(|it| !is_listed_for(it)))
    }

    /// Returns all versions of the [`Self::timeline`] of `target`, from the oldest to the current version.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if the path never existed, or all its versions have expired.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(client: minfs_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// use minfs_client::Moment;
    ///
    /// for version in client.history("/reports/june.csv").await? {
    ///     if let Some(file) = version.node {
    ///         let since = Moment::of_change(file.version).unix_ms();
    ///         println!("{} bytes, from Unix millisecond {since} on", file.size);
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn history(&self, target: impl Into<Target>) -> Result<Vec<Version>> {
        let target = target.into();
        let mut versions = self.at(Moment::PRESENT).timeline(target.clone(), 0).await?;
        check_known(&versions, &target.path)?;
        versions.retain(|version| !version.is_hidden);
        versions.reverse();
        Ok(versions)
    }

    /// Returns the names that were deleted in a directory and are free now, each with its last version. That includes the
    /// names in earlier directories with the same path. The directory itself may be deleted.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if `target` never existed, and [`Error::FailedPrecondition`] if it never was a directory.
    pub async fn deleted(&self, target: impl Into<Target>) -> Result<Vec<Version>> {
        deleted(self.at(Moment::PRESENT), target.into()).await
    }

    /// Returns the versions of the names in the directory with the inode `directory` that were valid at some moment from
    /// `from` to `to`.
    pub(crate) async fn versions_in(
        &self,
        directory: u64,
        scope: TimelineScope,
        from: u64,
        to: Moment,
    ) -> Result<Vec<Version>> {
        let path = String::new();
        let request = TimelineRequest {
            target: Some(Target { directory, path }),
            scope: scope.into(),
            from,
            at: to.number(),
            limit: 0,
        };
        self.read_timeline(request).await
    }

    /// Returns the timeline of the directory at `target`, as one version for each stay of a directory there. A symbolic link
    /// at `target` is followed.
    pub(crate) async fn folders_at(&self, target: Target) -> Result<Vec<Version>> {
        let mut versions = self.timeline(target.clone(), 0).await?;
        check_known(&versions, &target.path)?;
        let is = |version: &Version, kind| version.node.as_ref().is_some_and(|node| node.kind() == kind);
        if versions[0].until == 0 && is(&versions[0], Kind::Symlink) {
            let node = self.stat(target.clone()).await?;
            let place = Target {
                directory: node.parent,
                path: node.name,
            };
            versions = self.timeline(place, 0).await?;
        }
        versions.retain(|version| is(version, Kind::Directory));
        // A change of its attributes does not end the stay.
        versions.dedup_by(|older, newer| {
            let goes_on = older.until == newer.since && older.ended_by() == Change::Modified;
            if goes_on {
                newer.since = older.since;
            }
            goes_on
        });
        if versions.is_empty() {
            return Err(minfs_proto::errors::refusals::not_a_directory(&target.path).into());
        }
        Ok(versions)
    }
}

/// Fails unless the timeline of `path` has a version that the user may read.
pub(crate) fn check_known(versions: &[Version], path: &str) -> Result<()> {
    if versions.is_empty() {
        return Err(Error::NotFound(format!(
            "neither the present nor the history has {path}"
        )));
    }
    if versions.iter().all(|version| version.is_hidden) {
        return Err(hidden(path));
    }
    Ok(())
}

/// Returns the refusal for a history that lies in a directory which the user may not read.
pub(crate) fn hidden(path: &str) -> Error {
    Error::Denied(format!(
        "the history of {path} is in a directory that was moved to a place which you may not read: ask an administrator"
    ))
}

fn deleted(client: Client, target: Target) -> BoxFuture<'static, Result<Vec<Version>>> {
    Box::pin(async move {
        let mut folders = client.folders_at(target.clone()).await?;
        // As in a restore, what had the path itself comes before what was in the folder under a former path.
        folders.sort_by_key(|folder| folder.is_former);
        let mut taken = HashSet::new();
        let mut last = BTreeMap::new();
        for folder in &folders {
            let inode = folder.node.as_ref().map_or(0, |node| node.inode);
            let end = Moment::of_change(folder.until).before();
            let versions = client.versions_in(inode, TimelineScope::LastOfNames, folder.since, end);
            let versions = match versions.await {
                Err(Error::Denied(_)) if folder.until != 0 => continue,
                versions => versions?,
            };
            if folder.until == 0 && folders.len() > 1 {
                taken.extend(
                    client
                        .list(target.clone())
                        .await?
                        .into_iter()
                        .map(|node| node.name),
                );
            }
            for mut version in versions {
                if folder.until != 0 && !(1..=folder.until).contains(&version.until) {
                    version.until = folder.until;
                    version.ended_by = folder.ended_by;
                    version.caller.clone_from(&folder.caller);
                }
                let name = version.node.as_ref().map(|node| node.name.clone());
                last.entry(name.unwrap_or_default()).or_insert(version);
            }
        }
        last.retain(|name, version| version.ended_by() == Change::Deleted && !taken.contains(name));
        Ok(last.into_values().collect())
    })
}
