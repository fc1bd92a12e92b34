//! Runs moto, a third-party S3 server, for one test. `scripts/setup.sh s3` installs moto.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use super::cluster::{EVENTUALLY, Port};
use super::process::Running;
use super::skip::skip;
use super::wait::until;

/// A running server with one bucket. It is killed when the test ends, also when the test fails.
pub struct S3 {
    process: Running,
    port: Port,
}

/// Returns the directory that contains moto's Python modules. If it is missing, reports the test as skipped and returns
/// `None`. In CI it panics instead.
pub fn modules() -> Option<PathBuf> {
    let home = std::env::var_os("HOME").unwrap_or_default();
    let installed = Path::new(&home).join(".cache/minfs/s3");
    if installed.join("complete").exists() {
        return Some(installed);
    }
    skip("moto and boto3 are missing (scripts/setup.sh s3)");
    None
}

impl S3 {
    /// Starts the server and makes the bucket `bucket`.
    pub async fn start(bucket: &str) -> Option<S3> {
        let port = Port::free();
        let process = Command::new("python3")
            .env("PYTHONPATH", modules()?)
            .args([
                "-m",
                "moto.server",
                "--host",
                "127.0.0.1",
                "--port",
                &port.number.to_string(),
            ])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .map(Running)
            .unwrap();
        let server = S3 { process, port };
        let address = format!("127.0.0.1:{}", server.port.number);
        let make_bucket = async || super::http::send("PUT", &address, &format!("/{bucket}")).await;
        let (status, answer) = until("S3 answers", EVENTUALLY, make_bucket).await;
        assert_eq!(status, 200, "{answer}");
        Some(server)
    }

    /// Returns the environment variables that a program needs to connect to this S3 server.
    pub fn environment(&self) -> [(&'static str, String); 3] {
        [
            (
                "AWS_ENDPOINT_URL",
                format!("http://127.0.0.1:{}", self.port.number),
            ),
            ("AWS_ACCESS_KEY_ID", "test".to_owned()),
            ("AWS_SECRET_ACCESS_KEY", "test".to_owned()),
        ]
    }

    /// Ends the server.
    pub fn kill(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
