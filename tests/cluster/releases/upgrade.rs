//! A running cluster changes its release, one server at a time, forward and back, with kills in between. Meanwhile clients
//! of both releases write and read. No request fails and nothing is lost. Once all members can read a newer format, the former
//! release is refused.
//!
//! `scripts/upgrade.sh` builds the former release and runs this test.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Instant;

use minfs::encoding::FORMAT;

use crate::s3::gateway::python;
use crate::s3::s3_versions::until_the_past_has_expired;
use crate::support::blocks::{DataServers, content};
use crate::support::cluster::{Cluster, EVENTUALLY, Setup, turn};
use crate::support::minfs::done;
use crate::support::process::{program, run_ok};
use crate::support::s3_gateway::Gateway;
use crate::support::wait::until;
use crate::support::writers::Writers;

/// The programs of one release.
struct Release {
    name: &'static str,
    programs: PathBuf,
}

impl Release {
    fn program(&self, name: &str) -> PathBuf {
        self.programs.join(name)
    }
}

/// Puts and gets files without a pause, with the command `minfs` of each release in turn.
struct Transfers {
    stop: Arc<AtomicBool>,
    count: Arc<AtomicU64>,
    thread: JoinHandle<()>,
}

impl Transfers {
    fn start(servers: String, programs: [PathBuf; 2]) -> Transfers {
        let stop = Arc::<AtomicBool>::default();
        let count = Arc::<AtomicU64>::default();
        let stopped = stop.clone();
        let counted = count.clone();
        let thread = std::thread::spawn(move || {
            let dir = tempfile::tempdir().unwrap();
            let from = dir.path().join("from");
            let to = dir.path().join("to");
            let mut n = 0;
            while !stopped.load(Ordering::Relaxed) {
                n += 1;
                let bytes = content(n, (n as usize * 700_001) % (9 << 20));
                fs::write(&from, &bytes).unwrap();
                let remote = format!("/transferred/{n}");
                let [put, get] = [n, n + 1].map(|n| &programs[n as usize % 2]);
                run(put, &servers, ["put", from.to_str().unwrap(), &remote]);
                run(get, &servers, ["get", &remote, to.to_str().unwrap()]);
                assert!(fs::read(&to).unwrap() == bytes, "{remote} has another content");
                fs::remove_file(&to).unwrap();
                counted.store(n, Ordering::Relaxed);
            }
        });
        Transfers { stop, count, thread }
    }

    async fn go_on(&self, more: u64) {
        let goal = self.count.load(Ordering::Relaxed) + more;
        until(
            &format!("{more} more files are transferred"),
            3 * EVENTUALLY,
            async || {
                assert!(!self.thread.is_finished(), "a transfer failed: see above");
                (self.count.load(Ordering::Relaxed) >= goal).then_some(())
            },
        )
        .await;
    }

    fn end(self) -> u64 {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().unwrap();
        self.count.load(Ordering::Relaxed)
    }
}

fn run(program: &Path, servers: &str, arguments: [&str; 3]) {
    run_ok(Command::new(program).args(["--server", servers]).args(arguments));
}

/// What these steps of `tests/s3/versions.py` print.
fn printed(gateway: &Gateway, steps: &[&str]) -> String {
    let mut command = python(gateway, "tests/s3/versions.py").expect("scripts/setup.sh s3 installs boto3");
    run_ok(command.arg(&gateway.endpoint).args(steps))
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "scripts/upgrade.sh builds the former release and runs it"]
async fn the_versions_of_objects_stay_with_their_ids() {
    let _turn = turn();
    let former =
        PathBuf::from(std::env::var_os("MINFS_FORMER_PROGRAMS").expect("scripts/upgrade.sh sets it"));
    let mut cluster = Cluster::new(Setup {
        history: "{ keep: 7d, min_free: 0 }",
        ..Setup::with_nodes(1)
    });
    cluster.binary(0, &former.join("metaserver"));
    cluster.bootstrap(0);
    let _data = DataServers::started(&cluster, 3).await;
    let old = Gateway::start_program(&former.join("minfs"), &cluster.servers());
    printed(&old, &["former_writes"]);
    done(&cluster.servers(), &["rm", "-r", "/upgraded/dir"]);

    cluster.terminate(0).await;
    cluster.binary(0, &program("metaserver"));
    cluster.start(0);
    let before = printed(&old, &["former_goes_on", "show"]);
    assert_eq!(before.lines().count(), 17, "{before}");

    cluster.terminate(0).await;
    let config = cluster.dir().join("config.yaml");
    fs::write(
        &config,
        fs::read_to_string(&config)
            .unwrap()
            .replace("keep: 7d", "keep: 0"),
    )
    .unwrap();
    cluster.start(0);
    until_the_past_has_expired(&cluster).await;
    assert_eq!(
        printed(&Gateway::start(&cluster.servers(), &[]), &["show"]),
        before
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "scripts/upgrade.sh builds the former release and runs it"]
async fn each_server_changes_its_release_and_no_request_fails() {
    let _turn = turn();
    let former =
        std::env::var_os("MINFS_FORMER_PROGRAMS").expect("scripts/upgrade.sh sets MINFS_FORMER_PROGRAMS");
    let former = Release {
        name: "the former release",
        programs: former.into(),
    };
    let new = Release {
        name: "this release",
        programs: program("metaserver").parent().unwrap().to_owned(),
    };

    let mut cluster = Cluster::new(Setup {
        scheduler: "{ fsck_interval: 1s, gc_interval: 1s }",
        rebalances: true,
        ..Setup::default()
    });
    for n in cluster.all() {
        cluster.binary(n, &former.program("metaserver"));
    }
    cluster.form().await;
    let mut data = DataServers::new(cluster.servers(), 4);
    data.binary(&former.program("dataserver"));
    for n in 0..4 {
        data.start(n);
    }
    data.alive(&cluster.any_client().await, 4).await;
    done(&cluster.servers(), &["mkdir", "/transferred"]);
    let writers = Writers::start(&cluster, 3).await;
    let transfers = Transfers::start(
        cluster.servers(),
        [&former, &new].map(|release| release.program("minfs")),
    );
    transfers.go_on(2).await;
    let former_format = until("the former release sets its format", EVENTUALLY, async || {
        format(&cluster)
    })
    .await;

    let begun = Instant::now();
    // Two of three get the new release, one of them by a crash, and both go back. Then all get it. A DataServer changes
    // with each.
    let steps = [
        (0, &new, false),
        (1, &new, true),
        (0, &former, true),
        (1, &former, false),
        (2, &new, false),
        (0, &new, true),
        (1, &new, false),
    ];
    for (n, release, crashes) in steps {
        if crashes {
            cluster.kill(n);
        } else {
            assert!(cluster.terminate(n).await.success());
        }
        cluster.binary(n, &release.program("metaserver"));
        cluster.start(n);
        cluster.complete().await;
        data.terminate(n).await;
        data.binary(&release.program("dataserver"));
        data.start(n);
        data.alive(&cluster.any_client().await, 4).await;
        writers.go_on(30).await;
        transfers.go_on(1).await;
        println!(
            "{:>6.1?}: {} and DataServer {n} have {}",
            begun.elapsed(),
            cluster.node(n).name,
            release.name
        );
    }
    for n in 0..4 {
        data.terminate(n).await;
        data.start(n);
    }
    data.alive(&cluster.any_client().await, 4).await;
    transfers.go_on(2).await;

    let transferred = transfers.end();
    cluster.level().await;
    let written = writers.lost_nothing(&cluster, &[0, 1, 2]).await;
    println!("{written} files created and {transferred} transferred, no request failed");
    done(&cluster.servers(), &["cluster", "--verify"]);
    data.healthy(&cluster.any_client().await, 3 * EVENTUALLY).await;
    let raised = async || (format(&cluster) == Some(FORMAT)).then_some(());
    until("the state has the format of this release", EVENTUALLY, raised).await;
    if former_format == FORMAT {
        println!("both releases have the same format");
    } else {
        the_former_release_is_refused(&mut cluster, &former).await;
    }
}

/// The highest format that a leader has given the state. A new cluster gets one, too.
fn format(cluster: &Cluster) -> Option<u32> {
    let logs: String = cluster.all().into_iter().map(|n| cluster.log(n)).collect();
    let raises = logs.split("all MetaServers can read format ").skip(1);
    raises
        .filter_map(|rest| rest.split_once(',')?.0.parse().ok())
        .max()
}

async fn the_former_release_is_refused(cluster: &mut Cluster, former: &Release) {
    assert!(cluster.terminate(0).await.success());
    cluster.binary(0, &former.program("metaserver"));
    cluster.start(0);
    let ended = until("the former release stops", EVENTUALLY, async || cluster.ended(0)).await;
    let log = cluster.log(0);
    let last = log.lines().last().unwrap_or_default();
    assert!(!ended.success() && last.contains("written in format"), "{log}");
    println!("the former release now says: {last}");
}
