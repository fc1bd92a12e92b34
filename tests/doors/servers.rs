//! One real MetaServer and three real DataServers in a thread of the test's process.
//!
//! A start takes some tenths of a second, so tests take turns on the same servers. Each has them alone, with an empty root.
//! The methods of [`Cluster`] block, so that callbacks can use them, too.

use std::sync::{Mutex, Once, mpsc};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use futures::future::BoxFuture;
use minfs::config::{Config, NodeSettings, Overrides, Peer};
use minfs_client::proto::v1::{Block, Compose, Create, Delete, FilePart, Part, Put, part};
use minfs_client::{Client, Kind, Node, Operation, Options, Source};
use minfs_dataserver::block_store::BlockStore;
use minfs_dataserver::{DataServer, Settings};
use minfs_proto::ids::BlockId;
use minfs_security::Secrets;
use tempfile::TempDir;
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use crate::support::cluster::Port;
use crate::support::http;
use crate::support::wait::until;

pub const EVENTUALLY: Duration = Duration::from_mins(1);

/// The block size of the servers that tests share.
pub const BLOCK: usize = 64 << 10;

/// The shared servers that no test has now.
static IDLE: Mutex<Vec<Servers>> = Mutex::new(Vec::new());

/// Dropping it stops the servers and removes their data.
struct Servers {
    client: Client,
    runtime: Handle,
    stores: Vec<BlockStore>,
    running: Option<(oneshot::Sender<()>, JoinHandle<()>)>,
    ports: [Port; 2],
    _dir: TempDir,
}

impl Servers {
    fn start(configure: &dyn Fn(&mut Config)) -> Servers {
        let dir = data_directory();
        let ports = [Port::free(), Port::free()];
        let [grpc_addr, raft_addr] = ports.each_ref().map(|port| format!("127.0.0.1:{}", port.number));
        let id = "meta".to_owned();
        let overrides = Overrides {
            node_id: Some(id.clone()),
            ..Overrides::default()
        };
        let mut config = Config::with_peers(vec![Peer {
            id,
            raft_addr,
            grpc_addr,
        }]);
        config.database.dir = dir.path().join("state");
        config.security.dir = dir.path().to_owned();
        std::fs::write(dir.path().join(Secrets::FILE), rand::random::<[u8; 32]>()).unwrap();
        config.etcd.endpoints.clear();
        config.raft.bootstrap_wait = Duration::ZERO;
        config.scheduler.block_size = BLOCK as u64;
        // The past must not give way, however full the disk of this machine is.
        config.history.min_free = 0.0;
        configure(&mut config);
        let settings = config.for_node(overrides).unwrap();
        let (started, starting) = mpsc::channel();
        let (stop, stopped) = oneshot::channel();
        let thread =
            thread::spawn(move || actix_rt::System::new().block_on(serve(settings, started, stopped)));
        let (client, runtime, stores) = starting.recv().expect("the servers start");
        Servers {
            client,
            runtime,
            stores,
            running: Some((stop, thread)),
            ports,
            _dir: dir,
        }
    }
}

/// In memory, if there is room: every change is flushed, and these tests do not depend on that.
fn data_directory() -> TempDir {
    let has_room = rustix::fs::statvfs("/dev/shm").is_ok_and(|it| it.f_bavail * it.f_frsize > 4 << 30);
    let in_memory = has_room.then(|| TempDir::new_in("/dev/shm").ok()).flatten();
    in_memory.unwrap_or_else(|| TempDir::new().unwrap())
}

async fn serve(
    settings: NodeSettings,
    started: mpsc::Sender<(Client, Handle, Vec<BlockStore>)>,
    stopped: oneshot::Receiver<()>,
) {
    let addr = settings.peer.grpc_addr.clone();
    let dir = settings.data_dir.clone();
    let _node = minfs::node::Node::start(settings, true).await.unwrap();
    let mut data = Vec::new();
    for name in ["a", "b", "c"] {
        let mut settings = Settings::new(dir.with_file_name(name), vec![addr.clone()]);
        settings.heartbeat_interval = Duration::from_millis(500);
        data.push(DataServer::start(settings).await.unwrap());
    }
    let client = connect(&addr, Options::default()).await;
    until("three DataServers", EVENTUALLY, async || {
        let known = client.upkeep().await.ok()?.data_servers;
        let ready = known.iter().filter(|server| server.alive && !server.blank);
        (ready.count() == 3).then_some(())
    })
    .await;
    let stores = data.iter().map(|server| server.store().clone()).collect();
    started.send((client, Handle::current(), stores)).unwrap();
    // A clean stop would wait for the connections of the test, which waits for the stop.
    let _ = stopped.await;
}

impl Drop for Servers {
    fn drop(&mut self) {
        let (stop, thread) = self.running.take().unwrap();
        drop(stop);
        // A panic there has failed the test already.
        let _ = thread.join();
    }
}

pub async fn connect(addr: &str, options: Options) -> Client {
    Client::connect(Source::servers(addr).unwrap(), options)
        .await
        .unwrap()
}

/// Nothing else drops a `static`.
fn stop_idle_servers_at_exit() {
    unsafe extern "C" {
        safe fn atexit(callback: extern "C" fn()) -> std::ffi::c_int;
    }
    extern "C" fn stop() {
        IDLE.lock().unwrap().clear();
    }
    static ONCE: Once = Once::new();
    ONCE.call_once(|| assert_eq!(atexit(stop), 0));
}

/// The servers of one test.
pub struct Cluster {
    /// The address of the MetaServer.
    pub addr: String,
    servers: Option<Servers>,
    is_shared: bool,
}

impl Cluster {
    /// Servers with an empty root. Other tests may have left a past there.
    pub fn shared() -> Cluster {
        stop_idle_servers_at_exit();
        let idle = IDLE.lock().unwrap().pop();
        let cluster = Cluster::of(idle.unwrap_or_else(|| Servers::start(&|_| ())), true);
        cluster.clear();
        cluster
    }

    /// New servers, for a test of the past, of users, or of other settings.
    pub fn own(configure: impl Fn(&mut Config)) -> Cluster {
        Cluster::of(Servers::start(&configure), false)
    }

    fn of(servers: Servers, is_shared: bool) -> Cluster {
        Cluster {
            addr: servers.client.addresses().remove(0),
            servers: Some(servers),
            is_shared,
        }
    }

    fn servers(&self) -> &Servers {
        self.servers.as_ref().unwrap()
    }

    /// Runs requests in the thread of the servers, and waits for their result.
    fn ask<T: Send + 'static>(
        &self,
        requests: impl for<'a> FnOnce(&'a Client, &'a str) -> BoxFuture<'a, minfs_client::Result<T>>
        + Send
        + 'static,
        path: &str,
    ) -> T {
        let client = self.servers().client.clone();
        let path = path.to_owned();
        let (answer, answered) = mpsc::channel();
        let asked = async move { drop(answer.send(requests(&client, &path).await)) };
        self.servers().runtime.spawn(asked);
        answered.recv().unwrap().unwrap()
    }

    /// Carries out all of these in one step.
    pub fn change(&self, operations: Vec<Operation>) {
        self.ask(|client, _| Box::pin(client.change_all(operations)), "");
    }

    /// Adds an empty file or directory.
    pub fn put(&self, path: &str, kind: Kind) {
        self.change(vec![create(path, kind)]);
    }

    pub fn remove(&self, path: &str) {
        self.ask(|client, path| Box::pin(client.delete(path, true)), path);
    }

    /// Deletes everything.
    pub fn clear(&self) {
        let delete = |node: Node| {
            let target = Some(format!("/{}", node.name).as_str().into());
            Operation::Delete(Delete {
                target,
                recursive: true,
            })
        };
        let all: Vec<_> = self.list("/").into_iter().map(delete).collect();
        if !all.is_empty() {
            self.change(all);
        }
    }

    /// Gives a file another MD5 and no CRC-32C, as a client of the old protocol may.
    pub fn set_md5(&self, path: &str, md5: &str) {
        let whole = FilePart {
            file: Some(path.into()),
            ..FilePart::default()
        };
        let part = Some(part::Part::File(whole));
        self.change(vec![Operation::Compose(Compose {
            target: Some(path.into()),
            parts: vec![Part { part }],
            md5: md5.to_owned(),
            ..Compose::default()
        })]);
    }

    /// The attributes of a path; a link is not followed.
    pub fn node(&self, path: &str) -> Node {
        self.ask(|client, path| Box::pin(client.stat_link(path)), path)
    }

    pub fn is_directory(&self, path: &str) -> bool {
        self.node(path).kind() == Kind::Directory
    }

    pub fn blocks(&self, path: &str) -> Vec<Block> {
        self.ask(|client, path| Box::pin(client.locate(path)), path)
            .blocks
    }

    fn list(&self, path: &str) -> Vec<Node> {
        self.ask(|client, path| Box::pin(client.list(path)), path)
    }

    /// Everything below a directory, with paths relative to it, in byte order.
    pub fn tree(&self, root: &str) -> Vec<(String, Node)> {
        let mut found = Vec::new();
        for node in self.list(&format!("{root}/")) {
            let name = node.name.clone();
            if node.kind() == Kind::Directory {
                let below = self.tree(&format!("{root}/{name}")).into_iter();
                found.extend(below.map(|(path, node)| (format!("{name}/{path}"), node)));
            }
            found.push((name, node));
        }
        found.sort_by(|a, b| a.0.cmp(&b.0));
        found
    }

    /// All paths except the root, in byte order.
    pub fn paths(&self) -> Vec<String> {
        self.tree("")
            .into_iter()
            .map(|(path, _)| format!("/{path}"))
            .collect()
    }

    /// The number of DataServers that have the block.
    pub fn replicas(&self, block: u64) -> usize {
        self.servers()
            .stores
            .iter()
            .filter(|store| store.has(BlockId(block)))
            .count()
    }

    /// How many calls of `minfs.v1.FileSystem` whose name begins with `method` were answered since the start, also those of
    /// the methods above.
    pub async fn count(&self, method: &str) -> u64 {
        let monitoring = format!("127.0.0.1:{}", self.servers().ports[0].monitoring());
        let (_, metrics) = http::get(&monitoring, "/metrics").await.unwrap();
        let name = format!(r#"minfs_requests_total{{service="minfs.v1.FileSystem",method="{method}"#);
        let lines: Vec<_> = metrics.lines().filter(|line| line.starts_with(&name)).collect();
        assert!(!lines.is_empty(), "there is no metric {name}");
        let value = |line: &&str| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap();
        lines.iter().map(value).sum()
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if self.is_shared && !thread::panicking() {
            IDLE.lock().unwrap().extend(self.servers.take());
        }
    }
}

/// An empty file or directory, for [`Cluster::change`].
pub fn create(path: &str, kind: Kind) -> Operation {
    Operation::Create(Create {
        target: Some(path.into()),
        kind: kind.into(),
        ..Create::default()
    })
}

/// A file of at most 16 KiB, for [`Cluster::change`]. The servers store `md5` as it is.
pub fn file(path: &str, content: &[u8], md5: &str) -> Operation {
    Operation::Put(Put {
        target: Some(path.into()),
        content: content.to_vec().into(),
        md5: md5.to_owned(),
        crc32c: crc32c::crc32c(content),
        ..Put::default()
    })
}
