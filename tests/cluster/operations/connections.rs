//! Every port of every server keeps serving when silent connections exceed its limit, and when its process has no file
//! descriptor left.

use std::process::{Command, Stdio};

use minfs_daemon::connections::allow_open_files;
use rustix::process::{Pid, Resource, Rlimit, prlimit};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tonic::Code;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

use crate::support::blocks::DataServers;
use crate::support::cluster::{Cluster, EVENTUALLY, Setup, connect, shared_turn};
use crate::support::http::{get, metric};
use crate::support::minfs::done;
use crate::support::process::program;
use crate::support::s3_gateway::{Gateway, KEY};
use crate::support::wait::{eventually, until};

/// One port of a server.
struct Port {
    /// Its label in the metrics.
    name: &'static str,
    addr: String,
    monitoring: String,
    process: u32,
}

impl Port {
    async fn metric(&self, name: &str, more_labels: &str) -> Option<f64> {
        let name = format!("minfs_connections_{name}{{port=\"{}\"{more_labels}}}", self.name);
        metric(&self.monitoring, &name).await
    }

    async fn until_counted(&self, name: &str, more_labels: &str) {
        let what = format!("{} counts {name}{more_labels}", self.addr);
        until(&what, EVENTUALLY, async || {
            self.metric(name, more_labels).await.filter(|count| *count > 0.0)
        })
        .await;
    }

    /// Connections from the address of the good client. Half of them send nothing, the others the beginning of a request.
    async fn flood(&self, count: usize) -> Vec<TcpStream> {
        let mut flood = Vec::new();
        for n in 0..count {
            let mut socket = TcpStream::connect(&self.addr).await.unwrap();
            // The server may have closed it already.
            let _ = socket.write_all(&b"PRI"[..n % 2 * 3]).await;
            flood.push(socket);
        }
        flood
    }

    /// Whether a request on a new connection gets its usual answer.
    async fn serves(&self) -> bool {
        let status = async |path| get(&self.addr, path).await.map(|(status, _)| status);
        let health = async || {
            let answer = HealthClient::new(connect(&self.addr))
                .check(HealthCheckRequest::default())
                .await;
            answer.map_or_else(|status| status.code(), |_| Code::Ok)
        };
        match self.name {
            "monitoring" => status("/live").await == Some(200),
            "s3" => status("/").await == Some(403),
            "raft" => health().await == Code::Unimplemented,
            _ => health().await == Code::Ok,
        }
    }

    async fn serves_beyond_its_limit(&self) {
        // A DataServer takes only 1,024 connections without a request.
        let limit = self.metric("limit", "").await.unwrap().min(1024.0);
        let _flood = self.flood(limit as usize + 50).await;
        assert!(self.serves().await, "{} {}", self.name, self.addr);
        self.until_counted("closed_total", ",reason=\"evicted\"").await;
    }

    async fn serves_without_descriptors(&self) {
        // The limit is on the number of a descriptor. Below this one, four are free.
        let is_free = |fd: &u64| std::fs::read_link(format!("/proc/{}/fd/{fd}", self.process)).is_err();
        let limit = (0..4096).filter(is_free).nth(4);
        let process = Pid::from_raw(self.process.try_into().unwrap());
        let set = |current| {
            let limits = std::fs::read_to_string(format!("/proc/{}/limits", self.process)).unwrap();
            let line = limits
                .lines()
                .find_map(|line| line.strip_prefix("Max open files"));
            let maximum = line.unwrap().split_whitespace().nth(1).unwrap().parse().ok();
            prlimit(process, Resource::Nofile, Rlimit { current, maximum }).unwrap()
        };
        let usual = set(limit);
        let _flood = self.flood(20).await;
        let what = format!("{} {} serves", self.name, self.addr);
        eventually(&what, async || self.serves().await).await;
        set(usual.current);
    }
}

/// A gateway whose process may have 512 open files.
fn gateway(servers: &str) -> Gateway {
    let mut command = Command::new("sh");
    command
        .args(["-c", "ulimit -n 512 && exec \"$0\" \"$@\""])
        .arg(program("minfs"))
        .args(["--server", servers, "s3", "--listen", "127.0.0.1:0"])
        .envs([("MINFS_ACCESS_KEY", KEY[0]), ("MINFS_SECRET_KEY", KEY[1])])
        .stdout(Stdio::piped());
    Gateway::spawn_monitored(command)
}

#[tokio::test]
async fn no_port_is_locked_by_silent_connections_or_by_a_lack_of_descriptors() {
    let _turn = shared_turn();
    allow_open_files();
    let cluster = Cluster::formed(Setup {
        server: "{ max_connections: 16 }",
        ..Setup::with_nodes(1)
    })
    .await;
    let data = DataServers::started(&cluster, 1).await;
    let gateway = gateway(&cluster.servers());
    let node = cluster.node(0);
    let s3 = gateway.endpoint.replace("http://", "");
    let ports = [
        (
            "clients",
            node.grpc_addr.clone(),
            node.monitoring(),
            cluster.process(0),
        ),
        (
            "raft",
            node.raft_addr.clone(),
            node.monitoring(),
            cluster.process(0),
        ),
        (
            "monitoring",
            node.monitoring(),
            node.monitoring(),
            cluster.process(0),
        ),
        ("clients", data.addr(0), data.monitoring(0), data.process(0)),
        ("s3", s3, gateway.monitoring(), gateway.pid()),
    ];
    let ports = ports.map(|(name, addr, monitoring, process)| Port {
        name,
        addr,
        monitoring,
        process,
    });
    assert_eq!(ports[4].metric("limit", "").await, Some(120.0));
    for port in &ports {
        port.serves_without_descriptors().await;
        port.until_counted("accept_failures_total", "").await;
    }
    for port in &ports {
        port.serves_beyond_its_limit().await;
    }
    done(&cluster.servers(), &["mkdir", "/d"]);
    for port in &ports {
        let is_ready = async || {
            get(&port.monitoring, "/ready")
                .await
                .filter(|(status, _)| *status == 200)
        };
        until(&format!("{} is ready", port.addr), EVENTUALLY, is_ready).await;
    }
}
