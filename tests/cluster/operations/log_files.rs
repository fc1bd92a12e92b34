//! The log files as operators use them: with rotation, and without any file. The tests run real processes.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use minfs_proto::dfs::FileType;

use crate::support::cluster::{Cluster, Setup, shared_turn};
use crate::support::process::Running;
use crate::support::wait::eventually;

/// A log level that gives many lines for each request and each heartbeat.
const LEVEL: &str = "debug,h2=debug";

/// A server and the file that receives its stderr. The server is killed when this value is dropped.
struct Process {
    process: Running,
    stderr: PathBuf,
}

impl Process {
    /// Starts a DataServer that reports to a cluster.
    fn data_server(cluster: &Cluster, name: &str, arguments: &[&str]) -> Process {
        let stderr = cluster.dir().join(format!("{name}.stderr"));
        let process = Command::new(env!("CARGO_BIN_EXE_dataserver"))
            .args(["--port", "0", "--id", name, "--metaserver", &cluster.servers()])
            .args(["--heartbeat-interval", "50ms", "--log-level", LEVEL, "--data-dir"])
            .arg(cluster.dir().join(name))
            .args(arguments)
            .current_dir(cluster.dir())
            .env_remove("RUST_LOG")
            .stdin(Stdio::null())
            .stderr(File::create(&stderr).unwrap())
            .spawn()
            .map(Running)
            .unwrap();
        Process { process, stderr }
    }

    fn stderr(&self) -> String {
        fs::read_to_string(&self.stderr).unwrap()
    }
}

fn signal(process: u32, signal: &str) {
    let sent = Command::new("kill").args([signal, &process.to_string()]).status();
    assert!(sent.unwrap().success());
}

/// Does the same as logrotate: renames the file and sends SIGHUP. Returns when the server has written to the new file
/// for some time.
async fn rotate(process: u32, log: &Path, to: &Path) {
    fs::rename(log, to).unwrap();
    signal(process, "-HUP");
    eventually(&format!("{} is there again", log.display()), async || {
        let lines = fs::read_to_string(log).map_or(0, |lines| lines.lines().count());
        lines > 20
    })
    .await;
}

#[tokio::test]
async fn sighup_reopens_the_log_file_and_no_line_is_lost() {
    let _turn = shared_turn();
    let mut cluster = Cluster::new(Setup::with_nodes(1));
    let config = fs::read_to_string(cluster.dir().join("config.yaml")).unwrap();
    let logging = format!("level: {LEVEL:?}, file: logs/meta.log");
    let config = config.replace("level: info, file: \"\"", &logging);
    assert!(config.contains(&logging));
    fs::write(cluster.dir().join("logging.yaml"), config).unwrap();
    cluster.start_with(0, "logging.yaml", &["--bootstrap"]);
    cluster.leader().await;
    let mut data_server = Process::data_server(&cluster, "ds", &["--log-file", "logs/ds.log"]);

    let logs = cluster.dir().join("logs");
    let path = |name: &str, n: usize| logs.join(format!("{name}.log.{n}"));
    let meta_log = logs.join("meta.log");
    let ds_log = logs.join("ds.log");
    eventually("the DataServer logs", async || ds_log.exists()).await;
    let client = cluster.client(0).await;
    let busy = tokio::spawn(async move {
        for n in 0..=u32::MAX {
            client.create(&format!("/{n}"), FileType::File).await.unwrap();
        }
    });
    const ROTATIONS: usize = 5;
    for n in 0..ROTATIONS {
        rotate(cluster.process(0), &meta_log, &path("meta", n)).await;
        rotate(data_server.process.id(), &ds_log, &path("ds", n)).await;
    }
    assert!(!busy.is_finished(), "a request failed");
    busy.abort();

    // stderr has every line. The files must have the same lines in the same order.
    assert!(cluster.terminate(0).await.success());
    signal(data_server.process.id(), "-TERM");
    assert!(data_server.process.wait().unwrap().success());
    for (name, log, stderr) in [
        ("meta", meta_log, cluster.log(0)),
        ("ds", ds_log, data_server.stderr()),
    ] {
        let files = (0..ROTATIONS).map(|n| path(name, n)).chain([log]);
        let lines: String = files.map(|file| fs::read_to_string(file).unwrap()).collect();
        assert!(lines == stderr, "{name}: the files differ from stderr");
    }
}

#[tokio::test]
async fn sighup_changes_nothing_without_a_log_file() {
    let _turn = shared_turn();
    let mut cluster = Cluster::formed(Setup::with_nodes(1)).await;
    let mut data_server = Process::data_server(&cluster, "ds", &[]);
    eventually("the DataServer logs", async || !data_server.stderr().is_empty()).await;
    signal(cluster.process(0), "-HUP");
    signal(data_server.process.id(), "-HUP");
    let said = "SIGHUP: there is no log file";
    cluster.logged(0, said).await;
    eventually("the DataServer has the signal", async || {
        data_server.stderr().contains(said)
    })
    .await;
    cluster.touch(0, "/a").await;
    assert!(data_server.process.try_wait().unwrap().is_none());
}

/// As under systemd: the working directory is read-only, and the configuration has no settings for the log.
#[tokio::test]
async fn a_metaserver_starts_in_a_read_only_working_directory() {
    let _turn = shared_turn();
    let cluster = Cluster::new(Setup::with_nodes(1));
    let config = fs::read_to_string(cluster.dir().join("config.yaml")).unwrap();
    let config: String = config
        .lines()
        .filter(|line| !line.starts_with("logging:"))
        .map(|line| format!("{line}\n"))
        .collect();
    let config_file = cluster.dir().join("no-logging.yaml");
    let stderr = cluster.dir().join("stderr");
    fs::write(&config_file, config).unwrap();
    let process = Command::new(env!("CARGO_BIN_EXE_metaserver"))
        .arg("--config")
        .arg(&config_file)
        .args(["--node-id", &cluster.node(0).name, "--bootstrap", "--data-dir"])
        .arg(cluster.data_dir(0))
        // In this directory, not even root can make another directory.
        .current_dir("/proc")
        .env_remove("RUST_LOG")
        .stdin(Stdio::null())
        .stderr(File::create(&stderr).unwrap())
        .spawn()
        .unwrap();
    let mut server = Process {
        process: Running(process),
        stderr,
    };
    eventually("it leads", async || {
        let said = server.stderr();
        assert!(server.process.try_wait().unwrap().is_none(), "it ended: {said}");
        said.contains(">>> This node became LEADER <<<")
    })
    .await;
}
