//! Runs real `dataserver` processes for a test [`Cluster`], and inspects the block files on their disks.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use minfs_client::Client;
use minfs_client::files::{Content, Files};
use minfs_dataserver::testing::stored_blocks;
use minfs_proto::admin::{CheckFilesRequest, FileCounts};
use minfs_proto::dfs::data_server_service_client::DataServerServiceClient;
use minfs_proto::dfs::{DeleteBlockRequest, ReadBlockRequest};
use minfs_security::{Mode, Role};
use tempfile::TempDir;

use super::cluster::{Cluster, EVENTUALLY, Port, Setup};
use super::process::{Logged, Running, TRUSTED_NETWORKS, processor_time, program};
use super::wait::until;

/// Returns a configuration with short timeouts, so that a DataServer is declared lost after seconds instead of minutes.
/// The cluster keeps no history, so the blocks of deleted files are removed soon.
pub fn impatient() -> Setup {
    Setup {
        cluster: "{ heartbeat_timeout: 3s, permanent_down_threshold: 6s }",
        scheduler: "{ fsck_interval: 1s, gc_interval: 1s }",
        history: "{ keep: 0 }",
        ..Setup::default()
    }
}

/// One DataServer. It keeps its port and its data when its process stops.
struct Server {
    id: String,
    port: Port,
    data: PathBuf,
    log: PathBuf,
    process: Option<Running>,
    environment: Vec<(&'static str, PathBuf)>,
}

/// The DataServer processes and their data.
pub struct DataServers {
    _dir: TempDir,
    binary: PathBuf,
    metaservers: String,
    servers: Vec<Server>,
}

impl DataServers {
    /// Allocates directories and ports for `count` DataServers that will report to `metaservers`. Starts no process.
    pub fn new(metaservers: String, count: usize) -> DataServers {
        DataServers::in_dir(TempDir::new().unwrap(), metaservers, count)
    }

    fn in_dir(dir: TempDir, metaservers: String, count: usize) -> DataServers {
        let servers = (0..count).map(|n| Server::new(dir.path(), n)).collect();
        DataServers {
            _dir: dir,
            binary: program("dataserver"),
            metaservers,
            servers,
        }
    }

    /// Starts `count` DataServers. Waits until the leader counts all of them as alive.
    pub async fn started(cluster: &Cluster, count: usize) -> DataServers {
        let beside_the_cluster = TempDir::new_in(cluster.dir().parent().unwrap()).unwrap();
        let mut all = DataServers::in_dir(beside_the_cluster, cluster.servers(), count);
        for n in 0..count {
            all.start(n);
        }
        all.alive(&cluster.any_client().await, count).await;
        all
    }

    /// Starts `cluster` and `count` DataServers with TLS. Issues certificates for all servers and for the identities in
    /// `others`.
    pub async fn secured(cluster: &mut Cluster, count: usize, others: &[(Role, &str)]) -> DataServers {
        let mut all = DataServers::new(cluster.servers(), count);
        let ids = all
            .servers
            .iter()
            .map(|server| (Role::DataServer, server.id.as_str()));
        cluster.certify(&ids.chain(others.iter().copied()).collect::<Vec<_>>());
        cluster.secure(Mode::Required);
        cluster.form().await;
        for n in 0..count {
            all.start_secured(n, cluster, Mode::Required, &[]);
        }
        all.alive(&cluster.any_client().await, count).await;
        all
    }

    /// Starts DataServer `n`. It must not run yet.
    pub fn start(&mut self, n: usize) {
        let id = self.servers[n].id.clone();
        self.start_with(n, &["--id", &id, "--heartbeat-interval", "1s"]);
    }

    /// Starts DataServer `n` with its certificate, the TLS mode `tls` and the additional arguments `more`.
    pub fn start_secured(&mut self, n: usize, cluster: &Cluster, tls: Mode, more: &[&str]) {
        let dir = cluster.security_dir(&self.servers[n].id);
        let dir = dir.to_str().unwrap();
        let tls = tls.to_string();
        let arguments = ["--heartbeat-interval", "1s", "--security-dir", dir, "--tls", &tls];
        self.start_with(n, &[&arguments[..], more].concat());
    }

    /// Starts DataServer `n` with these arguments, in addition to the port, the data directory and the MetaServers.
    pub fn start_with(&mut self, n: usize, arguments: &[&str]) {
        let server = &mut self.servers[n];
        assert!(server.process.is_none(), "{} runs already", server.id);
        let rescan = (!arguments.contains(&"--rescan-interval")).then_some(["--rescan-interval", "1s"]);
        let child = Command::new(&self.binary)
            .args(["--port", &server.port.number.to_string()])
            .args(["--metaserver", &self.metaservers])
            .args(rescan.into_iter().flatten())
            .args(arguments)
            .arg("--data-dir")
            .arg(&server.data)
            .env_remove("RUST_LOG")
            .envs([TRUSTED_NETWORKS])
            .envs(server.environment.iter().cloned())
            .spawn_logged(&server.log);
        server.process = Some(child);
    }

    /// Sends SIGKILL and waits until the process has ended.
    pub fn kill(&mut self, n: usize) {
        self.servers[n].process = None;
    }

    /// Sets the executable for all DataServers that are started later, in place of this build's `dataserver`.
    pub fn binary(&mut self, binary: &Path) {
        self.binary = binary.to_owned();
    }

    /// DataServer `n` gets these environment variables from its next start on.
    pub fn environment(&mut self, n: usize, variables: &[(&'static str, PathBuf)]) {
        self.servers[n].environment = variables.to_vec();
    }

    /// DataServers that are started from now on report to these MetaServers.
    pub fn report_to(&mut self, metaservers: String) {
        self.metaservers = metaservers;
    }

    /// Sends SIGTERM and waits until the process has ended with success.
    pub async fn terminate(&mut self, n: usize) {
        let mut process = self.servers[n].process.take().expect("it runs");
        let pid = process.id().to_string();
        assert!(Command::new("kill").arg(pid).status().unwrap().success());
        let ended = until("the DataServer stops", EVENTUALLY, async || {
            process.try_wait().unwrap()
        })
        .await;
        assert!(ended.success(), "{ended}");
    }

    /// The data directory of DataServer `n`. It may not exist yet.
    pub fn data_dir(&self, n: usize) -> &Path {
        &self.servers[n].data
    }

    /// Everything that DataServer `n` has logged since its first start.
    pub fn log(&self, n: usize) -> String {
        fs::read_to_string(&self.servers[n].log).unwrap_or_default()
    }

    /// The number of DataServers, running or not.
    pub fn len(&self) -> usize {
        self.servers.len()
    }

    /// The address (`host:port`) that DataServer `n` advertises.
    pub fn addr(&self, n: usize) -> String {
        format!("localhost:{}", self.servers[n].port.number)
    }

    /// Returns the address of the monitoring port of DataServer `n`.
    pub fn monitoring(&self, n: usize) -> String {
        format!("127.0.0.1:{}", self.servers[n].port.monitoring())
    }

    /// Returns the index of the DataServer that advertises `addr`.
    pub fn at(&self, addr: &str) -> usize {
        (0..self.len()).find(|n| self.addr(*n) == addr).unwrap()
    }

    /// The id of the process of DataServer `n`.
    pub fn process(&self, n: usize) -> u32 {
        self.servers[n].process.as_ref().expect("it runs").id()
    }

    /// Returns the CPU time that the process of DataServer `n` has used.
    pub fn processor_time(&self, n: usize) -> Duration {
        let process = self.servers[n].process.as_ref().expect("it runs");
        processor_time(process.id())
    }

    /// Maps the id of each block on the disk of DataServer `n` to the file that stores the block. Several small blocks
    /// can share one pack file.
    pub fn blocks(&self, n: usize) -> BTreeMap<u64, PathBuf> {
        stored_blocks(&self.servers[n].data)
    }

    /// Maps each block id to the indexes of the DataServers that have the block on their disks.
    pub fn replicas(&self) -> BTreeMap<u64, Vec<usize>> {
        let mut replicas: BTreeMap<u64, Vec<usize>> = BTreeMap::new();
        for n in 0..self.len() {
            for block in self.blocks(n).into_keys() {
                replicas.entry(block).or_default().push(n);
            }
        }
        replicas
    }

    /// Waits until the leader counts `count` DataServers as alive.
    pub async fn alive(&mut self, client: &Client, count: usize) {
        until(
            &format!("the leader counts {count} DataServers"),
            EVENTUALLY,
            async || {
                self.check_processes();
                let info = client.cluster_info().await.ok()?;
                (info.data_server.len() == count).then_some(())
            },
        )
        .await;
    }

    /// Waits until every block on every disk belongs to a file and every file has all its replicas.
    pub async fn healthy(&mut self, client: &Client, bound: Duration) -> FileCounts {
        let mut last = None;
        let begun = std::time::Instant::now();
        loop {
            self.check_processes();
            match checked(client).await {
                Some(counts) if counts.healthy == counts.files => return counts,
                counts => last = counts.or(last),
            }
            assert!(begun.elapsed() < bound, "not healthy within {bound:?}: {last:?}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    fn check_processes(&mut self) {
        for server in &mut self.servers {
            let Some(process) = &mut server.process else {
                continue;
            };
            if let Some(ended) = process.try_wait().unwrap() {
                server.process = None;
                panic!("{} ended by itself: {ended}", server.id);
            }
        }
    }
}

/// Runs the file system check (fsck) over all files, and returns the summed counts.
pub async fn checked(client: &Client) -> Option<FileCounts> {
    let mut sum = FileCounts::default();
    let mut after = String::new();
    loop {
        let request = CheckFilesRequest {
            after,
            max_problems: 5,
            ..CheckFilesRequest::default()
        };
        let page = client.check_files(request).await.ok()?;
        let counts = page.counts.unwrap_or_default();
        sum.files += counts.files;
        sum.healthy += counts.healthy;
        sum.under_replicated += counts.under_replicated;
        sum.missing += counts.missing;
        sum.over_replicated += counts.over_replicated;
        sum.being_written += counts.being_written;
        sum.corrupt += counts.corrupt;
        sum.blocks += counts.blocks;
        sum.bytes += counts.bytes;
        sum.unreported += counts.unreported;
        if page.next.is_empty() {
            return Some(sum);
        }
        after = page.next;
    }
}

impl Server {
    fn new(dir: &Path, n: usize) -> Server {
        let id = format!("ds-{n}");
        Server {
            data: dir.join(&id),
            log: dir.join(format!("{id}.log")),
            port: Port::free(),
            id,
            process: None,
            environment: Vec::new(),
        }
    }
}

impl Drop for DataServers {
    fn drop(&mut self) {
        for server in &mut self.servers {
            server.process = None;
            if std::thread::panicking() {
                let log = fs::read_to_string(&server.log).unwrap_or_default();
                let lines: Vec<_> = log.lines().collect();
                let tail = &lines[lines.len().saturating_sub(40)..];
                eprintln!(
                    "--- the end of the log of {}, port {}\n{}",
                    server.id,
                    server.port.number,
                    tail.join("\n")
                );
            }
        }
    }
}

/// Reads a block from the DataServer at `addr`. If the read fails, the error contains the bytes that had arrived until
/// then.
pub async fn read_block(addr: &str, block_id: u64) -> Result<Vec<u8>, Vec<u8>> {
    let mut served = Vec::new();
    let Ok(mut server) = DataServerServiceClient::connect(format!("http://{addr}")).await else {
        return Err(served);
    };
    let Ok(answer) = server.read_block(read_request(block_id)).await else {
        return Err(served);
    };
    let mut chunks = answer.into_inner();
    loop {
        match chunks.message().await {
            Ok(Some(chunk)) => served.extend_from_slice(&chunk.chunk_data),
            Ok(None) => return Ok(served),
            Err(_) => return Err(served),
        }
    }
}

/// Returns `size` pseudo-random bytes. Equal seeds give equal bytes.
pub fn content(seed: u64, size: usize) -> Vec<u8> {
    // xorshift64 (Marsaglia 2003): any non-zero state will do.
    let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    let mut bytes = Vec::with_capacity(size + 8);
    while bytes.len() < size {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        bytes.extend_from_slice(&state.to_le_bytes());
    }
    bytes.truncate(size);
    bytes
}

/// Returns `bytes` as the content of an upload.
pub fn source(bytes: &[u8]) -> Content {
    let reader = Box::new(std::io::Cursor::new(bytes.to_vec()));
    Content::new(reader, Some(bytes.len() as u64), "bytes")
}

pub async fn put_bytes(files: &Files, path: &str, bytes: &[u8]) {
    files.put(source(bytes), path, &|_| ()).await.unwrap();
}

pub fn delete_request(block_id: u64) -> DeleteBlockRequest {
    DeleteBlockRequest {
        block_id,
        ..Default::default()
    }
}

pub fn read_request(block_id: u64) -> ReadBlockRequest {
    ReadBlockRequest {
        block_id,
        ..Default::default()
    }
}
