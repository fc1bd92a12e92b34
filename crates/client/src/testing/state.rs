//! The state that the mock MetaServers share: a table of paths, and prepared responses.
//!
//! The table records what was written, so that a test can see what a failure left behind. It is not a full model of the
//! namespace: it has no links, renames, history, rights or quotas.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex, MutexGuard};

use minfs_proto::admin::{CheckFilesResponse, CheckStopResponse, GetUpkeepResponse};
use minfs_proto::dfs::{ClusterInfo, GetReplicationInfoResponse, MetaServerMsg};
use minfs_proto::errors::refusals;
use minfs_proto::v1::operation::Operation;
use minfs_proto::v1::operation_result::Result as Outcome;
use minfs_proto::v1::*;
use tonic::Status;

use super::Server;

/// The entries, settings and prepared responses that all mock MetaServers of one cluster share.
#[derive(Debug, Default)]
pub struct State {
    pub(super) entries: BTreeMap<String, (Node, Vec<Block>)>,
    /// The first answer to each request id.
    pub(super) answers: HashMap<String, Result<ChangeResponse, Status>>,
    /// The blocks of each open write, keyed by the id of its first block.
    writes: HashMap<u64, Vec<Block>>,
    /// The last id that was handed out. Blocks, inodes and versions share this counter.
    last_id: u64,
    /// The DataServers that receive blocks, in rotation.
    pub data_servers: Vec<String>,
    pub replication: usize,
    pub min_write_replicas: usize,
    pub block_size: i64,
    /// The maximum file size in bytes. Larger allocations are refused.
    pub max_file_size: u64,
    /// Whether the mock MetaServers accept the content of small files inline, in a `Put` operation.
    pub takes_contents: bool,
    /// The prepared responses to `CheckFiles`, keyed by the request's `after`. The following fields are prepared
    /// responses, too.
    pub pages: HashMap<String, CheckFilesResponse>,
    pub replication_info: GetReplicationInfoResponse,
    pub upkeep: GetUpkeepResponse,
    pub held_back: u64,
    pub stop: CheckStopResponse,
    pub cluster: ClusterInfo,
    pub leader: Option<MetaServerMsg>,
}

#[derive(Debug, Clone)]
pub struct Cluster(Arc<Mutex<State>>);

impl Default for Cluster {
    fn default() -> Self {
        let mut state = State {
            replication: 3,
            min_write_replicas: 2,
            block_size: 4 << 20,
            max_file_size: 16 << 40,
            ..State::default()
        };
        state.insert("/", Kind::Directory, &None);
        Cluster(Arc::new(Mutex::new(state)))
    }
}

impl Cluster {
    pub fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap()
    }

    /// Starts a mock MetaServer that serves this cluster's state.
    pub fn serve(&self) -> Server {
        Server::start(self.clone())
    }

    /// Returns an empty cluster, and a mock MetaServer that serves it.
    pub fn served() -> (Self, Server) {
        let cluster = Self::default();
        (cluster.clone(), cluster.serve())
    }

    /// All paths except the root, in byte order.
    pub fn paths(&self) -> Vec<String> {
        self.state().entries.keys().skip(1).cloned().collect()
    }

    /// Adds a file or directory directly to the mock's state, without sending a request.
    pub fn put(&self, path: &str, kind: impl Into<Kind>) {
        self.state().insert(path, kind.into(), &None);
    }

    pub fn node(&self, path: &str) -> Node {
        self.state().entries[path].0.clone()
    }

    pub fn blocks(&self, path: &str) -> Vec<Block> {
        self.state().entries[path].1.clone()
    }

    /// Changes the content as a client of the old protocol does, without a CRC-32C.
    pub fn set_size(&self, path: &str, size: u64, md5: &str) {
        let mut state = self.state();
        let (node, _) = state.entries.get_mut(path).unwrap();
        (node.size, node.md5, node.crc32c) = (size, md5.to_string(), None);
    }

    /// Replaces the blocks of a file, as an overwrite by another client does.
    pub fn set_blocks(&self, path: &str, blocks: Vec<Block>) {
        let mut state = self.state();
        let version = state.next_id();
        let entry = state.entries.get_mut(path).unwrap();
        (entry.0.version, entry.1) = (version, blocks);
    }
}

impl State {
    fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    fn insert(
        &mut self,
        path: &str,
        kind: Kind,
        change: &Option<AttributeChange>,
    ) -> &mut (Node, Vec<Block>) {
        let id = self.next_id();
        let mut node = Node {
            inode: id,
            name: split(path).1.to_owned(),
            kind: kind.into(),
            mode: if kind == Kind::Directory { 0o755 } else { 0o644 },
            version: id,
            ..Node::default()
        };
        set(&mut node, change);
        self.entries
            .entry(path.to_owned())
            .insert_entry((node, Vec::new()))
            .into_mut()
    }

    /// The absolute path of a target.
    pub(super) fn path(&self, target: &Option<Target>) -> String {
        let Target { directory, path } = target.clone().unwrap_or_default();
        let above = self
            .entries
            .iter()
            .find(|(_, (node, _))| node.inode == directory.max(1));
        let whole = format!("{}/{}", above.unwrap().0, path.trim_matches('/'));
        format!("/{}", whole.trim_matches('/'))
    }

    pub(super) fn find(&mut self, path: &str) -> Result<&mut (Node, Vec<Block>), Status> {
        let found = self.entries.get_mut(path);
        found.ok_or_else(|| Status::not_found(format!("not found: {path}")))
    }

    pub(super) fn get(&mut self, target: &Option<Target>) -> Result<(Node, Vec<Block>), Status> {
        let path = self.path(target);
        self.find(&path).cloned()
    }

    pub(super) fn list(&mut self, directory: &str) -> Result<Vec<Node>, Status> {
        self.find(directory)?;
        let children = self
            .entries
            .iter()
            .skip(1)
            .filter(|(path, _)| split(path).0 == directory);
        Ok(children.map(|(_, (node, _))| node.clone()).collect())
    }

    pub(super) fn perform(
        &mut self,
        operation: &Operation,
        target: &Option<Target>,
    ) -> Result<Outcome, Status> {
        let path = &self.path(target);
        self.find(split(path).0)?;
        let (blocks, md5, crc32c, attributes) = match operation {
            Operation::Create(_) if self.entries.contains_key(path) => {
                return Err(Status::already_exists(format!("already exists: {path}")));
            }
            Operation::Create(create) => {
                let inode = self.insert(path, create.kind(), &create.attributes).0.inode;
                return Ok(Outcome::Created(Created { inode }));
            }
            Operation::Delete(_) => {
                self.find(path)?;
                self.entries.remove(path);
                return Ok(Outcome::Done(Done {}));
            }
            Operation::SetAttributes(change) => {
                set(&mut self.find(path)?.0, &change.attributes);
                return Ok(Outcome::Done(Done {}));
            }
            Operation::Allocate(allocate) => return self.allocate(allocate).map(Outcome::Allocated),
            Operation::Finalize(it) => (
                self.written(it.first_block, it.size),
                &it.md5,
                it.crc32c,
                &it.attributes,
            ),
            Operation::Compose(it) => {
                let blocks = it.parts.iter().flat_map(|part| self.blocks_of(part)).collect();
                (blocks, &it.md5, it.crc32c, &it.attributes)
            }
            Operation::Put(it) => {
                let block = (!it.content.is_empty()).then(|| Block {
                    id: self.next_id(),
                    size: it.content.len() as u64,
                    content: it.content.clone(),
                    ..Block::default()
                });
                (Vec::from_iter(block), &it.md5, Some(it.crc32c), &it.attributes)
            }
            _ => return Err(Status::unimplemented("only real servers know this operation")),
        };
        let (node, stored) = self.insert(path, Kind::File, attributes);
        node.size = blocks.iter().map(|block| block.size).sum();
        (node.md5, node.crc32c, *stored) = (md5.clone(), crc32c, blocks);
        let version = node.version;
        Ok(Outcome::Finalized(Finalized { version }))
    }

    fn allocate(&mut self, allocate: &Allocate) -> Result<Allocated, Status> {
        if allocate.before + allocate.size > self.max_file_size {
            return Err(Status::invalid_argument(format!("size {}", allocate.size)));
        }
        let have = self.data_servers.len();
        let least = self.min_write_replicas.min(self.replication);
        if have < least {
            return Err(refusals::too_few_healthy(least, have).into());
        }
        let size = self.block_size as u64;
        let block = |index| Block {
            id: self.next_id(),
            locations: { self.data_servers.iter().cycle().skip(index as usize) }
                .take(self.replication.min(have))
                .cloned()
                .collect(),
            size,
            ..Block::default()
        };
        let blocks: Vec<Block> = (0..allocate.size.div_ceil(size)).map(block).collect();
        self.writes.insert(blocks[0].id, blocks.clone());
        Ok(Allocated {
            inode: blocks[0].id,
            blocks,
            replication: self.replication as u32,
            should_be_coded: false,
        })
    }

    /// Ends the open write that starts with `first_block`, and returns the blocks that contain its first `size` bytes.
    fn written(&mut self, first_block: u64, mut size: u64) -> Vec<Block> {
        let mut blocks = self.writes.remove(&first_block).unwrap_or_default();
        blocks.retain_mut(|block| {
            block.size = block.size.min(size);
            size -= block.size;
            block.size > 0
        });
        blocks
    }

    fn blocks_of(&mut self, part: &Part) -> Vec<Block> {
        match part.part.as_ref().unwrap() {
            part::Part::Write(write) => self.written(write.first_block, write.size),
            part::Part::File(file) => {
                let blocks = self.entries[&self.path(&file.file)]
                    .1
                    .iter()
                    .skip(file.first as usize);
                blocks
                    .take(file.count.unwrap_or(u64::MAX) as usize)
                    .cloned()
                    .collect()
            }
        }
    }
}

fn set(node: &mut Node, change: &Option<AttributeChange>) {
    let Some(change) = change else { return };
    node.mode = change.mode.unwrap_or(node.mode);
    node.mtime_ms = change.mtime_ms.unwrap_or(node.mtime_ms);
}

/// Splits a path into its parent directory and its last name.
fn split(path: &str) -> (&str, &str) {
    let (directory, name) = path.rsplit_once('/').unwrap_or_default();
    (if directory.is_empty() { "/" } else { directory }, name)
}
