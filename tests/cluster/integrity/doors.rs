//! The readers and writers of the table. Each is a real process of the release under test.

use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use object_store::aws::AmazonS3;
use object_store::{ClientOptions, ObjectStoreExt, RetryConfig};
use reqwest::header::{HeaderMap, HeaderValue};
use tempfile::TempDir;
use tokio::time::timeout;

use super::site::Row;
use crate::support::cluster::EVENTUALLY;
use crate::support::mount::MountPoints;
use crate::support::process::Running;
use crate::support::s3_gateway::{self, Gateway, KEY};
use crate::support::wait::until;

/// How long one read or write may take, with all its retries.
const PATIENCE: Duration = Duration::from_mins(1);

/// The key of the objects with SSE-C, in Base64.
const CUSTOMER_KEY: &str = "MDEyMzQ1Njc4OTAxMjM0NTY3ODkwMTIzNDU2Nzg5MDE=";

/// The bytes that a mount writes into a stored file to make the row [`Row::Patched`].
const PATCH: Range<usize> = 300_000..400_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Door {
    Command,
    S3,
    S3Range,
    Mount,
    /// `minfs backup extract`, from the backup that [`Doors::back_up`] has made.
    Backup,
}

pub const DOORS: [Door; 5] = [Door::Command, Door::S3, Door::S3Range, Door::Mount, Door::Backup];

impl Door {
    pub fn reads(self, row: Row) -> bool {
        row != Row::SseC || matches!(self, Door::S3 | Door::S3Range)
    }

    pub fn writes(self, row: Row) -> bool {
        match row {
            Row::SseC => self == Door::S3,
            Row::Patched => self == Door::Mount,
            _ => matches!(self, Door::Command | Door::S3 | Door::Mount),
        }
    }

    /// The bytes of a file of `size` bytes that this door reads.
    pub fn range(self, size: usize) -> Range<usize> {
        match self {
            Door::S3Range => size / 4..size / 4 * 3,
            _ => 0..size,
        }
    }
}

pub struct Doors {
    program: PathBuf,
    servers: String,
    gateway: Gateway,
    _mount: Running,
    mount_point: MountPoints,
    local: TempDir,
}

impl Doors {
    pub async fn open(program: &Path, servers: &str) -> Doors {
        let mount_point = MountPoints::new().unwrap();
        let mut mount = Command::new(program);
        mount
            .args(["--server", servers, "--timeout", "3s", "mount"])
            .arg(mount_point.path());
        let mut gateway = Command::new(program);
        gateway.args([
            "--server",
            servers,
            "s3",
            "--listen",
            "127.0.0.1:0",
            "--trusted-proxy",
            "127.0.0.1",
        ]);
        gateway.arg("--allow-sse-c");
        gateway
            .env("MINFS_ACCESS_KEY", KEY[0])
            .env("MINFS_SECRET_KEY", KEY[1])
            .stdout(Stdio::piped());
        let doors = Doors {
            program: program.to_owned(),
            servers: servers.to_owned(),
            _mount: mount
                .stdout(Stdio::null())
                .stderr(Stdio::null())
                .spawn()
                .map(Running)
                .unwrap(),
            gateway: Gateway::spawn(gateway),
            mount_point,
            local: TempDir::new().unwrap(),
        };
        until("the mount", EVENTUALLY, async || {
            doors.mount_point.mounted().pop()
        })
        .await;
        doors
    }

    /// Runs the command `minfs`. Returns what it has printed.
    pub async fn run(&self, arguments: &[&str]) -> Result<Vec<u8>, String> {
        let mut command = tokio::process::Command::new(&self.program);
        command.kill_on_drop(true);
        command
            .args(["--server", &self.servers, "--timeout", "3s"])
            .args(arguments);
        let output = command.current_dir(self.local.path()).output().await.unwrap();
        if !output.status.success() {
            return Err(String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned());
        }
        Ok(output.stdout)
    }

    pub async fn back_up(&self) -> Result<Vec<u8>, String> {
        std::fs::create_dir(self.local.path().join("backup")).unwrap();
        self.run(&["backup", "create", "--with-content", "./backup"])
            .await
    }

    fn s3(&self, row: Row) -> AmazonS3 {
        let once = RetryConfig {
            max_retries: 0,
            ..RetryConfig::default()
        };
        let builder = s3_gateway::builder(&self.gateway.endpoint, "bucket").with_retry(once);
        match row {
            Row::SseC => {
                // SSE-C needs TLS, so the client acts as a proxy that has ended it.
                let mut headers = HeaderMap::new();
                headers.insert("x-forwarded-proto", HeaderValue::from_static("https"));
                let options = ClientOptions::new()
                    .with_allow_http(true)
                    .with_no_system_certificates(true)
                    .with_default_headers(headers);
                builder
                    .with_client_options(options)
                    .with_ssec_encryption(CUSTOMER_KEY)
                    .build()
                    .unwrap()
            }
            _ => builder.build().unwrap(),
        }
    }

    pub async fn read(&self, door: Door, set: &str, row: Row) -> Result<Vec<u8>, String> {
        let read = timeout(PATIENCE, self.read_once(door, set, row)).await;
        read.unwrap_or_else(|_| panic!("{door:?} hangs while it reads {row:?}"))
    }

    pub async fn write(&self, door: Door, set: &str, row: Row) -> Result<(), String> {
        let written = timeout(PATIENCE, self.write_once(door, set, row)).await;
        written.unwrap_or_else(|_| panic!("{door:?} hangs while it writes {set}/{row:?}"))
    }

    async fn read_once(&self, door: Door, set: &str, row: Row) -> Result<Vec<u8>, String> {
        let key = row.key(set);
        let path = format!("/bucket/{key}");
        let s3 = self.s3(row);
        match door {
            Door::Command => self.run(&["cat", &path]).await,
            Door::S3 => {
                let object = s3.get(&key.into()).await.map_err(text)?;
                object.bytes().await.map(Vec::from).map_err(text)
            }
            Door::S3Range => {
                let Range { start, end } = door.range(row.bytes().len());
                s3.get_range(&key.into(), start as u64..end as u64)
                    .await
                    .map(Vec::from)
                    .map_err(text)
            }
            Door::Mount => tokio::fs::read(self.mount_point.path().join(&path[1..]))
                .await
                .map_err(text),
            Door::Backup => {
                let name = format!("extracted-{row:?}");
                self.run(&["backup", "extract", "./backup", &path, &name]).await?;
                std::fs::read(self.local.path().join(name)).map_err(text)
            }
        }
    }

    async fn write_once(&self, door: Door, set: &str, row: Row) -> Result<(), String> {
        let key = row.key(set);
        let bytes = row.bytes();
        match door {
            Door::Command => {
                let name = format!("put-{row:?}");
                std::fs::write(self.local.path().join(&name), bytes).unwrap();
                self.run(&["put", &name, &format!("/bucket/{key}")])
                    .await
                    .map(drop)
            }
            Door::S3 => self
                .s3(row)
                .put(&key.into(), bytes.into())
                .await
                .map(drop)
                .map_err(text),
            Door::Mount => {
                let path = self.mount_point.path().join("bucket").join(key);
                let write = move || write_file(&path, &bytes, row == Row::Patched);
                tokio::task::spawn_blocking(write).await.unwrap().map_err(text)
            }
            Door::S3Range | Door::Backup => unreachable!("{door:?} only reads"),
        }
    }
}

fn write_file(path: &Path, bytes: &[u8], is_patched: bool) -> std::io::Result<()> {
    let mut first = bytes.to_vec();
    if is_patched {
        first[PATCH].fill(7);
    }
    let file = std::fs::File::create(path)?;
    file.write_all_at(&first, 0)?;
    file.sync_all()?;
    if is_patched {
        file.write_all_at(&bytes[PATCH], PATCH.start as u64)?;
    }
    file.sync_all()
}

fn text(error: impl ToString) -> String {
    error.to_string()
}
