//! How fast files are written and read: many small ones and a large one. MinFS beside SeaweedFS, and a secured cluster beside an
//! open one.

use std::fs::{self, File};
use std::io::BufWriter;
use std::path::Path;
use std::time::Duration;

use minfs_client::files::{Content, Files, TransferOptions};
use minfs_client::{Client, Kind};
use minfs_proto::admin::Right;
use minfs_security::Role;

use super::seaweed::Seaweed;
use super::support::blocks::{DataServers, content};
use super::support::cluster::{Cluster, Setup};
use super::support::process::processor_time;
use super::support::wait::until;
use super::table::{self, Rounds, turns};

const ROUNDS: usize = 5;

/// The directory with all files.
const TOP: &str = "/bench";

/// Files that are written and then read.
struct Case {
    name: &'static str,
    count: usize,
    /// How many files are in transfer at a time.
    at_once: usize,
    /// Bytes of the nth file.
    size: fn(usize) -> usize,
}

/// A system with four servers for data on this machine. Each file has three replicas.
enum System {
    MinFs {
        cluster: Box<Cluster>,
        data: DataServers,
        files: Box<Files>,
    },
    SeaweedFs(Seaweed),
}

impl System {
    async fn minfs() -> System {
        let cluster = Cluster::formed(Setup::default()).await;
        let data = DataServers::started(&cluster, 4).await;
        let client = cluster.any_client().await;
        client.create(TOP, Kind::Directory).await.unwrap();
        System::of(cluster, data, client)
    }

    /// With everything on: encryption, tickets, the record, and a user who has a right to one directory.
    async fn secured() -> System {
        let mut cluster = Cluster::new(Setup::default());
        let data = DataServers::secured(&mut cluster, 4, &[(Role::User, "anna")]).await;
        cluster.add_user("anna", TOP, Right::Write).await;
        let client = cluster.client_of("anna").await;
        client.create(TOP, Kind::Directory).await.unwrap();
        System::of(cluster, data, client)
    }

    fn of(cluster: Cluster, data: DataServers, client: Client) -> System {
        let options = TransferOptions {
            jobs: 32,
            ..TransferOptions::default()
        };
        System::MinFs {
            cluster: Box::new(cluster),
            data,
            files: Box::new(Files::new(client, options)),
        }
    }

    fn client(&self) -> Option<&Client> {
        match self {
            System::MinFs { files, .. } => Some(files.client()),
            System::SeaweedFs(_) => None,
        }
    }

    async fn mkdir(&self, path: &str) {
        if let Some(client) = self.client() {
            client.create(path, Kind::Directory).await.unwrap();
        }
    }

    /// Stores a file with all three replicas.
    ///
    /// A write skips a DataServer whose disk stalls for about a second, and leaves the third replica to repair. The time
    /// of that repair counts, so that both systems do the same work in every round.
    async fn put(&self, from: &Path, to: &str) {
        match self {
            System::MinFs { files, data, .. } => {
                let content = Content::open(from).await.unwrap();
                let stored = files.put(content, to, &|_| ()).await.unwrap();
                if stored.under_replicated_blocks == 0 {
                    return;
                }
                eprintln!("put {to}: waiting for the repair of a missing replica");
                let blocks = files.client().locate(to).await.unwrap().blocks;
                until(
                    "each block has three replicas",
                    Duration::from_mins(10),
                    async || {
                        let replicas = data.replicas();
                        let is_complete =
                            |id: u64| replicas.get(&id).is_some_and(|holders| holders.len() >= 3);
                        blocks.iter().all(|block| is_complete(block.id)).then_some(())
                    },
                )
                .await;
            }
            System::SeaweedFs(seaweed) => {
                seaweed.put(to, fs::read(from).unwrap().into()).await;
            }
        }
    }

    async fn get(&self, from: &str, to: &Path) {
        match self {
            System::MinFs { files, .. } => {
                assert!(files.get(from, to, &|_| ()).await.unwrap().verified);
            }
            System::SeaweedFs(seaweed) => {
                let mut file = BufWriter::new(File::create(to).unwrap());
                seaweed.get(from, &mut file).await;
            }
        }
    }

    /// The processor time of all servers and of this process, which is the client.
    fn used(&self) -> Duration {
        let servers = match self {
            System::MinFs { cluster, data, .. } => {
                let meta = cluster.all().into_iter().map(|n| cluster.processor_time(n));
                let data = (0..data.len()).map(|n| data.processor_time(n));
                meta.chain(data).sum()
            }
            System::SeaweedFs(seaweed) => seaweed.processor_time(),
        };
        servers + processor_time(std::process::id())
    }
}

/// Compares MinFS with SeaweedFS, whose program is `weed`. `count` is the number of small files.
pub async fn beside_seaweedfs(weed: &str, count: usize) {
    let systems = [
        System::minfs().await,
        System::SeaweedFs(Seaweed::started(weed).await),
    ];
    table::begin("files", ["MinFS", "SeaweedFS"]);
    for case in cases(count) {
        compare(&systems, &case).await;
    }
}

/// Compares a secured cluster with an open one.
pub async fn secured_beside_open(count: usize) {
    let systems = [System::secured().await, System::minfs().await];
    table::begin("files", ["secured", "open"]);
    let mut creates = Rounds::default();
    let mut stats = Rounds::default();
    for round in 0..ROUNDS {
        for index in turns(round) {
            let client = systems[index].client().unwrap();
            let used = || systems[index].used();
            let path = |n| format!("{TOP}/{round}-{n}");
            let create = async |n| client.create(&path(n), Kind::File).await.unwrap();
            creates[index].push(table::round(5 * count, 64, used, create).await);
            let stat = async |n| _ = client.stat(&path(n)).await.unwrap();
            stats[index].push(table::round(5 * count, 64, used, stat).await);
        }
    }
    table::row("create, 64 at once", &creates);
    table::row("stat, 64 at once", &stats);
    for case in cases(count) {
        compare(&systems, &case).await;
    }
}

fn cases(count: usize) -> [Case; 4] {
    let case = |name, count, at_once, size| Case {
        name,
        count,
        at_once,
        size,
    };
    [
        case("0.2 to 60 kB, 32 at once", count, 32, |n| 200 + n * 7919 % 59_800),
        case("4 KiB, 32 at once", count, 32, |_| 4096),
        case("4 KiB, one after the other", count / 10, 1, |_| 4096),
        case("400 MB", 1, 1, |_| 400_000_000),
    ]
}

async fn compare(systems: &[System; 2], case: &Case) {
    if !super::is_wanted(case.name) {
        return;
    }
    let local = tempfile::tempdir().unwrap();
    let [from, to] = ["from", "to"].map(|name| local.path().join(name));
    for directory in [&from, &to] {
        fs::create_dir(directory).unwrap();
    }
    for n in 0..case.count {
        fs::write(from.join(n.to_string()), content(n as u64, (case.size)(n))).unwrap();
    }
    let mut puts = Rounds::default();
    let mut gets = Rounds::default();
    for round in 0..ROUNDS {
        for index in turns(round) {
            let system = &systems[index];
            let directory = format!("{TOP}/{}-{round}", case.name.replace([' ', ','], "-"));
            system.mkdir(&directory).await;
            let put = async |n: usize| {
                system
                    .put(&from.join(n.to_string()), &format!("{directory}/{n}"))
                    .await;
            };
            puts[index].push(table::round(case.count, case.at_once, || system.used(), put).await);
            // Files are read to an empty directory.
            fs::remove_dir_all(&to).unwrap();
            fs::create_dir(&to).unwrap();
            let get = async |n: usize| {
                system
                    .get(&format!("{directory}/{n}"), &to.join(n.to_string()))
                    .await
            };
            gets[index].push(table::round(case.count, case.at_once, || system.used(), get).await);
        }
    }
    table::row(&format!("put {}", case.name), &puts);
    table::row(&format!("get {}", case.name), &gets);
}
