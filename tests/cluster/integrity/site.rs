//! A cluster whose servers are all behind links that can flip bits, and the rows of the table: the ways in which content
//! is stored.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use minfs_client::Client;
use minfs_dataserver::testing::{plant_wrong, stored_bytes};
use minfs_proto::admin::CheckFilesRequest;
use minfs_proto::ids::BlockId;

use super::doors::{Door, Doors};
use crate::support::blocks::{DataServers, content};
use crate::support::cluster::{Cluster, EVENTUALLY, Setup};
use crate::support::link::{Link, Way};
use crate::support::minfs::done;
use crate::support::process::program;
use crate::support::wait::until;

/// The number of DataServers at the start. With three replicas or the scheme 2+2, a block has a good source even if one
/// DataServer is lost and another one is faulty.
pub const SERVERS: usize = 5;

/// A way in which content is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Row {
    Inline,
    Packed,
    Replicated,
    Patched,
    SseC,
    Coded,
}

pub const ROWS: [Row; 6] = [
    Row::Inline,
    Row::Packed,
    Row::Replicated,
    Row::Patched,
    Row::SseC,
    Row::Coded,
];

impl Row {
    /// The right content of this row's files.
    pub fn bytes(self) -> Vec<u8> {
        let size = match self {
            Row::Inline => 3000,
            Row::Packed => 50_000,
            Row::Replicated | Row::Patched | Row::SseC | Row::Coded => 1_100_001,
        };
        content(self as u64, size)
    }

    /// The key of this row's file in the directory `set` of the bucket `/bucket`.
    pub fn key(self, set: &str) -> String {
        format!("{set}/{self:?}")
    }
}

/// The bytes of each replica and shard, for each DataServer.
pub type Disks = Vec<BTreeMap<u64, Vec<u8>>>;

pub struct Site {
    pub cluster: Cluster,
    pub client: Client,
    /// One more than [`SERVERS`]. The last one is not started.
    pub data: DataServers,
    /// The link to each DataServer.
    pub links: Vec<Link>,
    /// The link through which the doors reach the MetaServer.
    pub meta_link: Link,
    /// The value of `--scrub-rate` for DataServers that start. With a scrub, no test would know who has found a fault.
    pub scrub_rate: &'static str,
    /// The directory of the programs that run.
    programs: PathBuf,
    /// The highest block number of each row that [`Site::fill`] has written.
    last_blocks: BTreeMap<u64, Row>,
}

impl Site {
    /// Starts a site with the programs of this release, or with those in the directory `former`.
    pub async fn start(setup: Setup, former: Option<&Path>) -> Site {
        let programs = former.map_or_else(|| program(""), Path::to_owned);
        let mut cluster = Cluster::new(setup);
        cluster.binary(0, &programs.join("metaserver"));
        cluster.bootstrap(0);
        cluster.logged(0, "all MetaServers can read format").await;
        let mut data = DataServers::new(cluster.servers(), SERVERS + 1);
        data.binary(&programs.join("dataserver"));
        let mut links = Vec::new();
        for n in 0..data.len() {
            links.push(Link::to(data.addr(n)).await);
        }
        let mut site = Site {
            client: cluster.any_client().await,
            meta_link: Link::to(cluster.servers()).await,
            cluster,
            data,
            links,
            scrub_rate: "0",
            programs,
            last_blocks: BTreeMap::new(),
        };
        site.start_all().await;
        done(&site.cluster.servers(), &["mkdir", "/bucket"]);
        site
    }

    pub fn start_data_server(&mut self, n: usize) {
        let id = format!("ds-{n}");
        let addr = self.links[n].addr.clone();
        let often = ["--heartbeat-interval", "200ms", "--scrub-rate", self.scrub_rate];
        self.data
            .start_with(n, &[&["--id", &id, "--advertise", &addr], &often[..]].concat());
    }

    async fn start_all(&mut self) {
        (0..SERVERS).for_each(|n| self.start_data_server(n));
        for n in 0..SERVERS {
            until("the DataServer is ready", EVENTUALLY, async || {
                let answer = crate::support::http::get(&self.data.monitoring(n), "/ready").await;
                answer.filter(|answer| answer.0 == 200)
            })
            .await;
        }
    }

    /// Starts a gateway and a mount, which have cached nothing and know of no faulty DataServer.
    pub async fn doors(&self) -> Doors {
        Doors::open(&self.programs.join("minfs"), &self.meta_link.addr).await
    }

    pub async fn set_coding(&self, is_on: bool) {
        self.client
            .set_erasure_coding("2+2".parse().ok().filter(|_| is_on))
            .await
            .unwrap();
    }

    /// Writes one file for each of `rows` into each directory of `sets`. If the site runs a former release, then
    /// upgrades it, and waits until all blocks are sealed.
    pub async fn fill(&mut self, sets: &[String], rows: &[Row]) {
        let doors = self.doors().await;
        for &row in rows {
            self.set_coding(row == Row::Coded).await;
            for set in sets {
                done(
                    &self.cluster.servers(),
                    &["mkdir", "-p", &format!("/bucket/{set}")],
                );
                let door = [Door::Command, Door::S3, Door::Mount]
                    .into_iter()
                    .find(|door| door.writes(row));
                doors.write(door.unwrap(), set, row).await.unwrap();
                let blocks = self
                    .client
                    .locate(&format!("/bucket/{}", row.key(set)))
                    .await
                    .unwrap()
                    .blocks;
                assert_eq!(blocks[0].shards.is_some(), row == Row::Coded, "{row:?}");
                assert_eq!(BlockId(blocks[0].id).is_patched(), row == Row::Patched, "{row:?}");
            }
            self.data.healthy(&self.client, EVENTUALLY).await;
            let last = until("the DataServers have the row", EVENTUALLY, async || {
                let last = self
                    .data
                    .replicas()
                    .into_keys()
                    .map(|id| BlockId(id).whole().0)
                    .max()?;
                (!self.last_blocks.contains_key(&last)).then_some(last)
            })
            .await;
            self.last_blocks.insert(last, row);
        }
        drop(doors);
        if self.programs != program("") {
            self.programs = program("");
            self.cluster.terminate(0).await;
            self.cluster.binary(0, &program("metaserver"));
            self.cluster.start(0);
            self.data.binary(&program("dataserver"));
            self.plant(|_, _| false).await;
            until_sealed(&self.client).await;
        }
    }

    /// The row of the file to which a replica or shard belongs.
    pub fn row_of(&self, id: u64) -> Option<Row> {
        self.last_blocks
            .range(BlockId(id).whole().0..)
            .next()
            .map(|(_, row)| *row)
    }

    /// From now on, bits flip on the links of these DataServers, and on no other link.
    pub fn flip(&self, servers: &[usize], way: Way) {
        self.meta_link.flip(&[]);
        for (n, link) in self.links.iter().enumerate() {
            link.flip(&Vec::from_iter(servers.contains(&n).then_some(way)));
        }
    }

    /// The number of bits that have flipped on all links.
    pub fn flipped(&self) -> u64 {
        self.links
            .iter()
            .chain([&self.meta_link])
            .map(Link::flipped)
            .sum()
    }

    /// Stops all DataServers, and returns what they store.
    pub fn stop(&mut self) -> Disks {
        (0..self.data.len()).for_each(|n| self.data.kill(n));
        let used = (0..self.data.len())
            .map(|n| self.data.data_dir(n))
            .filter(|dir| dir.exists());
        used.map(stored_bytes).collect()
    }

    /// Restarts the DataServers, with wrong bytes in the replicas and shards that `is_wrong` selects. That function gets
    /// the DataServer, and the position among the block's replicas or shards. Returns the right bytes.
    pub async fn plant(&mut self, is_wrong: impl Fn(usize, usize) -> bool) -> Disks {
        let disks = self.stop();
        for (n, disk) in disks.iter().enumerate() {
            let position = |id: u64| match BlockId(id).shard() {
                Some(shard) => shard.index,
                None => disks[..n].iter().filter(|other| other.contains_key(&id)).count(),
            };
            let mut wrong = disk.clone();
            wrong.retain(|id, _| is_wrong(n, position(*id)));
            plant_wrong(self.data.data_dir(n), wrong).await;
        }
        self.start_all().await;
        disks
    }
}

/// Waits until the metadata hold the checksum of every block.
pub async fn until_sealed(client: &Client) {
    until("all blocks are sealed", 3 * EVENTUALLY, async || {
        let counts = client
            .check_files(CheckFilesRequest::default())
            .await
            .ok()?
            .counts?;
        (counts.unsealed_blocks == 0).then_some(())
    })
    .await;
}
