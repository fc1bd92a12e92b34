//! Implements the virtual directory `.past`, which shows its parent directory at earlier times. Listing it shows the
//! snapshots, and any past time can be looked up as a name. A personal mount also lists some moments, which Samba offers
//! as "Previous Versions".
//!
//! A relative time such as `10m-ago` is a symbolic link to an absolute time. The link keeps its target while that time
//! is being accessed, so that `cp -r` copies one consistent state.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::{Duration, Instant, SystemTime};

use fuser::{Errno, FileAttr, FileType, INodeNo};
use futures::stream::{self, StreamExt};
use minfs_client::names::unescape;
use minfs_client::{Client, Kind, Moment, Node, Target};
use minfs_daemon::settings::times::{parse_distance, parse_time};

use crate::attributes::{attr_of, cluster_time};
use crate::errno::{Result, patiently};
use crate::fs::{Fs, locked};
use crate::inodes::{Address, ChildName, InodeKind, ROOT, Tree, number_of};
use crate::names::listing::ReaddirEntry;

pub(crate) const PAST: &str = ".past";

/// The mount option that keeps `.past` from showing a different directory that once had the mounted directory's path.
pub(crate) const OWN_PAST: &str = "own_past";

/// A link such as `10m-ago` gets a new target after its current target has not been accessed for this long.
const IN_USE: Duration = Duration::from_secs(10);

/// The maximum number of relative-time links whose targets are held fixed.
const MAX_LINKS: usize = 64;

/// The moments that a personal mount lists: for each interval in minutes, this many of its most recent multiples. The
/// history is exact at whole minutes.
const LISTED_MOMENTS: [(i64, i64); 4] = [(1, 15), (10, 12), (60, 48), (24 * 60, 60)];

/// Returns the listed moments up to `now_ms`, in Unix milliseconds.
fn listed_moments(now_ms: i64) -> BTreeSet<i64> {
    let multiples = LISTED_MOMENTS.into_iter().flat_map(|(minutes, count)| {
        let interval = minutes * 60_000;
        (0..count).map(move |back| (now_ms / interval - back) * interval)
    });
    multiples.collect()
}

/// Maps each relative-time link in use to its target time, in Unix milliseconds, and to its last access.
#[derive(Default)]
pub(crate) struct Links(HashMap<String, (i64, Instant)>);

impl Links {
    /// Returns the target time of the link `name`. If `distance` is a whole number of minutes, the time is rounded down
    /// to a full minute, because the history keeps exact states for full minutes.
    fn time(&mut self, name: &str, distance: Duration, now_ms: i64) -> i64 {
        self.0.retain(|_, (_, used)| used.elapsed() < IN_USE);
        let distance = i64::try_from(distance.as_millis()).unwrap_or(i64::MAX);
        let unit = if distance > 0 && distance % 60_000 == 0 {
            60_000
        } else {
            1000
        };
        let fresh = (now_ms - distance).max(0) / unit * unit;
        let time = self.0.get(name).map_or(fresh, |(time, _)| *time);
        if self.0.len() < MAX_LINKS {
            self.0.insert(name.to_owned(), (time, Instant::now()));
        }
        time
    }
}

/// Returns the tree for one entry of `.past`. Each entry gets its own inode numbers, because the kernel does not allow
/// a directory to appear under two paths.
fn tree_at(place: &ChildName, moment: Moment) -> Tree {
    let id = number_of((place, moment));
    Tree { moment, id }
}

/// Fails if `file` has content that was written after `moment`, because the history has no version of that moment. A
/// program cannot be told that it reads a stand-in.
pub(crate) fn check_is_of(moment: Moment, file: &Node) -> Result<()> {
    // If only the attributes are later, `stored` is the stamp of the content.
    let is_content_older = (1..=moment.number()).contains(&file.stored);
    if moment.stand_in(file).is_some() && !is_content_older {
        log::info!(
            "the history has no version of {} for that moment: try a whole minute",
            file.name
        );
        return Err(Errno::ENODATA);
    }
    Ok(())
}

/// Returns the address of the mount's root, which is the cluster directory with this `path` and `inode`.
pub(crate) async fn root_address(client: &Client, path: &str, inode: u64) -> Address {
    let moment = client.moment();
    let mut root = Address::of_directory(Tree { moment, id: 0 }, inode);
    // In the history, prefer the path: a directory can be found by its name for longer than by its inode. Check first
    // that the path is not a symbolic link.
    if !root.is_present() && client.stat_link(path).await.is_ok_and(|it| it.inode == inode) {
        root.target = path.into();
    }
    root
}

impl Fs {
    /// Records an access to `tree`, so that relative-time links to it keep their target.
    pub(crate) fn note_use(&self, tree: Tree) {
        if tree.id != 0 {
            let mut links = locked(&self.links);
            let to_it = links
                .0
                .values_mut()
                .filter(|(time, _)| *time == tree.moment.unix_ms());
            to_it.for_each(|(_, used)| *used = Instant::now());
        }
    }

    /// Looks up `.past` itself.
    pub(crate) async fn lookup_past(&self, parent: &Address, place: ChildName) -> Result<FileAttr> {
        let mut attr = attr_of(number_of(&place), &self.stat(parent).await?);
        attr.nlink = 1;
        self.inodes().remember(place, InodeKind::Past(parent.inode), attr);
        Ok(attr)
    }

    /// Looks up a name in the `.past` of `directory`.
    pub(crate) async fn lookup_moment(&self, directory: u64, place: ChildName) -> Result<FileAttr> {
        let now_ms = cluster_time(SystemTime::now()).ms;
        let client = self.client(Moment::PRESENT);
        let history = patiently(|| client.snapshots()).await?;
        let moment = match history
            .snapshots
            .iter()
            .find(|snapshot| snapshot.name == *place.name)
        {
            Some(snapshot) => Moment::of_change(snapshot.at),
            None => {
                let distance = place.name.strip_suffix("-ago").unwrap_or(&place.name);
                let now = chrono::Local::now();
                let meant_at = |now| parse_time(&place.name, now).ok().flatten();
                let time = meant_at(now);
                // A name such as `yesterday` means a different time at each lookup, so treat it like `10m-ago`.
                let moving = time.filter(|_| time != meant_at(now - Duration::from_millis(1)));
                let moving = moving.and_then(|time| (now - time).to_std().ok());
                if let Some(distance) = parse_distance(distance).ok().flatten().or(moving) {
                    let time = locked(&self.links).time(&place.name, distance, now_ms);
                    return self.link_to(place, time);
                }
                let time = time
                    .filter(|time| time.timestamp_millis() <= now_ms)
                    .ok_or(Errno::ENOENT)?;
                Moment::corrected(time.timestamp_millis(), &history)
                    .with_nanoseconds(time.timestamp_subsec_nanos() % 1_000_000)
            }
        };
        let (target, node) = self.directory_at(directory, place.parent, moment).await?;
        let tree = tree_at(&place, moment);
        let inode = node.inode;
        let attr = attr_of(tree.number(inode), &node);
        self.inodes()
            .remember(place, InodeKind::Real(Address { tree, inode, target }), attr);
        Ok(attr)
    }

    fn link_to(&self, place: ChildName, unix_ms: i64) -> Result<FileAttr> {
        let time = chrono::DateTime::from_timestamp_millis(unix_ms).ok_or(Errno::ENOENT)?;
        let form = if unix_ms % 60_000 == 0 { "%FT%RZ" } else { "%FT%TZ" };
        let to = time.format(form).to_string();
        let mut inodes = self.inodes();
        let attr = FileAttr {
            ino: INodeNo(number_of((&place, &to))),
            kind: FileType::Symlink,
            perm: 0o777,
            size: to.len() as u64,
            ..inodes.get(place.parent).ok_or(Errno::ESTALE)?.attr
        };
        inodes.remember(place, InodeKind::Link(to), attr);
        Ok(attr)
    }

    /// Finds `directory` as it was at `moment`, even under another name. If it did not exist yet, returns the directory
    /// that had its path at that time. `past` is the kernel's inode number of its `.past`.
    async fn directory_at(&self, directory: u64, past: u64, moment: Moment) -> Result<(Target, Node)> {
        let client = self.client(moment);
        let mut target = Address::of_directory(Tree { moment, id: 0 }, directory).target;
        let node = match patiently(|| client.stat_link(target.clone())).await {
            Err(Errno::ENOENT) => {
                let path = self.path_above(past).ok_or(Errno::ENOENT)?;
                target = path.as_str().into();
                if self.has_own_past
                    && patiently(|| client.stat(&self.path)).await?.inode != self.inode_of(ROOT)
                {
                    return Err(Errno::ENOENT);
                }
                // Stay inside the mounted directory: at that time, a path component may have been a symbolic link that
                // led out of it.
                match patiently(|| client.directory_below(&self.path, &path)).await {
                    Err(Errno::ENOTDIR) => return Err(Errno::ENOENT),
                    node => node?,
                }
            }
            node => node?,
        };
        (node.kind() == Kind::Directory)
            .then_some((target, node))
            .ok_or(Errno::ENOENT)
    }

    /// Returns the cluster path of the parent directory of the inode `number`.
    fn path_above(&self, number: u64) -> Option<String> {
        let places = self.places_up_from(number);
        places.last().filter(|place| place.parent == ROOT)?;
        let names = places.iter().skip(1).rev().map(|place| &place.name);
        let top = self.path.trim_end_matches('/').to_owned();
        let path = names.fold(top, |path, name| format!("{path}/{name}"));
        Some(if path.is_empty() { "/".to_owned() } else { path })
    }

    /// Lists the snapshots and moments that contain `directory`. `past` is the kernel's inode number of its `.past`.
    pub(crate) async fn list_past(&self, directory: u64, past: u64) -> Result<Vec<ReaddirEntry>> {
        let client = self.client(Moment::PRESENT);
        let history = patiently(|| client.snapshots()).await?;
        let mut moments = BTreeMap::new();
        if self.owners.is_personal() {
            for ms in listed_moments(cluster_time(SystemTime::now()).ms) {
                let moment = Moment::corrected(ms, &history);
                let time = chrono::DateTime::from_timestamp_millis(ms)
                    .filter(|_| moment.number() >= history.horizon);
                // Windows allows no colon in a name.
                moments.extend(time.map(|time| (time.format("%Y%m%dT%H%M%SZ").to_string(), moment)));
            }
        }
        let mut snapshots = history.snapshots;
        snapshots.retain(|it| !it.name.contains(['/', '\0']) && !matches!(&*it.name, "." | ".."));
        moments.retain(|name, _| snapshots.iter().all(|it| it.name != *name));
        let snapshots = snapshots
            .into_iter()
            .map(|it| (it.name, Moment::of_change(it.at)));
        let entries =
            stream::iter(Vec::from_iter(snapshots.chain(moments))).map(|(name, moment)| async move {
                let name = unescape(&name);
                let (_, node) = self.directory_at(directory, past, moment).await.ok()?;
                let number = tree_at(&ChildName::new(past, &name), moment).number(node.inode);
                Some(ReaddirEntry::directory(&name, number))
            });
        let entries: Vec<_> = entries.buffered(16).collect().await;
        Ok(entries.into_iter().flatten().collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_leads_to_a_whole_minute_and_stays_while_it_is_in_use() {
        let mut links = Links::default();
        let minute = Duration::from_mins(1);
        assert_eq!(links.time("1m-ago", minute, 659_999), 540_000);
        assert_eq!(links.time("1m-ago", minute, 660_000), 540_000);
        assert_eq!(links.time("60s-ago", minute, 660_000), 600_000);
        assert_eq!(links.time("2s-ago", minute / 30, 659_999), 657_000);
    }
}
