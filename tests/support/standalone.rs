//! Runs `minfs server` as a process.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};

use super::minfs::minfs;
use super::process::Running;
use super::s3::modules;

pub struct Standalone {
    pub process: Running,
    /// Where S3 is.
    pub endpoint: String,
    /// Where the MetaServer is.
    pub server: String,
}

impl Standalone {
    /// Starts it, and waits until it says that it is ready.
    pub fn start(data: &Path, more: &[&str]) -> Standalone {
        Standalone::ready(Standalone::command(data).args(more).stderr(Stdio::inherit()))
    }

    /// The command that starts it.
    pub fn command(data: &Path) -> Command {
        let mut command = minfs("", &["server", "--s3", "127.0.0.1:0", "--data"]);
        command
            .arg(data)
            .env("MINFS_ACCESS_KEY", "anna")
            .env("MINFS_SECRET_KEY", "a-secret-of-anna");
        command
    }

    /// Runs such a command, and waits until it says that it is ready.
    pub fn ready(command: &mut Command) -> Standalone {
        let mut process = command.spawn().map(Running).unwrap();
        let mut lines = BufReader::new(process.stdout.take().unwrap()).lines();
        let mut value_of = |name: &str| {
            let line = lines
                .by_ref()
                .map(Result::unwrap)
                .find(|line| line.starts_with(name));
            line.unwrap().split_whitespace().next_back().unwrap().to_owned()
        };
        let endpoint = value_of("S3");
        let server = value_of("minfs");
        Standalone {
            process,
            endpoint,
            server,
        }
    }

    /// Runs a program that has the client `s3`.
    pub fn python(&self, program: &str) {
        let Some(modules) = modules() else { return };
        let mut command = Command::new("python3");
        command
            .args([
                "-c",
                &format!("import boto3, sys\ns3 = boto3.client('s3', endpoint_url=sys.argv[1])\n{program}"),
            ])
            .arg(&self.endpoint)
            .env("PYTHONPATH", modules)
            .env("AWS_ACCESS_KEY_ID", "anna")
            .env("AWS_SECRET_ACCESS_KEY", "a-secret-of-anna")
            .env("AWS_DEFAULT_REGION", "us-east-1");
        assert!(command.status().unwrap().success());
    }
}
