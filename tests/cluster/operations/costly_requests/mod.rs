//! Tests that one user's expensive requests do not lock out another user. The first user sends the most expensive
//! requests that the limits allow, while the second user writes small files. All processes have a memory limit. Begin
//! with `kinds`, which lists the requests.
//!
//! By default the test asserts only what holds on any machine: each write succeeds at its first attempt, and no process
//! exits. The long form also asserts how long the writes take, and prints the cost of each kind of request. Set
//! `MINFS_BIN_DIR` to test the programs of another build.
//!
//! ```text
//! scripts/test.sh --long costly-requests
//! ```

mod kinds;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures::future::join_all;
use minfs_client::Operation;
use minfs_proto::admin::Right;
use minfs_proto::dfs::FileType;
use minfs_proto::v1::{self, file_system_client::FileSystemClient};
use minfs_security::{Mode, Role};
use object_store::aws::AmazonS3Builder;
use object_store::{ClientOptions, RetryConfig};
use tonic::Code;

use self::kinds::{Door, KINDS, Kind};
use crate::support::blocks::DataServers;
use crate::support::cluster::{Cluster, Setup, connect_with, turn};
use crate::support::memory::{Memory, cap_memory, memory};
use crate::support::requests;
use crate::support::s3_gateway::Gateway;

/// The memory cap of each process, in bytes.
const CAP: u64 = 1536 << 20;

/// The 99th percentile of the other user's puts stays below this: beside one kind of request, and beside all kinds together.
/// `docs/performance/README.md` states both.
const P99: Duration = Duration::from_millis(350);
const P99_TOGETHER: Duration = Duration::from_millis(500);

const CONNECTIONS: usize = 4;

/// A secured cluster with the users anna and bob.
struct Scene {
    cluster: Cluster,
    data_servers: DataServers,
    gateway: Gateway,
    doors: Vec<Door>,
}

/// How often each status was the answer.
type Outcomes = BTreeMap<String, usize>;

impl Scene {
    /// `fat` and `levels`: see [`kinds::prepare`]. Anna gives each request `timeout`.
    async fn new(setup: Setup, (fat, levels): (usize, u64), timeout: Duration) -> Scene {
        let mut cluster = Cluster::new(setup);
        let others = [
            (Role::User, "anna"),
            (Role::User, "bob"),
            (Role::Gateway, "gateway"),
        ];
        let count = cluster.len();
        let data_servers = DataServers::secured(&mut cluster, count, &others).await;
        let admin = cluster.any_client().await;
        for user in ["anna", "bob"] {
            let home = format!("/{user}");
            admin.create(&home, FileType::Directory).await.unwrap();
            cluster.add_user(user, &home, Right::Write).await;
        }
        let dir = cluster.security_dir("gateway");
        let gateway = Gateway::start_with(
            &cluster.servers(),
            &[],
            &[("MINFS_SECURITY_DIR", dir.to_str().unwrap())],
        );
        let tls = cluster.tls_of("anna", Mode::Required);
        let anna = cluster.client_of("anna").await;
        let bottom = kinds::prepare(&anna, fat, levels).await;

        let key = admin.add_key("anna").await.unwrap();
        #[expect(deprecated)]
        let _ = rustls::crypto::ring::default_provider().install_default();
        let s3 = AmazonS3Builder::new()
            .with_endpoint(&gateway.endpoint)
            .with_bucket_name("anna")
            .with_region("us-east-1")
            .with_access_key_id(key.id)
            .with_secret_access_key(key.secret)
            .with_retry(RetryConfig {
                max_retries: 0,
                ..RetryConfig::default()
            })
            .with_client_options(
                ClientOptions::new()
                    .with_allow_invalid_certificates(true)
                    .with_timeout(timeout),
            );
        let leader = cluster.leader().await;
        // Half of the connections go to the leader.
        let doors = (0..CONNECTIONS).map(|n| Door {
            channel: connect_with(
                &tls,
                &cluster.node((leader + n.saturating_sub(1)) % count).grpc_addr,
            ),
            s3: s3.clone().build().unwrap(),
            timeout,
            bottom,
        });
        let scene = Scene {
            doors: doors.collect(),
            cluster,
            data_servers,
            gateway,
        };
        scene
            .processes()
            .into_iter()
            .for_each(|process| cap_memory(process, CAP));
        scene
    }

    fn processes(&self) -> Vec<u32> {
        let meta_servers = self.cluster.all().into_iter().map(|n| self.cluster.process(n));
        let data_servers = (0..self.data_servers.len()).map(|n| self.data_servers.process(n));
        meta_servers
            .chain(data_servers)
            .chain([self.gateway.pid()])
            .collect()
    }

    /// The most memory that a process has had, in MiB. Panics if one has ended: then it has no memory.
    fn peak_mib(&self) -> u64 {
        let peaks = self
            .processes()
            .into_iter()
            .map(|process| memory(process, Memory::Peak));
        peaks.max().unwrap() >> 20
    }

    /// Sends each kind in `loops` loops, once at least and until `time` is over. Returns how long bob's puts took, sorted.
    async fn press(&mut self, kinds: &[Kind], loops: usize, time: Duration) -> (Vec<Duration>, Outcomes) {
        let leader = self.cluster.leader().await;
        let tls = self.cluster.tls_of("bob", Mode::Required);
        let addr = self.cluster.node(leader).grpc_addr.clone();
        let done = Arc::new(AtomicBool::new(false));
        let end = Instant::now() + time;
        let stop = done.clone();
        // With a runtime of his own, bob does not wait for anna's work in this process.
        let bob = std::thread::spawn(move || {
            let runtime = tokio::runtime::LocalRuntime::new().unwrap();
            runtime.block_on(async { puts(FileSystemClient::new(connect_with(&tls, &addr)), &stop).await })
        });
        let senders = kinds.iter().flat_map(|kind| std::iter::repeat_n(*kind, loops));
        let senders = senders
            .zip(self.doors.iter().cycle())
            .map(|((name, send), door)| {
                let door = door.clone();
                tokio::spawn(async move {
                    let mut codes = Vec::new();
                    while codes.is_empty() || Instant::now() < end {
                        codes.push(code_of(name, send(door.clone()).await));
                    }
                    codes
                })
            });
        let mut outcomes = Outcomes::new();
        let sent = join_all(senders).await;
        done.store(true, Ordering::Relaxed);
        for code in sent.into_iter().flat_map(Result::unwrap) {
            *outcomes.entry(format!("{code:?}")).or_default() += 1;
        }
        let mut times = bob.join().unwrap();
        times.sort();
        (times, outcomes)
    }
}

/// Panics if the request did not reach its work: then it would cost nothing.
fn code_of(name: &str, answer: Result<(), tonic::Status>) -> Code {
    let Err(status) = answer else {
        return Code::Ok;
    };
    let is_mistake = [
        Code::NotFound,
        Code::PermissionDenied,
        Code::Unauthenticated,
        Code::Unimplemented,
    ];
    assert!(!is_mistake.contains(&status.code()), "{name}: {status}");
    status.code()
}

/// Writes a small file 100 times a second, without retries, until `stop`.
async fn puts(mut bob: FileSystemClient<tonic::transport::Channel>, stop: &AtomicBool) -> Vec<Duration> {
    let put = v1::Put {
        target: Some("/bob/file".into()),
        content: vec![1; 1000].into(),
        crc32c: crc32c::crc32c(&[1; 1000]),
        ..v1::Put::default()
    };
    let request = requests::change([Operation::Put(put)]);
    let mut times = Vec::new();
    let mut ticks = tokio::time::interval(Duration::from_millis(10));
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    while times.is_empty() || !stop.load(Ordering::Relaxed) {
        ticks.tick().await;
        let began = Instant::now();
        bob.change(request.clone()).await.unwrap();
        times.push(began.elapsed());
    }
    times
}

#[tokio::test(flavor = "multi_thread")]
async fn one_user_ends_no_process_and_keeps_nobody_out() {
    let _turn = turn();
    // Debug programs on a busy machine are slow: no time limit may end bob's request, or the DataServer's life.
    let setup = Setup {
        server: "{ request_timeout: 60s }",
        cluster: "{ default_replication: 1, heartbeat_timeout: 60s, permanent_down_threshold: 120s }",
        ..Setup::with_nodes(1)
    };
    let mut scene = Scene::new(setup, (100, 100), Duration::from_secs(2)).await;
    let (times, outcomes) = scene.press(KINDS, 2, Duration::from_secs(1)).await;
    let peak = scene.peak_mib();
    println!(
        "{} puts, the slowest {:?}; {peak} MiB; {outcomes:?}",
        times.len(),
        times.last()
    );
    assert!(peak < 1024, "{peak} MiB");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes, and needs release programs on an idle machine"]
async fn the_puts_of_another_user_stay_fast() {
    let _turn = turn();
    let mut scene = Scene::new(Setup::default(), (2000, u64::MAX), Duration::from_secs(5)).await;
    // Else the first rows measure how the disk writes the prepared files.
    rustix::fs::sync();
    let mut slow = Vec::new();
    println!(
        "| request | alone | answer | another's put: median | p99 | peak memory so far | answers in 16 loops |"
    );
    println!("|---|---|---|---|---|---|---|");
    let each = KINDS.chunks(1).map(|kind| (kind[0].0, kind, 16, 4));
    let together = [
        ("all together", KINDS, 1, 20),
        ("all together, each in 4 loops", KINDS, 4, 20),
    ];
    for (name, kinds, loops, seconds) in each.chain(together) {
        let began = Instant::now();
        let code = code_of(name, kinds[0].1(scene.doors[0].clone()).await);
        let alone = match kinds.len() {
            1 => format!("{:.1?} | {code:?}", began.elapsed()),
            _ => " | ".to_owned(),
        };
        let (times, outcomes) = scene.press(kinds, loops, Duration::from_secs(seconds)).await;
        let median = times[times.len() / 2];
        let p99 = times[times.len() * 99 / 100];
        println!(
            "| {name} | {alone} | {median:.1?} | {p99:.1?} | {} MiB | {outcomes:?} |",
            scene.peak_mib()
        );
        let limit = if kinds.len() == 1 { P99 } else { P99_TOGETHER };
        slow.extend((p99 >= limit).then_some((name, p99, limit)));
    }
    assert!(slow.is_empty(), "another user's p99 is over its limit: {slow:?}");
}
