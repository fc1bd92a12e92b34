//! SeaweedFS for comparison: a master, four volume servers and a filer on this machine, three copies of each file. It
//! acknowledges a file before the file is flushed.

use std::fs;
use std::io::Write;
use std::process::Command;
use std::time::Duration;

use bytes::Bytes;
use reqwest::Client;
use tempfile::TempDir;

use super::support::cluster::Port;
use super::support::process::{Logged, Running, processor_time};
use super::support::wait::until;

/// The servers use a second port, for gRPC.
const GRPC_OFFSET: u16 = 3000;
/// Limit for the start.
const START: Duration = Duration::from_mins(1);

/// Running servers. They end with this value, also when a start fails.
pub struct Seaweed {
    /// The URL of the filer.
    filer: String,
    client: Client,
    processes: Vec<Running>,
    ports: Vec<Port>,
    dir: TempDir,
}

impl Seaweed {
    /// Starts all servers with the program `weed`.
    pub async fn started(weed: &str) -> Seaweed {
        let mut seaweed = Seaweed {
            filer: String::new(),
            client: Client::new(),
            processes: Vec::new(),
            ports: Vec::new(),
            dir: tempfile::tempdir().unwrap(),
        };
        let options = [
            "-defaultReplication=002",
            "-volumeSizeLimitMB=1024",
            "-telemetry=false",
        ];
        let port = seaweed.start(weed, "master", Some("mdir"), &options);
        // SeaweedFS's way to name a server with both ports.
        let master = format!("-master=127.0.0.1:{port}.{}", port + GRPC_OFFSET);
        for _ in 0..4 {
            seaweed.start(weed, "volume", Some("dir"), &[&master, "-max=100"]);
        }
        let port = seaweed.start(weed, "filer", Some("defaultStoreDir"), &[&master]);
        seaweed.filer = format!("http://127.0.0.1:{port}");
        until("SeaweedFS stores files", START, async || {
            let stored = seaweed.client.put(seaweed.url("/first")).body("first").send();
            stored.await.ok()?.error_for_status().ok().map(drop)
        })
        .await;
        seaweed
    }

    /// Starts a server and returns its port. `data` is the name of the option for the data directory.
    fn start(&mut self, weed: &str, kind: &str, data: Option<&str>, arguments: &[&str]) -> u16 {
        let port = Port::free();
        let number = port.number;
        self.ports.push(port);
        let dir = self.dir.path().join(number.to_string());
        fs::create_dir(&dir).unwrap();
        let process = Command::new(weed)
            .args([kind, "-ip=127.0.0.1"])
            .arg(format!("-port={number}"))
            .arg(format!("-port.grpc={}", number + GRPC_OFFSET))
            .args(data.map(|data| format!("-{data}={}", dir.display())))
            .args(arguments)
            .current_dir(self.dir.path())
            .spawn_logged(&dir.with_extension("log"));
        self.processes.push(process);
        number
    }

    fn url(&self, path: &str) -> String {
        format!("{}{path}", self.filer)
    }

    /// Stores a file.
    pub async fn put(&self, path: &str, content: Bytes) {
        let stored = self.client.put(self.url(path)).body(content).send().await;
        stored.unwrap().error_for_status().unwrap();
    }

    /// Writes the content of a file to `sink`.
    pub async fn get(&self, path: &str, sink: &mut impl Write) {
        let answer = self.client.get(self.url(path)).send().await.unwrap();
        let mut answer = answer.error_for_status().unwrap();
        while let Some(chunk) = answer.chunk().await.unwrap() {
            sink.write_all(&chunk).unwrap();
        }
    }

    /// The processor time that all servers have used.
    pub fn processor_time(&self) -> Duration {
        self.processes
            .iter()
            .map(|process| processor_time(process.id()))
            .sum()
    }
}
