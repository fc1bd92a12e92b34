//! A secured cluster whose servers have only IPv6 addresses works, and shows when its certificates expire.

use std::time::{SystemTime, UNIX_EPOCH};

use minfs_security::{Mode, Role};

use crate::support::blocks::{DataServers, content};
use crate::support::cluster::{Cluster, Setup, shared_turn};
use crate::support::http::get;
use crate::support::minfs::done;
use crate::support::skip::ipv6_or_skip;

#[tokio::test]
async fn servers_are_reached_over_ipv6_and_show_when_certificates_expire() {
    let _turn = shared_turn();
    if !ipv6_or_skip() {
        return;
    }
    let mut cluster = Cluster::new(Setup::with_nodes(2));
    cluster.certify(&[(Role::DataServer, "ds0"), (Role::DataServer, "ds1")]);
    cluster.move_node(0, "[::1]");
    cluster.move_node(1, "[::1]");
    cluster.secure(Mode::Required);
    cluster.form().await;
    let mut data = DataServers::new(cluster.servers(), 2);
    let on_ipv6 = |address: String| format!("[::1]:{}", address.rsplit_once(':').unwrap().1);
    for n in 0..2 {
        let dir = cluster.security_dir(&format!("ds{n}"));
        let secured = ["--tls", "required", "--security-dir", dir.to_str().unwrap()];
        data.start_with(
            n,
            &[&secured[..], &["--advertise", &on_ipv6(data.addr(n))]].concat(),
        );
    }
    data.alive(&cluster.any_client().await, 2).await;

    let admin = cluster.security_dir("admin");
    let local = cluster.dir().join("file");
    let secured = ["--security-dir", admin.to_str().unwrap()];
    let path = local.to_str().unwrap();
    std::fs::write(&local, content(1, 300_000)).unwrap();
    done(
        &cluster.servers(),
        &[&secured[..], &["put", path, "/file"]].concat(),
    );
    std::fs::remove_file(&local).unwrap();
    done(
        &cluster.servers(),
        &[&secured[..], &["get", "/file", path]].concat(),
    );
    assert!(std::fs::read(&local).unwrap() == content(1, 300_000));

    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
    for server in [cluster.node(0).monitoring(), data.monitoring(0)] {
        let (_, metrics) = get(&on_ipv6(server), "/metrics").await.unwrap();
        let days = |kind: &str| {
            let name = format!("minfs_certificate_expiry_timestamp_seconds{{certificate=\"{kind}\"}} ");
            let value = metrics.lines().find_map(|line| line.strip_prefix(&name));
            (value.expect(&name).parse::<u64>().unwrap() - now) / 86_400
        };
        assert!(
            (364..=365).contains(&days("own")) && days("authority") > 365,
            "{metrics}"
        );
    }
}
