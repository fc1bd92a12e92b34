//! Stores the changes that were still queued when a session ended. The mount does that in its next session, before it
//! serves any other request. Begin with [`Replay::run`].
//!
//! The leases have ended with the session, so other clients may have used the same names. Each change therefore has a
//! condition: its name is still free, or its file is still as this mount has left it. Otherwise the change is in
//! *conflict*. New content then goes into a *conflict copy* beside the file, and any other change is left out.
//!
//! A file's ctime tells who has changed it last, because each queued change sets the ctime to its own time, in
//! nanoseconds. The version cannot tell that: the mount does not learn the versions that its queued changes create.
//!
//! Invariants:
//!
//! - No change replaces or deletes what another client has stored since the session ended.
//! - In a directory in which the mount has lost a file lock, every change is in conflict. The old journal of a database
//!   would otherwise appear under its real name, and undo the commits of the next lock holder.
//! - If the servers refuse a change, no later change is stored. A rename never installs a file that lacks its content.
//! - `fsync` reports each change that is not stored as it was made.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::Arc;

use fuser::Errno;
use minfs_client::files::Patch;
use minfs_client::proto::modes::ACCESS_ACL;
use minfs_client::proto::path::MAX_NAME_BYTES;
use minfs_client::proto::v1::{Create, Delete, Expected, Handle, Rename, SetInode, Time};
use minfs_client::{AttributeChange, Kind, Moment, Node, Operation, Outcome, Replace, Session, Target};

use crate::errno::{Result, errno, patiently};
use crate::fs::Fs;
use crate::leases::{Change, Queued};
use crate::servers::losses::ANY;

/// The maximum number of lost changes whose paths are logged.
const MAX_NAMED_LOSSES: usize = 1000;

/// How many names are tried for one conflict copy.
const MAX_NAMES: u32 = 100;

/// How often a change is tried if another client keeps changing its file between the check and the change.
const MAX_TRIES: u32 = 3;

/// The queued changes of an ended session. Dropping this value records those that are not stored as lost.
pub(crate) struct Replay {
    fs: Arc<Fs>,
    changes: VecDeque<Queued>,
    /// The directories in which the mount has lost a file lock.
    locked: HashSet<u64>,
    /// The files that programs were still using when the session ended.
    in_use: HashSet<u64>,
    /// The ctimes and versions that the files have if no other client has changed them.
    own_times: HashSet<(i64, u32)>,
    own_versions: HashSet<u64>,
    /// Where the entries are that this replay has created or renamed, by the inodes that the changes know them by.
    placed: HashMap<u64, Handle>,
    /// The directories that are known to exist.
    present: HashSet<u64>,
    /// The files and directories with a change that is not stored as it was made.
    lost: HashSet<u64>,
}

/// What has become of an entry since the session ended.
enum Found {
    /// The entry, and its size.
    Unchanged(Handle, u64),
    Changed,
    Missing,
}

/// Returns the name of the `n`th conflict copy of `name`. It keeps the extension, so that the same program opens it.
fn conflict_name(name: &str, time: Time, n: u32) -> String {
    let time = chrono::DateTime::from_timestamp_millis(time.ms).unwrap_or_default();
    let count = if n > 1 { format!(" {n}") } else { String::new() };
    let mark = format!(" (conflict {}{count})", time.format("%Y-%m-%d %H%M%SZ"));
    let dot = name.rfind('.').filter(|dot| *dot > 0 && name.len() - dot <= 16);
    let (stem, extension) = name.split_at(dot.unwrap_or(name.len()));
    let room = MAX_NAME_BYTES - mark.len() - extension.len();
    format!("{}{mark}{extension}", &stem[..stem.floor_char_boundary(room)])
}

/// Returns the operation that creates an empty entry with the kind, the owner and the permissions of `node`.
fn creation_of(node: &Node) -> Operation {
    let mut set_extended = node.extended.clone();
    set_extended.retain(|name, _| name == ACCESS_ACL);
    Operation::Create(Create {
        kind: node.kind,
        attributes: Some(AttributeChange {
            mode: Some(node.mode),
            uid: Some(node.uid),
            gid: Some(node.gid),
            set_extended,
            ..AttributeChange::default()
        }),
        ..Create::default()
    })
}

/// Returns `operation`, a creation or a rename, with `target` as its new name.
fn with_name(mut operation: Operation, target: Target) -> Operation {
    match &mut operation {
        Operation::Create(create) => create.target = Some(target),
        Operation::CreateSpecial(create) => create.target = Some(target),
        Operation::Rename(rename) => rename.to = Some(target),
        _ => (),
    }
    operation
}

impl Replay {
    pub(crate) fn new(
        fs: Arc<Fs>,
        changes: VecDeque<Queued>,
        locked: HashSet<u64>,
        in_use: HashSet<u64>,
    ) -> Self {
        let mut own_times = HashSet::new();
        let mut own_versions = HashSet::new();
        for queued in &changes {
            own_times.insert((queued.time.ms, queued.time.ns));
            let replaced = match &queued.change {
                Change::Rename { replaced, .. } => replaced.as_deref(),
                Change::Create(_) | Change::Write(_) | Change::Set(_) | Change::Delete => None,
            };
            for seen in replaced.into_iter().chain([&queued.seen]) {
                own_times.extend(seen.ctime.map(|time| (time.ms, time.ns)));
                own_versions.insert(seen.version);
            }
        }
        Replay {
            fs,
            changes,
            locked,
            in_use,
            own_times,
            own_versions,
            placed: HashMap::new(),
            present: HashSet::new(),
            lost: HashSet::new(),
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }

    /// Stores the changes in `session`. It waits for as long as the servers are unavailable.
    pub(crate) async fn run(mut self, session: &Session) {
        let count = self.changes.len();
        match self.store_all(session).await {
            Ok(()) => log::info!("{count} queued changes are replayed in session {}", session.id()),
            Err(errno) => {
                let why = std::io::Error::from_raw_os_error(errno.code());
                log::error!("the servers refuse a queued change: {why}");
            }
        }
    }

    async fn store_all(&mut self, session: &Session) -> Result<()> {
        let committed = self.count_committed().await?;
        self.changes.drain(..committed);
        // A change stays in the list while it is stored, so that it counts as lost if this future is dropped.
        while let Some(queued) = self.changes.front().cloned() {
            let mut tries = 1;
            while let Err(errno) = self.store(session, &queued).await {
                if ![Errno::ESTALE, Errno::ENOENT].contains(&errno) || tries == MAX_TRIES {
                    return Err(errno);
                }
                self.present.clear();
                tries += 1;
            }
            self.changes.pop_front();
        }
        Ok(())
    }

    /// Returns how many changes were committed although their answer never came. The servers apply the changes in
    /// order, so it is enough to find the last one that has left a trace.
    async fn count_committed(&self) -> Result<usize> {
        for (index, queued) in self.changes.iter().enumerate().rev() {
            let target = match &queued.change {
                Change::Create(_) | Change::Write(_) | Change::Set(_) => &queued.target,
                Change::Rename { to, .. } => to,
                Change::Delete => continue,
            };
            let node = self.stat(target).await?;
            let Some(node) = node.filter(|node| node.inode == queued.seen.inode) else {
                continue;
            };
            if matches!(queued.change, Change::Create(_)) || node.ctime == Some(queued.time) {
                let is_partial = matches!(&queued.change, Change::Write(patch)
                    if patch.content.first().is_some_and(|(_, data)| node.size < data.len() as u64));
                return Ok(index + usize::from(!is_partial));
            }
        }
        Ok(0)
    }

    async fn store(&mut self, session: &Session, queued: &Queued) -> Result<()> {
        match &queued.change {
            Change::Create(operation) => {
                self.revive(session, queued.target.directory, queued.time).await?;
                self.create(
                    session,
                    &queued.seen,
                    &queued.target,
                    operation.clone(),
                    queued.time,
                )
                .await
                .map(drop)
            }
            Change::Write(patch) => self.write(session, queued, patch.clone()).await,
            Change::Set(set) => self.set(session, queued, set.clone()).await,
            Change::Delete => self.delete(session, queued).await,
            Change::Rename { to, replaced } => self.rename(session, queued, to, replaced.as_deref()).await,
        }
    }

    /// Creates `new` at `wanted` or as a conflict copy. A directory is shared if another client has made the same one.
    async fn create(
        &mut self,
        session: &Session,
        new: &Node,
        wanted: &Target,
        operation: Operation,
        time: Time,
    ) -> Result<Handle> {
        let target = self.translated(wanted);
        let access_of = |node: &Node| (node.kind, node.mode, node.uid, node.gid);
        if new.kind() == Kind::Directory
            && !self.locked.contains(&wanted.directory)
            && let Some(other) = self.stat(&target).await?
            && access_of(&other) == access_of(new)
            && other.extended.get(ACCESS_ACL) == new.extended.get(ACCESS_ACL)
        {
            return Ok(self.place(new.inode, target, other.inode));
        }
        match self
            .at_free_name(session, new.inode, wanted, (operation, Expected::default()), time)
            .await?
        {
            (target, Outcome::Created(created)) => Ok(self.place(new.inode, target, created.inode)),
            _ => Err(Errno::EIO),
        }
    }

    async fn write(&mut self, session: &Session, queued: &Queued, mut patch: Patch) -> Result<()> {
        let Queued { seen, target, .. } = queued;
        let is_truncation = patch.content.is_empty();
        if is_truncation {
            let rewrites =
                |later: &Queued| later.seen.inode == seen.inode && matches!(later.change, Change::Write(_));
            if self.changes.iter().skip(1).any(rewrites) {
                return Ok(());
            }
            // The content that was to follow is lost with its descriptor, so the old content is better than none.
            if self.in_use.contains(&seen.inode) || self.fs.losses().since(seen.inode, 0).is_some() {
                self.leave_out(queued);
                return Ok(());
            }
        }
        let (file, size) = match self.find(seen, target).await? {
            Found::Unchanged(file, size) => (file, size),
            Found::Changed | Found::Missing if is_truncation => {
                self.leave_out(queued);
                return Ok(());
            }
            Found::Changed | Found::Missing => {
                self.revive(session, target.directory, queued.time).await?;
                let created = self.create(session, seen, target, creation_of(seen), queued.time);
                (created.await?, 0)
            }
        };
        patch.ahead_in = None;
        patch.write.file = Some(file);
        patch.write.truncate = (size > 0 || is_truncation).then_some(0);
        patch.write.expected_size = Some(size);
        let files = &self.fs.transfers;
        let staged = files.stage(&patch).await.map_err(errno)?;
        let written = files.commit_patch(session, &patch, staged).await;
        written.map(drop).map_err(errno)
    }

    async fn set(&mut self, session: &Session, queued: &Queued, mut set: SetInode) -> Result<()> {
        let Found::Unchanged(file, _) = self.find(&queued.seen, &queued.target).await? else {
            self.leave_out(queued);
            return Ok(());
        };
        set.file = Some(file);
        let mut expected = Expected::default();
        if queued.seen.kind() == Kind::Directory {
            expected.mode = Some(queued.seen.mode);
            expected.owner = Some(queued.seen.uid);
        }
        let changed = session.change_if(expected, Operation::SetInode(set), queued.time);
        match changed.await.map_err(errno) {
            Err(Errno::ENODATA) => self.leave_out(queued),
            changed => drop(changed?),
        }
        Ok(())
    }

    async fn delete(&mut self, session: &Session, queued: &Queued) -> Result<()> {
        let file = match self.find(&queued.seen, &queued.target).await? {
            Found::Unchanged(file, _) => file,
            Found::Changed => {
                self.leave_out(queued);
                return Ok(());
            }
            Found::Missing => return Ok(()),
        };
        let expected = Expected {
            inode: Some(file.inode),
            ..Expected::default()
        };
        let delete = Operation::Delete(Delete {
            target: file.target,
            recursive: false,
        });
        match session
            .change_if(expected, delete, queued.time)
            .await
            .map_err(errno)
        {
            Err(Errno::ENOTEMPTY) => self.leave_out(queued),
            deleted => drop(deleted?),
        }
        Ok(())
    }

    async fn rename(
        &mut self,
        session: &Session,
        queued: &Queued,
        to: &Target,
        replaced: Option<&Node>,
    ) -> Result<()> {
        let Queued { seen, time, .. } = queued;
        let Found::Unchanged(file, _) = self.find(seen, &queued.target).await? else {
            self.leave_out(queued);
            return Ok(());
        };
        let mut expected = Expected {
            inode: Some(file.inode),
            ..Expected::default()
        };
        let mut rename = Rename {
            from: file.target,
            to: None,
            replace: Replace::No.into(),
        };
        let target = if let Some(replaced) = replaced
            && let Found::Unchanged(old, _) = self.find(replaced, to).await?
        {
            expected.replaced = Some(old.inode);
            rename.to = old.target.clone();
            rename.replace = Replace::Yes.into();
            let renamed = session.change_if(expected, Operation::Rename(rename), *time);
            renamed.await.map_err(errno)?;
            old.target.unwrap_or_default()
        } else {
            self.revive(session, to.directory, *time).await?;
            let change = (Operation::Rename(rename), expected);
            self.at_free_name(session, seen.inode, to, change, *time).await?.0
        };
        self.place(seen.inode, target, file.inode);
        Ok(())
    }

    /// Gives the entry `inode` the name `wanted` with `operation`, or else the name of a conflict copy.
    async fn at_free_name(
        &mut self,
        session: &Session,
        inode: u64,
        wanted: &Target,
        (operation, expected): (Operation, Expected),
        time: Time,
    ) -> Result<(Target, Outcome)> {
        let first = u32::from(self.locked.contains(&wanted.directory));
        for n in first..=MAX_NAMES {
            let mut target = self.translated(wanted);
            if n > 0 {
                target.path = conflict_name(&wanted.path, time, n);
            }
            let named = session.change_if(expected, with_name(operation.clone(), target.clone()), time);
            let outcome = match named.await.map_err(errno) {
                Err(Errno::EEXIST) => continue,
                outcome => outcome?,
            };
            if n > 0 {
                let path = self.path_of(wanted);
                log::warn!(
                    "{path} is in conflict: this mount's version is stored as {:?}",
                    target.path
                );
                self.lost.extend([inode, wanted.directory]);
            }
            return Ok((target, outcome));
        }
        Err(Errno::EEXIST)
    }

    /// Creates `directory` and its ancestors again, as far as another client has deleted them.
    async fn revive(&mut self, session: &Session, directory: u64, time: Time) -> Result<()> {
        let mut missing = Vec::new();
        let mut inode = directory;
        for place in self.fs.places_up_from(self.fs.number_of(directory)) {
            let itself = self.translated(&Target {
                directory: inode,
                path: String::new(),
            });
            if self.present.contains(&inode) || self.stat(&itself).await?.is_some() {
                break;
            }
            let attr = self.fs.inodes().attr(inode).ok_or(Errno::ENOENT)?;
            let node = Node {
                inode,
                kind: Kind::Directory.into(),
                mode: attr.perm.into(),
                uid: attr.uid,
                gid: attr.gid,
                ..Node::default()
            };
            inode = self.fs.inode_of(place.parent);
            let target = Target {
                directory: inode,
                path: place.name.to_string(),
            };
            missing.push((node, target));
        }
        for (node, target) in missing.iter().rev() {
            self.create(session, node, target, creation_of(node), time)
                .await?;
        }
        self.present.insert(directory);
        Ok(())
    }

    /// Looks for the entry `seen`, which a change knows at `target`. The ctime of a directory is no condition, because it
    /// changes with each entry.
    async fn find(&self, seen: &Node, target: &Target) -> Result<Found> {
        let file = match self.placed.get(&seen.inode) {
            Some(file) => file.clone(),
            None if self.locked.contains(&target.directory) => return Ok(Found::Changed),
            None => Handle {
                target: Some(self.translated(target)),
                inode: seen.inode,
            },
        };
        let Some(node) = self.stat(&file.target.clone().unwrap_or_default()).await? else {
            return Ok(Found::Missing);
        };
        let is_own = self.own_versions.contains(&node.version)
            || node
                .ctime
                .is_some_and(|time| self.own_times.contains(&(time.ms, time.ns)));
        if node.inode == file.inode && (is_own || node.kind() == Kind::Directory) {
            return Ok(Found::Unchanged(file, node.size));
        }
        Ok(Found::Changed)
    }

    async fn stat(&self, target: &Target) -> Result<Option<Node>> {
        let client = self.fs.client(Moment::PRESENT);
        match patiently(|| client.stat_link(target.clone())).await {
            Err(Errno::ENOENT) => Ok(None),
            node => node.map(Some),
        }
    }

    /// Returns `target` with the present inode of its directory. A directory that is created again gets another inode.
    fn translated(&self, target: &Target) -> Target {
        let placed = self.placed.get(&target.directory);
        Target {
            directory: placed.map_or(target.directory, |directory| directory.inode),
            path: target.path.clone(),
        }
    }

    fn place(&mut self, known_as: u64, target: Target, inode: u64) -> Handle {
        let file = Handle {
            target: Some(target),
            inode,
        };
        self.placed.insert(known_as, file.clone());
        file
    }

    fn leave_out(&mut self, queued: &Queued) {
        log::warn!(
            "{} is in conflict: a queued change is left out",
            self.path_of(&queued.target)
        );
        self.lost.extend([queued.seen.inode, queued.target.directory]);
    }

    /// Returns the path of `target` below the mount point, for the log.
    fn path_of(&self, target: &Target) -> String {
        let places = self.fs.places_up_from(self.fs.number_of(target.directory));
        let names = places.iter().rev().map(|place| &*place.name);
        let path = Vec::from_iter(names.chain([&*target.path])).join("/");
        format!("./{}", path.escape_debug())
    }
}

impl Drop for Replay {
    fn drop(&mut self) {
        if !self.changes.is_empty() {
            log::error!("{} queued changes are lost", self.changes.len());
        }
        for queued in self.changes.iter().take(MAX_NAMED_LOSSES) {
            log::error!("a queued change of {} is lost", self.path_of(&queued.target));
        }
        for queued in &self.changes {
            self.lost.extend([queued.seen.inode, queued.target.directory]);
            if let Change::Rename { to, .. } = &queued.change {
                self.lost.insert(to.directory);
            }
        }
        let fs = &self.fs;
        for inode in &self.lost {
            fs.lose(&mut fs.losses(), fs.number_of(*inode), Errno::EIO, Some(ANY));
        }
        if !self.lost.is_empty() {
            fs.metrics.lost_writes.inc();
        }
        fs.leases.note_replayed(self.lost.is_empty());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_conflict_copy_keeps_the_extension_and_fits_into_a_name() {
        let time = Time {
            ms: 86_461_000,
            ns: 0,
        };
        for (name, n, expected) in [
            ("report.v2.txt", 1, "report.v2 (conflict 1970-01-02 000101Z).txt"),
            (".profile", 2, ".profile (conflict 1970-01-02 000101Z 2)"),
        ] {
            assert_eq!(conflict_name(name, time, n), expected);
        }
        let long = conflict_name(&("ä".repeat(MAX_NAME_BYTES / 2 - 2) + ".txt"), time, 1);
        assert!(long.len() <= MAX_NAME_BYTES && long.ends_with("Z).txt"));
    }
}
