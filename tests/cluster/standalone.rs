//! `minfs server`: all servers in one process.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::{Mutex, PoisonError};

use crate::support::cluster::shared_turn;
use crate::support::minfs::{done, got, minfs};
use crate::support::process::{Signal, signal};
use crate::support::s3::modules;

/// One test at a time: each server takes the first free ports, and needs them again after a restart.
pub fn turn() -> impl Sized {
    static PORTS: Mutex<()> = Mutex::new(());
    (
        PORTS.lock().unwrap_or_else(PoisonError::into_inner),
        shared_turn(),
    )
}

pub struct Standalone {
    pub process: Child,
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
        let mut process = command.spawn().unwrap();
        let mut lines = BufReader::new(process.stdout.take().unwrap()).lines();
        let mut value_of = |name: &str| {
            let line = lines
                .by_ref()
                .map(Result::unwrap)
                .find(|line| line.starts_with(name));
            line.unwrap().split_whitespace().next_back().unwrap().to_owned()
        };
        let (endpoint, server) = (value_of("S3"), value_of("minfs"));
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

impl Drop for Standalone {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

#[test]
fn one_process_has_everything_and_survives_a_crash() {
    let _turn = turn();
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("new/data");
    let first = Standalone::start(&data, &[]);
    done(&first.server, &["mkdir", "/bucket"]);
    first.python("s3.put_object(Bucket='bucket', Key='a/b', Body=b'written by s3')");
    if modules().is_some() {
        assert_eq!(got(&first.server, "/bucket/a/b"), b"written by s3");
    }
    let second = minfs("", &["server", "--s3", "127.0.0.1:0", "--data"])
        .arg(&data)
        .output()
        .unwrap();
    let said = String::from_utf8(second.stderr).unwrap();
    assert!(
        !second.status.success() && said.contains("in use by process"),
        "{said}"
    );
    drop(first);

    let mut again = Standalone::start(&data, &[]);
    again.python("assert s3.get_object(Bucket='bucket', Key='a/b')['Body'].read() == b'written by s3'");
    signal(&again.process, Signal::TERM);
    assert!(again.process.wait().unwrap().success());
}

#[test]
fn a_host_below_a_domain_names_the_bucket() {
    let _turn = turn();
    let dir = tempfile::tempdir().unwrap();
    let server = Standalone::start(dir.path(), &["--domain", "s3.test", "--domain", "other.test"]);
    done(&server.server, &["mkdir", "/photos", "/logs"]);
    // The names are not in the DNS, so only the header has them.
    server.python(
        "
import botocore.auth, botocore.awsrequest, urllib.request
for domain in ['s3.test', 'other.test', 'localhost']:
    url = f'{sys.argv[1]}/logs/{domain}'
    request = botocore.awsrequest.AWSRequest('PUT', url, {'Host': f'photos.{domain}', 'Content-Type': 'text/plain'}, b'x')
    botocore.auth.S3SigV4Auth(boto3.Session().get_credentials(), 's3', 'us-east-1').add_auth(request)
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    direct.open(urllib.request.Request(url, b'x', dict(request.headers), method='PUT'))",
    );
    if modules().is_some() {
        let photos = done(&server.server, &["ls", "/photos/logs"]);
        assert_eq!(photos, "localhost\nother.test\ns3.test\n");
        assert_eq!(done(&server.server, &["ls", "/logs"]), "");
    }
}
