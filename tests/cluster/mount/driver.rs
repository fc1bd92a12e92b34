//! Runs a program of `tests/mount/` against a cluster, and causes the faults that it asks for.
//!
//! The programs are processes of their own, so that a mount that hangs cannot stop the test. One asks with a line on stdout that
//! begins with `?`, and reads the answer from stdin.

use std::process::Stdio;
use std::time::Duration;

use minfs_proto::admin::GetMetricsRequest;
use minfs_proto::admin::admin_service_client::AdminServiceClient;
use minfs_proto::ids::BlockId;
use minfs_security::Mode;
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, Command};

use crate::support::blocks::DataServers;
use crate::support::cluster::Cluster;
use crate::support::mount::MountPoints;
use crate::support::process::program;
use crate::support::requests;
use crate::support::skip::skip;

/// A cluster, and the place for its mounts.
pub struct Site {
    pub points: MountPoints,
    pub cluster: Cluster,
    pub data_servers: DataServers,
}

/// A program with its mounts and other children. All are killed with this value.
struct Group(Pid);

impl Drop for Group {
    fn drop(&mut self) {
        let _ = kill_process_group(self.0, Signal::KILL);
    }
}

impl Site {
    pub fn new(points: MountPoints, cluster: Cluster, data_servers: DataServers) -> Site {
        Site {
            points,
            cluster,
            data_servers,
        }
    }

    /// The command for a program. `MINFS_MOUNT_ONLY` selects its checks by words of their names.
    pub fn python(&self, file: &str) -> Command {
        let mut command = Command::new("python3");
        command
            .arg(format!("tests/mount/{file}"))
            .env("PYTHONUNBUFFERED", "1")
            .env("MINFS_SERVER", self.cluster.servers())
            .env_remove("MINFS_ETCD")
            .env("PROGRAM", program("minfs"))
            .env("WORK", self.points.path());
        command
    }

    /// Runs such a command. It must succeed within `limit`.
    pub async fn run(&mut self, command: &mut Command, limit: Duration) {
        let command = command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.process_group(0).spawn().unwrap();
        let _group = Group(Pid::from_raw(child.id().unwrap().try_into().unwrap()).unwrap());
        let served = tokio::time::timeout(limit, self.serve(&mut child)).await;
        assert!(served.is_ok(), "it hangs: {command:?}");
        assert!(child.wait().await.unwrap().success(), "failed: {command:?}");
    }

    async fn serve(&mut self, child: &mut Child) {
        let mut answers = child.stdin.take().unwrap();
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
        while let Some(line) = lines.next_line().await.unwrap() {
            match line.strip_prefix("? ") {
                Some(request) => {
                    let answer = format!("{}\n", self.answer(request).await);
                    answers.write_all(answer.as_bytes()).await.unwrap();
                }
                None => println!("{line}"),
            }
        }
    }

    /// Does what was asked. Returns the number that was asked for, or 0.
    async fn answer(&mut self, request: &str) -> u64 {
        let cluster = &mut self.cluster;
        let data_servers = &mut self.data_servers;
        match request.split(' ').collect::<Vec<_>>()[..] {
            ["skip", ref why @ ..] => skip(&why.join(" ")),
            ["log-index"] => {
                let leader = cluster.leader().await;
                return cluster.answers(leader).await.last_log_index.unwrap();
            }
            // All that clients have asked of files, without renewals, or only their changes.
            [kind @ ("requests" | "changes")] => {
                let mut methods = vec!["Change", "ChangeInSession"];
                if kind == "requests" {
                    methods.extend(["Stat", "List", "Locate", "LocateEach"]);
                }
                let methods = Vec::from_iter(methods.iter().map(|it| format!("method=\"{it}\"")));
                let metrics = AdminServiceClient::new(cluster.channel(0))
                    .get_metrics(GetMetricsRequest {})
                    .await
                    .unwrap()
                    .into_inner()
                    .text;
                let counts = metrics.lines().filter(|line| {
                    line.starts_with("minfs_request_duration_seconds_count")
                        && methods.iter().any(|it| line.contains(it))
                });
                return counts
                    .map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap())
                    .sum();
            }
            // The status of one request of an old client.
            ["list", path] => {
                let listed = cluster.raw(0).list_directory(requests::list(path)).await;
                return listed.map_or_else(|status| status.code() as u64, |_| 0);
            }
            ["shards"] => {
                let stored = data_servers.replicas().into_keys();
                return stored.filter(|number| BlockId(*number).shard().is_some()).count() as u64;
            }
            ["kill-leader"] => {
                let leader = cluster.leader().await;
                cluster.kill(leader);
                cluster.leader().await;
                cluster.start(leader);
                cluster.complete().await;
            }
            ["kill-metaservers"] => cluster.all().into_iter().for_each(|n| cluster.kill(n)),
            ["start-metaservers"] => {
                cluster.all().into_iter().for_each(|n| cluster.start(n));
                cluster.complete().await;
            }
            ["kill-dataserver", n] => data_servers.kill(n.parse().unwrap()),
            ["start-dataserver", n] => data_servers.start(n.parse().unwrap()),
            ["start-secured-dataserver"] => data_servers.start_secured(0, cluster, Mode::Required, &[]),
            _ => panic!("unknown request: {request}"),
        }
        0
    }
}
