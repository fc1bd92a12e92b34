//! Tests the commands with simulated servers that fail, stall or give prepared answers. The tests in `tests/doors` use
//! real servers.

mod cluster;
mod copy;
mod fsck;
mod members;
mod transfer;

use std::fs;
use std::io::Write;
use std::path::Path;
use std::time::Duration;

use minfs_client::testing::local::{LocalFiles, Sink};
use minfs_client::testing::{Cluster, DeadAddress, Fault, Server};
use minfs_client::{Kind, Source};
use minfs_proto::admin::{GetNodeStatusResponse, Member, Role};
use minfs_proto::dfs::{ClusterInfo, MetaServerMsg};
use serde_json::Value;
use tempfile::TempDir;

use super::*;

/// A closed pipe.
struct Gone;

impl Write for Gone {
    fn write(&mut self, _: &[u8]) -> io::Result<usize> {
        Err(io::ErrorKind::BrokenPipe.into())
    }
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

async fn minfs_at(servers: &str, arguments: &[&str]) -> (Exit, String) {
    let sink = Sink::default();
    let mut out = Output::new(Box::new(sink.clone()));
    let arguments = Arguments::try_parse_from([&["minfs"], arguments].concat()).unwrap();
    let environment = Environment {
        server: Some(servers.to_string()),
        ..Environment::default()
    };
    // Box the future. In a debug build, the futures of all commands of a test would otherwise overflow the stack.
    let exit = Box::pin(run(arguments, &environment, &mut out)).await;
    out.finish().unwrap();
    (exit, sink.text())
}

async fn minfs(server: &Server, arguments: &[&str]) -> (Exit, String) {
    minfs_at(&server.addr, arguments).await
}

async fn json(server: &Server, arguments: &[&str]) -> (Exit, Value) {
    let (exit, printed) = minfs(server, &[&["--json"], arguments].concat()).await;
    (exit, serde_json::from_str(&printed).expect("one JSON document"))
}

fn lines(printed: &str) -> Vec<&str> {
    printed.lines().collect()
}

// --- Exit codes ---

#[tokio::test]
async fn unavailable_unknown_outcome_and_server_error_have_different_exit_codes() {
    let server = Cluster::default().serve();
    let brief = ["--timeout", "300ms", "mkdir", "/a"];
    server.fail_always(Fault::Unavailable { leader: None });
    let (exit, document) = json(&server, &["--timeout", "2s", "mkdir", "/a"]).await;
    assert_eq!(
        (exit, &document["error"]["kind"]),
        (Exit::Unavailable, &"unavailable".into())
    );
    server.fail_always(Fault::ExecutedButUnknown);
    let (exit, document) = json(&server, &brief).await;
    assert_eq!(
        (exit, &document["error"]["kind"]),
        (Exit::OutcomeUnknown, &"outcome_unknown".into())
    );
    server.fail_always(Fault::Hang);
    assert_eq!(json(&server, &brief).await.0, Exit::OutcomeUnknown);
    assert_eq!(
        json(&server, &["--timeout", "300ms", "stat", "/a"]).await.0,
        Exit::Unavailable
    );
    server.fail_always(Fault::Broken);
    let (exit, document) = json(&server, &brief).await;
    assert_eq!(
        (exit, &document["error"]["kind"]),
        (Exit::Server, &"server".into())
    );
}

#[tokio::test]
async fn a_command_succeeds_during_a_failover() {
    let cluster = Cluster::default();
    let dead = DeadAddress::new();
    let server = cluster.serve();
    let servers = format!("{},{}", dead.addr, server.addr);
    server.fail_next([Fault::ExecutedButUnknown]);
    assert_eq!(
        minfs_at(&servers, &["mkdir", "/a"]).await,
        (Exit::Ok, String::new())
    );
    assert_eq!(cluster.paths(), ["/a"]);
}

#[test]
fn the_command_line_has_priority_over_the_environment() {
    let parse = |arguments: &[&str]| Arguments::try_parse_from([&["minfs"], arguments].concat()).unwrap();
    let source = |arguments: &[&str], server: Option<&str>, etcd: Option<&str>| {
        let environment = Environment {
            server: server.map(Into::into),
            etcd: etcd.map(Into::into),
            ..Environment::default()
        };
        parse(arguments)
            .connection
            .settings(&environment)
            .and_then(|settings| settings.source())
            .unwrap()
    };
    let servers = |list: &str| Source::servers(list).unwrap();
    let etcd = |list: &str| Source::etcd(list).unwrap();
    assert_eq!(source(&["ls"], None, None), servers("localhost:9090"));
    assert_eq!(source(&["ls"], None, Some("e:1")), etcd("e:1"));
    assert_eq!(source(&["ls"], Some("s:1"), Some("e:1")), servers("s:1"));
    assert_eq!(source(&["ls", "--etcd", "e:2"], Some("s:1"), None), etcd("e:2"));
    assert_eq!(
        source(&["--server", "s:2,s:3", "ls"], Some("s:1"), Some("e:1")),
        servers("s:2,s:3")
    );
    assert!(Arguments::try_parse_from(["minfs", "--timeout", "0s", "ls"]).is_err());
    assert_eq!(
        parse(&["--timeout", "2m", "ls"]).connection.timeout,
        Some(Duration::from_mins(2))
    );
}

#[test]
fn the_argument_definition_is_valid_and_help_lists_the_exit_codes() {
    let mut command = Arguments::command();
    command.clone().debug_assert();
    let help = command.render_long_help().to_string();
    assert!(help.contains("7  outcome unknown"), "{help}");
}

#[tokio::test]
async fn a_closed_pipe_is_not_an_error() {
    let (cluster, server) = Cluster::served();
    for directory in 0..50 {
        cluster.put(&format!("/{directory:02}"), Kind::Directory);
        for file in 0..50 {
            cluster.put(&format!("/{directory:02}/{file:0100}"), Kind::File);
        }
    }
    let arguments = Arguments::try_parse_from(["minfs", "ls", "-R", "/", "--jobs", "1"]).unwrap();
    let mut out = Output::new(Box::new(Gone));
    let environment = Environment {
        server: Some(server.addr.clone()),
        ..Environment::default()
    };
    assert_eq!(run(arguments, &environment, &mut out).await, Exit::Ok);
    out.finish().unwrap();
    assert!(server.count("List") < 51, "the walk stops");
}

// --- Walks ---

#[tokio::test]
async fn directories_are_listed_in_parallel() {
    let (cluster, server) = Cluster::served();
    cluster.put("/t", Kind::Directory);
    for i in 0..8 {
        cluster.put(&format!("/t/{i}"), Kind::Directory);
        cluster.put(&format!("/t/{i}/f"), Kind::File);
    }
    server.gate("/t/", 8);
    let (exit, printed) = minfs(&server, &["ls", "-R", "/t", "--jobs", "8"]).await;
    assert_eq!((exit, lines(&printed).len()), (Exit::Ok, 16));
}
