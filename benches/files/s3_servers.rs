//! Starts `minfs server` and MinIO, and makes buckets in them.

use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::LazyLock;
use std::time::Duration;

use object_store::aws::AmazonS3;
use object_store::path::Path;
use object_store::signer::{SignedUrlOptions, Signer};

use super::support::cluster::Port;
use super::support::process::{Running, processor_time, program};
use super::support::s3_gateway::{KEY, client};
use super::support::wait::until;

/// Limit for the start.
const START: Duration = Duration::from_mins(1);

/// A server. It ends with this value.
pub struct Server {
    process: Running,
    pub endpoint: String,
    _port: Port,
}

impl Server {
    pub fn minfs(data: &[PathBuf]) -> Server {
        Server::minfs_by(Command::new(program("minfs")), data)
    }

    /// Starts a server whose reads from the disk take `delay` longer. Reads from the page cache use another system call.
    pub fn minfs_with_slow_reads(data: &[PathBuf], delay: Duration) -> Server {
        let mut strace = Command::new("strace");
        strace.args([
            "-DD",
            "-f",
            "--seccomp-bpf",
            "-o",
            "/dev/null",
            "-e",
            "trace=pread64",
            "-e",
        ]);
        strace.arg(format!("inject=pread64:delay_enter={}", delay.as_micros()));
        strace.arg(program("minfs"));
        Server::minfs_by(strace, data)
    }

    fn minfs_by(mut command: Command, data: &[PathBuf]) -> Server {
        command.arg("server").args(data).arg("--s3");
        command.envs([("MINFS_ACCESS_KEY", KEY[0]), ("MINFS_SECRET_KEY", KEY[1])]);
        Server::started(command)
    }

    pub fn minio(minio: &str, data: &[PathBuf]) -> Server {
        let mut command = Command::new(minio);
        command.arg("server").args(data).arg("--address");
        command.envs([("MINIO_ROOT_USER", KEY[0]), ("MINIO_ROOT_PASSWORD", KEY[1])]);
        // It asks nobody for a newer version, and opens no second port.
        command.envs([("MINIO_UPDATE", "off"), ("MINIO_BROWSER", "off")]);
        if data.len() > 1 {
            // Without `CI`, it refuses directories on the root file system.
            command.envs([("MINIO_STORAGE_CLASS_STANDARD", "EC:2"), ("CI", "true")]);
        }
        Server::started(command)
    }

    /// `command` lacks only the address.
    fn started(mut command: Command) -> Server {
        let port = Port::free();
        let address = format!("127.0.0.1:{}", port.number);
        command.arg(&address).stdout(Stdio::null()).stderr(Stdio::null());
        Server {
            process: command.spawn().map(Running).unwrap(),
            endpoint: format!("http://{address}"),
            _port: port,
        }
    }

    /// Makes a bucket.
    pub async fn bucket(&self, name: &str) -> Bucket<'_> {
        let bucket = Bucket {
            store: client(&self.endpoint, name),
            server: self,
        };
        until("the bucket is made", START, async || {
            bucket.configure(SignedUrlOptions::default(), String::new()).await
        })
        .await;
        bucket
    }
}

pub struct Bucket<'s> {
    pub store: AmazonS3,
    pub server: &'s Server,
}

impl Bucket<'_> {
    /// Sends a PUT for the bucket itself.
    pub async fn configure(&self, query: SignedUrlOptions, body: String) -> Option<()> {
        self.put_setting(&Path::default(), query, body).await
    }

    /// Sends a PUT that `object_store` has no method for.
    pub async fn put_setting(&self, path: &Path, query: SignedUrlOptions, body: String) -> Option<()> {
        static HTTP: LazyLock<reqwest::Client> = LazyLock::new(reqwest::Client::new);
        let url = self
            .store
            .signed_url_opts(reqwest::Method::PUT, path, START, &query);
        let request = HTTP.put(url.await.unwrap());
        let answer = request
            .header("content-length", body.len())
            .body(body)
            .send()
            .await;
        answer.ok()?.error_for_status().ok().map(drop)
    }

    /// The CPU time of the server so far, with the processes of its disks.
    pub fn used(&self) -> Duration {
        let server = self.server.process.id();
        let threads = std::fs::read_dir(format!("/proc/{server}/task"))
            .unwrap()
            .flatten();
        let lists = threads.filter_map(|thread| std::fs::read_to_string(thread.path().join("children")).ok());
        let children = Vec::from_iter(lists).join(" ");
        let children = children.split_whitespace().map(|child| child.parse().unwrap());
        children.chain([server]).map(processor_time).sum()
    }
}
