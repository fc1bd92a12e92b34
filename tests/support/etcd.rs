//! A real etcd process for one test. It uses free loopback ports and a temporary data directory. It is killed by its
//! process id when the test ends, also when the test fails.

use std::net::TcpListener;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use etcd_client::{Client, ConnectOptions};
use tempfile::TempDir;

use super::process::{self, Logged, Running, Signal};
use super::skip::skip;
use super::wait::until;

/// An etcd with one member. It keeps its ports and its data when its process stops.
pub struct Etcd {
    process: Option<Running>,
    dir: TempDir,
    client_port: u16,
    peer_port: u16,
}

impl Etcd {
    /// Starts an etcd and waits until it answers. Returns `None` when etcd is not installed; the test is then skipped.
    pub async fn start() -> Option<Etcd> {
        // Another process may take a port before etcd uses it. Then this function chooses new ports.
        for _ in 0..5 {
            let mut etcd = Etcd::absent()?;
            if etcd.try_run().await {
                return Some(etcd);
            }
        }
        panic!("etcd did not start on five pairs of free ports");
    }

    /// Prepares an etcd without starting it; [`run`](Etcd::run) starts it. Returns `None` and skips the test if etcd is
    /// not installed.
    pub fn absent() -> Option<Etcd> {
        if !installed() {
            skip("etcd is missing (scripts/setup.sh etcd)");
            return None;
        }
        let ports = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
        let [client_port, peer_port] = ports.map(|listener| listener.local_addr().unwrap().port());
        Some(Etcd {
            dir: TempDir::new().unwrap(),
            client_port,
            peer_port,
            process: None,
        })
    }

    /// The address (`host:port`) for clients.
    pub fn endpoint(&self) -> String {
        format!("127.0.0.1:{}", self.client_port)
    }

    /// Starts the process and waits until it answers.
    pub async fn run(&mut self) {
        assert!(self.try_run().await, "etcd ended at once: {}", self.log());
    }

    /// Starts the process. Returns `true` once etcd answers, or `false` if the process exits first.
    async fn try_run(&mut self) -> bool {
        assert!(self.process.is_none(), "etcd runs already");
        let client_url = format!("http://{}", self.endpoint());
        let peer_url = format!("http://127.0.0.1:{}", self.peer_port);
        // With a short election timeout, etcd starts fast and permits leases of 1 s.
        let child = Command::new("etcd")
            .args(["--name", "test"])
            .args(["--heartbeat-interval", "20", "--election-timeout", "200"])
            .args(["--listen-client-urls", &client_url])
            .args(["--advertise-client-urls", &client_url])
            .args(["--listen-peer-urls", &peer_url])
            .args(["--initial-advertise-peer-urls", &peer_url])
            .args(["--initial-cluster", &format!("test={peer_url}")])
            .arg("--data-dir")
            .arg(self.data_dir())
            .spawn_logged(&self.dir.path().join("log"));
        self.process = Some(child);
        until("etcd answers", Duration::from_secs(30), async || {
            if self.process.as_mut().unwrap().try_wait().unwrap().is_some() {
                self.process = None;
                return Some(false);
            }
            let mut client = self.client().await;
            let status = tokio::time::timeout(Duration::from_secs(1), client.status()).await;
            matches!(status, Ok(Ok(status)) if status.leader() != 0).then_some(true)
        })
        .await
    }

    /// Kills the process with SIGKILL. The data stay.
    pub fn kill(&mut self) {
        self.process = None;
    }

    /// Removes the data of an etcd that does not run.
    pub fn wipe(&mut self) {
        assert!(self.process.is_none(), "etcd runs");
        std::fs::remove_dir_all(self.data_dir()).unwrap();
    }

    /// Stops the process with SIGSTOP: its connections stay open, and nothing is answered.
    pub fn pause(&self) {
        self.signal(Signal::STOP);
    }

    /// Sends SIGCONT to a paused process.
    pub fn resume(&self) {
        self.signal(Signal::CONT);
    }

    fn signal(&self, signal: Signal) {
        process::signal(self.process.as_ref().expect("etcd runs"), signal);
    }

    /// A new client with its own connection.
    pub async fn client(&self) -> Client {
        let options = ConnectOptions::new().with_connect_timeout(Duration::from_secs(1));
        Client::connect([self.endpoint()], Some(options)).await.unwrap()
    }

    fn data_dir(&self) -> PathBuf {
        self.dir.path().join("data")
    }

    fn log(&self) -> String {
        std::fs::read_to_string(self.dir.path().join("log")).unwrap_or_default()
    }
}

fn installed() -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).any(|dir| dir.join("etcd").is_file())
}
