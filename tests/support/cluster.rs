//! Runs a cluster of real `metaserver` processes on the loopback interface, and waits for conditions such as an elected
//! leader.
//!
//! A [`Cluster`] has a temporary directory with one `config.yaml`, and with the data and the log of each node. A test
//! can start, stop, kill and pause each process. All processes are killed when the test ends, even if it fails. When a
//! test panics, the end of each node's log is printed. Set `MINFS_TEST_KEEP` to keep the directory. The waiting
//! functions poll `AdminService.GetNodeStatus` until their condition holds or a time limit has passed.
//!
//! The ports are below the range that the system uses for outgoing connections, so a restarted node finds its ports
//! free. Each port is reserved with a lock while the cluster exists, so that tests can run at the same time.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::time::{Duration, Instant};

use minfs_client::{Client, Options, Source};
use minfs_daemon::monitoring::PORT_OFFSET;
use minfs_proto::admin::admin_service_client::AdminServiceClient;
use minfs_proto::admin::user_change::Change;
use minfs_proto::admin::{GetNodeStatusRequest, GetNodeStatusResponse, Grant, NewUser, Right, Role};
use minfs_proto::dfs::FileType;
use minfs_proto::dfs::meta_server_service_client::MetaServerServiceClient;
use minfs_proto::transport::channel::endpoint;
use minfs_security::transport::old_clients::port_for_old_clients;
use minfs_security::{Authority, Identity, Mode, Role as Who, Settings, Tls};
use tempfile::TempDir;
use tonic::transport::Channel;

use super::process::{self, Logged, Running, Signal, TRUSTED_NETWORKS, processor_time, program};
#[allow(unused_imports, reason = "not every test program takes turns")]
pub use super::turns::{Turn, shared_turn, turn};
use super::wait::{eventually, until};

/// How long a test waits for a condition that the cluster should reach by itself. The limit is generous because the
/// machine may be busy.
pub const EVENTUALLY: Duration = Duration::from_secs(20);

/// The documented time limit for a failover.
pub const FAILOVER: Duration = Duration::from_secs(2);

/// How many lines of each log are printed when a test fails.
const TAIL: usize = 80;

/// The configuration of a cluster. Everything that is not here has its default value.
#[derive(Clone, Debug)]
pub struct Setup {
    /// The number of nodes.
    pub nodes: usize,
    /// The endpoints of etcd. Without endpoints, discovery is off.
    pub etcd: Vec<String>,
    /// The value of the setting `reads` in `config.yaml`.
    pub reads: &'static str,
    /// The value of the setting `raft.election_timeout`.
    pub election_timeout: &'static str,
    /// The value of the setting `raft.snapshot_interval`.
    pub snapshot_interval: &'static str,
    /// The value of the setting `raft.snapshot_threshold`.
    pub snapshot_threshold: u64,
    /// The section `database` of `config.yaml`, written as `{ key: value }`.
    pub database: &'static str,
    /// The section `server` of `config.yaml`, written as `{ key: value }`.
    pub server: &'static str,
    /// The section `cluster` of `config.yaml`, written as `{ key: value }`.
    pub cluster: &'static str,
    /// The section `scheduler` of `config.yaml`, written as `{ key: value }`.
    pub scheduler: &'static str,
    /// Whether the cluster moves replicas to fill the DataServers evenly. If this is off, a test finds each replica
    /// where it was written.
    pub rebalances: bool,
    /// The section `history` of `config.yaml`, written as `{ key: value }`.
    pub history: &'static str,
    /// The section `backup` of `config.yaml`, written as `{ key: value }`.
    pub backup: String,
    /// The section `security` of `config.yaml`, written as `{ key: value }`.
    pub security: String,
    /// The network namespaces of the nodes. Without them, all nodes are on loopback.
    pub places: Vec<Place>,
    /// The names of the nodes. Without them, a node is called `meta-<port>`.
    pub names: Vec<&'static str>,
    /// Whether the servers keep their data in memory, so that other users of the machine's disk cannot slow their flushes.
    pub in_memory: bool,
}

impl Setup {
    /// The default configuration for this number of nodes.
    pub fn with_nodes(nodes: usize) -> Setup {
        Setup {
            nodes,
            ..Setup::default()
        }
    }

    /// One node, and one replica of each block.
    pub fn unreplicated() -> Setup {
        Setup {
            cluster: "{ default_replication: 1 }",
            ..Setup::with_nodes(1)
        }
    }

    /// Three nodes that take a Raft snapshot after `snapshot_threshold` entries, at most once per `snapshot_interval`.
    pub fn with_snapshots(snapshot_interval: &'static str, snapshot_threshold: u64) -> Setup {
        Setup {
            snapshot_interval,
            snapshot_threshold,
            ..Setup::default()
        }
    }

    /// Creates a directory for the data of servers. A container may have too little shared memory, and then gets the disk.
    fn new_dir(&self) -> TempDir {
        let has_room = rustix::fs::statvfs("/dev/shm").is_ok_and(|it| it.f_bavail * it.f_frsize >= 2 << 30);
        if self.in_memory && has_room {
            return TempDir::new_in("/dev/shm").unwrap();
        }
        TempDir::new().unwrap()
    }
}

/// A network namespace, and the addresses of the node in it.
#[derive(Clone, Debug)]
pub struct Place {
    /// The namespace's name.
    pub namespace: String,
    /// The IP address at which the other MetaServers reach this node.
    pub raft_host: String,
    /// The IP address at which clients reach this node.
    pub grpc_host: String,
}

impl Default for Setup {
    fn default() -> Setup {
        Setup {
            nodes: 3,
            etcd: vec![],
            reads: "linearizable",
            election_timeout: "1s",
            snapshot_interval: "120s",
            snapshot_threshold: 8192,
            database: "{}",
            server: "{}",
            cluster: "{}",
            scheduler: "{}",
            rebalances: false,
            // Otherwise the past expires at once where the disk of this machine is nearly full.
            history: "{ min_free: 0 }",
            backup: "{}".to_owned(),
            security: "{}".to_owned(),
            places: vec![],
            names: vec![],
            in_memory: false,
        }
    }
}

/// One MetaServer of a test cluster. It keeps its ports and its data when its process stops.
pub struct Node {
    /// The node's name, which is `meta-<port>` by default.
    pub name: String,
    /// The address (`host:port`) at which the node serves clients.
    pub grpc_addr: String,
    /// The address (`host:port`) at which the node serves the other MetaServers.
    pub raft_addr: String,
    ports: [Port; 2],
    namespace: Option<String>,
    binary: PathBuf,
    data: PathBuf,
    log: PathBuf,
    environment: Vec<(&'static str, PathBuf)>,
    config: String,
    process: Option<Running>,
    /// The exit status of the node's last process, if that process exited by itself.
    exit: Option<ExitStatus>,
    channel: Channel,
    /// The addresses that the node uses from its next start on: for peers, and for clients.
    moves_to: Option<Address>,
}

/// The addresses of a node.
struct Address {
    grpc_addr: String,
    raft_addr: String,
    ports: [Port; 2],
}

/// The MetaServer processes and their data.
pub struct Cluster {
    dir: TempDir,
    setup: Setup,
    nodes: Vec<Node>,
    /// How the test's own connections are secured.
    pub tls: Tls,
}

/// A reserved port that no other test uses, in any process. The ports 2,000 and 3,000 higher are reserved too, because
/// a server uses them for old clients and for monitoring.
pub struct Port {
    /// The port.
    pub number: u16,
    _locks: [File; 3],
}

impl Cluster {
    /// Reserves ports, and creates a directory and a configuration. Starts no process. Must be called within a Tokio
    /// runtime.
    pub fn new(setup: Setup) -> Cluster {
        let dir = setup.new_dir();
        let nodes = (0..setup.nodes)
            .map(|n| Node::new(dir.path(), setup.places.get(n), setup.names.get(n)))
            .collect();
        let tls = Tls::off();
        let cluster = Cluster {
            dir,
            setup,
            nodes,
            tls,
        };
        let all: Vec<_> = (0..cluster.nodes.len()).collect();
        cluster.write_config("config.yaml", &all);
        cluster
    }

    /// Starts a new cluster, which node 0 bootstraps. Returns when all nodes are voters and know the leader.
    pub async fn formed(setup: Setup) -> Cluster {
        let mut cluster = Cluster::new(setup);
        cluster.form().await;
        // This changes nothing, but it is answered only after the leader's first entry, which raises the format.
        let abandon = minfs_client::Operation::Abandon(Default::default());
        cluster.any_client().await.change(abandon).await.unwrap();
        cluster
    }

    /// Like [`Cluster::formed`], and also returns the leader's index.
    pub async fn led(setup: Setup) -> (Cluster, usize) {
        let mut cluster = Cluster::formed(setup).await;
        let leader = cluster.leader().await;
        (cluster, leader)
    }

    /// Starts all nodes, with `--bootstrap` for node 0. Waits until all are voters, and returns the leader.
    pub async fn form(&mut self) -> usize {
        self.bootstrap(0);
        self.start_each(1..self.len());
        self.complete().await
    }

    /// Writes a configuration with these peers, for [`Cluster::start_with`].
    pub fn write_config(&self, file: &str, peers: &[usize]) {
        let peers: String = peers
            .iter()
            .map(|n| &self.nodes[*n])
            .map(|node| {
                let name = &node.name;
                let (raft_addr, grpc_addr) = match &node.moves_to {
                    Some(address) => (&address.raft_addr, &address.grpc_addr),
                    None => (&node.raft_addr, &node.grpc_addr),
                };
                format!("    - {{ id: {name:?}, raft_addr: {raft_addr:?}, grpc_addr: {grpc_addr:?} }}\n")
            })
            .collect();
        let Setup {
            etcd,
            reads,
            election_timeout,
            snapshot_interval,
            snapshot_threshold,
            database,
            server,
            cluster,
            scheduler,
            rebalances,
            history,
            backup,
            security,
            ..
        } = &self.setup;
        let scheduler = if *rebalances {
            (*scheduler).to_owned()
        } else {
            scheduler.replacen('{', "{ balance_rate: 0, ", 1)
        };
        let record = if security == "{}" {
            ""
        } else {
            ", record: record.log"
        };
        let text = format!(
            "etcd: {{ endpoints: {etcd:?}, timeout: 1s }}\n\
             raft:\n  peers:\n{peers}  \
             bootstrap_wait: 0s\n  \
             election_timeout: {election_timeout}\n  \
             snapshot_interval: {snapshot_interval}\n  \
             snapshot_threshold: {snapshot_threshold}\n\
             database: {database}\n\
             server: {server}\n\
             cluster: {cluster}\n\
             scheduler: {scheduler}\n\
             history: {history}\n\
             backup: {backup}\n\
             security: {security}\n\
             logging: {{ level: info, file: \"\"{record} }}\n\
             reads: {reads}\n"
        );
        fs::write(self.dir.path().join(file), text).unwrap();
    }

    /// Creates a CA, and issues certificates for all nodes, for the user `admin` and for the identities in `others`.
    /// Afterwards the test connects as `admin`, using TLS if the server supports it.
    pub fn certify(&mut self, others: &[(Who, &str)]) {
        let authority = Authority::create(&self.dir.path().join("security")).unwrap();
        let nodes = self
            .nodes
            .iter()
            .map(|node| (Who::MetaServer, node.name.as_str()));
        for (role, name) in nodes.chain([(Who::User, "admin")]).chain(others.iter().copied()) {
            let name = name.to_owned();
            let year = Duration::from_hours(365 * 24);
            // boto3 connects to a gateway, and checks that the certificate names the host.
            let hosts = match role {
                Who::Gateway => vec!["127.0.0.1".to_owned()],
                _ => Vec::new(),
            };
            authority.issue(&Identity { role, name }, &hosts, year).unwrap();
        }
        self.tls = self.tls_of("admin", Mode::Optional);
        for node in &mut self.nodes {
            node.channel = connect_with(&self.tls, &node.grpc_addr);
        }
    }

    /// Creates the user `name`, and grants that user `right` on `path`.
    pub async fn add_user(&self, name: &str, path: &str, right: Right) {
        let client = self.any_client().await;
        let grant = Grant {
            path: path.to_owned(),
            right: right.into(),
        };
        let user = Change::Add(NewUser::default());
        client.change_user(name, user).await.unwrap();
        client.change_user(name, Change::Grant(grant)).await.unwrap();
    }

    /// Returns a TLS configuration for connecting with the certificate that was issued to `name`.
    pub fn tls_of(&self, name: &str, tls: Mode) -> Tls {
        let dir = self.security_dir(name);
        Tls::open(&Settings { tls, dir }).unwrap()
    }

    /// Returns the directory that contains the certificate issued to `name`.
    pub fn security_dir(&self, name: &str) -> PathBuf {
        self.dir.path().join("security").join(name)
    }

    /// Nodes that are started from now on have this value of `security.tls`.
    pub fn secure(&mut self, tls: Mode) {
        self.secure_with_old_clients(tls, "[]");
    }

    /// Sets `security.tls` and `security.legacy_networks` for nodes that are started later. Also allows the legacy
    /// DataServer `ds-old` to connect from those networks.
    pub fn secure_with_old_clients(&mut self, tls: Mode, networks: &str) {
        self.setup.security = format!(
            "{{ tls: \"{tls}\", dir: security, legacy_networks: {networks}, legacy_data_servers: [ds-old] }}"
        );
        self.write_config("config.yaml", &self.all());
    }

    /// Creates and starts an additional node that is not a member of the cluster yet. Its configuration lists no other
    /// node. Waits until the node answers, and returns its index.
    pub async fn start_new(&mut self) -> usize {
        let n = self.nodes.len();
        self.nodes.push(Node::new(self.dir.path(), None, None));
        let config = format!("{}.yaml", self.nodes[n].name);
        self.write_config(&config, &[n]);
        self.start_with(n, &config, &[]);
        self.answers(n).await;
        n
    }

    /// Gives a node other ports, on `host`. Configurations that are written from now on have them, and the node's
    /// process uses them from its next start on.
    pub fn move_node(&mut self, n: usize, host: &str) {
        let ports = [Port::free(), Port::free()];
        let [grpc_addr, raft_addr] = ports.each_ref().map(|port| format!("{host}:{}", port.number));
        self.nodes[n].moves_to = Some(Address {
            grpc_addr,
            raft_addr,
            ports,
        });
    }

    /// Creates a second cluster from copies of all data directories. The new cluster has different ports, and is not
    /// started.
    pub fn copy(&self) -> Cluster {
        let mut copy = Cluster::new(Setup::with_nodes(self.len()));
        for (node, original) in copy.nodes.iter_mut().zip(&self.nodes) {
            node.name.clone_from(&original.name);
            copy_directory(&original.data, &node.data);
        }
        copy.write_config("config.yaml", &copy.all());
        copy
    }

    /// Gives this copied cluster the `config.yaml` of `original`, the cluster from which it was copied. The copied
    /// nodes still listen on their own ports. This simulates cloned machines on which the configured host name leads to
    /// the clone itself, so that a clone does not find the node from which it was cloned.
    pub fn keep_addresses_of(&self, original: &Cluster) {
        let config = |cluster: &Cluster| cluster.dir().join("config.yaml");
        fs::copy(config(original), config(self)).unwrap();
    }

    /// The number of nodes, running or not.
    pub fn len(&self) -> usize {
        self.nodes.len()
    }

    /// Returns the indexes of all nodes, running or not.
    pub fn all(&self) -> Vec<usize> {
        (0..self.nodes.len()).collect()
    }

    /// Returns the indexes of all nodes except `than`.
    pub fn others(&self, than: usize) -> Vec<usize> {
        self.all().into_iter().filter(|n| *n != than).collect()
    }

    /// Returns the indexes of the nodes whose process is running.
    pub fn running(&self) -> Vec<usize> {
        self.all()
            .into_iter()
            .filter(|n| self.nodes[*n].process.is_some())
            .collect()
    }

    /// Returns all nodes, in the order of their indexes.
    pub fn nodes(&self) -> impl Iterator<Item = &Node> {
        self.nodes.iter()
    }

    /// Returns the node with index `n`.
    pub fn node(&self, n: usize) -> &Node {
        &self.nodes[n]
    }

    /// Returns the index of the node called `name`.
    pub fn named(&self, name: &str) -> Option<usize> {
        self.nodes.iter().position(|node| node.name == name)
    }

    /// Returns the client addresses of all nodes, separated by commas as `--server` expects.
    pub fn servers(&self) -> String {
        let all: Vec<_> = self.nodes.iter().map(|node| node.grpc_addr.as_str()).collect();
        all.join(",")
    }

    // --- processes ---

    /// Starts a node's process.
    pub fn start(&mut self, n: usize) {
        self.start_with(n, "config.yaml", &[]);
    }

    pub fn start_each(&mut self, nodes: impl IntoIterator<Item = usize>) {
        nodes.into_iter().for_each(|n| self.start(n));
    }

    /// Starts a node's process with the configuration that it had last.
    pub fn start_again(&mut self, n: usize) {
        let config = self.nodes[n].config.clone();
        self.start_with(n, &config, &[]);
    }

    /// Starts a node's process with `--bootstrap`.
    pub fn bootstrap(&mut self, n: usize) {
        self.start_with(n, "config.yaml", &["--bootstrap"]);
    }

    /// Starts a node's process with another configuration, and more arguments.
    pub fn start_with(&mut self, n: usize, config: &str, arguments: &[&str]) {
        let node = &mut self.nodes[n];
        assert!(node.process.is_none(), "{} runs already", node.name);
        config.clone_into(&mut node.config);
        if let Some(address) = node.moves_to.take() {
            node.channel = connect_with(&self.tls, &address.grpc_addr);
            (node.grpc_addr, node.raft_addr) = (address.grpc_addr, address.raft_addr);
            node.ports = address.ports;
        }
        let binary = &node.binary;
        let mut command = match &node.namespace {
            None => Command::new(binary),
            Some(namespace) => {
                // `exec` replaces the shell, so that the process id is the MetaServer's.
                let mut command = Command::new("ip");
                command.args(["netns", "exec", namespace]).arg(binary);
                command
            }
        };
        let [grpc, raft] = node.ports.each_ref().map(|port| port.number.to_string());
        let child = command
            .args(["--config", config, "--port", &grpc, "--raft-port", &raft])
            .args(["--node-id", &node.name])
            .arg("--data-dir")
            .arg(&node.data)
            .args(arguments)
            .env_remove("RUST_LOG")
            .envs([TRUSTED_NETWORKS])
            .envs(node.environment.iter().map(|(name, value)| (name, value)))
            .current_dir(self.dir.path())
            .spawn_logged(&node.log);
        node.process = Some(child);
        node.exit = None;
    }

    /// Sends SIGKILL and waits until the process has ended.
    pub fn kill(&mut self, n: usize) {
        self.nodes[n].process = None;
    }

    pub fn kill_each(&mut self, nodes: impl IntoIterator<Item = usize>) {
        nodes.into_iter().for_each(|n| self.kill(n));
    }

    /// Sends SIGTERM, waits until the process has ended, and returns its exit status.
    pub async fn terminate(&mut self, n: usize) -> ExitStatus {
        self.signal(n, Signal::TERM);
        let node = &mut self.nodes[n];
        let ended = until(
            &format!("{} ends after SIGTERM", node.name),
            EVENTUALLY,
            async || node.process.as_mut().expect("the node runs").try_wait().unwrap(),
        )
        .await;
        node.process = None;
        ended
    }

    /// The process id of a node that runs.
    pub fn process(&self, n: usize) -> u32 {
        self.nodes[n].process.as_ref().expect("the node runs").id()
    }

    /// Returns the CPU time that all threads of node `n` have used.
    pub fn processor_time(&self, n: usize) -> Duration {
        let process = self.nodes[n].process.as_ref().expect("the node runs");
        processor_time(process.id())
    }

    /// Sends SIGSTOP: the connections stay open, and the node answers nothing.
    pub fn pause(&self, n: usize) {
        self.signal(n, Signal::STOP);
    }

    /// Sends SIGCONT to a paused process.
    pub fn resume(&self, n: usize) {
        self.signal(n, Signal::CONT);
    }

    fn signal(&self, n: usize, signal: Signal) {
        process::signal(self.nodes[n].process.as_ref().expect("the node runs"), signal);
    }

    /// Removes the data of a node that does not run, as if it had a new disk. The directory itself stays, because it
    /// may be a mount point.
    pub fn wipe(&mut self, n: usize) {
        assert!(self.nodes[n].process.is_none(), "{} runs", self.nodes[n].name);
        for entry in fs::read_dir(&self.nodes[n].data).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                fs::remove_dir_all(path).unwrap();
            } else {
                fs::remove_file(path).unwrap();
            }
        }
    }

    /// Returns the exit status if the process of node `n` has exited by itself. The node then counts as not running.
    pub fn ended(&mut self, n: usize) -> Option<ExitStatus> {
        self.nodes[n].reap();
        self.nodes[n].exit
    }

    /// Sets a variable in the environment of a node's processes that are started from now on.
    pub fn environment(&mut self, n: usize, name: &'static str, value: &Path) {
        self.nodes[n].environment.push((name, value.to_owned()));
    }

    /// Sets the executable for later starts of node `n`, in place of this build's `metaserver`.
    pub fn binary(&mut self, n: usize, binary: &Path) {
        self.nodes[n].binary = binary.to_owned();
    }

    /// The data directory of a node. It may not exist yet.
    pub fn data_dir(&self, n: usize) -> &Path {
        &self.nodes[n].data
    }

    /// A directory for other files of a test. It is removed with the cluster.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Everything that a node has logged since its first start.
    pub fn log(&self, n: usize) -> String {
        fs::read_to_string(&self.nodes[n].log).unwrap_or_default()
    }

    /// Waits until the log of a node contains this text.
    pub async fn logged(&mut self, n: usize, text: &str) {
        eventually(&format!("{} logs {text:?}", self.nodes[n].name), async || {
            self.check_processes();
            self.log(n).contains(text)
        })
        .await;
    }

    /// Panics if a node's process has exited by itself with a failure. A successful exit is allowed, because a node
    /// exits that way when it is removed from the cluster.
    fn check_processes(&mut self) {
        for node in &mut self.nodes {
            if let Some(ended) = node.reap().filter(|ended| !ended.success()) {
                let log = fs::read_to_string(&node.log).unwrap_or_default();
                let why = log.lines().rfind(|line| line.contains("cannot go on"));
                panic!(
                    "{} ended by itself: {ended}: {}",
                    node.name,
                    why.unwrap_or_default()
                );
            }
        }
    }

    // --- clients ---

    /// Returns a plain gRPC client with a new connection to node `n`. The client does not retry.
    pub fn raw(&self, n: usize) -> MetaServerServiceClient<Channel> {
        MetaServerServiceClient::new(self.channel(n))
    }

    /// Returns a client that is given only the address of node `n`, and retries failed requests.
    pub async fn client(&self, n: usize) -> Client {
        let source = Source::servers(&self.nodes[n].grpc_addr).unwrap();
        let options = Options {
            timeout: EVENTUALLY,
            pinned: true,
            tls: self.tls.clone(),
            ..Options::default()
        };
        Client::connect(source, options).await.unwrap()
    }

    /// A client that knows every node and follows the leader.
    pub async fn any_client(&self) -> Client {
        self.client_with(self.tls.clone()).await
    }

    /// The same, with the certificate of `user`.
    pub async fn client_of(&self, user: &str) -> Client {
        self.client_with(self.tls_of(user, Mode::Required)).await
    }

    async fn client_with(&self, tls: Tls) -> Client {
        let source = Source::servers(&self.servers()).unwrap();
        let options = Options {
            timeout: EVENTUALLY,
            tls,
            ..Options::default()
        };
        Client::connect(source, options).await.unwrap()
    }

    /// Creates an empty file through node `n`.
    pub async fn touch(&self, n: usize, path: &str) {
        self.client(n).await.create(path, FileType::File).await.unwrap();
    }

    /// Creates an empty file or a directory through any node.
    pub async fn create(&self, path: &str, kind: FileType) {
        self.any_client().await.create(path, kind).await.unwrap();
    }

    /// Returns a new connection to the client port of node `n`.
    pub fn channel(&self, n: usize) -> Channel {
        connect_with(&self.tls, &self.nodes[n].grpc_addr)
    }

    // --- facts ---

    /// The status that a node reports, or `None` when it does not answer.
    pub async fn status(&self, n: usize) -> Option<GetNodeStatusResponse> {
        let node = &self.nodes[n];
        node.process.as_ref()?;
        let mut admin = AdminServiceClient::new(node.channel.clone());
        let asked = admin.get_node_status(GetNodeStatusRequest {});
        let answer = tokio::time::timeout(Duration::from_secs(1), asked).await;
        Some(answer.ok()?.ok()?.into_inner())
    }

    /// Waits until every node knows the present address of a node that has moved.
    pub async fn all_know(&mut self, moved: usize) {
        let raft_addr = self.node(moved).raft_addr.clone();
        for n in self.all() {
            self.until_status(n, &format!("knows that {moved} is at {raft_addr}"), |status| {
                status.members.iter().any(|member| member.raft_addr == raft_addr)
            })
            .await;
        }
    }

    /// Waits until `fact` is true for a node's status. Returns that status.
    pub async fn until_status(
        &mut self,
        n: usize,
        what: &str,
        fact: impl Fn(&GetNodeStatusResponse) -> bool,
    ) -> GetNodeStatusResponse {
        let begun = Instant::now();
        loop {
            self.check_processes();
            let status = self.status(n).await;
            match status {
                Some(status) if fact(&status) => return status,
                _ => {}
            }
            assert!(
                begun.elapsed() < EVENTUALLY,
                "not within {EVENTUALLY:?}: {} {what}; it says {status:?}",
                self.nodes[n].name
            );
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Waits until a node answers. Returns its status.
    pub async fn answers(&mut self, n: usize) -> GetNodeStatusResponse {
        self.until_status(n, "answers", |_| true).await
    }

    /// Waits until all running nodes agree on a leader that is running. Returns the leader's index.
    pub async fn leader(&mut self) -> usize {
        let running = self.running();
        self.leader_of(&running).await
    }

    /// Waits until these nodes know the same leader in the same term and the leader is one of them.
    pub async fn leader_of(&mut self, nodes: &[usize]) -> usize {
        let begun = Instant::now();
        loop {
            self.check_processes();
            let mut all = Vec::new();
            for n in nodes {
                all.push(self.status(*n).await);
            }
            if let Some(leader) = self.agreed(nodes, &all) {
                return leader;
            }
            assert!(
                begun.elapsed() < EVENTUALLY,
                "not within {EVENTUALLY:?}: nodes {nodes:?} know one leader; they say {all:?}"
            );
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    fn agreed(&self, nodes: &[usize], all: &[Option<GetNodeStatusResponse>]) -> Option<usize> {
        let first = all.first()?.as_ref()?;
        let leader = self.named(first.leader.as_deref()?)?;
        let leads = |n: &usize, status: &GetNodeStatusResponse| {
            status.leader == first.leader
                && status.term == first.term
                && (status.role() == Role::Leader) == (*n == leader)
        };
        let same = nodes
            .iter()
            .zip(all)
            .all(|(n, status)| status.as_ref().is_some_and(|status| leads(n, status)));
        (same && nodes.contains(&leader)).then_some(leader)
    }

    /// Waits until one of these nodes reports that it leads in a term after `term`. Returns the node and its term.
    pub async fn new_leader(&mut self, nodes: &[usize], term: u64) -> (usize, u64) {
        until("a new leader", EVENTUALLY, async || {
            for n in nodes {
                if let Some(status) = self.status(*n).await
                    && status.role() == Role::Leader
                    && status.term > term
                {
                    return Some((*n, status.term));
                }
            }
            None
        })
        .await
    }

    /// Waits until every node of the configuration runs, votes and knows the leader. Returns the leader.
    pub async fn complete(&mut self) -> usize {
        let all = self.all();
        self.votes(&all).await;
        self.leader().await
    }

    /// Waits until every running node reports exactly `nodes` as the members, and each member is a voter in its current
    /// incarnation.
    pub async fn votes(&mut self, nodes: &[usize]) {
        let mut expected = BTreeMap::new();
        for n in nodes {
            let status = self.answers(*n).await;
            expected.insert(status.name, (status.incarnation, true));
        }
        for n in self.running() {
            self.until_status(n, &format!("knows the members {expected:?}"), |status| {
                status.members.len() == expected.len() && members(status) == expected
            })
            .await;
        }
    }

    /// Waits until a node has applied the log up to `index`.
    pub async fn applied(&mut self, n: usize, index: u64) {
        self.until_status(n, &format!("has applied {index}"), |status| {
            status.applied_index >= Some(index)
        })
        .await;
    }

    pub async fn complete_and_level(&mut self) {
        self.complete().await;
        self.level().await;
    }

    /// Waits until all running nodes have applied the log up to the leader's present index.
    pub async fn level(&mut self) {
        let leader = self.leader().await;
        let last = self.answers(leader).await.last_log_index.unwrap();
        for n in self.running() {
            self.applied(n, last).await;
        }
    }
}

/// Copies a directory recursively.
pub fn copy_directory(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    process::run_ok(Command::new("cp").arg("-aT").args([from, to]));
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for node in &mut self.nodes {
            node.process = None;
        }
        if std::thread::panicking() {
            if std::env::var_os("MINFS_TEST_KEEP").is_some() {
                self.dir.disable_cleanup(true);
                eprintln!("--- kept: {}", self.dir.path().display());
            }
            for n in self.all() {
                let log = self.log(n);
                let lines: Vec<_> = log.lines().collect();
                let tail = &lines[lines.len().saturating_sub(TAIL)..];
                eprintln!(
                    "--- the end of the log of node {n}, {}\n{}",
                    self.nodes[n].name,
                    tail.join("\n")
                );
            }
        }
    }
}

impl Node {
    fn new(dir: &Path, place: Option<&Place>, name: Option<&&str>) -> Node {
        let ports = [Port::free(), Port::free()];
        let (grpc_host, raft_host) = match place {
            None => ("127.0.0.1", "127.0.0.1"),
            Some(place) => (place.grpc_host.as_str(), place.raft_host.as_str()),
        };
        let name = match name {
            Some(name) => (*name).to_owned(),
            None => format!("meta-{}", ports[0].number),
        };
        let grpc_addr = format!("{grpc_host}:{}", ports[0].number);
        Node {
            raft_addr: format!("{raft_host}:{}", ports[1].number),
            binary: program("metaserver"),
            data: dir.join(&name),
            log: dir.join(format!("{name}.log")),
            channel: connect(&grpc_addr),
            namespace: place.map(|place| place.namespace.clone()),
            environment: Vec::new(),
            config: "config.yaml".to_owned(),
            name,
            grpc_addr,
            ports,
            process: None,
            exit: None,
            moves_to: None,
        }
    }

    /// The port for clients.
    pub fn grpc_port(&self) -> u16 {
        self.ports[0].number
    }

    /// Returns the address of this node's monitoring port.
    pub fn monitoring(&self) -> String {
        format!("127.0.0.1:{}", self.ports[0].monitoring())
    }

    /// Checks whether the process has exited by itself. Only the first call after the exit returns the exit status.
    fn reap(&mut self) -> Option<ExitStatus> {
        let ended = self.process.as_mut()?.try_wait().unwrap()?;
        self.process = None;
        self.exit = Some(ended);
        self.exit
    }
}

impl Port {
    /// Finds a port that no process listens on and no other test has.
    pub fn free() -> Port {
        let locks = std::env::temp_dir().join("minfs-test-ports");
        fs::create_dir_all(&locks).unwrap();
        let lock = |number: u16| {
            let lock = File::options()
                .create(true)
                .truncate(false)
                .write(true)
                .open(locks.join(number.to_string()))
                .unwrap();
            // The probe must not listen: a child that another test forks meanwhile holds it until its `exec`, and
            // would keep a server off the port.
            let probe = tokio::net::TcpSocket::new_v4().unwrap();
            probe.set_reuseaddr(true).unwrap();
            let free = lock.try_lock().is_ok() && probe.bind(([0, 0, 0, 0], number).into()).is_ok();
            free.then_some(lock)
        };
        for _ in 0..1000 {
            let number = rand::random_range(12_000..29_000);
            if let Some(port) = lock(number)
                && let Some(monitoring) = lock(number + PORT_OFFSET)
                && let Some(for_old_clients) = lock(port_for_old_clients(number).unwrap())
            {
                return Port {
                    number,
                    _locks: [port, monitoring, for_old_clients],
                };
            }
        }
        panic!("no free port");
    }

    /// Returns the monitoring port of a server that serves clients on this port.
    pub fn monitoring(&self) -> u16 {
        self.number + PORT_OFFSET
    }
}

/// The members in a node's status: name, incarnation, and whether the member votes.
pub fn members(status: &GetNodeStatusResponse) -> BTreeMap<String, (u64, bool)> {
    status
        .members
        .iter()
        .map(|member| (member.name.clone(), (member.incarnation, member.voter)))
        .collect()
}

/// Returns an unencrypted channel to `addr`. The channel connects at the first request, and reconnects if the
/// connection is lost.
pub fn connect(addr: &str) -> Channel {
    connect_with(&Tls::off(), addr)
}

/// Returns a channel to the MetaServer at `addr`, secured as `tls` says. The channel connects at the first request.
pub fn connect_with(tls: &Tls, addr: &str) -> Channel {
    let endpoint = endpoint(addr).unwrap().connect_timeout(Duration::from_secs(1));
    tls.connect_lazy(&endpoint, Who::MetaServer)
}
