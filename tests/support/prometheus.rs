//! Runs a real Prometheus for one test, with the configuration and the alerts from `ops/`. It scrapes the servers
//! several times a second, and alerts fire without delay.

use std::fs;
use std::path::Path;
use std::process::Command;

use serde_json::Value;
use tempfile::TempDir;

use super::cluster::{EVENTUALLY, Port};
use super::http::get;
use super::process::{Logged, Running};
use super::skip::skip;
use super::wait::until;

/// A running Prometheus. It is killed when the test ends, also when the test fails.
pub struct Prometheus {
    _process: Running,
    dir: TempDir,
    addr: String,
    _port: Port,
}

/// Returns the content of a file in the repository's directory `ops/`.
pub fn ops(file: &str) -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("ops").join(file);
    fs::read_to_string(path).unwrap()
}

/// Returns whether Prometheus is installed. If it is not, the calling test is reported as skipped, or fails in CI.
pub fn is_installed() -> bool {
    let installed = Command::new("promtool").arg("--version").output().is_ok();
    if !installed {
        skip("Prometheus is missing (scripts/setup.sh prometheus)");
    }
    installed
}

impl Prometheus {
    /// Starts a Prometheus that watches these servers.
    pub async fn start(metaservers: &[String], dataservers: &[String], gateways: &[String]) -> Prometheus {
        let dir = TempDir::new().unwrap();
        let mut targets = [metaservers, dataservers, gateways].into_iter();
        let config: Vec<String> = ops("prometheus.yml")
            .lines()
            .map(|line| match line.split_once("- targets: ") {
                Some((indent, _)) => format!("{indent}- targets: {:?}", targets.next().unwrap()),
                None => line.replace("_interval: 15s", "_interval: 200ms"),
            })
            .collect();
        assert!(targets.next().is_none(), "ops/prometheus.yml has three jobs");
        fs::write(dir.path().join("prometheus.yml"), config.join("\n")).unwrap();
        let at_once = |line: &str| match line.split_once("  for: ") {
            Some((indent, _)) => format!("{indent}  for: 0s\n"),
            None => format!("{line}\n"),
        };
        let alerts: String = ops("alerts.yml").lines().map(at_once).collect();
        fs::write(dir.path().join("alerts.yml"), alerts).unwrap();

        let port = Port::free();
        let addr = format!("127.0.0.1:{}", port.number);
        let process = Command::new("prometheus")
            .args(["--config.file=prometheus.yml", "--storage.tsdb.path=data"])
            .arg(format!("--web.listen-address={addr}"))
            .current_dir(dir.path())
            .spawn_logged(&dir.path().join("log"));
        let prometheus = Prometheus {
            dir,
            addr,
            _process: process,
            _port: port,
        };
        until("Prometheus is ready", EVENTUALLY, async || {
            let (status, _) = get(&prometheus.addr, "/-/ready").await?;
            (status == 200).then_some(())
        })
        .await;
        prometheus
    }

    /// Waits until the alert `name` is firing if `fires` is `true`, or until it is not firing if `fires` is `false`.
    pub async fn alert(&self, name: &str, fires: bool) {
        let what = format!("{name} {}", if fires { "fires" } else { "does not fire" });
        until(&what, 3 * EVENTUALLY, async || {
            let (status, text) = get(&self.addr, "/api/v1/alerts").await?;
            assert_eq!(status, 200, "{text}");
            let answer: Value = serde_json::from_str(&text).unwrap();
            let alerts = answer["data"]["alerts"].as_array().unwrap();
            let found = alerts
                .iter()
                .any(|alert| alert["labels"]["alertname"] == name && alert["state"] == "firing");
            (found == fires).then_some(())
        })
        .await;
    }

    /// The answer to a query in PromQL.
    pub async fn query(&self, query: &str) -> Value {
        let encoded: String = query.bytes().map(|byte| format!("%{byte:02x}")).collect();
        let path = format!("/api/v1/query?query={encoded}");
        let (status, text) = get(&self.addr, &path).await.unwrap();
        assert_eq!(status, 200, "{query}: {text}");
        serde_json::from_str(&text).unwrap()
    }

    /// Waits until Prometheus has successfully scraped the given number of servers.
    pub async fn sees(&self, servers: usize) {
        until(&format!("{servers} servers are up"), EVENTUALLY, async || {
            let answer = self.query("sum(up)").await;
            let up = answer["data"]["result"][0]["value"][1].as_str()?;
            (up == servers.to_string()).then_some(())
        })
        .await;
    }
}

impl Drop for Prometheus {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let log = fs::read_to_string(self.dir.path().join("log")).unwrap_or_default();
            eprintln!("--- the log of Prometheus\n{log}");
        }
    }
}
