//! The clients. Each sends one request at a time through a random node, never repeats a request, and records each
//! answer. So every record says exactly what the client knows.
//!
//! Some clients change the same few names in small directories. All of them use one such directory for a few seconds
//! (a *unit* of the history). Other clients, one for each node, keep a *ledger*: files that only this client creates,
//! once, and deletes at most once. So the correct final state of these files is certain.
//!
//! Every second client sends no request ids, as the deployed clients do. Those of them that use the shared
//! directories also compete to create the same file, as programs do to take a lock. Only one client may be told that
//! it created the file, also when the node that answered fails. All clients have the same address.
//!
//! In one half of the shared directories, the clients rename; in the other half, which keep every version, they restore.
//! So the model needs no history of each name (see [`Op::Restore`]).
//!
//! `mounts` has the clients that use system calls.

pub mod mounts;
mod programs;

use std::collections::HashMap;
use std::error::Error as _;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::stream::{self, StreamExt};
use minfs_proto::dfs::meta_server_service_client::MetaServerServiceClient;
use minfs_proto::dfs::{
    CreateNodeRequest, DeleteNodeRequest, FileType, GetBlockLocationsResponse, GetNodeInfoRequest,
    ListDirectoryRequest, StatInfo,
};
use minfs_proto::transport::metadata::REQUEST_ID;
use minfs_proto::v1::file_system_client::FileSystemClient;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::task::{JoinHandle, JoinSet};
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::{Code, ConnectError, Request, Status};

use self::mounts::{BESIDE_MOUNTS, Mounts, ON_MOUNTS};
use crate::history::{Answer, Attributes, History, Op, Outcome, Refused};
use crate::model::BLOCK;
use crate::support::cluster::Cluster;
use crate::support::requests::{self, block_ids};

/// The time limit of a request. The client sends it to the server, and the server answers before it.
const DEADLINE: Duration = Duration::from_secs(2);

/// After the last fault, every call must end within this time.
const LAST_CALLS: Duration = Duration::from_mins(1);

/// How long the clients use one shared directory.
const SLICE: Duration = Duration::from_secs(4);

/// The number of clients that use the shared directories.
const CONTENDERS: u32 = 5;

/// The number of the first client that keeps a ledger.
const FIRST_LEDGER: u32 = 10;

/// Each second, the clients start to compete for a new file. They continue for this number of seconds.
const RACE: u64 = 8;

/// The names that the clients use in a shared directory.
const PATHS: [&str; 7] = ["a", "b", "c", "a/x", "a/y", "b/x", "c/x"];

/// The first of them: those in the shared directory itself.
const TOP: [&str; 3] = ["a", "b", "c"];

/// The interceptor that adds metadata to a client's requests.
type Adds = fn(Request<()>) -> Result<Request<()>, Status>;

/// A connection to a node, which adds metadata.
pub type Line = InterceptedService<Channel, Adds>;

/// The two services of a node.
#[derive(Clone)]
struct Node {
    meta: MetaServerServiceClient<Line>,
    files: FileSystemClient<Line>,
}

/// A shared directory.
pub struct Unit {
    /// Its path.
    pub base: Arc<str>,
    /// The inode numbers that clients received last.
    inodes: Mutex<HashMap<String, u64>>,
    /// The versions of files that clients received last.
    versions: Mutex<HashMap<String, u64>>,
    /// Whether the clients restore here. Otherwise they rename.
    restores: bool,
}

/// The directories for all clients.
pub struct Ground {
    /// The shared directories. The clients use them one after the other, two at any time.
    pub units: Vec<Unit>,
    /// The directories of the ledgers, one for each node.
    pub ledgers: Vec<Arc<str>>,
    /// `None`: this machine cannot mount.
    pub mounts: Option<Arc<Mounts>>,
}

impl Ground {
    /// Makes the directories for a run of this length.
    pub async fn prepare(cluster: &Cluster, length: Duration) -> Ground {
        let client = cluster.any_client().await;
        let slices = length.as_secs() / SLICE.as_secs() + 8;
        let bases = (0..2 * slices).map(|n| format!("/units/{n:04}"));
        let ledgers = cluster.all().into_iter().map(|n| format!("/ledger/n{n}"));
        let bases: Vec<_> = bases.collect();
        let ledgers: Vec<_> = ledgers.collect();
        let above = ["/units".to_owned(), "/ledger".to_owned()];
        for path in &above {
            client.create(path, FileType::Directory).await.unwrap();
        }
        let creates = bases.iter().chain(&ledgers).map(|path| {
            let client = &client;
            async move { client.create(path, FileType::Directory).await.unwrap() }
        });
        stream::iter(creates)
            .buffer_unordered(32)
            .collect::<Vec<_>>()
            .await;
        let unit = |(n, base): (usize, String)| Unit {
            base: base.into(),
            inodes: Mutex::default(),
            versions: Mutex::default(),
            restores: n % 2 == 1,
        };
        let units: Vec<Unit> = bases.into_iter().enumerate().map(unit).collect();
        let mut files = FileSystemClient::new(cluster.channel(0));
        for unit in units.iter().filter(|unit| unit.restores) {
            programs::keep_all_versions(&mut files, &unit.base).await;
        }
        Ground {
            units,
            ledgers: ledgers.into_iter().map(Arc::from).collect(),
            mounts: Mounts::start(cluster, length).await.map(Arc::new),
        }
    }

    /// One of the two shared directories for this time. The two change at different times.
    fn unit(&self, now: Duration, family: usize) -> &Unit {
        let shifted = now + SLICE / 2 * family as u32;
        let slice = (shifted.as_millis() / SLICE.as_millis()) as usize;
        &self.units[(2 * slice + family).min(self.units.len() - 2 + family)]
    }
}

impl Unit {
    /// Keeps the numbers of an answer for later requests.
    fn learn(&self, op: Op, outcome: &Outcome) {
        match (op, outcome) {
            (Op::Allocate { path, .. } | Op::Blocks { path }, Outcome::Ok(Answer::Blocks { inode, .. })) => {
                self.inodes.lock().unwrap().insert(path, *inode);
            }
            (Op::Version { path } | Op::Write { path, .. }, Outcome::Ok(Answer::Version(Some(version)))) => {
                self.versions.lock().unwrap().insert(path, *version);
            }
            _ => {}
        }
    }
}

/// The running clients.
pub struct Clients {
    stop: Arc<AtomicBool>,
    tasks: Vec<JoinHandle<()>>,
    mounts: Option<Arc<Mounts>>,
}

impl Clients {
    /// Starts the clients.
    pub fn start(cluster: &Cluster, ground: &Arc<Ground>, history: &Arc<History>, seed: u64) -> Clients {
        let stop = Arc::<AtomicBool>::default();
        let node = |n, process: u32| {
            let adds: Adds = if gives_ids(process) { add_request_id } else { Ok };
            let channel = cluster.channel(n);
            Node {
                meta: MetaServerServiceClient::with_interceptor(channel.clone(), adds),
                files: FileSystemClient::with_interceptor(channel, adds),
            }
        };
        let client = |process: u32| Client {
            process,
            nodes: cluster.all().into_iter().map(|n| node(n, process)).collect(),
            history: history.clone(),
            ground: ground.clone(),
            random: StdRng::seed_from_u64(seed ^ (u64::from(process) << 32)),
            stop: stop.clone(),
        };
        let contenders = (0..CONTENDERS).map(|process| tokio::spawn(client(process).contend()));
        let ledgers = cluster
            .all()
            .into_iter()
            .map(|node| tokio::spawn(client(FIRST_LEDGER + node as u32).keep_ledger(node)));
        let mut tasks: Vec<_> = contenders.chain(ledgers).collect();
        let mounts = ground.mounts.clone();
        if let Some(mounts) = &mounts {
            tasks.extend(ON_MOUNTS.map(|process| tokio::spawn(client(process).use_mount(mounts.clone()))));
            tasks.push(tokio::spawn(
                client(BESIDE_MOUNTS).work_beside_mounts(mounts.clone()),
            ));
        }
        Clients { stop, tasks, mounts }
    }

    /// Stops the clients after their current requests.
    pub async fn stop(mut self) {
        self.stop.store(true, Ordering::Relaxed);
        for task in &mut self.tasks {
            let ended = tokio::time::timeout(LAST_CALLS, task).await;
            ended.expect("a call hangs after the last fault").unwrap();
        }
    }
}

impl Drop for Clients {
    /// A runtime does not end while one of its threads waits for a mount.
    fn drop(&mut self) {
        self.mounts.iter().for_each(|mounts| mounts.kill());
    }
}

struct Client {
    process: u32,
    nodes: Vec<Node>,
    history: Arc<History>,
    ground: Arc<Ground>,
    random: StdRng,
    stop: Arc<AtomicBool>,
}

impl Client {
    async fn contend(mut self) {
        let ground = self.ground.clone();
        while !self.stop.load(Ordering::Relaxed) {
            if !gives_ids(self.process) && self.random.random_bool(0.3) {
                self.race().await;
                continue;
            }
            let unit = ground.unit(self.history.now(), self.random.random_range(0..2));
            let node = self.random.random_range(0..self.nodes.len());
            let op = match self.random.random_range(0..100) {
                0..60 => self.any_op(unit),
                60..70 => self.prepared_write(node, unit).await,
                _ => self.any_new_op(unit),
            };
            let outcome = self.ask(node, &unit.base, &unit.base, op.clone()).await;
            unit.learn(op, &outcome);
            self.think(&outcome).await;
        }
    }

    async fn race(&mut self) {
        let ago = self.random.random_range(0..RACE);
        let name = format!("race{:06}", self.history.now().as_secs().saturating_sub(ago));
        let path = name.clone();
        let directory = false;
        let node = self.random.random_range(0..self.nodes.len());
        let base = self.ground.ledgers[0].clone();
        let outcome = self
            .entry(node, &base, Op::Create { path, directory }, &name)
            .await;
        self.think(&outcome).await;
    }

    fn any_op(&mut self, unit: &Unit) -> Op {
        let random = &mut self.random;
        let path = PATHS[random.random_range(0..PATHS.len())].to_owned();
        match random.random_range(0..100) {
            0..13 => Op::Create {
                directory: !path.contains('/') && random.random_bool(0.6),
                path,
            },
            13..26 => Op::Delete {
                path,
                recursive: random.random_bool(0.3),
            },
            26..44 => Op::Stat { path },
            44..56 => Op::List {
                path: ["", "", "a", "b"][random.random_range(0..4)].to_owned(),
            },
            56..64 => Op::Blocks { path },
            // This size is not a multiple of 4, but every finalized size is. So the request never means "return the
            // existing blocks".
            64..82 => Op::Allocate {
                path,
                size: random.random_range(1..3 * BLOCK / 4) * 4 + 1,
            },
            _ => {
                let inodes = unit.inodes.lock().unwrap();
                let known = PATHS.iter().filter_map(|path| Some((path, inodes.get(*path)?)));
                let known: Vec<_> = known.collect();
                if known.is_empty() {
                    return Op::Stat { path };
                }
                let (path, inode) = known[random.random_range(0..known.len())];
                Op::Finalize {
                    path: (*path).to_owned(),
                    inode: *inode,
                    size: random.random_range(0..2 * BLOCK / 4) * 4,
                    md5: format!("{:032x}", random.random::<u128>()),
                }
            }
        }
    }

    async fn keep_ledger(mut self, node: usize) {
        let base = self.ground.ledgers[node].clone();
        let mut mine: Vec<String> = Vec::new();
        let mut looks = JoinSet::new();
        for number in 0.. {
            if self.stop.load(Ordering::Relaxed) {
                break;
            }
            let name = format!("f{number:06}");
            let path = name.clone();
            let directory = false;
            let outcome = self
                .entry(node, &base, Op::Create { path, directory }, &name)
                .await;
            self.think(&outcome).await;
            if matches!(outcome, Outcome::Ok(_)) {
                if self.random.random_bool(0.3) {
                    let other = self.random.random_range(0..self.nodes.len());
                    let mut looker = Client {
                        nodes: self.nodes.clone(),
                        history: self.history.clone(),
                        ground: self.ground.clone(),
                        random: StdRng::seed_from_u64(0),
                        stop: self.stop.clone(),
                        ..self
                    };
                    let path = name.clone();
                    let base = base.clone();
                    let name = name.clone();
                    // This runs in a separate task: a node that does not answer must not stop this client.
                    looks.spawn(async move { looker.entry(other, &base, Op::Stat { path }, &name).await });
                }
                mine.push(name);
            }
            if !mine.is_empty() && self.random.random_bool(0.4) {
                let name = mine.swap_remove(self.random.random_range(0..mine.len()));
                let path = name.clone();
                let recursive = false;
                let outcome = self
                    .entry(node, &base, Op::Delete { path, recursive }, &name)
                    .await;
                self.think(&outcome).await;
            }
        }
        looks.join_all().await;
    }

    /// Sends a request for one ledger file. Each of these files is a unit of its own.
    async fn entry(&mut self, node: usize, base: &Arc<str>, op: Op, name: &str) -> Outcome {
        let unit = Arc::from(format!("{base}/{name}"));
        self.ask(node, base, &unit, op).await
    }

    /// Waits a short time between two requests, and longer after a request without an answer.
    async fn think(&mut self, outcome: &Outcome) {
        let most = match outcome {
            Outcome::Ok(_) | Outcome::Refused(_) => 12,
            Outcome::NotDone | Outcome::Unknown => 40,
        };
        tokio::time::sleep(Duration::from_millis(self.random.random_range(0..=most))).await;
    }

    async fn ask(&mut self, node: usize, base: &Arc<str>, unit: &Arc<str>, op: Op) -> Outcome {
        let pending = self.history.invoke(self.process, node, base, unit, op.clone());
        let asked = tokio::time::timeout(DEADLINE * 5 / 4, send(&mut self.nodes[node], base, &op)).await;
        let (outcome, note) = match asked {
            Ok(Ok(answer)) => (Outcome::Ok(answer), String::new()),
            Ok(Err(status)) => {
                let outcome = judge(&status);
                let note = match outcome {
                    Outcome::Refused(_) | Outcome::Ok(_) => String::new(),
                    Outcome::NotDone | Outcome::Unknown => {
                        format!("{:?}: {}", status.code(), status.message())
                    }
                };
                (outcome, note)
            }
            Err(_) => (Outcome::Unknown, "no answer".to_owned()),
        };
        self.history.complete(pending, outcome.clone(), note);
        outcome
    }
}

/// Whether a client sends request ids.
fn gives_ids(process: u32) -> bool {
    process % 2 == 1
}

fn add_request_id(mut request: Request<()>) -> Result<Request<()>, Status> {
    let id = format!("{:032x}", rand::random::<u128>());
    request.metadata_mut().insert(REQUEST_ID, id.parse().unwrap());
    Ok(request)
}

/// Sends one request, without retries.
async fn send(node: &mut Node, base: &str, op: &Op) -> Result<Answer, Status> {
    let Node { meta: node, files } = node;
    let full = |path: &str| match path {
        "" => base.to_owned(),
        path => format!("{base}/{path}"),
    };
    Ok(match op {
        Op::Create { path, directory } => {
            let kind = if *directory {
                FileType::Directory
            } else {
                FileType::File
            };
            let path = full(path);
            let r#type = kind.into();
            node.create_node(timed(CreateNodeRequest { path, r#type }))
                .await?;
            Answer::Done
        }
        Op::Delete { path, recursive } => {
            let path = full(path);
            let recursive = *recursive;
            node.delete_node(timed(DeleteNodeRequest { path, recursive }))
                .await?;
            Answer::Done
        }
        Op::Stat { path } => {
            let path = full(path);
            let answer = node.get_node_info(timed(GetNodeInfoRequest { path })).await?;
            Answer::Found(attributes(
                &answer.into_inner().stat_info.unwrap_or_default(),
                true,
            ))
        }
        Op::List { path } => {
            let path = full(path);
            let answer = node.list_directory(timed(ListDirectoryRequest { path })).await?;
            let entries = answer.into_inner().nodes;
            let named = |info: &StatInfo| (name(&info.path).to_owned(), attributes(info, false));
            Answer::Entries(entries.iter().map(named).collect())
        }
        Op::Blocks { path } => {
            let path = full(path);
            let size = 0;
            let request = timed(requests::locations(&path, size));
            blocks(node.get_block_locations(request).await?.into_inner())
        }
        Op::Allocate { path, size } => {
            let path = full(path);
            let size = *size as i64;
            let request = timed(requests::locations(&path, size));
            blocks(node.get_block_locations(request).await?.into_inner())
        }
        Op::Finalize {
            path,
            inode,
            size,
            md5,
        } => {
            let request = requests::finalize(&full(path), *inode, *size as i64, md5);
            node.finalize_write(timed(request)).await?;
            Answer::Done
        }
        Op::Rename { .. } | Op::Copy { .. } | Op::Restore { .. } | Op::Version { .. } | Op::Write { .. } => {
            programs::send(files, full, op).await?
        }
        Op::Resize { .. } => unreachable!("only mounts resize"),
    })
}

/// A request that the server answers before [`DEADLINE`].
pub fn timed<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(DEADLINE);
    request
}

/// The outcome that a status means, by the contract.
pub fn judge(status: &Status) -> Outcome {
    // A status with a source was made by the client's own library, because of a broken connection.
    let mut cause = status.source();
    if cause.is_some() {
        while let Some(error) = cause {
            if error.is::<ConnectError>() {
                return Outcome::NotDone;
            }
            cause = error.source();
        }
        return Outcome::Unknown;
    }
    match status.code() {
        Code::NotFound => Outcome::Refused(Refused::NotFound),
        Code::AlreadyExists => Outcome::Refused(Refused::AlreadyExists),
        Code::InvalidArgument => Outcome::Refused(Refused::InvalidArgument),
        // This error says nothing about the file. It promises that nothing is changed.
        Code::FailedPrecondition if status.message().contains("healthy DataServers") => Outcome::NotDone,
        Code::FailedPrecondition => Outcome::Refused(Refused::FailedPrecondition),
        // The server promises to send these codes only when nothing happened. If it breaks the promise, the checker
        // finds it in the history.
        Code::Unavailable | Code::ResourceExhausted => Outcome::NotDone,
        _ => Outcome::Unknown,
    }
}

/// The last part of a path.
pub fn name(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or(path)
}

/// The part of an entry that the history keeps. Listings have no blocks.
pub fn attributes(info: &StatInfo, with_blocks: bool) -> Attributes {
    let mut blocks: Vec<u64> = info
        .replica_data
        .iter()
        .map(|data| data.id.parse().unwrap())
        .collect();
    blocks.dedup();
    Attributes {
        directory: info.r#type() == FileType::Directory,
        size: info.size as u64,
        md5: info.md5.clone(),
        blocks: with_blocks.then_some(blocks),
    }
}

fn blocks(answer: GetBlockLocationsResponse) -> Answer {
    Answer::Blocks {
        inode: answer.inode,
        blocks: block_ids(&answer),
    }
}
