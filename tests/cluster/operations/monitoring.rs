//! `/metrics`, `/live` and `/ready` of all servers, the alerts and the dashboard of `ops/`, and the log of slow requests,
//! tested with real processes.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

use crate::single_server::standalone::{self, Standalone};
use crate::support::blocks::{DataServers, impatient};
use crate::support::cluster::{Cluster, EVENTUALLY, Port, Setup, shared_turn, turn};
use crate::support::http::{get, metric};
use crate::support::minfs::{done, minfs, put};
use crate::support::prometheus::{Prometheus, is_installed, ops};
use crate::support::s3_gateway::{self, Gateway, KEY};
use crate::support::wait::until;
use minfs_client::Kind;
use object_store::ObjectStoreExt;
use serde_json::Value;

/// Waits until `/ready` of a server has this status. Returns the text.
async fn readiness(addr: &str, status: u16) -> String {
    until(&format!("{addr}/ready says {status}"), EVENTUALLY, async || {
        let (found, text) = get(addr, "/ready").await?;
        (found == status).then_some(text)
    })
    .await
}

#[tokio::test]
async fn a_meta_server_is_ready_while_a_majority_is_there() {
    let _turn = shared_turn();
    let (mut cluster, leader) = Cluster::led(Setup::default()).await;
    let all: Vec<_> = cluster.nodes().map(|node| node.monitoring()).collect();
    for addr in &all {
        assert_eq!(readiness(addr, 200).await, "ready\n");
        assert_eq!(get(addr, "/live").await.unwrap().0, 200);
        assert_eq!(get(addr, "/other").await.unwrap().0, 404);
    }

    let leads = async |n: usize| metric(&all[n], "minfs_raft_is_leader").await.unwrap();
    assert_eq!(leads(leader).await, 1.0);
    let others = cluster.others(leader);
    assert_eq!(leads(others[0]).await, 0.0);

    done(&cluster.servers(), &["mkdir", "/d"]);
    let answered =
        r#"minfs_requests_total{service="minfs.v1.FileSystem",method="Change.create",status="OK"}"#;
    let timed =
        r#"minfs_request_duration_seconds_count{service="minfs.v1.FileSystem",method="Change.create"}"#;
    let mut changes = 0.0;
    let mut times = 0.0;
    for addr in &all {
        changes += metric(addr, answered).await.unwrap();
        times += metric(addr, timed).await.unwrap();
    }
    assert!(changes >= 1.0 && times >= changes, "{changes} {times}");
    assert!(
        metric(&all[leader], "minfs_raft_log_flush_duration_seconds_count")
            .await
            .unwrap()
            > 0.0
    );
    let index = cluster.answers(leader).await.applied_index.unwrap() as f64;
    assert!(metric(&all[leader], "minfs_raft_applied_index").await.unwrap() >= index);

    cluster.kill_each(others);
    let why = readiness(&all[leader], 503).await;
    assert!(why.starts_with("not ready: no leader"), "{why}");
    assert_eq!(get(&all[leader], "/live").await.unwrap().0, 200);
    assert_eq!(leads(leader).await, 0.0);
}

#[tokio::test]
async fn a_data_server_is_ready_while_its_heartbeats_are_accepted() {
    let _turn = shared_turn();
    let mut cluster = Cluster::formed(Setup {
        nodes: 1,
        ..impatient()
    })
    .await;
    let mut data = DataServers::started(&cluster, 2).await;
    let addr = data.monitoring(0);
    assert_eq!(readiness(&addr, 200).await, "ready\n");

    let file = cluster.dir().join("file");
    std::fs::write(&file, vec![7; 50_000]).unwrap(); // too large to stay on the MetaServers at first
    put(&cluster.servers(), &file, "/file");
    let leader = cluster.node(0).monitoring();
    until("the leader shows the file", EVENTUALLY, async || {
        let size = metric(&leader, "minfs_live_bytes").await?;
        let past = metric(&leader, "minfs_past_bytes").await?;
        let blocks = metric(&leader, "minfs_blocks").await?;
        ((size, past, blocks) == (50_000.0, 0.0, 1.0)).then_some(())
    })
    .await;
    let healthy = metric(&leader, r#"minfs_data_servers{status="healthy"}"#).await;
    assert_eq!(healthy, Some(2.0));
    assert_eq!(metric(&addr, "minfs_stored_blocks").await, Some(1.0));

    cluster.kill(0);
    let why = readiness(&addr, 503).await;
    assert!(why.starts_with("not ready: "), "{why}");
    assert_eq!(get(&addr, "/live").await.unwrap().0, 200);
    assert_eq!(metric(&addr, "minfs_heartbeat_accepted").await, Some(0.0));
    cluster.start(0);
    readiness(&addr, 200).await;
    data.terminate(0).await;
    assert_eq!(get(&addr, "/live").await, None, "it has stopped");
}

fn gateway_command(servers: &str) -> Command {
    let mut command = minfs(servers, &["s3", "--listen", "127.0.0.1:0"]);
    command.envs([("MINFS_ACCESS_KEY", KEY[0]), ("MINFS_SECRET_KEY", KEY[1])]);
    command
}

#[tokio::test]
async fn a_gateway_is_ready_while_a_meta_server_answers_and_counts_its_requests() {
    let _turn = standalone::turn();
    let dir = tempfile::tempdir().unwrap();
    let port = Port::free();
    let s3 = format!("127.0.0.1:{}", port.number);
    let of_server = format!("127.0.0.1:{}", port.monitoring());
    let mut command = minfs("", &["server", "--s3", &s3, "--data"]);
    command
        .arg(dir.path())
        .envs([("MINFS_ACCESS_KEY", KEY[0]), ("MINFS_SECRET_KEY", KEY[1])]);
    let server = Standalone::ready(&mut command);
    // The gateway of `minfs server` has the default port. On the port for S3, `metrics` is a bucket.
    assert_eq!(readiness(&of_server, 200).await, "ready\n");
    done(&server.server, &["mkdir", "/metrics"]);
    let bucket = s3_gateway::client(&format!("http://{s3}"), "metrics");
    bucket.put(&"a".into(), vec![7; 50_000].into()).await.unwrap();
    for _ in 0..2 {
        bucket.get(&"a".into()).await.unwrap().bytes().await.unwrap();
    }
    bucket.get(&"missing".into()).await.unwrap_err();
    assert_eq!(get(&s3, "/metrics").await.unwrap().0, 403);
    assert_eq!(get(&s3, "/?made-up").await.unwrap().0, 403);
    for (name, expected) in [
        (r#"requests_total{operation="PutObject",status="200"}"#, 1.0..=1.0),
        (r#"requests_total{operation="GetObject",status="200"}"#, 2.0..=2.0),
        (r#"requests_total{operation="GetObject",status="404"}"#, 1.0..=1.0),
        (
            r#"requests_total{operation="ListObjects",status="403"}"#,
            1.0..=1.0,
        ),
        (
            r#"requests_total{operation="ListBuckets",status="403"}"#,
            1.0..=1.0,
        ),
        (
            r#"request_duration_seconds_count{operation="GetObject"}"#,
            3.0..=3.0,
        ),
        ("received_bytes_total", 50_000.0..=60_000.0),
        ("sent_bytes_total", 100_000.0..=110_000.0),
    ] {
        let found = metric(&of_server, &format!("minfs_s3_{name}")).await;
        assert!(
            found.is_some_and(|found| expected.contains(&found)),
            "{name}: {found:?}"
        );
    }

    let mut refused = gateway_command(&server.server);
    let refused = refused
        .args(["--monitoring-port", &port.monitoring().to_string()])
        .output()
        .unwrap();
    let said = String::from_utf8_lossy(&refused.stderr);
    assert!(
        !refused.status.success() && said.contains("--monitoring-port"),
        "{said}"
    );

    let gateway = Gateway::spawn_monitored(gateway_command(&server.server));
    let addr = gateway.monitoring();
    readiness(&addr, 200).await;
    drop(server);
    let why = readiness(&addr, 503).await;
    assert!(why.starts_with("not ready: "), "{why}");
    assert_eq!(get(&addr, "/live").await.unwrap().0, 200);
    let _again = Standalone::ready(&mut command);
    readiness(&addr, 200).await;
    gateway.stop();
}

#[tokio::test]
async fn a_taken_port_stops_a_start_only_if_it_is_configured() {
    let _turn = shared_turn();
    let mut cluster = Cluster::new(Setup::with_nodes(1));
    let addr = cluster.node(0).monitoring();
    let _taken = std::net::TcpListener::bind(&addr).unwrap();
    let port = addr.rsplit(':').next().unwrap();
    cluster.start_with(0, "config.yaml", &["--bootstrap", "--monitoring-port", port]);
    let ended = until("the node stops", EVENTUALLY, async || cluster.ended(0)).await;
    assert!(!ended.success());
    assert!(cluster.log(0).contains("(monitoring.port)"), "{}", cluster.log(0));
    cluster.form().await;
    assert!(
        cluster.log(0).contains("no /metrics: cannot listen on"),
        "{}",
        cluster.log(0)
    );
}

/// The names of all metrics that a server has.
async fn metrics(addr: &str) -> BTreeSet<String> {
    let (_, text) = get(addr, "/metrics").await.unwrap();
    let types = text.lines().filter_map(|line| line.strip_prefix("# TYPE "));
    let names = types.flat_map(|line| {
        let (name, kind) = line.split_once(' ').unwrap();
        let suffixes: &[&str] = match kind {
            "counter" => &["_total"],
            "histogram" => &["_bucket", "_count", "_sum"],
            "info" => &["_info"],
            _ => &[""],
        };
        suffixes.iter().map(move |suffix| format!("{name}{suffix}"))
    });
    names.collect()
}

#[tokio::test]
async fn an_alert_fires_until_a_lost_data_server_is_replaced() {
    let _turn = shared_turn();
    if !is_installed() {
        return;
    }
    let backups = tempfile::tempdir().unwrap();
    let cluster = Cluster::formed(Setup {
        nodes: 1,
        backup: format!("{{ to: {:?} }}", backups.path()),
        ..impatient()
    })
    .await;
    let mut data = DataServers::started(&cluster, 4).await;
    let file = cluster.dir().join("file");
    std::fs::write(&file, vec![7; 5000]).unwrap();
    for n in 0..8 {
        put(&cluster.servers(), &file, &format!("/file{n}"));
    }
    // Its past expires at once, so that the past has a beginning.
    done(&cluster.servers(), &["rm", "/file0"]);
    let client = cluster.any_client().await;
    data.healthy(&client, 3 * EVENTUALLY).await;
    let meta = cluster.node(0).monitoring();
    let all: Vec<_> = (0..4).map(|n| data.monitoring(n)).collect();
    let gateway = Gateway::spawn_monitored(gateway_command(&cluster.servers()));
    let prometheus = Prometheus::start(std::slice::from_ref(&meta), &all, &[gateway.monitoring()]).await;
    prometheus.sees(6).await;
    prometheus.alert("MinfsReplicasMissing", false).await;
    prometheus.alert("MinfsServerDown", false).await;

    let lost = data.replicas().into_values().next().unwrap()[0];
    data.kill(lost);
    prometheus.alert("MinfsServerDown", true).await;
    prometheus.alert("MinfsReplicasMissing", true).await;
    data.healthy(&client, 3 * EVENTUALLY).await;
    prometheus.alert("MinfsReplicasMissing", false).await;
    data.start(lost);
    prometheus.alert("MinfsServerDown", false).await;

    // Every query of the dashboard is valid.
    let dashboard: Value = serde_json::from_str(&ops("dashboard.json")).unwrap();
    let panels = dashboard["panels"].as_array().unwrap();
    let targets = panels
        .iter()
        .flat_map(|panel| panel["targets"].as_array().unwrap());
    for target in targets {
        let query = target["expr"].as_str().unwrap();
        let query = query.replace("$cluster", ".*").replace("$__rate_interval", "1m");
        prometheus.query(&query).await;
    }
    // The alerts and the dashboard name only metrics that exist.
    let mut known = metrics(&meta).await;
    known.extend(metrics(&all[lost]).await);
    known.extend(metrics(&gateway.monitoring()).await);
    for file in ["alerts.yml", "dashboard.json"] {
        let text = ops(file);
        let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        for name in words.filter(|word| word.starts_with("minfs_")) {
            assert!(known.contains(name), "{file}: no server has {name}: {known:#?}");
        }
    }
}

#[test]
fn every_alert_is_tested_and_explained() {
    if !is_installed() {
        return;
    }
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    for arguments in [
        ["check", "config", "ops/prometheus.yml"],
        ["test", "rules", "ops/alerts_test.yml"],
    ] {
        let output = Command::new("promtool")
            .args(arguments)
            .current_dir(root)
            .output()
            .unwrap();
        assert!(output.status.success(), "{arguments:?}: {output:?}");
    }
    let tests = ops("alerts_test.yml");
    let page = std::fs::read_to_string(root.join("docs/reference/alerts.md")).unwrap();
    let rules = ops("alerts.yml");
    let alerts: Vec<_> = rules
        .lines()
        .filter_map(|line| line.trim().strip_prefix("- alert: "))
        .collect();
    assert!(!alerts.is_empty());
    for alert in alerts {
        assert!(
            tests.contains(&format!("{{alertname=\"{alert}\"}}")),
            "{alert} is not tested"
        );
        assert!(
            page.contains(&format!("\n## {alert}\n")),
            "{alert} is not in docs/reference/alerts.md"
        );
    }
}

#[tokio::test]
async fn a_slow_request_is_logged_with_what_it_waited_for() {
    let _turn = turn();
    let mut cluster = Cluster::new(Setup::default());
    let config = cluster.dir().join("config.yaml");
    let text = std::fs::read_to_string(&config).unwrap();
    std::fs::write(&config, format!("{text}monitoring: {{ slow_request: 300ms }}\n")).unwrap();
    let leader = cluster.form().await;
    let others = cluster.others(leader);
    // Without a majority the change stays in the log, until the client or the leader gives up.
    for n in &others {
        cluster.pause(*n);
    }
    let client = cluster.client(leader).await;
    let making = tokio::spawn(async move { client.create("/d", Kind::Directory).await });
    let line = until("the log has a slow request", EVENTUALLY, async || {
        let log = cluster.log(leader);
        let line = log
            .lines()
            .find(|line| line.contains("slow request: ChangeRequest of 127.0.0.1 took "))?;
        Some(line.to_owned())
    })
    .await;
    assert!(line.contains(" s for the log"), "{line}");
    for n in others {
        cluster.resume(n);
    }
    making.await.unwrap().unwrap();
}
