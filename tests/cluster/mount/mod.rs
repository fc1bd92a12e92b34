//! Tests `minfs mount` with real FUSE mounts. The checks themselves are programs in `tests/mount/`; the tests here
//! start a cluster and run those programs against it.
//!
//! Begin with `driver`, which runs such a program and injects the faults that it requests. `crowd` simulates many
//! mounts without the kernel.

mod crowd;
mod driver;

use std::time::Duration;

use minfs_proto::admin::Right;
use minfs_security::Role;

use self::driver::Site;
use crate::support::blocks::DataServers;
use crate::support::cluster::{Cluster, Port, Setup, shared_turn, turn};
use crate::support::mount::MountPoints;
use crate::support::s3_gateway::Gateway;
use crate::support::small_disk::SmallDisk;

/// The time limit for one program. It is long because the machine may be busy.
const LIMIT: Duration = Duration::from_mins(5);

/// `None`: this machine cannot mount.
async fn site(setup: Setup, data_servers: usize) -> Option<Site> {
    let points = MountPoints::new()?;
    let cluster = Cluster::formed(setup).await;
    let data_servers = DataServers::started(&cluster, data_servers).await;
    Some(Site::new(points, cluster, data_servers))
}

#[tokio::test(flavor = "multi_thread")]
async fn two_mounts_keep_the_promises_of_posix() {
    beside_a_gateway("promises.py").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn leases_keep_caches_true() {
    beside_a_gateway("leases.py").await;
}

/// Runs the checks that count nothing, and names the others as left out.
#[tokio::test(flavor = "multi_thread")]
async fn everyday_work_loses_nothing() {
    everyday_work(&[]).await;
}

/// A slow mount sends smaller batches, and commits less often while it holds a write lease. So this test needs the
/// release build, and no other test may run beside it.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "it needs the release build"]
async fn everyday_work_takes_few_log_entries() {
    everyday_work(&["--counts"]).await;
}

async fn everyday_work(arguments: &[&str]) {
    let _turn = turn();
    let Some(mut site) = site(Setup::unreplicated(), 1).await else {
        return;
    };
    site.run(site.python("counts.py").args(arguments), LIMIT).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn coherence_of_open_files() {
    // The long form takes as long as its rounds need.
    let is_long = std::env::var_os("MINFS_MOUNT_ROUNDS").is_some();
    on_one_node("coherence.py", if is_long { 48 * LIMIT } else { LIMIT }).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn closed_files_are_kept_and_losses_are_reported() {
    on_one_node("losses.py", LIMIT).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn queued_changes_outlive_their_session() {
    on_one_node("replays.py", LIMIT).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: takes two minutes"]
async fn the_conditions_of_a_call_hold_in_a_race() {
    on_one_node("conditions.py", LIMIT).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mount_has_the_features_of_a_linux_file_system() {
    on_one_node("features.py", LIMIT).await;
}

async fn on_one_node(checks: &str, limit: Duration) {
    on_cluster(Setup::unreplicated(), 1, checks, limit).await;
}

async fn on_cluster(setup: Setup, data_servers: usize, checks: &str, limit: Duration) {
    let _turn = shared_turn();
    let Some(mut site) = site(setup, data_servers).await else {
        return;
    };
    site.run(&mut site.python(checks), limit).await;
}

async fn beside_a_gateway(checks: &str) {
    let _turn = shared_turn();
    let Some(mut site) = site(Setup::unreplicated(), 1).await else {
        return;
    };
    let gateway = Gateway::start(&site.cluster.servers(), &[]);
    let mut command = site.python(checks);
    gateway.for_program(command.as_std_mut());
    site.run(&mut command, LIMIT).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_command_mounts_and_unmounts_in_every_way() {
    // It starts `minfs server`.
    let _turn = crate::single_server::standalone::turn();
    let Some(mut site) = site(Setup::unreplicated(), 1).await else {
        return;
    };
    let port = Port::free();
    let mut command = site.python("command.py");
    site.run(command.env("FREE_PORT", port.number.to_string()), LIMIT)
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn mounts_outlive_servers_and_each_other() {
    on_cluster(Setup::default(), 4, "failures.py", LIMIT).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mount_writes_whole_blocks_as_shards() {
    let setup = Setup {
        scheduler: "{ erasure_delay: 1h }",
        ..Setup::with_nodes(1)
    };
    on_cluster(setup, 3, "coded.py", LIMIT).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mount_of_a_secured_cluster_has_the_rights_of_its_user() {
    let _turn = shared_turn();
    let Some(points) = MountPoints::new() else {
        return;
    };
    let mut cluster = Cluster::new(Setup::unreplicated());
    let users = [(Role::User, "anna"), (Role::User, "guest")];
    let data_servers = DataServers::secured(&mut cluster, 1, &users).await;
    cluster.add_user("anna", "/anna", Right::Write).await;
    let admin = cluster.security_dir("admin");
    let mut site = Site::new(points, cluster, data_servers);
    site.run(site.python("secured.py").env("MINFS_SECURITY_DIR", admin), LIMIT)
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_cluster_refuses_writes_and_loses_nothing() {
    let _turn = shared_turn();
    let Some(points) = MountPoints::new() else {
        return;
    };
    let cluster = Cluster::formed(Setup::unreplicated()).await;
    let mut data_servers = DataServers::new(cluster.servers(), 1);
    let Some(disk) = SmallDisk::mount(data_servers.data_dir(0), 48) else {
        return;
    };
    data_servers.start(0);
    let client = cluster.any_client().await;
    data_servers.alive(&client, 1).await;
    let mut site = Site::new(points, cluster, data_servers);
    site.run(&mut site.python("full.py"), LIMIT).await;
    // The DataServer's directory can only be removed without it.
    drop(disk);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_metaserver_gives_enospc_and_loses_no_closed_file() {
    let _turn = shared_turn();
    let Some(points) = MountPoints::new() else {
        return;
    };
    let mut cluster = Cluster::new(Setup {
        database: "{ min_free_space: 24MiB }",
        ..Setup::unreplicated()
    });
    let at = cluster.data_dir(0).to_owned();
    let Some(disk) = SmallDisk::mount(&at, 64) else {
        return;
    };
    cluster.form().await;
    let data_servers = DataServers::started(&cluster, 1).await;
    let mut site = Site::new(points, cluster, data_servers);
    site.run(site.python("full_metadata.py").env("METADATA_DISK", at), LIMIT)
        .await;
    drop(disk);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "scripts/mount-suites.sh runs it"]
async fn suites() {
    let mut site = site(Setup::default(), 4).await.expect("the suites need FUSE");
    // Each program that a suite runs has a limit of its own.
    let limit = Duration::from_hours(24);
    site.run(&mut site.python("suites.py"), limit).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "scripts/mount-suites.sh runs it"]
async fn power_loss() {
    let mut site = site(Setup::default(), 4).await.expect("it needs FUSE");
    let of_nodes = site.cluster.all().into_iter().map(|n| site.cluster.data_dir(n));
    let of_blocks = (0..site.data_servers.len()).map(|n| site.data_servers.data_dir(n));
    let dirs = std::env::join_paths(of_nodes.chain(of_blocks)).unwrap();
    site.run(site.python("power.py").env("DATA_DIRS", dirs), 6 * LIMIT)
        .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "scripts/faults.sh --only mounts runs it"]
async fn outages() {
    on_one_node("outages.py", 2 * LIMIT).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "scripts/faults.sh --only mounts runs it"]
async fn histories() {
    let mut site = site(Setup::default(), 4).await.expect("it needs FUSE");
    let gateway = Gateway::start(&site.cluster.servers(), &[]);
    let mut command = site.python("histories.py");
    gateway.for_program(command.as_std_mut()).env(
        "PYTHONPATH",
        crate::support::s3::modules().expect("it needs boto3"),
    );
    let seconds = std::env::var("MINFS_FAULT_SECONDS").unwrap().parse().unwrap();
    site.run(&mut command, Duration::from_secs(seconds) + LIMIT).await;
}
