//! How fast random ranges of 4 KiB are read through S3: `minfs server` beside MinIO, each with one directory on one disk.

use std::path::Path as Directory;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use bytes::Bytes;
use object_store::aws::AmazonS3;
use object_store::path::Path;
use object_store::signer::Signer;
use object_store::{ObjectStoreExt, PutPayload};

use super::support::blocks::content;
use super::support::cluster::Port;
use super::support::process::{processor_time, program};
use super::support::s3_gateway::{KEY, client};
use super::support::wait::until;
use super::table::{self, Rounds, turns};

const ROUNDS: usize = 5;
const OBJECT: usize = 256 << 20;
const RANGE: usize = 4 << 10;
/// Limit for the start.
const START: Duration = Duration::from_secs(60);

/// A server with one bucket. It ends with this value.
struct Server {
    process: Child,
    bucket: AmazonS3,
    _port: Port,
}

impl Server {
    async fn minfs(data: &Directory) -> Server {
        let mut command = Command::new(program("minfs"));
        command.args(["server", "--data"]).arg(data).arg("--s3");
        command.envs([("MINFS_ACCESS_KEY", KEY[0]), ("MINFS_SECRET_KEY", KEY[1])]);
        Server::started(command).await
    }

    async fn minio(minio: &str, data: &Directory) -> Server {
        let mut command = Command::new(minio);
        command.arg("server").arg(data).arg("--address");
        command.envs([("MINIO_ROOT_USER", KEY[0]), ("MINIO_ROOT_PASSWORD", KEY[1])]);
        // It asks nobody for a newer version, and opens no second port.
        command.envs([("MINIO_UPDATE", "off"), ("MINIO_BROWSER", "off")]);
        Server::started(command).await
    }

    /// `command` lacks only the address.
    async fn started(mut command: Command) -> Server {
        let port = Port::free();
        let address = format!("127.0.0.1:{}", port.number);
        command.arg(&address).stdout(Stdio::null()).stderr(Stdio::null());
        let server = Server {
            process: command.spawn().unwrap(),
            bucket: client(&format!("http://{address}"), "bench"),
            _port: port,
        };
        let root = Path::default();
        let url = server.bucket.signed_url(reqwest::Method::PUT, &root, START);
        let (url, http) = (url.await.unwrap(), reqwest::Client::new());
        until("the bucket is made", START, async || {
            let made = http.put(url.clone()).header("content-length", "0").send().await;
            made.ok()?.error_for_status().ok().map(drop)
        })
        .await;
        server
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Prints a table. `minio` is MinIO's program. `count` is the number of requests in a round.
pub async fn measure(minio: &str, count: usize) {
    let dir = tempfile::tempdir().unwrap();
    let servers = [
        Server::minfs(&dir.path().join("minfs")).await,
        Server::minio(minio, &dir.path().join("minio")).await,
    ];
    let (path, bytes) = (Path::from("object"), Bytes::from(content(1, OBJECT)));
    for server in &servers {
        let payload = PutPayload::from_bytes(bytes.clone());
        server.bucket.put(&path, payload).await.unwrap();
    }
    table::begin("ranges", ["MinFS", "MinIO"]);
    for (case, at_once) in [("4 KiB, 1 client", 1), ("4 KiB, 16 clients", 16)] {
        let mut gets = Rounds::default();
        for index in (0..ROUNDS).flat_map(turns) {
            let server = &servers[index];
            let used = || processor_time(server.process.id()) + processor_time(std::process::id());
            let get = async |_| {
                let start = rand::random_range(0..=OBJECT - RANGE);
                let got = server
                    .bucket
                    .get_range(&path, start as u64..(start + RANGE) as u64);
                assert!(got.await.unwrap() == bytes[start..start + RANGE]);
            };
            gets[index].push(table::round(count, at_once, used, get).await);
        }
        table::row(&format!("get {case}"), &gets);
    }
}
