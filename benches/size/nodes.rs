//! The MetaServers that are measured: processes of this build whose data stay in a directory between runs.
//!
//! `main` and each phase use this module. Unlike the cluster of the tests, a [`Site`] can be closed and opened again,
//! because it takes minutes to make ten million files. The directory also contains the ports and names of the nodes,
//! because the data of a node name its peers by them. Invariant: no process runs longer than its site exists, and after
//! [`Site::stop`] every node has stopped cleanly.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use minfs_proto::admin::admin_service_client::AdminServiceClient;
use minfs_proto::admin::{GetNodeStatusRequest, GetNodeStatusResponse, Role};
use tonic::transport::Channel;

use crate::support::cluster::{Port, connect};
use crate::support::process::{Signal, signal};

/// The timeout for operations on large data.
pub const PATIENCE: Duration = Duration::from_secs(1800);

/// The pause between two requests for a status.
const PAUSE: Duration = Duration::from_millis(5);

/// Settings that differ from the defaults, in YAML's flow style.
#[derive(Clone, Copy, Debug)]
pub struct Variant {
    /// `raft.snapshot_threshold`.
    pub snapshot_threshold: u64,
    /// `server.grpc_threads`.
    pub grpc_threads: &'static str,
}

/// The default settings of MinFS.
pub const DEFAULT: Variant = Variant {
    snapshot_threshold: 8192,
    grpc_threads: "auto",
};

/// A cluster, or a single node, in a directory.
pub struct Site {
    dir: PathBuf,
    binary: PathBuf,
    nodes: Vec<Node>,
    // Reserves the ports of a new site for as long as the site exists.
    _ports: Vec<Port>,
}

struct Node {
    name: String,
    grpc: u16,
    raft: u16,
    process: Option<Child>,
    status: Channel,
}

impl Site {
    /// Opens the site in `dir`, or makes a new one of `count` nodes. Starts no node. Call this within a runtime.
    pub fn open(dir: &Path, count: usize, binary: &Path) -> Result<Site, String> {
        let failed = |error: std::io::Error| format!("{}: {error}", dir.display());
        fs::create_dir_all(dir).map_err(failed)?;
        let file = dir.join("ports");
        let mut _ports = Vec::new();
        if !file.exists() {
            _ports = (0..2 * count).map(|_| Port::free()).collect();
            let numbers: Vec<_> = _ports.iter().map(|port| port.number.to_string()).collect();
            fs::write(&file, numbers.join(" ")).map_err(failed)?;
        }
        let numbers = fs::read_to_string(&file).map_err(failed)?;
        let numbers: Vec<u16> = numbers.split(' ').filter_map(|port| port.parse().ok()).collect();
        let nodes = numbers
            .chunks_exact(2)
            .map(|ports| Node {
                name: format!("meta-{}", ports[0]),
                grpc: ports[0],
                raft: ports[1],
                process: None,
                status: connect(&format!("127.0.0.1:{}", ports[0])),
            })
            .collect();
        Ok(Site {
            dir: dir.to_owned(),
            binary: binary.to_owned(),
            nodes,
            _ports,
        })
    }

    /// The number of nodes.
    pub fn len(&self) -> usize {
        self.nodes.len()
    }

    /// All nodes except this one.
    pub fn others(&self, than: usize) -> Vec<usize> {
        (0..self.len()).filter(|n| *n != than).collect()
    }

    /// A new connection to a node.
    pub fn connect(&self, n: usize) -> Channel {
        connect(&format!("127.0.0.1:{}", self.nodes[n].grpc))
    }

    /// The process id of a node; 0 when it does not run.
    pub fn process(&self, n: usize) -> u32 {
        self.nodes[n].process.as_ref().map_or(0, Child::id)
    }

    /// The data directory of a node.
    pub fn data_dir(&self, n: usize) -> PathBuf {
        self.dir.join(&self.nodes[n].name)
    }

    /// Starts a node.
    pub fn start(&mut self, n: usize, variant: Variant) -> Result<(), String> {
        let config = self.dir.join(format!("config-{n}.yaml"));
        let failed = |error: std::io::Error| format!("a node does not start: {error}");
        fs::write(&config, self.config(variant)).map_err(failed)?;
        let node = &mut self.nodes[n];
        let log = File::options()
            .create(true)
            .append(true)
            .open(self.dir.join(format!("{}.log", node.name)))
            .map_err(failed)?;
        let child = Command::new(&self.binary)
            .arg("--config")
            .arg(&config)
            .args([
                "--port",
                &node.grpc.to_string(),
                "--raft-port",
                &node.raft.to_string(),
            ])
            .args(["--node-id", &node.name])
            .arg("--data-dir")
            .arg(self.dir.join(&node.name))
            // This option is harmless when the cluster is already formed.
            .args((n == 0).then_some("--bootstrap"))
            .env_remove("RUST_LOG")
            .stdin(Stdio::null())
            .stdout(log.try_clone().map_err(failed)?)
            .stderr(log)
            .spawn()
            .map_err(failed)?;
        node.process = Some(child);
        Ok(())
    }

    /// Starts all nodes, and waits until they vote and know their leader. Returns the leader.
    pub async fn start_all(&mut self) -> Result<usize, String> {
        for n in 0..self.len() {
            self.start(n, DEFAULT)?;
        }
        self.complete().await
    }

    fn config(&self, variant: Variant) -> String {
        let peers: String = self
            .nodes
            .iter()
            .map(|Node { name, grpc, raft, .. }| {
                format!(
                    "    - {{ id: {name:?}, raft_addr: \"127.0.0.1:{raft}\", grpc_addr: \"127.0.0.1:{grpc}\" }}\n"
                )
            })
            .collect();
        let Variant {
            snapshot_threshold,
            grpc_threads,
        } = variant;
        format!(
            "etcd: {{ endpoints: [] }}\n\
             raft:\n  peers:\n{peers}  snapshot_threshold: {snapshot_threshold}\n\
             server: {{ grpc_threads: {grpc_threads} }}\n\
             logging: {{ file: \"\" }}\n"
        )
    }

    /// Kills a node with `kill -9`. The process has ended when this returns.
    pub fn kill(&mut self, n: usize) {
        if let Some(mut process) = self.nodes[n].process.take() {
            let _ = process.kill();
            let _ = process.wait();
        }
    }

    /// Stops a node with SIGTERM. Returns how long the node took to end.
    pub async fn terminate(&mut self, n: usize) -> Result<Duration, String> {
        self.tell_to_stop(n);
        self.ended(n).await
    }

    fn tell_to_stop(&self, n: usize) {
        signal(
            self.nodes[n].process.as_ref().expect("the node runs"),
            Signal::TERM,
        );
    }

    async fn ended(&mut self, n: usize) -> Result<Duration, String> {
        let begun = Instant::now();
        while begun.elapsed() < PATIENCE {
            let process = self.nodes[n].process.as_mut();
            let ended = process.map(Child::try_wait).transpose();
            if let Some(status) = ended.map_err(|error| error.to_string())?.flatten() {
                self.nodes[n].process = None;
                return match status.success() {
                    true => Ok(begun.elapsed()),
                    false => Err(format!("{} ended with {status}", self.nodes[n].name)),
                };
            }
            tokio::time::sleep(PAUSE).await;
        }
        Err(format!("{} does not stop", self.nodes[n].name))
    }

    /// Stops all nodes cleanly, at the same time.
    pub async fn stop(&mut self) -> Result<(), String> {
        let running: Vec<_> = (0..self.len()).filter(|n| self.process(*n) != 0).collect();
        for n in &running {
            self.tell_to_stop(*n);
        }
        for n in running {
            self.ended(n).await?;
        }
        Ok(())
    }

    /// Removes the data of a stopped node.
    pub fn wipe(&self, n: usize) -> Result<(), String> {
        fs::remove_dir_all(self.data_dir(n)).map_err(|error| format!("wiping a node: {error}"))
    }

    /// The status of a node, if it answers.
    pub async fn status(&self, n: usize) -> Option<GetNodeStatusResponse> {
        let mut admin = AdminServiceClient::new(self.nodes[n].status.clone());
        let asked = admin.get_node_status(GetNodeStatusRequest {});
        let answer = tokio::time::timeout(Duration::from_secs(2), asked).await;
        Some(answer.ok()?.ok()?.into_inner())
    }

    /// Waits until all nodes vote, know the same leader and have applied all its log entries. Returns the leader.
    pub async fn complete(&mut self) -> Result<usize, String> {
        let begun = Instant::now();
        while begun.elapsed() < PATIENCE {
            if let Some(leader) = self.is_complete().await {
                return Ok(leader);
            }
            tokio::time::sleep(PAUSE).await;
        }
        Err("the nodes do not form a cluster; their logs are next to their data".to_owned())
    }

    async fn is_complete(&self) -> Option<usize> {
        let mut all = Vec::new();
        for n in 0..self.len() {
            all.push(self.status(n).await?);
        }
        let leader = all.iter().position(|status| status.role() == Role::Leader)?;
        let last = all[leader].last_log_index;
        let name = &self.nodes[leader].name;
        let follows = |status: &GetNodeStatusResponse| {
            let votes = |name: &str, incarnation| {
                let mut members = status.members.iter();
                members.any(|member| member.name == name && member.incarnation == incarnation && member.voter)
            };
            status.leader.as_ref() == Some(name)
                && status.applied_index >= last
                && all.iter().all(|other| votes(&other.name, other.incarnation))
        };
        all.iter().all(follows).then_some(leader)
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        for n in 0..self.len() {
            self.kill(n);
        }
    }
}

/// The size of a directory in bytes: the sum of the file lengths, and the space used on the disk.
pub fn bytes_in(dir: &Path) -> (u64, u64) {
    let (mut length, mut taken) = (0, 0);
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        // A file may be deleted during the loop.
        let Ok(metadata) = entry.metadata() else { continue };
        let (more, more_taken) = match metadata.is_dir() {
            true => bytes_in(&entry.path()),
            false => (metadata.len(), metadata.blocks() * 512),
        };
        (length, taken) = (length + more, taken + more_taken);
    }
    (length, taken)
}
