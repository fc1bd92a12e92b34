//! `minfs server`: all servers in one process.

use std::io::{BufRead, BufReader, Read};
use std::sync::{Mutex, PoisonError};

use minfs_client::keys::{MINIO_VARIABLES, VARIABLES};

use super::first_steps::refused;
use crate::support::cluster::shared_turn;
use crate::support::minfs::{done, ended, got, minfs};
use crate::support::process::{Running, Signal, signal};
use crate::support::s3::modules;
pub use crate::support::standalone::Standalone;

/// One test at a time: each server takes the first free ports, and needs them again after a restart.
pub fn turn() -> impl Sized {
    static PORTS: Mutex<()> = Mutex::new(());
    (
        PORTS.lock().unwrap_or_else(PoisonError::into_inner),
        shared_turn(),
    )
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

#[test]
fn options_that_a_server_cannot_obey_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    let run = |option| ended(Standalone::command(&data).arg(option).spawn().unwrap(), option);
    for option in [
        "--server=localhost:9191",
        "--etcd=localhost:2379",
        "--profile=other",
        "--timeout=5s",
        "--security-dir=security",
        "--tls=required",
        "--verbose",
    ] {
        let name = option.split('=').next().unwrap();
        refused(&run(option), 2, &format!("does not take {name}:"));
    }
    let output = run("--json");
    let document: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(output.status.code(), Some(2));
    assert!(
        document["error"].to_string().contains("does not take --json"),
        "{document}"
    );
    assert!(!data.exists());
}

#[test]
fn a_quiet_server_prints_no_examples() {
    let _turn = turn();
    let dir = tempfile::tempdir().unwrap();
    let mut server = Running(Standalone::command(dir.path()).arg("--quiet").spawn().unwrap());
    let mut output = BufReader::new(server.stdout.take().unwrap());
    let mut printed = String::new();
    output.read_line(&mut printed).unwrap();
    signal(&server, Signal::TERM);
    output.read_to_string(&mut printed).unwrap();
    assert!(
        printed.contains("\nS3 ") && !printed.contains("Try it"),
        "{printed}"
    );
}

#[test]
fn a_key_that_cannot_sign_is_refused_at_the_start() {
    let _turn = turn();
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    for [id_in, secret_in] in [VARIABLES, MINIO_VARIABLES] {
        for id in ["ab/cd", "anna\n", "jörg"] {
            let mut command = Standalone::command(&data);
            command.env_remove(VARIABLES[0]).env_remove(VARIABLES[1]);
            command.env(id_in, id).env(secret_in, "a-secret-of-anna");
            refused(
                &ended(command.spawn().unwrap(), id),
                1,
                &format!("choose another id ({id_in})"),
            );
        }
    }
    let server = Standalone::start(&data, &[]);
    let mut gateway = minfs(&server.server, &["s3", "--listen", "127.0.0.1:0"]);
    gateway.envs(VARIABLES.map(|name| (name, "ab/cd")));
    refused(
        &ended(gateway.spawn().unwrap(), "s3"),
        2,
        "choose another id (MINFS_ACCESS_KEY)",
    );
}
