//! The shared state of the test MetaServers: a directory tree with its past, and prepared answers.
//!
//! `operations` changes the tree.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex, MutexGuard};

use minfs_proto::admin::*;
use minfs_proto::dfs::{ClusterInfo, GetReplicationInfoResponse, MetaServerMsg};
use minfs_proto::refusals;
use minfs_proto::v1::{Block, Change, ChangeResponse, Kind, Node, Target, Version};
use tonic::{Code, Status};

use super::Server;

/// The shared state.
#[derive(Debug, Default)]
pub struct State {
    /// The present, by path.
    pub(super) entries: BTreeMap<String, Entry>,
    /// What each path stood for earlier, the oldest first.
    pub(super) past: BTreeMap<String, Vec<PastEntry>>,
    pub(super) snapshots: BTreeMap<String, u64>,
    /// The number of the last change.
    pub(super) last_change: u64,
    /// The first answer to each request id.
    pub(super) answers: HashMap<String, Result<ChangeResponse, (Code, String)>>,
    pub(super) next_inode: u64,
    pub(super) next_block: u64,
    /// Writes that are not finalized, by the id of their first block.
    pub(super) writes: HashMap<u64, Write>,
    /// The DataServers that receive blocks, in rotation.
    pub data_servers: Vec<String>,
    pub replication: usize,
    pub min_write_replicas: usize,
    pub block_size: i64,
    /// The largest file. Allocations for more are refused.
    pub max_file_size: u64,
    /// Whether the MetaServers take small files with their content. Servers of the release 0.2.0 do not.
    pub takes_contents: bool,
    /// The past is readable from this change on.
    pub horizon: u64,
    /// A directory comes back without its content.
    pub restores_only_names: bool,
    /// What `GetReplicationInfo`, `CheckFiles` (by `after`), `GetUpkeep` and `AllowMassDelete` answer.
    pub replication_info: GetReplicationInfoResponse,
    pub pages: HashMap<String, CheckFilesResponse>,
    pub upkeep: GetUpkeepResponse,
    pub held_back: u64,
    pub users: BTreeMap<String, User>,
    /// The keys of users, by id.
    pub secrets: HashMap<String, GetKeyResponse>,
    /// The answer to CheckStop.
    pub stop: CheckStopResponse,
    pub cluster: ClusterInfo,
    pub leader: Option<MetaServerMsg>,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Entry {
    pub(super) node: Node,
    pub(super) blocks: Vec<Block>,
}

#[derive(Debug, Clone)]
pub(super) struct PastEntry {
    pub(super) entry: Entry,
    pub(super) until: u64,
    pub(super) ended_by: Change,
    pub(super) caller: String,
}

#[derive(Debug)]
pub(super) struct Write {
    pub(super) path: String,
    pub(super) inode: u64,
    pub(super) blocks: Vec<Block>,
}

/// 2001-09-09T01:46:40.123Z: the modification time of every new node, and the time of the first change. Each change
/// happens a millisecond later than the one before.
pub const MTIME: i64 = 1_000_000_000_123;

impl State {
    /// Changes a user, as the servers do it for an administrator.
    pub(super) fn change_user(&mut self, change: UserChange) -> Result<(), Status> {
        let UserChange { user: name, change } = change;
        if let Some(user_change::Change::Add(NewUser { uid, groups })) = change {
            let user = User {
                name: name.clone(),
                uid: uid.unwrap_or(1000),
                groups,
                ..User::default()
            };
            self.users.insert(name, user);
            return Ok(());
        }
        let Some(user) = self.users.get_mut(&name) else {
            return Err(Status::not_found(format!("there is no user {name}")));
        };
        match change {
            Some(user_change::Change::Grant(grant)) => user.grants.push(grant),
            Some(user_change::Change::Revoke(path)) => user.grants.retain(|grant| grant.path != path),
            Some(user_change::Change::DeleteKey(id)) => user.keys.retain(|key| key.id != id),
            Some(user_change::Change::Delete(_)) => drop(self.users.remove(&name)),
            other => return Err(Status::invalid_argument(format!("{other:?}"))),
        }
        Ok(())
    }
}

#[derive(Debug, Clone)]
pub struct Cluster(Arc<Mutex<State>>);

impl Default for Cluster {
    fn default() -> Self {
        let mut state = State {
            last_change: (MTIME as u64 - 1) << 16,
            next_inode: 1,
            next_block: 1,
            replication: 3,
            min_write_replicas: 2,
            block_size: 4 << 20,
            max_file_size: 16 << 40,
            ..State::default()
        };
        let root = state.new_entry(Kind::Directory);
        state.entries.insert("/".to_owned(), root);
        Cluster(Arc::new(Mutex::new(state)))
    }
}

impl Cluster {
    pub fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap()
    }

    /// All paths except the root, in byte order.
    pub fn paths(&self) -> Vec<String> {
        let state = self.state();
        let paths = state.entries.keys().filter(|path| *path != "/");
        paths.cloned().collect()
    }

    /// Adds a node without a request.
    pub fn put(&self, path: &str, kind: impl Into<Kind>) {
        let mut state = self.state();
        state.next_change();
        let entry = state.new_entry(kind.into());
        state.insert(path, entry).unwrap();
    }

    /// The attributes of a path; a link is not followed.
    pub fn node(&self, path: &str) -> Node {
        self.state().entries[path].node.clone()
    }

    /// Changes the content as a client of the old protocol does, without a CRC-32C.
    pub fn set_size(&self, path: &str, size: u64, md5: &str) {
        let mut state = self.state();
        let node = &mut state.entries.get_mut(path).unwrap().node;
        (node.size, node.md5, node.crc32c) = (size, md5.to_string(), None);
    }

    pub fn is_directory(&self, path: &str) -> bool {
        self.node(path).kind() == Kind::Directory
    }

    /// The blocks of a file.
    pub fn blocks(&self, path: &str) -> Vec<Block> {
        self.state().entries[path].blocks.clone()
    }

    /// Replaces the blocks of a file, as an overwrite by another client does.
    pub fn set_blocks(&self, path: &str, blocks: Vec<Block>) {
        let mut state = self.state();
        let version = state.next_change();
        let entry = state.entries.get_mut(path).unwrap();
        entry.node.version = version;
        entry.blocks = blocks;
    }

    pub fn remove(&self, path: &str) {
        let mut state = self.state();
        state.next_change();
        state.remove(path, Change::Deleted, "");
    }

    /// Starts a server over this state.
    pub fn serve(&self) -> Server {
        Server::start(self.clone())
    }
}

impl State {
    /// Begins a change. Everything that it does has the same number.
    pub(super) fn next_change(&mut self) -> u64 {
        self.last_change += 1 << 16;
        self.last_change
    }

    pub fn snapshot_names(&self) -> Vec<String> {
        self.snapshots.keys().cloned().collect()
    }

    /// A node that has no place yet.
    pub(super) fn new_entry(&mut self, kind: Kind) -> Entry {
        self.next_inode += 1;
        let node = Node {
            inode: self.next_inode - 1,
            kind: kind.into(),
            mtime_ms: MTIME,
            mode: match kind {
                Kind::Directory => 0o755,
                Kind::File => 0o644,
                Kind::Symlink => 0o777,
            },
            ..Node::default()
        };
        Entry {
            node,
            blocks: Vec::new(),
        }
    }

    pub(super) fn check_parent(&self, path: &str) -> Result<(), Status> {
        let above = parent(path);
        match self.entries.get(above) {
            None => Err(refusals::parent_not_found(above).into()),
            Some(entry) if entry.node.kind() != Kind::Directory => {
                Err(refusals::not_a_directory(above).into())
            }
            Some(_) => Ok(()),
        }
    }

    /// Puts an entry at a free place.
    pub(super) fn insert(&mut self, path: &str, mut entry: Entry) -> Result<(), Status> {
        if self.entries.contains_key(path) {
            return Err(Status::already_exists(format!("already exists: {path}")));
        }
        self.check_parent(path)?;
        entry.node.version = self.last_change;
        entry.node.name = name(path).to_owned();
        self.entries.insert(path.to_owned(), entry);
        Ok(())
    }

    /// Moves a path and everything below it to the past. Returns them, with the rest of their paths.
    pub(super) fn remove(&mut self, path: &str, ended_by: Change, caller: &str) -> Vec<(String, Entry)> {
        let until = self.last_change;
        let mut paths = vec![path.to_owned()];
        paths.extend(self.below(path));
        let mut removed = Vec::new();
        for whole in paths {
            let entry = self.entries.remove(&whole).unwrap();
            let past = PastEntry {
                entry: entry.clone(),
                until,
                ended_by,
                caller: caller.to_owned(),
            };
            removed.push((whole[path.len()..].to_owned(), entry));
            self.past.entry(whole).or_default().push(past);
        }
        removed
    }

    /// Everything below a directory.
    pub(super) fn below(&self, path: &str) -> Vec<String> {
        let prefix = below_prefix(path);
        let below = self.entries.range(prefix.clone()..);
        let below = below.take_while(|(path, _)| path.starts_with(&prefix));
        below
            .map(|(path, _)| path.clone())
            .filter(|path| path != "/")
            .collect()
    }

    // --- Reads ---

    /// What was at `path` at the moment `at`; 0 is the present.
    pub(super) fn entry_at(&self, path: &str, at: u64) -> Option<&Entry> {
        let present = self.entries.get(path);
        if at == 0 || present.is_some_and(|entry| entry.node.version <= at) {
            return present;
        }
        let past = self.past.get(path)?.iter();
        let mut then = past.filter(|past| past.entry.node.version <= at && at < past.until);
        then.next().map(|past| &past.entry)
    }

    /// The path without links. The last part is followed only if `follow`.
    pub(super) fn real_path(&self, target: &Target, at: u64, follow: bool) -> Result<String, Status> {
        if at != 0 && at < self.horizon && !self.snapshots.values().any(|kept| *kept == at) {
            return Err(refusals::past_expired(self.horizon, at).into());
        }
        let mut real = match target.directory {
            0 | 1 => String::new(),
            inode => {
                let mut paths = self.entries.keys().chain(self.past.keys());
                let is_there = |path: &&String| {
                    let entry = self.entry_at(path, at);
                    entry.is_some_and(|entry| entry.node.inode == inode)
                };
                paths
                    .find(is_there)
                    .cloned()
                    .ok_or_else(|| Status::not_found(format!("not found: directory {inode}")))?
            }
        };
        let parts = |path: &str| -> Vec<String> {
            let parts = path.split('/').filter(|part| !part.is_empty() && *part != ".");
            parts.rev().map(str::to_owned).collect()
        };
        let mut rest = parts(&target.path);
        let mut links = 0;
        while let Some(part) = rest.pop() {
            if part == ".." {
                real.truncate(real.rfind('/').unwrap_or(0));
                continue;
            }
            let next = format!("{real}/{part}");
            let link = self.entry_at(&next, at).map(|entry| &entry.node.link_to);
            match link.filter(|to| !to.is_empty() && (follow || !rest.is_empty())) {
                None => real = next,
                Some(_) if links == 40 => {
                    return Err(refusals::too_many_links(&target.path).into());
                }
                Some(to) => {
                    links += 1;
                    if to.starts_with('/') {
                        real.clear();
                    }
                    rest.extend(parts(to));
                }
            }
        }
        Ok(if real.is_empty() { "/".to_owned() } else { real })
    }

    /// What is at `target`, and its real path.
    pub(super) fn find(&self, target: &Target, at: u64, follow: bool) -> Result<(String, Entry), Status> {
        let path = self.real_path(target, at, follow)?;
        match self.entry_at(&path, at) {
            Some(entry) => Ok((path.clone(), self.with_totals(&path, entry.clone(), at))),
            None => Err(Status::not_found(format!("not found: {}", target.path))),
        }
    }

    fn with_totals(&self, path: &str, mut entry: Entry, at: u64) -> Entry {
        if entry.node.kind() == Kind::Directory && at == 0 {
            let below = self.below(path);
            entry.node.files = below.len() as u64;
            entry.node.size = below.iter().map(|path| self.entries[path].node.size).sum();
        }
        entry
    }

    /// The children of a directory.
    pub(super) fn list(&self, target: &Target, at: u64) -> Result<Vec<Node>, Status> {
        let (path, directory) = self.find(target, at, true)?;
        if directory.node.kind() != Kind::Directory {
            return Err(refusals::not_a_directory(path).into());
        }
        let mut children: Vec<String> = self.below(&path);
        if at != 0 {
            children.extend(self.past_below(&path));
            children.sort_unstable();
            children.dedup();
        }
        let children = children.into_iter().filter(|child| parent(child) == path);
        let nodes = children.filter_map(|child| {
            let entry = self.entry_at(&child, at)?.clone();
            Some(self.with_totals(&child, entry, at).node)
        });
        Ok(nodes.collect())
    }

    fn past_below(&self, path: &str) -> Vec<String> {
        let prefix = below_prefix(path);
        let below = self.past.range(prefix.clone()..);
        let below = below.take_while(|(path, _)| path.starts_with(&prefix));
        below.map(|(path, _)| path.clone()).collect()
    }

    pub(super) fn history(&self, target: &Target) -> Result<Vec<Version>, Status> {
        let path = self.real_path(target, 0, false)?;
        let past = self.past.get(&path).into_iter().flatten().map(PastEntry::version);
        let present = self.entries.get(&path).map(|entry| Version {
            node: Some(entry.node.clone()),
            ..Version::default()
        });
        let versions: Vec<Version> = past.chain(present).collect();
        match versions.is_empty() {
            true => Err(Status::not_found(format!("there never was anything: {path}"))),
            false => Ok(versions),
        }
    }

    /// What was deleted in a directory.
    pub(super) fn deleted(&self, target: &Target) -> Result<Vec<Version>, Status> {
        let (path, _) = self.find(target, 0, true)?;
        let gone = self.past_below(&path).into_iter();
        let gone = gone.filter(|child| parent(child) == path && !self.entries.contains_key(child));
        let last = gone.filter_map(|child| self.past[&child].last());
        let deleted = last.filter(|last| last.ended_by == Change::Deleted);
        Ok(deleted.map(PastEntry::version).collect())
    }
}

impl PastEntry {
    fn version(&self) -> Version {
        Version {
            node: Some(self.entry.node.clone()),
            until: self.until,
            ended_by: self.ended_by.into(),
            caller: self.caller.clone(),
        }
    }
}

fn below_prefix(path: &str) -> String {
    format!("{}/", path.trim_end_matches('/'))
}

pub(super) fn parent(path: &str) -> &str {
    match path.rsplit_once('/') {
        Some(("", _)) | None => "/",
        Some((parent, _)) => parent,
    }
}

pub(super) fn name(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or_default()
}
