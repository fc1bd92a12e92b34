//! The cluster page: the overall health first, followed by the details.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::{Duration, SystemTime};

use askama::Template;
use chrono::{DateTime, Utc};
use futures::future::join_all;
use minfs_client::proto::admin::GetUpkeepResponse;
use minfs_client::view::{
    self, Advice, ClusterView, DataServerState, FileCheck, Health, NODE_TIMEOUT, Verdict,
};
use minfs_client::{Client, Error};
use minfs_security::{Mode, Role};
use tokio::time::timeout;

use super::metrics::Metrics;
use super::servers::{self, Host};
use crate::failure::Result;
use crate::response::Response;
use crate::text::{Icon, Time, count, number, shown, size};
use crate::visit::Visit;

/// The timeout after which an unresponsive cluster is shown as unavailable.
const PATIENCE: Duration = Duration::from_secs(3);

/// The minimum intervals between two checks: (of the files, of the DataServers' certificates).
const CHECKS: (Duration, Duration) = (Duration::from_secs(1), Duration::from_mins(1));

/// The maximum number of unhealthy files that the page names.
const PROBLEMS: u32 = 5;

/// The page warns this many milliseconds before a certificate expires. The monitoring alert uses the same period.
const RENEWAL_MS: i64 = 14 * 24 * 3_600_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Level {
    Good,
    Warning,
    Bad,
}

impl Level {
    pub(crate) fn word(self) -> &'static str {
        match self {
            Level::Good => "good",
            Level::Warning => "warning",
            Level::Bad => "bad",
        }
    }
}

struct Space {
    live: String,
    past: String,
    free: String,
    /// The widths of `live` and `past` in the usage bar, in percent.
    shares: [f64; 2],
}

struct Backup {
    last: Option<Time>,
    has_failed: bool,
    is_metadata_only: bool,
}

#[derive(Template)]
#[template(path = "cluster.html")]
struct Cluster {
    level: Level,
    /// The overall health, worded as `minfs fsck` reports it.
    verdict: String,
    checked: Option<Time>,
    findings: Vec<(Level, String)>,
    files: Vec<String>,
    space: Option<Space>,
    repairs: Option<[String; 3]>,
    /// The state of the scheduled backups, or `None` if there is no schedule.
    backup: Option<Backup>,
    followers: Vec<view::Follower>,
    certificates: Vec<(String, Time)>,
    hosts: Vec<Host>,
    /// Whether mounts and commands on other machines connect with TLS.
    has_entrance: bool,
    /// The data for the plots: each MetaServer's address, its number of requests, and their total duration in seconds.
    counters: Vec<(String, [f64; 2])>,
}

pub(crate) async fn cluster(visit: &Visit) -> Result<Response> {
    let client = visit.client().with_timeout(PATIENCE);
    let console = &visit.request.console;
    let (upkeep, cluster) = tokio::join!(client.upkeep(), view::cluster(&client));
    // The `upkeep` call above also checks the user's permission. The file and certificate checks below do not: their
    // results are cached, and shared among all users who may call `upkeep`.
    let upkeep = match upkeep {
        Err(denied @ Error::Denied(_)) => return Err(denied.into()),
        upkeep => upkeep.ok(),
    };
    let reachable: Vec<_> = cluster
        .meta_servers
        .iter()
        .filter(|server| server.reachable)
        .collect();
    let metrics = join_all(
        reachable
            .iter()
            .map(|server| client.metrics(&server.grpc, NODE_TIMEOUT)),
    )
    .await;
    let metrics: Vec<_> = metrics
        .into_iter()
        .map(|text| Metrics(text.unwrap_or_default()))
        .collect();
    let of_leader = |name: &str| metrics.iter().find_map(|metrics| metrics.value(name, ""));
    let mut certificates = own_certificates(&client);
    for (server, metrics) in reachable.iter().zip(&metrics) {
        let expiry = metrics.value("certificate_expiry_timestamp_seconds", "\"own\"");
        let name = format!("MetaServer {}", server.name.as_ref().unwrap_or(&server.grpc));
        certificates.extend(expiry.map(|seconds| (name, Time(seconds as i64 * 1000))));
    }
    let mut fsck = None;
    let mut tolerance = None;
    if let Some(upkeep) = &upkeep {
        let of_user = visit.client().clone();
        let check = async move { Ok((view::check_files(&of_user, "", PROBLEMS).await?, Time::now())) };
        let of_user = visit.client().clone();
        let survey = async move { view::fault_tolerance(&of_user).await.ok() };
        (fsck, tolerance) = tokio::join!(
            console
                .fsck
                .get_for(CHECKS.0, health_hash(upkeep), is_healthy, Box::pin(check)),
            console.tolerance.get(CHECKS.0, Box::pin(survey))
        );
        let check = Box::pin(data_server_certificates(client.clone(), upkeep.clone()));
        certificates.extend(
            console
                .certificates
                .get(CHECKS.1, check)
                .await
                .unwrap_or_default(),
        );
    }
    let backup = of_leader("backup_every_seconds").map(|_| Backup {
        last: of_leader("backup_age_seconds").map(|age| Time(Time::now().0 - (age * 1000.0) as i64)),
        has_failed: of_leader("backup_failed") == Some(1.0),
        is_metadata_only: of_leader("backup_metadata_only") == Some(1.0),
    });
    let check = fsck.as_ref().and_then(|fsck| fsck.as_ref().ok());
    let (mut level, verdict) = match (&cluster.health, &fsck, &upkeep) {
        (Health::Unavailable(error), ..) | (_, Some(Err(error)), _) => {
            (Level::Bad, format!("UNAVAILABLE: {error}"))
        }
        (.., None) => (Level::Bad, "UNAVAILABLE: the leader does not answer".to_owned()),
        (_, Some(Ok((check, _))), _) if check.verdict().is_healthy() => {
            (Level::Good, check.verdict().to_string())
        }
        (_, Some(Ok((check, _))), _) => (Level::Bad, check.verdict().to_string()),
        (_, None, _) => (Level::Warning, "The files are being checked.".to_owned()),
    };
    let mut findings = findings(&cluster, upkeep.as_ref(), check.map(|(check, _)| check));
    if let Some(tolerance) = tolerance.flatten() {
        let level = if tolerance.known && !tolerance.at_risk {
            Level::Good
        } else {
            Level::Warning
        };
        findings.insert(0, (level, tolerance.to_string()));
    }
    if backup.as_ref().is_some_and(|backup| backup.has_failed) {
        findings.push((
            Level::Warning,
            "The last backup has failed, or lacks files. The log of the leader says why.".to_owned(),
        ));
    }
    for (name, _) in certificates
        .iter()
        .filter(|(_, time)| time.0 < Time::now().0 + RENEWAL_MS)
    {
        findings.push((
            Level::Warning,
            format!(
                "The certificate of {name} expires within two weeks. Renew it with `minfs security issue`."
            ),
        ));
    }
    level = findings.iter().map(|(level, _)| *level).fold(level, Level::max);
    // These are added after the warnings, because `minfs security issue` does not renew them.
    certificates.extend(https_certificates(&client));
    certificates.sort_by_key(|(_, time)| time.0);
    certificates.truncate(3);
    let page = Cluster {
        level,
        verdict,
        checked: check.map(|(_, time)| *time),
        findings,
        files: check.map(|(check, _)| unhealthy_files(check)).unwrap_or_default(),
        space: space(
            ["live_bytes", "past_bytes", "data_servers_free_bytes"].map(of_leader),
            upkeep.as_ref(),
        ),
        repairs: upkeep.map(|it| [it.repairs_running, it.repairs_waiting, it.relocations].map(number)),
        backup,
        certificates,
        has_entrance: console.has_entrance(),
        followers: cluster.followers.clone(),
        hosts: servers::by_host(&cluster),
        counters: reachable
            .iter()
            .zip(&metrics)
            .map(|(server, metrics)| (server.grpc.clone(), metrics.requests()))
            .collect(),
    };
    visit.page("cluster", "Cluster", &page)
}

fn is_healthy(fsck: &Result<(FileCheck, Time), Error>) -> bool {
    fsck.as_ref().is_ok_and(|(check, _)| check.verdict().is_healthy())
}

/// Hashes the values that change when healthy files lose replicas. A new hash makes the cached file check run again
/// sooner.
fn health_hash(upkeep: &GetUpkeepResponse) -> u64 {
    let mut hasher = DefaultHasher::new();
    [
        upkeep.repairs_running,
        upkeep.repairs_waiting,
        upkeep.unrepairable,
    ]
    .hash(&mut hasher);
    upkeep.waiting_for_reports.hash(&mut hasher);
    for server in &upkeep.data_servers {
        (
            &server.id,
            &server.status,
            &server.disk_failure,
            server.corrupt_blocks,
        )
            .hash(&mut hasher);
        [
            server.alive,
            server.blank,
            server.draining,
            server.maintenance_ms > 0,
        ]
        .hash(&mut hasher);
    }
    hasher.finish()
}

/// Lists the problems of the cluster with advice on each, the most severe first.
fn findings(
    cluster: &ClusterView,
    upkeep: Option<&GetUpkeepResponse>,
    check: Option<&FileCheck>,
) -> Vec<(Level, String)> {
    let mut found = Vec::new();
    for server in &cluster.meta_servers {
        let name = server.name.as_ref().unwrap_or(&server.grpc);
        if !server.reachable {
            found.push((
                Level::Bad,
                format!(
                    "MetaServer {name} does not answer. Start it: the cluster needs more than half of them."
                ),
            ));
        } else if let Some(why) = &server.writes_refused {
            found.push((Level::Bad, format!("MetaServer {name} refuses writes: {why}")));
        }
    }
    if cluster.data_servers.as_ref().is_some_and(Vec::is_empty) {
        found.push((
            Level::Bad,
            "There is no DataServer. Start one: no file can be stored.".to_owned(),
        ));
    }
    for server in cluster.data_servers.iter().flatten() {
        let (level, what) = match server.state {
            DataServerState::Silent => (
                Level::Bad,
                "sends no heartbeats. Start it, or its blocks are copied to others.",
            ),
            DataServerState::Down => (
                Level::Bad,
                "is down. Start it, or remove it with `minfs node forget`.",
            ),
            DataServerState::Maintenance { .. } => {
                (Level::Warning, "is in maintenance. End that when it runs again.")
            }
            DataServerState::Draining => (
                Level::Warning,
                "is being drained. Keep it running until that is done.",
            ),
            // `EmptyDirectory` and `DiskFailed` are reported below, through `Advice`.
            DataServerState::EmptyDirectory
            | DataServerState::DiskFailed
            | DataServerState::Drained
            | DataServerState::Alive => continue,
        };
        found.push((
            level,
            format!("DataServer {} at {} {what}", server.id, server.address),
        ));
    }
    match check.map(FileCheck::verdict) {
        Some(Verdict::Degraded) => found.push((
            Level::Warning,
            "The cluster creates the missing replicas if enough DataServers run.".to_owned(),
        )),
        Some(Verdict::Missing(_)) => found.push((
            Level::Bad,
            format!(
                "Start the DataServers that are down. `minfs fsck` names each block. {}",
                view::IF_BLOCKS_ARE_LOST
            ),
        )),
        _ => (),
    }
    let of_upkeep = upkeep.map(Advice::for_upkeep).unwrap_or_default();
    let others = cluster.advice.iter().filter(|advice| !of_upkeep.contains(advice));
    for advice in of_upkeep.iter().chain(others) {
        let level = match advice {
            Advice::KeyLost { .. }
            | Advice::DiskFailed { .. }
            | Advice::EmptyDirectory { .. }
            | Advice::Conflict { .. } => Level::Bad,
            Advice::ForeignBlocks { .. } | Advice::WaitingForReports => Level::Good,
            _ => Level::Warning,
        };
        found.push((level, advice.to_string()));
    }
    found.sort_by_key(|(level, _)| std::cmp::Reverse(*level));
    found
}

fn unhealthy_files(check: &FileCheck) -> Vec<String> {
    let unhealthy = check.problems.iter().filter(|_| !check.verdict().is_healthy());
    let mut lines: Vec<_> = unhealthy
        .map(|file| {
            format!(
                "{}: {} affected",
                shown(&file.path),
                count(file.bad_blocks, "block")
            )
        })
        .collect();
    if !lines.is_empty() && check.problems_left_out() > 0 {
        lines.push(format!("and {} more", number(check.problems_left_out())));
    }
    lines
}

fn space([live, past, free]: [Option<f64>; 3], upkeep: Option<&GetUpkeepResponse>) -> Option<Space> {
    // A new leader knows the free space only when all DataServers have reported.
    let live = live?;
    let free = free.filter(|_| upkeep.is_some_and(|it| !it.waiting_for_reports))?;
    // The bar shows raw disk usage, which includes all replicas of each block. So scale the logical sizes to it.
    let used = upkeep?
        .data_servers
        .iter()
        .map(|server| server.block_bytes as f64)
        .sum::<f64>();
    let per_byte = 100.0 * used / (used + free).max(1.0) / (live + past.unwrap_or(0.0)).max(1.0);
    let share = |bytes: f64| {
        if bytes > 0.0 {
            (bytes * per_byte).max(1.0)
        } else {
            0.0
        }
    };
    Some(Space {
        live: size(live as u64),
        past: past.map_or("–".to_owned(), |past| size(past as u64)),
        free: size(free as u64),
        shares: [share(live), share(past.unwrap_or(0.0))],
    })
}

fn time_of(time: SystemTime) -> Time {
    Time(DateTime::<Utc>::from(time).timestamp_millis())
}

fn https_certificates(client: &Client) -> Vec<(String, Time)> {
    let https = client.options().tls.https();
    let own = https
        .own
        .as_ref()
        .map(|own| ("this server, which renews it", own.expires(SystemTime::now())));
    let public = https
        .public
        .as_ref()
        .and_then(|public| Some(("HTTPS, from a public CA", public.expires()?)));
    own.into_iter()
        .chain(public)
        .map(|(name, end)| (name.to_owned(), time_of(end)))
        .collect()
}

fn own_certificates(client: &Client) -> Vec<(String, Time)> {
    let tls = &client.options().tls;
    let own = [
        ("this console", tls.expires()),
        ("the CA", tls.authority_expires()),
    ];
    own.into_iter()
        .filter_map(|(name, end)| Some((name.to_owned(), time_of(end?))))
        .collect()
}

/// Returns when the certificate of each running DataServer expires, by making a TLS connection to it.
async fn data_server_certificates(client: Client, upkeep: GetUpkeepResponse) -> Vec<(String, Time)> {
    let tls = &client.options().tls;
    let alive = upkeep
        .data_servers
        .iter()
        .filter(|server| server.alive && tls.mode() != Mode::Off);
    let ends = alive.map(|server| async move {
        let stream = timeout(NODE_TIMEOUT, tls.connect_to(&server.addr, Role::DataServer))
            .await
            .ok()?
            .ok()?;
        Some((
            format!("DataServer {}", server.id),
            time_of(stream.peer_expires()?),
        ))
    });
    join_all(ends).await.into_iter().flatten().collect()
}
