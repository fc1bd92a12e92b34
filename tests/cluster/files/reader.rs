//! The reader of the client: reads at an offset, seeks, and how many bytes they move.

use std::io::{ErrorKind, SeekFrom};
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use futures::future::join_all;
use minfs_client::files::{Files, Opened, TransferOptions};
use minfs_client::{ByteRange, Kind, Operation, Replace, Target};
use minfs_proto::blocks::CHUNK;
use minfs_proto::data::direct_reads::PREFACE;
use minfs_proto::v1::Compose;
use minfs_security::{Mode, Role};
use tokio::io::{AsyncReadExt, AsyncSeekExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use crate::support::blocks::{DataServers, content, put_bytes};
use crate::support::cluster::{Cluster, EVENTUALLY, Setup, shared_turn};
use crate::support::requests;
use crate::support::wait::{eventually, until};

const BLOCK: usize = 1 << 20;
const PACKED: usize = 200_000;
const LARGE: usize = 3 * BLOCK + 70_001;

/// Stands before DataServers, and counts the bytes that they send.
#[derive(Default)]
struct Proxy {
    sent: AtomicUsize,
    refuses_direct_reads: AtomicBool,
}

impl Proxy {
    /// Returns the address that leads to `server`.
    async fn before(self: Arc<Self>, server: String) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = format!("localhost:{}", listener.local_addr().unwrap().port());
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(self.clone().forward(client, server.clone()));
            }
        });
        addr
    }

    async fn forward(self: Arc<Self>, mut client: TcpStream, server: String) -> std::io::Result<()> {
        let mut begun = [0; PREFACE.len()];
        client.read_exact(&mut begun).await?;
        if begun == PREFACE && self.refuses_direct_reads.load(Ordering::Relaxed) {
            return Ok(());
        }
        let mut server = TcpStream::connect(server).await?;
        client.set_nodelay(true)?;
        server.set_nodelay(true)?;
        server.write_all(&begun).await?;
        let (mut asked, mut to_client) = client.split();
        let (mut answered, mut to_server) = server.split();
        let answers = async {
            let mut buffer = vec![0; CHUNK];
            while let length @ 1.. = answered.read(&mut buffer).await? {
                self.sent.fetch_add(length, Ordering::Relaxed);
                to_client.write_all(&buffer[..length]).await?;
            }
            Ok(())
        };
        tokio::select! {
            ended = answers => ended,
            ended = tokio::io::copy(&mut asked, &mut to_server) => ended.map(drop),
        }
    }
}

/// One MetaServer, two DataServers, and files of each kind with one replica.
struct Site {
    _cluster: Cluster,
    data: DataServers,
    addresses: Vec<String>,
    proxy: Arc<Proxy>,
    files: Files,
    model: Vec<(&'static str, Vec<u8>)>,
}

impl Site {
    async fn new(tls: Mode) -> Site {
        let mut cluster = Cluster::new(Setup {
            scheduler: "{ block_size: 1048576, fsck_interval: 1s }",
            ..Setup::unreplicated()
        });
        if tls == Mode::Required {
            cluster.certify(&[(Role::DataServer, "ds-0"), (Role::DataServer, "ds-1")]);
            cluster.secure(tls);
        }
        cluster.form().await;
        let mut data = DataServers::new(cluster.servers(), 2);
        let proxy = Arc::<Proxy>::default();
        let mut addresses = Vec::new();
        for n in 0..2 {
            addresses.push(proxy.clone().before(data.addr(n)).await);
            let arguments = ["--advertise", &addresses[n], "--scrub-rate", "0"];
            match tls {
                Mode::Required => data.start_secured(n, &cluster, tls, &arguments),
                _ => data.start_with(n, &[&arguments[..], &["--heartbeat-interval", "200ms"]].concat()),
            }
        }
        let client = cluster.any_client().await;
        data.alive(&client, 2).await;
        let options = TransferOptions {
            pause: Duration::from_millis(1),
            ..TransferOptions::default()
        };
        let sizes = [
            ("/empty", 0),
            ("/inline", 1000),
            ("/chunk", 50_000),
            ("/packed", PACKED),
            ("/large", LARGE),
        ];
        let site = Site {
            _cluster: cluster,
            data,
            addresses,
            proxy,
            files: Files::new(client, options),
            model: sizes
                .map(|(path, size)| (path, content(size as u64, size)))
                .into(),
        };
        for (path, bytes) in &site.model {
            site.put(path, bytes).await;
        }
        site
    }

    async fn put(&self, path: &str, bytes: &[u8]) {
        put_bytes(&self.files, path, bytes).await;
    }

    fn bytes(&self, path: &str) -> &[u8] {
        &self.model.iter().find(|file| file.0 == path).unwrap().1
    }

    /// What the DataServers have read from their files, and what they have sent, in bytes.
    fn moved(&self) -> [usize; 2] {
        let read = (0..2).map(|n| {
            let counts = std::fs::read_to_string(format!("/proc/{}/io", self.data.process(n))).unwrap();
            let read = counts.lines().find_map(|line| line.strip_prefix("rchar: "));
            read.unwrap().parse::<usize>().unwrap()
        });
        [read.sum(), self.proxy.sent.load(Ordering::Relaxed)]
    }

    async fn small_reads_move_few_bytes(&self, files: &Files) {
        for (path, offset) in [("/large", 2 * BLOCK - 4096), ("/packed", 2 * CHUNK + 5)] {
            let mut opened = files.open(path).await.unwrap();
            let expected = &self.bytes(path)[offset..][..4096];
            // This one opens the connection.
            opened.read_at(offset as u64, 1).await.unwrap();
            let before = self.moved();
            assert!(opened.read_at(offset as u64, 4096).await.unwrap() == expected);
            let between = self.moved();
            let [read, sent] = [0, 1].map(|n| between[n] - before[n]);
            assert!(
                (CHUNK..CHUNK + 16_384).contains(&read),
                "{path}: {read} bytes were read"
            );
            assert!((4096..8192).contains(&sent), "{path}: {sent} bytes were sent");

            let mut bytes = [0; 4096];
            opened.seek(SeekFrom::Start(offset as u64)).await.unwrap();
            opened.read_exact(&mut bytes).await.unwrap();
            let sent = self.moved()[1] - between[1];
            assert!(
                bytes == expected && sent < CHUNK + 4096,
                "{path}: {sent} bytes were sent after a seek"
            );
        }
    }

    /// Joins all files, so that blocks begin anywhere.
    async fn add_uneven_file(&mut self) {
        let paths = ["/inline", "/large", "/packed", "/chunk", "/large"];
        let part = requests::whole_file;
        let compose = Compose {
            target: Some("/uneven".into()),
            parts: paths.map(part).into(),
            ..Compose::default()
        };
        self.files
            .client()
            .change(Operation::Compose(compose))
            .await
            .unwrap();
        self.model
            .push(("/uneven", paths.map(|path| self.bytes(path)).concat()));
    }

    async fn ranges_match_the_model(&self, files: &Files) {
        for (path, bytes) in &self.model {
            let opened = files.open(*path).await.unwrap();
            let mut edges = vec![0, CHUNK, 4 * CHUNK, 5 * CHUNK];
            let mut end = 0;
            for block in opened.blocks() {
                end += block.size as usize;
                edges.extend([end, end + CHUNK]);
            }
            let dice = content(bytes.len() as u64, 4 * 24);
            let reads = dice.chunks(4).map(async |dice| {
                let near = |edge: u8, side: u8| {
                    let distance = [0, 1, 2, 4097][usize::from(side % 4)];
                    (edges[usize::from(edge) % edges.len()] + distance).saturating_sub(1)
                };
                let a = near(dice[0], dice[1]);
                let b = near(dice[2], dice[3]);
                let expected = &bytes[a.min(b).min(bytes.len())..a.max(b).min(bytes.len())];
                let read = opened.read_at(a.min(b) as u64, a.abs_diff(b)).await.unwrap();
                assert!(read == expected, "{path}: between {a} and {b}");
            });
            join_all(reads).await;
            assert!(opened.read_at(0, usize::MAX).await.unwrap() == bytes, "{path}");
            for offset in [bytes.len() as u64, bytes.len() as u64 + 1, u64::MAX] {
                assert_eq!(opened.read_at(offset, usize::MAX).await.unwrap(), "");
            }
        }
    }

    async fn only_the_blocks_of_a_range_are_located(&self) {
        let all = self.files.open("/large").await.unwrap();
        let ids = |opened: &Opened| opened.blocks().iter().map(|block| block.id).collect::<Vec<_>>();
        for (offset, length, blocks) in [
            (Some(BLOCK as u64), 4096, 1..2),
            (Some(BLOCK as u64 - 1), 2, 0..2),
            (Some(999), u64::MAX, 0..4),
            (None, 8, 3..4),
            (Some(u64::MAX), u64::MAX, 0..0),
        ] {
            let range = ByteRange { offset, length };
            let opened = self.files.open_range("/large", range).await.unwrap();
            assert_eq!(ids(&opened), ids(&all)[blocks], "{range:?}");
            // A DataServer may rewrite this one at any time, so only its bytes are known.
            let bytes = self.bytes("/uneven");
            let opened = self.files.open_range("/uneven", range).await.unwrap();
            for offset in [BLOCK + 995, 995, bytes.len() - 10] {
                let read = opened.read_at(offset as u64, 10).await.unwrap();
                assert_eq!(read, bytes[offset..][..10]);
            }
        }
    }

    async fn it_reads_and_seeks_like_a_local_file(&self) {
        let bytes = self.bytes("/large");
        let mut opened = self.files.open("/large").await.unwrap();
        let mut all = Vec::new();
        opened.read_to_end(&mut all).await.unwrap();
        assert!(all == bytes);
        for (to, position) in [
            (SeekFrom::End(-100), LARGE - 100),
            (SeekFrom::Start(BLOCK as u64 - 50), BLOCK - 50),
            (SeekFrom::Current(7), BLOCK + 57),
            (SeekFrom::Current(-200), BLOCK - 43),
        ] {
            let mut read = [0; 100];
            assert_eq!(opened.seek(to).await.unwrap(), position as u64);
            opened.read_exact(&mut read).await.unwrap();
            assert_eq!(read, bytes[position..][..100]);
        }
        let negative = opened.seek(SeekFrom::End(-1 - LARGE as i64)).await;
        assert_eq!(negative.unwrap_err().kind(), ErrorKind::InvalidInput);
        opened.seek(SeekFrom::Start(u64::MAX)).await.unwrap();
        assert_eq!(opened.read(&mut [0]).await.unwrap(), 0);
        assert!(opened.seek(SeekFrom::Current(1)).await.is_err());
    }

    async fn it_reads_the_version_that_was_opened(&self) {
        let client = self.files.client();
        let old = self.bytes("/large");
        client.create("/d", Kind::Directory).await.unwrap();
        client.copy("/large", "/d/f", false).await.unwrap();
        let directory = client.stat("/d").await.unwrap().inode;
        client.rename("/d", "/e", Replace::No).await.unwrap();
        let target = Target {
            directory,
            path: "f".to_owned(),
        };
        // Its other blocks are located after the file is replaced.
        let opened = self.files.open_range(target, (0..1).into()).await.unwrap();
        self.put("/e/f", &content(9, LARGE)).await;
        assert!(opened.read_at(0, LARGE).await.unwrap() == old);
    }

    /// Waits until the first block of a file is on both DataServers.
    async fn with_two_replicas(&self, path: &str) -> Opened {
        until("there are two replicas", EVENTUALLY, async || {
            let opened = self.files.open(path).await.unwrap();
            let is_stored = |id| (0..2).all(|n| self.data.blocks(n).contains_key(id));
            let mut blocks = opened.blocks().iter();
            blocks
                .all(|block| block.locations.len() == 2 && is_stored(&block.id))
                .then_some(opened)
        })
        .await
    }

    /// The DataServer that is asked first for the first block.
    fn first_replica(&self, opened: &Opened) -> usize {
        let first = &opened.blocks()[0].locations[0];
        self.addresses.iter().position(|addr| addr == first).unwrap()
    }

    async fn a_damaged_chunk_is_read_elsewhere(&self, path: &str) {
        let opened = self.with_two_replicas(path).await;
        let bytes = self.bytes(path);
        let offset = 2 * CHUNK;
        let n = self.first_replica(&opened);
        let id = opened.blocks()[0].id;
        let file = &self.data.blocks(n)[&id];
        let stored = std::fs::read(file).unwrap();
        let begins = stored.windows(32).position(|some| some == &bytes[..32]).unwrap();
        let replica = std::fs::File::options().write(true).open(file).unwrap();
        replica
            .write_all_at(&[!bytes[offset + 9]], (begins + offset + 9) as u64)
            .unwrap();
        let is_reported = || self.data.log(n).contains(&format!("block {id} is damaged"));
        assert_eq!(
            opened.read_at(CHUNK as u64, 20).await.unwrap(),
            bytes[CHUNK..][..20]
        );
        assert!(!is_reported(), "its other chunks are not read");
        assert_eq!(
            opened.read_at(offset as u64, 20).await.unwrap(),
            bytes[offset..][..20]
        );
        eventually("the damage is reported", async || is_reported()).await;
    }
}

#[tokio::test]
async fn ranges_of_all_kinds_of_files_are_read() {
    let _turn = shared_turn();
    let mut site = Site::new(Mode::Off).await;
    let client = site.files.client().clone();
    site.small_reads_move_few_bytes(&site.files).await;
    site.proxy.refuses_direct_reads.store(true, Ordering::Relaxed);
    let with_grpc = Files::new(client.clone(), TransferOptions::default());
    site.small_reads_move_few_bytes(&with_grpc).await;
    site.ranges_match_the_model(&with_grpc).await;
    site.proxy.refuses_direct_reads.store(false, Ordering::Relaxed);

    let with_one_replica = site.files.open("/chunk").await.unwrap();
    for path in ["/large", "/packed", "/chunk"] {
        client.set_replicas(path, 2).await.unwrap();
    }
    site.add_uneven_file().await;
    site.only_the_blocks_of_a_range_are_located().await;
    site.ranges_match_the_model(&site.files).await;
    site.it_reads_and_seeks_like_a_local_file().await;
    site.it_reads_the_version_that_was_opened().await;
    // A rewrite of it would read the damaged chunks.
    client.delete("/uneven", false).await.unwrap();
    site.a_damaged_chunk_is_read_elsewhere("/large").await;
    site.a_damaged_chunk_is_read_elsewhere("/packed").await;

    // A reader finds a replica that was made after it opened the file.
    site.with_two_replicas("/chunk").await;
    site.data.kill(site.first_replica(&with_one_replica));
    assert!(with_one_replica.read_at(0, usize::MAX).await.unwrap() == site.bytes("/chunk"));
}

#[tokio::test]
async fn ranges_are_read_in_a_secured_cluster() {
    let _turn = shared_turn();
    let site = Site::new(Mode::Required).await;
    site.small_reads_move_few_bytes(&site.files).await;
    site.ranges_match_the_model(&site.files).await;
}
